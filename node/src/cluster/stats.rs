//! Per-node statistics, gathered on demand for `status`, `members`, `segments` and `sas`, and never stored.
//!
//! All members are queried concurrently. One that does not respond in time is omitted, and the caller reports that.
//! Safety never depends on these values, only on the log and the leases.

use std::collections::BTreeMap;
use std::time::Duration;

use ipsec::types::{ChildSpi, Segment};
use raft::state::NodeId;
use raft::{Cluster, Role};
use tokio::task::JoinSet;

use crate::cluster::replication::ReplicaFigures;
use crate::cluster::rpc::{Method, Rpc};
use crate::config::active::host::Host;

/// Time that `status` waits for other nodes: enough for a healthy node, and short enough for interactive use.
pub const RPC_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, PartialEq, prost::Message)]
pub struct Wanted {
    /// Delay the response until the log is applied up to this index.
    #[prost(uint64, tag = "1")]
    pub applied: u64,
    #[prost(bool, tag = "2")]
    pub digest: bool,
    /// Include the counters of the Child SAs that the node serves.
    #[prost(bool, tag = "3")]
    pub children: bool,
    /// Include the addresses and settings of the node's machine.
    #[prost(bool, tag = "20")]
    pub host: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Figures {
    #[prost(uint32, tag = "1")]
    pub role: u32,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, optional, tag = "3")]
    pub committed: Option<u64>,
    #[prost(uint64, tag = "4")]
    pub applied: u64,
    /// Digest of the state at `applied`; empty unless requested.
    #[prost(bytes = "vec", tag = "5")]
    pub digest: Vec<u8>,
    /// Bitmap of the segments whose actors run on the node.
    #[prost(bytes = "vec", tag = "6")]
    pub served: Vec<u8>,
    /// Bitmap of the segments that are about to migrate away.
    #[prost(bytes = "vec", tag = "7")]
    pub leaving: Vec<u8>,
    #[prost(message, repeated, tag = "8")]
    pub children: Vec<ChildFigures>,
    /// The node's release rejects RADIUS restrictions and reads `ignore_attributes`.
    #[prost(bool, tag = "40")]
    pub checks_restrictions: bool,
    /// The node has announced the service addresses.
    #[prost(bool, tag = "9")]
    pub holds_addresses: bool,
    /// The node is isolated: a majority does not acknowledge its heartbeats.
    #[prost(bool, tag = "10")]
    pub deaf: bool,
    /// The node's active configuration revision. Older releases do not send it.
    #[prost(uint64, optional, tag = "20")]
    pub enforced_revision: Option<u64>,
    /// The reason why the node does not fully enforce the newest revision.
    #[prost(string, optional, tag = "21")]
    pub config_problem: Option<String>,
    /// A `Host` as JSON; empty unless requested.
    #[prost(bytes = "vec", tag = "22")]
    pub host: Vec<u8>,
    #[prost(message, optional, tag = "23")]
    pub replica: Option<ReplicaFigures>,
}

/// The counters of one Child SA.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ChildFigures {
    #[prost(fixed32, tag = "1")]
    pub spi_in: u32,
    #[prost(uint64, tag = "2")]
    pub packets_in: u64,
    #[prost(uint64, tag = "3")]
    pub octets_in: u64,
    #[prost(uint64, tag = "4")]
    pub packets_out: u64,
    #[prost(uint64, tag = "5")]
    pub octets_out: u64,
    #[prost(uint64, tag = "6")]
    pub next_number: u64,
}

impl Figures {
    pub fn role(&self) -> Option<Role> {
        ROLES.into_iter().find(|&role| role_number(role) == self.role)
    }

    pub fn host(&self) -> Option<Host> {
        serde_json::from_slice(&self.host).ok()
    }

    pub fn serves(&self, segment: Segment) -> bool {
        is_bit_set(&self.served, segment)
    }

    pub fn is_leaving(&self, segment: Segment) -> bool {
        is_bit_set(&self.leaving, segment)
    }

    pub fn child(&self, spi_in: ChildSpi) -> Option<&ChildFigures> {
        self.children.iter().find(|child| child.spi_in == spi_in.0)
    }
}

