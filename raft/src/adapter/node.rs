//! A running openraft instance, wrapped in this crate's types.
//!
//! Most futures are boxed, so that openraft is compiled once here instead of in every crate that awaits them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::entry::EntryPayload;
use openraft::errors::{ClientWriteError, ForwardToLeader, InitializeError, RaftError};
use openraft::metrics::WaitError;
use openraft::raft::Precondition;
use openraft::rt::WatchReceiver;
use openraft::storage::Snapshot;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{ChangeMembers, Instant, ServerState};

use super::campaign_holdoff::CampaignHoldoff;
use super::guard::{AppendSummary, ContinuityGuard};
use super::heartbeat::HeartbeatTicker;
use super::tolerance::{Probes, Tolerance};
use super::{
    Answer, Log, Network, Proposal, Raft, StateMachine, TypeConfig, config, log_id, members, or_log_id,
    or_membership, or_meta, or_vote, vote,
};
use crate::continuity::Continuity;
use crate::progress::Operations;
use crate::state::NodeId;
use crate::store::identity::Identity;
use crate::store::snapshot::SnapshotFile;
use crate::store::{LogStore, Members, Peer, Vote};
use crate::timing::Timing;
use crate::transport::{Links, Reply, Request};
use crate::types::{MembershipChange, ProposeError, RaftMembership, RaftStatus, Role};

pub struct RaftNode {
    pub(super) raft: Raft,
    holdoff: CampaignHoldoff,
    guard: Arc<ContinuityGuard>,
    tolerance: Arc<Tolerance>,
    pub(crate) writes: Operations,
    _heartbeats: HeartbeatTicker,
}

