//! The JSON documents of the control API, as the daemon sends them and `-o json` prints them (docs/reference/commands.md).
//!
//! Field names and meanings are stable: only add to them. Units are in the field names (`_s`, `_ms`), SPIs are
//! lower-case hex, and times are RFC 3339 in UTC. `Document` prepends `"schema": 1`.

pub mod access;
pub mod admin;
pub mod capture;
mod config;
pub mod connections;
mod console;
pub mod diagnose;
mod disaster;
pub mod error;
pub mod events;
pub mod log;
mod membership;
pub mod output;
mod pki;
pub mod profile;
pub mod redirect;
pub mod routes;
mod sas;
pub mod sessions;
pub mod text;
pub mod trace;
pub mod usage;
mod users;

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

pub use config::*;
pub use console::*;
pub use disaster::*;
pub use events::Unanswered;
pub use membership::*;
pub use pki::*;
pub use sas::*;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use text::{headline, variant_name};
pub use users::*;

/// The schema version of all documents.
pub const SCHEMA: u32 = 1;

/// A document as printed: `"schema": 1` followed by the fields of `body`.
#[derive(Clone, Debug, Serialize)]
pub struct Document<T> {
    pub schema: u32,
    #[serde(flatten)]
    pub body: T,
}

impl<T> Document<T> {
    pub fn new(body: T) -> Document<T> {
        Document { schema: SCHEMA, body }
    }
}

/// Converts a duration for a field that ends in `_ms`. Saturates.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

// ---------------------------------------------------------------------------------------------------- status

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub node: String,
    /// `None` before `init` or `join`.
    pub cluster: Option<String>,
    pub leader: Option<String>,
    pub quorum: Quorum,
    pub nodes: Vec<NodeStatus>,
    pub service_addresses: Vec<IpAddr>,
    /// 0: nothing has been applied yet.
    pub config_revision: u64,
    pub last_handover: Option<Handover>,
    pub health: Vec<Health>,
    /// True if this node is configured as a witness.
    #[serde(default)]
    pub witness: bool,
    /// Those of `service_addresses` at which peers connect. Empty from an older release.
    #[serde(default)]
    pub outside_addresses: Vec<IpAddr>,
    /// The rules of `pontoon redirect`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redirects: Vec<redirect::Redirect>,
}

impl Status {
    /// Returns whether this node has lost its segments to a majority that works better.
    pub fn is_taken_out(&self) -> bool {
        self.health.iter().any(|raised| raised.code == "taken-out")
    }

    /// Returns whether the cluster has removed this node.
    pub fn is_removed(&self) -> bool {
        self.health.iter().any(|raised| raised.code == "removed")
    }

