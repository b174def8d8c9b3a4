//! The interface through which the control and HTTP servers call the daemon. Tests use a fake.
//!
//! Reads are answered from this node's state and never wait for a quorum. Changes return once committed, or with a
//! `UserError` whose exit code gives the outcome: `NoQuorum` (nothing happened), `TimedOut` (unknown, or still in
//! progress), `NotFound`, `Usage` or `Dangerous`.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use ipsec::policy::Gateway;
use node_api as api;
use node_api::error::UserError;
use node_config::GatewaySource;
use node_observe::{Event, Events};

use super::console::ConsoleBackend;
use super::radius_restrictions::Support;
use super::wire::{BackupContent, SasPage};

pub type ControlResult<T> = Result<T, UserError>;

pub trait Backend: ConsoleBackend + Send + Sync + 'static {
    /// Returns the cluster overview. Before `init`, its `cluster` is `None`.
    fn status(&self) -> impl Future<Output = ControlResult<api::Status>> + Send;
    fn members(&self) -> impl Future<Output = ControlResult<api::Members>> + Send;
    fn segments(&self) -> impl Future<Output = ControlResult<api::Segments>> + Send;
    /// Returns the use of each pool and connection in the whole cluster. It visits no SA.
    fn usage(&self) -> impl Future<Output = ControlResult<api::usage::Usage>> + Send;
    /// Returns a page of the IKE SAs of the whole cluster, optionally only of peers whose identity contains `peer`.
    fn sas(
        &self,
        peer: Option<&str>,
        first_segment: u8,
    ) -> impl Future<Output = ControlResult<SasPage>> + Send;
    /// Returns a page of the session history of all gateways.
    fn sessions(
        &self,
        query: api::sessions::SessionQuery,
    ) -> impl Future<Output = ControlResult<api::sessions::SessionsPage>> + Send;
    /// Returns the ring of past events, which also allows following new ones.
    fn events(&self) -> &Events;
    /// Returns the events of all nodes that follow `cursor`; for the default cursor, all that the nodes still have. A
    /// dead node delays the result by 100 ms at most.
    fn cluster_events(
        &self,
        cursor: api::events::EventCursor,
    ) -> impl Future<Output = api::events::ClusterEvents> + Send;
    /// Shows or changes the log level of this node, or of all nodes.
    fn log_level(
        &self,
        change: api::log::LevelChange,
        all: bool,
    ) -> impl Future<Output = ControlResult<api::log::LogLevels>> + Send;
    /// Starts, continues or stops a packet capture on all gateways, and returns their new packets.
    fn capture(
        &self,
        poll: api::capture::CapturePoll,
    ) -> impl Future<Output = ControlResult<api::capture::Captured>> + Send;
    /// Logs an event and adds it to `events`.
    fn emit(&self, event: Event);

    /// Creates a cluster with this node as its first member. Repeating the name is a no-op; another name is rejected.
    fn init(&self, name: String) -> impl Future<Output = ControlResult<api::Initialized>> + Send;

    /// Creates a token that admits `uses` nodes within `ttl`.
    fn create_token(
        &self,
        ttl: Duration,
        uses: u32,
        role: api::Vote,
    ) -> impl Future<Output = ControlResult<api::TokenCreated>> + Send;
    /// Joins the token's cluster through the member at `address`. Returns once this node is running as a member.
    fn join(&self, address: String, token: String)
    -> impl Future<Output = ControlResult<api::Joined>> + Send;
    fn join_progress(&self) -> impl Future<Output = ControlResult<api::JoinProgress>> + Send;
    /// Removes this node from its cluster, waiting at most `within`.
    fn leave(
        &self,
        within: Duration,
        accept_risk: Vec<String>,
    ) -> impl Future<Output = ControlResult<api::Left>> + Send;
    /// Restarts the daemon in the uninitialized state. Called after the reply to `leave` has been sent.
    fn restart_after_leave(&self);
    /// Makes a learner a voter. Returns once it votes.
    fn promote_member(&self, node: String) -> impl Future<Output = ControlResult<api::Promoted>> + Send;
    /// Removes a member that is permanently gone.
    fn remove_member(
        &self,
        node: String,
        accept_risk: Vec<String>,
    ) -> impl Future<Output = ControlResult<api::Removed>> + Send;

    /// Commits this node to a new cluster of one, if no majority of its cluster is reachable.
    fn recover(&self, accept_risk: Vec<String>)
    -> impl Future<Output = ControlResult<api::Recovered>> + Send;
    /// Restarts the daemon in the new cluster. Called after the reply to `recover` has been sent.
    fn restart_after_recover(&self);
    /// Copies the state for a backup. Fails without a quorum, unless the risk is accepted.
    fn backup(&self, accept_risk: Vec<String>) -> impl Future<Output = ControlResult<BackupContent>> + Send;
    /// Creates a cluster from an encoded backup, with this node as its first member.
    fn restore(
        &self,
        content: crypto::Secret,
    ) -> impl Future<Output = ControlResult<api::Initialized>> + Send;

    /// Waits until this node has applied everything committed before the call. Fails without a quorum.
    fn catch_up(&self) -> impl Future<Output = ControlResult<()>> + Send;
    /// Returns the cluster version that this node has applied.
    fn cluster_version(&self) -> ControlResult<u32>;
    /// Returns the source of a revision, or of the newest for `None`. Fails with `NotFound` if it does not exist.
    fn config_source(
        &self,
        revision: Option<u64>,
    ) -> impl Future<Output = ControlResult<ConfigSource>> + Send;
    /// Returns the effect of a policy on established tunnels, and any settings that live nodes cannot enforce.
    fn config_preview(
        &self,
        gateway: Arc<Gateway>,
    ) -> impl Future<Output = ControlResult<api::ConfigPreview>> + Send;
    /// Replicates a source that has been compiled without an error, and returns when all live nodes enforce it.
    /// `compiled` is the result, which saves this node a second compilation.
    fn config_apply(
        &self,
        source: GatewaySource,
        compiled: Option<Gateway>,
        comment: Option<String>,
        if_revision: Option<u64>,
    ) -> impl Future<Output = ControlResult<api::ConfigRevision>> + Send;
    /// Returns the revisions, newest first.
    fn config_history(&self) -> impl Future<Output = ControlResult<Vec<api::ConfigRevision>>> + Send;
    /// Makes the content of `revision` the newest revision.
    fn config_rollback(
        &self,
        revision: u64,
    ) -> impl Future<Output = ControlResult<api::ConfigRevision>> + Send;
    /// Derives a client profile, and issues its certificate if it needs one.
    fn profile(
        &self,
        call: super::wire::ProfileCall,
    ) -> impl Future<Output = ControlResult<super::wire::ProfileReply>> + Send;
    /// Lists, issues or records certificates.
    fn pki(
        &self,
        call: super::wire::PkiCall,
    ) -> impl Future<Output = ControlResult<super::wire::PkiReply>> + Send;
    /// Returns the key for secret fingerprints, which prevents guessing a weak secret from its fingerprint. It should
    /// be the same on all nodes, so that fingerprints are comparable.
    fn fingerprint_key(&self) -> crypto::Secret;
    /// Returns the values of this node's timing profile.
    fn timing(&self) -> api::Timing;

    /// Deletes one SA; returns when the delete is committed.
    fn terminate(&self, sa: api::SaRef) -> impl Future<Output = ControlResult<api::SaActionResult>> + Send;
    /// Closes the IKE SAs of a peer or a connection. Fails with `NotFound` if there is none.
    fn terminate_all(
        &self,
        selection: api::SaSelection,
    ) -> impl Future<Output = ControlResult<api::Terminated>> + Send;
    /// Lists or changes the managed users. The reply depends on the call.
    fn user(
        &self,
        call: super::users::UserCall,
    ) -> impl Future<Output = ControlResult<serde_json::Value>> + Send;
    /// Starts the rekey of one SA; returns when the request is committed.
    fn rekey(&self, sa: api::SaRef) -> impl Future<Output = ControlResult<api::SaActionResult>> + Send;
    /// Initiates a connection. Returns when it is up or the first attempt has failed.
    fn initiate(&self, connection: String) -> impl Future<Output = ControlResult<api::Initiated>> + Send;
    /// Returns the recent attempts of `peer` on all nodes, or the failed attempts of all peers.
    fn attempts(
        &self,
        peer: Option<String>,
    ) -> impl Future<Output = ControlResult<api::diagnose::Attempts>> + Send;

    /// Moves all segments off `node`, by default this one. Returns once it owns none and the new owners have applied
    /// the change. After `within`, the drain continues in the background.
    fn drain(
        &self,
        node: Option<String>,
        within: Duration,
    ) -> impl Future<Output = ControlResult<api::Drained>> + Send;
    /// Makes a drained node eligible to own segments again.
    fn undrain(&self, node: Option<String>) -> impl Future<Output = ControlResult<api::Undrained>> + Send;
    /// Raises the cluster version to the highest that all nodes support.
    fn upgrade(&self) -> impl Future<Output = ControlResult<api::Upgraded>> + Send;
    /// Moves one segment to a node without packet loss.
    fn move_segment(
        &self,
        segment: u8,
        to: String,
    ) -> impl Future<Output = ControlResult<api::MovedSegment>> + Send;

    /// Returns the members that are not known to check RADIUS restrictions.
    fn restriction_support(&self) -> impl Future<Output = ControlResult<Support>> + Send;

    /// Returns once the condition holds. The caller bounds the time by dropping the future.
    fn wait(&self, condition: api::Condition) -> impl Future<Output = ControlResult<()>> + Send;

    /// For `/readyz`: checks that the node is a caught-up member, knows the leader, and has steering and the TUN device
    /// up for its segments.
    fn ready(&self) -> impl Future<Output = Ready> + Send;
}

/// A node's readiness to receive traffic, with the first reason if it is not ready.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ready {
    Yes,
    No(String),
}

/// A revision with its source, as the backend returns it. The control server redacts it before sending.
#[derive(Clone, Debug)]
pub struct ConfigSource {
    pub about: api::ConfigRevision,
    pub source: GatewaySource,
}