impl RaftNode {
    pub(crate) fn start(
        identity: &Identity,
        timing: &Timing,
        links: Arc<dyn Links>,
        log: Arc<dyn LogStore>,
        machine: StateMachine,
        continuity: Arc<Continuity>,
    ) -> BoxFuture<'static, Result<RaftNode, String>> {
        let (node, config) =
            (identity.node.0, config(&identity.cluster_name, timing, continuity.may_campaign()));
        let guard = ContinuityGuard::new(continuity);
        let log = Log::new(log);
        let writes = log.writes.clone();
        let tolerance = Arc::new(Tolerance {
            timing: *timing,
            published: machine.published.clone(),
            vote_flush: log.vote_flush.clone(),
            probes: OnceLock::new(),
        });
        let network = Network { links, guard: guard.clone(), tolerance: tolerance.clone() };
        let (holdoff, timing) = (CampaignHoldoff::new(timing.heartbeat), *timing);
        Box::pin(async move {
            let raft = Raft::new(node, config?, network, log, machine).await;
            let raft = raft.map_err(|error| error.to_string())?;
            guard.metrics.get_or_init(|| raft.metrics());
            let _heartbeats = HeartbeatTicker::start(&raft, timing.heartbeat);
            Ok(RaftNode { raft, holdoff, guard, tolerance, writes, _heartbeats })
        })
    }

    pub(crate) fn continuity(&self) -> &Continuity {
        &self.guard.continuity
    }

    /// Returns the last append, if it has arrived since the last call.
    pub(crate) fn take_last_append(&self) -> Option<AppendSummary> {
        self.guard.take_last_append()
    }

    pub(crate) fn is_leader_unconfirmed(&self, period: Duration) -> bool {
        self.guard.is_leader_unconfirmed(period)
    }

    /// Sets the node whose heartbeats and vote requests are refused.
    pub(crate) fn ignore_leader(&self, leader: Option<NodeId>) {
        *self.guard.ignored.lock() = leader;
    }

    pub(crate) fn ignored_leader(&self) -> Option<NodeId> {
        *self.guard.ignored.lock()
    }

    /// Records whether the leader has long been unable to commit, although this node's disk works.
    pub(crate) fn set_commit_stalled(&self, is_stalled: bool) {
        self.guard.is_commit_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(crate) fn is_commit_stalled(&self) -> bool {
        self.guard.is_commit_stalled.load(Ordering::Relaxed)
    }

    pub fn follow_probes(&self, probes: Box<dyn Probes>) {
        self.tolerance.probes.get_or_init(|| probes);
    }

    /// Returns whether the probes allow this node's promotion to voter.
    pub fn is_connected(&self) -> bool {
        self.tolerance.probes.get().is_none_or(|probes| probes.is_connected())
    }

    pub fn awaits_takeover(&self) -> bool {
        self.tolerance.probes.get().is_some_and(|probes| probes.awaits_takeover())
    }

    /// Returns the timeout for a request to another node, which is `fixed` before cluster version 5.
    pub fn response_timeout(&self, fixed: Duration) -> Duration {
        self.tolerance.response_timeout(fixed)
    }

    /// Enables the election timer of a node that started with an unverified log, once it may campaign.
    pub fn allow_elections(&self) {
        if self.continuity().may_campaign() {
            self.raft.runtime_config().elect(true);
        }
    }

    /// Campaigns in the term after `term`, without a pre-vote.
    pub fn campaign_after(&self, term: u64) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // openraft has no call to raise its term, so request a vote on behalf of a nonexistent node.
            let vote = or_vote(Vote { term, node: 0, committed: false });
            let mut request = openraft::raft::VoteRequest::new(vote, self.continuity().last().map(or_log_id));
            request.leadership_transfer_from =
                self.guard.vote().filter(|_| self.is_commit_stalled()).map(or_vote);
            if !self.raft.vote(request).await.map_err(|error| error.to_string())?.vote_granted {
                return Err("a leader has appeared".into());
            }
            self.raft.trigger().elect(false).await.map_err(|error| error.to_string())
        })
    }

    /// Writes the first entry of a cluster, unless it already exists.
    pub fn initialize(&self, members: BTreeMap<NodeId, Peer>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let members: BTreeMap<u64, Peer> = members.into_iter().map(|(id, peer)| (id.0, peer)).collect();
            match self.raft.initialize(members).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    /// Campaigns immediately if this node is the only voter, since there is no other leader to wait for.
    pub async fn campaign_if_alone(&self) -> Result<(), String> {
        let status = self.status();
        if status.voters == [status.node] && self.continuity().may_campaign() {
            self.raft.trigger().elect(true).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    pub async fn campaign(&self) -> Result<(), String> {
        if !self.holdoff.allows_campaign() || !self.continuity().may_campaign() {
            return Ok(());
        }
        self.raft.trigger().elect(true).await.map_err(|error| error.to_string())
    }

    /// Acts as if the failed `leader` had transferred leadership to this node. Votes still follow Raft's rules; only
    /// the leader's lease, on which no reads depend, is ignored.
    pub fn replace_leader(&self, leader: NodeId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let (me, vote) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.id, metrics.vote)
            };
            if !self.continuity().may_campaign() {
                return Err("this node's log is not verified".into());
            }
            if vote.leader_id.node_id != leader.0 {
                return Err(format!("node {leader} is no longer the leader"));
            }
            let request = openraft::raft::TransferLeaderRequest::new(vote, me, None);
            let answer =
                self.raft.handle_transfer_leader(request).await.map_err(|error| error.to_string())?;
            answer.map_err(|error| error.to_string())
        })
    }

    pub fn write(&self, proposal: Proposal) -> BoxFuture<'_, Result<Answer, ProposeError>> {
        Box::pin(async move {
            self.raft.client_write(proposal).await.map(|written| written.data).map_err(propose_error)
        })
    }

    /// Writes a no-op entry and returns its index once it is applied.
    pub async fn write_blank(&self) -> Result<u64, ProposeError> {
        self.raft.write_blank().await.map(|written| written.log_id.index).map_err(propose_error)
    }

    /// Returns a watch on the voters, the learners and the leader.
    pub fn membership_changes(&self) -> MembershipWatch {
        MembershipWatch { metrics: self.raft.server_metrics() }
    }

    /// Ends the replication backoff for `node`. Does nothing if Raft has stopped.
    pub async fn reset_backoff(&self, node: NodeId) {
        let _ = self.raft.trigger().reset_backoff([node.0]).await;
    }

    /// Sends a heartbeat now. Does nothing if this node is not the leader, or Raft has stopped.
    pub async fn send_heartbeat(&self) {
        let _ = self.raft.trigger().heartbeat().await;
    }

    pub fn recovered(&self, timeout: Option<Duration>) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move { self.raft.wait_for_recovery(timeout).await.map(drop).map_err(wait_error) })
    }

    /// Returns Raft's own membership.
    pub fn membership(&self) -> RaftMembership {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let set = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId).collect();
        RaftMembership {
            voters: membership.get_joint_config().iter().map(set).collect(),
            nodes: membership.nodes().map(|(id, peer)| (NodeId(*id), peer.clone())).collect(),
        }
    }

    /// On the leader, returns the last replicated index of each other node.
    pub fn matched(&self) -> BTreeMap<NodeId, Option<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.iter().flatten();
        replication.map(|(id, log)| (NodeId(*id), log.as_ref().map(|log| log.index))).collect()
    }

    /// On the leader, returns this node and the members that have accepted a recent request, and that the probes find
    /// working.
    pub fn live_members(&self) -> BTreeSet<NodeId> {
        let Some(leader) = self.guard.vote() else { return BTreeSet::new() };
        let is_live = |node: &NodeId| {
            let peer = self.guard.acknowledgements.of(*node, leader);
            let age_max = 2 * peer.round_trip + self.tolerance.timing.election_max;
            let works = self.tolerance.probes.get().is_none_or(|probes| probes.is_working(*node));
            node.0 == leader.node || works && peer.accepted.is_some_and(|sent| sent.elapsed() <= age_max)
        };
        self.membership().nodes.into_keys().filter(is_live).collect()
    }

    /// Applies a membership change. A change of voters takes two entries; if it is interrupted between them, the next
    /// call completes it.
    pub fn change_membership(
        &self,
        step: MembershipChange,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let ids = |set: BTreeSet<NodeId>| set.into_iter().map(|node| node.0).collect();
            let (changes, retain) = match step {
                MembershipChange::AddLearner(node, peer) => {
                    (ChangeMembers::AddNodes([(node.0, peer)].into()), true)
                }
                MembershipChange::SetVoters { voters, retain } => {
                    self.enter_joint(ids(voters.clone())).await?;
                    (ChangeMembers::ReplaceAllVoters(ids(voters)), retain)
                }
                MembershipChange::Remove(nodes) => (ChangeMembers::RemoveNodes(ids(nodes)), true),
                MembershipChange::SetNodes(nodes) => {
                    let nodes = nodes.into_iter().map(|(node, peer)| (node.0, peer)).collect();
                    (ChangeMembers::SetNodes(nodes), true)
                }
            };
            let written = self.raft.change_membership(changes, retain).await.map_err(propose_error)?;
            // The next change is computed from the metrics, so wait until they reflect this one.
            let is_reflected = move |metrics: &openraft::RaftMetrics<TypeConfig>| {
                metrics.membership_config.log_id().as_ref() >= Some(&written.log_id)
            };
            let waited = self.raft.wait(Some(timeout)).metrics(is_reflected, "the new membership").await;
            waited.map(drop).map_err(wait_error)
        })
    }

    /// Commits the joint configuration of the current voters and `voters`, unless they are the same. openraft would skip
    /// it for a change of one voter, but the rules for leases and fences are modelled with it (I6).
    async fn enter_joint(&self, voters: BTreeSet<u64>) -> Result<(), ProposeError> {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let Members { voters: mut sets, nodes } = members(stored.membership());
        let Some(current) = sets.pop().filter(|current| *current != voters) else { return Ok(()) };
        let joint = or_membership(Members { voters: vec![current, voters], nodes })
            .map_err(|_| ProposeError::Unknown)?;
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *stored.log_id() };
        self.raft
            .append_membership(joint, EntryPayload::Blank, [unchanged])
            .await
            .map(drop)
            .map_err(propose_error)
    }

    pub async fn snapshot(&self) -> Result<(), ProposeError> {
        self.raft.trigger().snapshot().await.map_err(|error| ProposeError::Fatal(error.to_string()))
    }

    pub fn snapshot_covers(&self, index: u64, timeout: Duration) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move { self.reached(timeout, move |status| status.snapshot >= Some(index)).await })
    }

    pub async fn start_purge(&self, upto: u64) -> Result<(), ProposeError> {
        self.raft.trigger().purge_log(upto).await.map_err(|error| ProposeError::Fatal(error.to_string()))
    }

    pub fn purge(&self, upto: u64, timeout: Duration) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            self.start_purge(upto).await?;
            self.reached(timeout, move |status| status.purged >= Some(upto)).await
        })
    }

    async fn reached(
        &self,
        timeout: Duration,
        condition: impl Fn(&RaftStatus) -> bool + Send + Sync,
    ) -> Result<(), ProposeError> {
        let met = |metrics: &openraft::RaftMetrics<TypeConfig>| condition(&status(metrics));
        let waited = self.raft.wait(Some(timeout)).metrics(met, "a condition on the log").await;
        waited.map(drop).map_err(wait_error)
    }

    pub fn status(&self) -> RaftStatus {
        status(&self.raft.metrics().borrow_watched())
    }

    pub fn until_leader(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut metrics = self.raft.metrics();
            while metrics.borrow_and_update().state != ServerState::Leader {
                if metrics.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        })
    }

    /// Starts a leadership transfer to `to`. The result is visible in `status`.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ProposeError> {
        let triggered = self.raft.trigger().transfer_leader(to.0).await;
        triggered.map_err(|error| ProposeError::Fatal(error.to_string()))
    }

    pub fn serve(&self, request: Request) -> BoxFuture<'_, Result<Reply, String>> {
        Box::pin(self.guard.serve(&self.raft, &self.holdoff, request))
    }

    pub fn install_snapshot(&self, leader: Vote, file: SnapshotFile) -> BoxFuture<'_, Result<Vote, String>> {
        Box::pin(async move {
            self.continuity().admit_snapshot(leader, file.meta.last)?;
            let snapshot = Snapshot { meta: or_meta(&file.meta)?, snapshot: file };
            let installed = self.raft.install_full_snapshot(or_vote(leader), snapshot).await;
            installed.map(|reply| vote(&reply.vote)).map_err(|fatal| fatal.to_string())
        })
    }

    /// Resolves when openraft has stopped, with the reason.
    pub async fn fatal(&self) -> String {
        // The full metrics change with every heartbeat. This channel is quiet, and closes when the core has stopped.
        let mut server = self.raft.server_metrics();
        while server.changed().await.is_ok() {}
        match &self.raft.metrics().borrow_watched().running_state {
            Err(fatal) => fatal.to_string(),
            Ok(()) => "Raft stopped without an error".into(),
        }
    }

    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.raft.shutdown().await.is_err() {
                tracing::error!("Raft panicked before shutdown");
            }
        })
    }
}