const ROLES: [Role; 5] = [Role::Learner, Role::Follower, Role::Candidate, Role::Leader, Role::Shutdown];

pub fn role_number(role: Role) -> u32 {
    match role {
        Role::Learner => 1,
        Role::Follower => 2,
        Role::Candidate => 3,
        Role::Leader => 4,
        Role::Shutdown => 5,
    }
}

pub fn bitmap(holds: impl Fn(Segment) -> bool) -> Vec<u8> {
    let mut bits = vec![0; Segment::COUNT / 8];
    for segment in Segment::all().filter(|&segment| holds(segment)) {
        bits[usize::from(segment.0 / 8)] |= 1 << (segment.0 % 8);
    }
    bits
}

fn is_bit_set(bits: &[u8], segment: Segment) -> bool {
    bits.get(usize::from(segment.0 / 8)).is_some_and(|octet| octet & (1 << (segment.0 % 8)) != 0)
}

/// Gathers the statistics of all members that respond within `timeout`, including this node.
pub async fn gather(
    cluster: &Cluster,
    rpc: &Rpc,
    wanted: &Wanted,
    timeout: Duration,
) -> BTreeMap<NodeId, Figures> {
    let state = cluster.state();
    gather_from(state.members().iter().map(|member| member.id), rpc, wanted, timeout).await
}

/// Gathers the statistics of those `nodes` that respond within `timeout`.
pub async fn gather_from(
    nodes: impl Iterator<Item = NodeId>,
    rpc: &Rpc,
    wanted: &Wanted,
    timeout: Duration,
) -> BTreeMap<NodeId, Figures> {
    let mut requests = JoinSet::new();
    for node in nodes {
        let (rpc, wanted) = (rpc.clone(), wanted.clone());
        requests.spawn(async move {
            let figures = rpc.call::<Figures>(node, Method::Stats, &wanted, timeout).await;
            figures.ok().map(|figures| (node, figures))
        });
    }
    let mut all = BTreeMap::new();
    while let Some(answered) = requests.join_next().await {
        all.extend(answered.ok().flatten());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;
    use prost::Message as _;

    impl Figures {
        pub(crate) fn with_role(role: Role) -> Figures {
            Figures { role: role_number(role), ..Figures::default() }
        }
    }

    #[test]
    fn segment_bitmaps_and_role_round_trip() {
        let figures = Figures {
            served: bitmap(|segment| segment.0 % 3 == 0),
            leaving: bitmap(|segment| segment.0 == 255),
            role: role_number(Role::Leader),
            ..Figures::default()
        };
        assert!(Segment::all().all(|segment| figures.serves(segment) == (segment.0 % 3 == 0)));
        assert!(Segment::all().all(|segment| figures.is_leaving(segment) == (segment.0 == 255)));
        assert_eq!(figures.role(), Some(Role::Leader));
        let nothing = Figures::default();
        assert_eq!(
            (nothing.role(), nothing.serves(Segment(0))),
            (None, false),
            "defaults of an empty response"
        );
    }

    #[test]
    fn golden_figures() {
        let wanted = Wanted { applied: 300, digest: true, children: true, ..Wanted::default() };
        let old = golden::same("asks/figures-wanted.v1.bin", &wanted.encode_to_vec());
        assert_eq!(Wanted::decode(&old[..]), Ok(wanted));
        let child = ChildFigures {
            spi_in: 0x0700_0001,
            packets_in: 1,
            octets_in: 2,
            packets_out: 3,
            octets_out: 4,
            next_number: 5,
        };
        let figures = Figures {
            role: role_number(Role::Leader),
            term: 7,
            committed: Some(301),
            applied: 300,
            digest: vec![9; 32],
            served: bitmap(|segment| segment.0 % 2 == 0),
            leaving: bitmap(|segment| segment.0 == 255),
            children: vec![child],
            checks_restrictions: false,
            holds_addresses: true,
            deaf: true,
            ..Figures::default()
        };
        let old = golden::same("asks/figures.v1.bin", &figures.encode_to_vec());
        assert_eq!(Figures::decode(&old[..]), Ok(figures));
    }
}