    /// Returns whether this node sees no majority, and does not know that the others have one.
    pub fn lacks_quorum(&self) -> bool {
        !self.quorum.has_quorum && !self.is_taken_out() && !self.is_removed()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Quorum {
    pub voters: u32,
    /// Voters that are up, this node included.
    pub up: u32,
    /// Number of additional voter failures that the cluster tolerates: `up - lagging - majority`, at least 0, and
    /// less than the number of gateways among those voters.
    pub spare: u32,
    /// True if a majority is up.
    pub has_quorum: bool,
    /// Voters that are up but do not replicate: starting, receiving a snapshot, or behind for too long.
    #[serde(default)]
    pub lagging: u32,
}

impl Quorum {
    pub fn of(voters: u32, up: u32) -> Quorum {
        let majority = voters / 2 + 1;
        let has_quorum = voters > 0 && up >= majority;
        Quorum { voters, up, spare: up.saturating_sub(majority), has_quorum, lagging: 0 }
    }

    /// Returns this quorum with `lagging` voters that are up but not replicating.
    pub fn with_lagging(self, lagging: u32) -> Quorum {
        let spare = Quorum::of(self.voters, self.up.saturating_sub(lagging)).spare;
        Quorum { spare, lagging, ..self }
    }

    /// Returns this quorum if `gateways` of its replicating voters are not witnesses. One of them must remain.
    pub fn with_gateways(self, gateways: u32) -> Quorum {
        Quorum { spare: self.spare.min(gateways.saturating_sub(1)), ..self }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatus {
    pub name: String,
    pub id: u64,
    pub role: Role,
    pub state: NodeState,
    /// Number of segments that the node owns.
    pub segments: u32,
    pub ike_sas: u64,
    pub child_sas: u64,
    pub applied: Option<u64>,
    /// Digest of the replicated state at `applied`, in lower-case hex.
    pub digest: Option<String>,
    #[serde(default)]
    pub witness: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    Up,
    Suspect,
    Down,
    Draining,
    Drained,
    Joining,
}

/// The last planned or unplanned move of segments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Handover {
    /// RFC 3339.
    pub at: String,
    pub from: Option<String>,
    /// This node. The times are those of its share.
    pub to: String,
    /// The sum of `shares`.
    pub segments: u32,
    /// The segments that each node has received. Empty from an older release.
    #[serde(default)]
    pub shares: Vec<Share>,
    pub cause: String,
    pub detect_ms: f64,
    pub commit_ms: f64,
    pub resume_ms: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    pub code: String,
    pub severity: Severity,
    pub text: String,
    pub fix: String,
}

// ---------------------------------------------------------------------------------------------------- members

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Members {
    pub members: Vec<Member>,
    /// The active cluster version. Features of later versions are not enabled yet.
    #[serde(default)]
    pub cluster_version: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    pub name: String,
    pub id: u64,
    /// The first address in `paths`.
    pub address: String,
    #[serde(default)]
    pub paths: Vec<MemberPath>,
    pub state: NodeState,
    pub vote: Vote,
    pub role: Role,
    pub term: Option<u64>,
    pub committed: Option<u64>,
    pub applied: Option<u64>,
    pub digest: Option<String>,
    pub version: Option<String>,
    /// The highest cluster version that the member's binary supports.
    #[serde(default)]
    pub speaks: u32,
    /// True if the member runs its actors and keeps up with the log; `None` if it does not respond.
    pub replicating: Option<bool>,
    /// Progress of the snapshot that the member is receiving.
    pub snapshot: Option<SnapshotProgress>,
    #[serde(default)]
    pub witness: bool,
    /// `None` if the member does not respond, has not started, or runs an older release.
    #[serde(default)]
    pub timing: Option<MemberTiming>,
}

/// A member's lease, and the measurements that decide its length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberTiming {
    pub lease_ms: u64,
    /// Why the lease exceeds that of the timing profile: `distance`, `loss` or `pauses`.
    pub grown_by: Option<String>,
    /// The outage to expect if the member falls silent, without the time for flushes. A crash costs no lease.
    pub takeover_ms: u64,
    /// The longest delay of its probes in the last minutes.
    pub pause_ms: u64,
    /// The round trip to each member that responds, by name.
    pub round_trips_ms: std::collections::BTreeMap<String, u64>,
}

/// One `advertise` address of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberPath {
    pub address: String,
    /// The members whose heartbeats get no response at this address.
    pub down_for: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotProgress {
    pub received_bytes: u64,
    /// Approximate; `None` if the sender does not announce it.
    pub total_bytes: Option<u64>,
}

impl fmt::Display for SnapshotProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let received = self.received_bytes as f64;
        match self.total_bytes.map(|total| total.max(1) as f64) {
            Some(total) => {
                write!(
                    f,
                    "{:.1} of {:.1} MB ({:.0} %)",
                    received / 1e6,
                    total / 1e6,
                    100.0 * received / total
                )
            }
            None => write!(f, "{:.1} MB", received / 1e6),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Vote {
    Voter,
    Learner,
}

// --------------------------------------------------------------------------------------------------- segments

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Segments {
    pub segments: Vec<SegmentRow>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SegmentRow {
    pub segment: u8,
    pub owner: Option<String>,
    pub standby: Option<String>,
    pub epoch: u32,
    pub state: SegmentState,
    pub ike_sas: u64,
    /// Inner traffic of both directions in the last five seconds. `None` if the owner does not report it.
    pub bytes_per_s: Option<u64>,
    pub packets_per_s: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SegmentState {
    /// The owner is serving the segment.
    Owned,
    /// Assigned, but the owner has not started serving it yet.
    Starting,
    /// A planned move is in progress.
    Moving,
    /// No node serves the segment, so its packets are dropped.
    Unowned,
}

// ------------------------------------------------------------------------------------------------------ drain

/// The result of `drain`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Drained {
    pub node: String,
    /// Number of segments that the node owned before.
    pub segments: u32,
    pub took_ms: u64,
    /// The number of segments that each node now owns.
    pub owners: Vec<Share>,
    /// True if the cluster keeps its quorum when the node is stopped now.
    pub safe_to_stop: bool,
    /// Number of additional failures that the cluster then tolerates.
    pub spare_without: u32,
    /// Number of tunnels that were closed at the deadline, because their peers still used the node's own address.
    #[serde(default)]
    pub disconnected: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Share {
    pub node: String,
    pub segments: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Undrained {
    pub node: String,
    /// False if the node was not drained and nothing changed.
    pub drained: bool,
    /// The node has no vote, as after an interrupted `leave`, and owns no segments until it is promoted.
    #[serde(default)]
    pub learner: bool,
}

/// The result of `upgrade`. Equal versions mean that nothing changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Upgraded {
    pub from: u32,
    pub to: u32,
}

/// The result of `segments move`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct MovedSegment {
    pub segment: u8,
    pub from: Option<String>,
    pub to: String,
    pub took_ms: u64,
}

// ------------------------------------------------------------------------------------------------------- init

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Initialized {
    pub cluster: String,
    pub node: String,
    pub id: u64,
    /// False if the node was already a member of this cluster and nothing changed.
    pub created: bool,
}

// ------------------------------------------------------------------------------------------------ wait, version

ipsec::labelled! {
    /// The condition of `wait --for`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, clap::ValueEnum)]
    #[serde(rename_all = "lowercase")]
    pub enum Condition {
        /// This node is a caught-up member, knows the leader, and has steering and the TUN device up for its segments.
        Ready = "ready",
        /// A majority of the voters is up and a leader is known.
        Quorum = "quorum",
        /// This node owns no segments, and the new owners have applied the change. With its own address, it must also be drained, and no peer may use that address.
        Drained = "drained",
        /// This node is ready and not drained, so routers should send to it.
        Serving = "serving",
    }
    pub fn name;
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Waited {
    pub condition: Condition,
    pub waited_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Version {
    pub version: String,
    pub profile: String,
    pub target: String,
    /// The version of the control protocol between the CLI and the daemon.
    pub control: u32,
    /// The fault injection features of this build; empty in an ordinary build.
    #[serde(default)]
    pub faults: Vec<String>,
    /// The abbreviated commit of the source, or `unknown` if it was built outside a git checkout.
    pub commit: String,
    /// The highest cluster version that this binary supports.
    pub cluster_version: u32,
}

ipsec::labelled! {
    /// The severity of a health code, most severe first.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
    #[serde(rename_all = "lowercase")]
    pub enum Severity {
        /// Traffic is lost, or a safety guarantee does not hold.
        Critical = "critical",
        /// Service is degraded or at risk.
        Warning = "warning",
        /// Informational; nothing is at risk.
        Info = "info",
    }
    pub fn name;
}