/// A watch on the voters, the learners and the leader.
pub struct MembershipWatch {
    metrics: WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>,
}

impl MembershipWatch {
    /// Returns all members with the names and addresses that openraft has for them.
    pub fn current(&mut self) -> BTreeMap<NodeId, Peer> {
        let metrics = self.metrics.borrow_and_update();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.map(|(id, peer)| (NodeId(*id), peer.clone())).collect()
    }

    /// Waits for a change. Returns false if Raft has stopped.
    pub async fn changed(&mut self) -> bool {
        self.metrics.changed().await.is_ok()
    }
}

fn status(metrics: &openraft::RaftMetrics<TypeConfig>) -> RaftStatus {
    let membership = metrics.membership_config.membership();
    let voters: std::collections::BTreeSet<u64> = membership.voter_ids().collect();
    RaftStatus {
        node: NodeId(metrics.id),
        role: match metrics.state {
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Shutdown,
        },
        term: metrics.current_term,
        leader: metrics.current_leader.map(NodeId),
        last_log: metrics.last_log_index,
        committed: metrics.local_committed.as_ref().map(|id| id.index),
        cluster_committed: metrics.cluster_committed.as_ref().map(|id| id.index),
        applied: metrics.last_applied.as_ref().map(|id| id.index),
        snapshot: metrics.snapshot.as_ref().map(|id| id.index),
        purged: metrics.purged.as_ref().map(|id| id.index),
        voter_sets: membership
            .get_joint_config()
            .iter()
            .map(|set| set.iter().copied().map(NodeId).collect())
            .collect(),
        voters_at: metrics.membership_config.log_id().as_ref().map(log_id).unwrap_or_default().voters_at(),
        voters: voters.into_iter().map(NodeId).collect(),
        learners: membership.non_write_voter_ids().map(NodeId).collect(),
        quorum_acked: metrics.last_quorum_acked.map(|at| at.elapsed()),
    }
}

/// `ForwardToLeader` comes before an entry is appended, `LogEntryDiscarded` after.
fn propose_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(ForwardToLeader {
            leader_id,
            leader_node,
            ..
        })) => ProposeError::NotLeader(leader_id.map(NodeId).zip(leader_node)),
        RaftError::APIError(_) => ProposeError::Unknown,
        RaftError::Fatal(fatal) => ProposeError::Fatal(fatal.to_string()),
    }
}

fn wait_error(error: WaitError) -> ProposeError {
    match error {
        WaitError::Timeout(..) => ProposeError::Unknown,
        WaitError::ShuttingDown => ProposeError::Fatal("the node is shutting down".into()),
    }
}
