//! One running openraft, told in our own words.
//!
//! Most of its futures are boxed: openraft is then compiled here, and not once more in each program that waits for one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::errors::{ClientWriteError, ForwardToLeader, InitializeError, RaftError};
use openraft::metrics::WaitError;
use openraft::rt::WatchReceiver;
use openraft::storage::Snapshot;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{ChangeMembers, Instant, ServerState};

use super::campaign_holdoff::Courtesy;
use super::guard::Guard;
use super::{
    Answer, Log, Machine, Network, Proposal, Raft, TypeConfig, config, log_id, or_log_id, or_meta, or_vote,
    vote,
};
use crate::continuity::Continuity;
use crate::state::NodeId;
use crate::store::identity::Identity;
use crate::store::snapshot::SnapshotFile;
use crate::store::{LogId, LogStore, Peer, Vote};
use crate::timing::Timing;
use crate::transport::{Links, Reply, Request};
use crate::types::{Ballots, ProposeError, RaftStatus, Role, Step};

pub struct Node {
    pub(super) raft: Raft,
    courtesy: Courtesy,
    guard: Arc<Guard>,
}

impl Node {
    pub(crate) fn start(
        identity: &Identity,
        timing: &Timing,
        links: Arc<dyn Links>,
        log: Arc<dyn LogStore>,
        machine: Machine,
        continuity: Arc<Continuity>,
    ) -> BoxFuture<'static, Result<Node, String>> {
        let (node, config) =
            (identity.node.0, config(&identity.cluster_name, timing, continuity.may_campaign()));
        let guard = Guard::new(continuity);
        let network = Network::new(links, guard.clone(), timing.proposal);
        let courtesy = Courtesy::new(timing.heartbeat);
        Box::pin(async move {
            let raft = Raft::new(node, config?, network, Log::new(log), machine).await;
            let raft = raft.map_err(|error| error.to_string())?;
            guard.metrics.get_or_init(|| raft.metrics());
            Ok(Node { raft, courtesy, guard })
        })
    }

    pub(crate) fn continuity(&self) -> &Continuity {
        &self.guard.continuity
    }

    /// Starts the election timer of a node that began with an unverified log, once it may campaign.
    pub fn allow_elections(&self) {
        if self.continuity().may_campaign() {
            self.raft.runtime_config().elect(true);
        }
    }

    /// Campaigns in the term after `term`, without a pre-vote.
    pub fn campaign_after(&self, term: u64) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // openraft has no call that raises its term, so it is asked for a vote in the name of a node that does not exist.
            let vote = or_vote(Vote { term, node: 0, committed: false });
            let request = openraft::raft::VoteRequest::new(vote, self.continuity().last().map(or_log_id));
            if !self.raft.vote(request).await.map_err(|error| error.to_string())?.vote_granted {
                return Err("a leader has appeared".into());
            }
            self.raft.trigger().elect(false).await.map_err(|error| error.to_string())
        })
    }

    /// Writes the first entry of a cluster, unless it is there already.
    pub fn initialize(&self, members: BTreeMap<NodeId, Peer>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let members: BTreeMap<u64, Peer> = members.into_iter().map(|(id, peer)| (id.0, peer)).collect();
            match self.raft.initialize(members).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    /// Campaigns at once when nobody else could: there is no other leader to wait for.
    pub async fn campaign_if_alone(&self) -> Result<(), String> {
        let status = self.status();
        if status.voters == [status.node] && self.continuity().may_campaign() {
            self.raft.trigger().elect(true).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    pub async fn campaign(&self) -> Result<(), String> {
        if !self.courtesy.allows_campaign() || !self.continuity().may_campaign() {
            return Ok(());
        }
        self.raft.trigger().elect(true).await.map_err(|error| error.to_string())
    }

    /// Acts on the hand-over that a leader which is gone could not send. Votes are granted by the rules of Raft all the
    /// same; only the lease of the leader, which nobody reads by, is passed over.
    pub fn succeed(&self, leader: NodeId) -> BoxFuture<'_, Result<(), String>> {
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
                return Err(format!("node {leader} does not lead any more"));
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

    /// Writes an entry without meaning; its index once it is applied.
    pub async fn write_blank(&self) -> Result<u64, ProposeError> {
        self.raft.write_blank().await.map(|written| written.log_id.index).map_err(propose_error)
    }

    /// Who votes, who listens, who leads, as that changes.
    pub fn membership_changes(&self) -> Membership {
        Membership { metrics: self.raft.server_metrics() }
    }

    /// What waits to try `node` again does it now. It is no matter when Raft has stopped.
    pub async fn reachable_again(&self, node: NodeId) {
        let _ = self.raft.trigger().reset_backoff([node.0]).await;
    }

    pub fn recovered(&self, within: Option<Duration>) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move { self.raft.wait_for_recovery(within).await.map(drop).map_err(wait_error) })
    }

    /// Raft's own membership.
    pub fn ballots(&self) -> Ballots {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let set = |ids: &BTreeSet<u64>| ids.iter().copied().map(NodeId).collect();
        Ballots {
            voters: membership.get_joint_config().iter().map(set).collect(),
            nodes: membership.nodes().map(|(id, peer)| (NodeId(*id), peer.clone())).collect(),
        }
    }

    /// For a leader: up to where each of the others has the log.
    pub fn matched(&self) -> BTreeMap<NodeId, Option<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.iter().flatten();
        replication.map(|(id, log)| (NodeId(*id), log.as_ref().map(|log| log.index))).collect()
    }

    /// A change of voters is two entries; when this is cut off between them, the next one finishes it.
    pub fn change_votes(&self, step: Step, within: Duration) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let ids = |set: BTreeSet<NodeId>| set.into_iter().map(|node| node.0).collect();
            let (changes, retain) = match step {
                Step::AddLearner(node, peer) => (ChangeMembers::AddNodes([(node.0, peer)].into()), true),
                Step::SetVoters { voters, retain } => (ChangeMembers::ReplaceAllVoters(ids(voters)), retain),
                Step::Remove(nodes) => (ChangeMembers::RemoveNodes(ids(nodes)), true),
                Step::SetNodes(nodes) => {
                    let nodes = nodes.into_iter().map(|(node, peer)| (node.0, peer)).collect();
                    (ChangeMembers::SetNodes(nodes), true)
                }
            };
            let written = self.raft.change_membership(changes, retain).await.map_err(propose_error)?;
            // The next step is computed from what the metrics show.
            let shown = move |metrics: &openraft::RaftMetrics<TypeConfig>| {
                metrics.membership_config.log_id().as_ref() >= Some(&written.log_id)
            };
            let waited = self.raft.wait(Some(within)).metrics(shown, "the new membership").await;
            waited.map(drop).map_err(wait_error)
        })
    }

    pub async fn snapshot(&self) -> Result<(), ProposeError> {
        self.raft.trigger().snapshot().await.map_err(|error| ProposeError::Fatal(error.to_string()))
    }

    pub fn snapshot_covers(&self, index: u64, within: Duration) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move { self.reached(within, move |status| status.snapshot >= Some(index)).await })
    }

    pub fn purge(&self, upto: u64, within: Duration) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let asked = self.raft.trigger().purge_log(upto).await;
            asked.map_err(|error| ProposeError::Fatal(error.to_string()))?;
            self.reached(within, move |status| status.purged >= Some(upto)).await
        })
    }

    async fn reached(
        &self,
        within: Duration,
        condition: impl Fn(&RaftStatus) -> bool + Send + Sync,
    ) -> Result<(), ProposeError> {
        let met = |metrics: &openraft::RaftMetrics<TypeConfig>| condition(&status(metrics));
        let waited = self.raft.wait(Some(within)).metrics(met, "a condition on the log").await;
        waited.map(drop).map_err(wait_error)
    }

    pub fn status(&self) -> RaftStatus {
        status(&self.raft.metrics().borrow_watched())
    }

    /// Asks this node's leader part to let `to` lead. What becomes of it `status` tells.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ProposeError> {
        let asked = self.raft.trigger().transfer_leader(to.0).await;
        asked.map_err(|error| ProposeError::Fatal(error.to_string()))
    }

    pub fn serve(&self, request: Request) -> BoxFuture<'_, Result<Reply, String>> {
        Box::pin(self.guard.serve(&self.raft, &self.courtesy, request))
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
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            if metrics.changed().await.is_err() {
                return "Raft ended without a reason".into();
            }
        }
    }

    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.raft.shutdown().await.is_err() {
                tracing::error!("Raft had panicked before it was stopped");
            }
        })
    }
}

/// A view of voters, learners and the leader that can be waited on.
pub struct Membership {
    metrics: WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>,
}

impl Membership {
    /// All members, with what openraft knows of each.
    pub fn current(&mut self) -> BTreeMap<NodeId, Peer> {
        let metrics = self.metrics.borrow_and_update();
        let nodes = metrics.membership_config.membership().nodes();
        nodes.map(|(id, peer)| (NodeId(*id), peer.clone())).collect()
    }

    /// False when Raft has stopped.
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
        voters_at: metrics
            .membership_config
            .log_id()
            .as_ref()
            .map(log_id)
            .map(LogId::voters_at)
            .unwrap_or_default(),
        voters: voters.into_iter().map(NodeId).collect(),
        learners: membership.learner_ids().map(NodeId).collect(),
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
        WaitError::ShuttingDown => ProposeError::Fatal("it is being stopped".into()),
    }
}
