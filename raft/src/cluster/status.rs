//! Reports this node's progress in starting and catching up, and the state of its links.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Cluster, Inner};
use crate::progress::SnapshotProgress;
use crate::state::NodeId;
use crate::timing::Timing;
use crate::transport::{Lane, LinkError};
use crate::types::LogActivity;

const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Cluster {
    /// An echo of this length fills the largest segment that a link sends.
    pub const LARGE_ECHO_LEN: usize = crate::transport::SEGMENT_LEN_MAX;

    /// Returns whether the node's actors are running; see `follow_members`.
    pub fn is_started(&self) -> bool {
        self.inner.progress.is_started()
    }

    /// Returns the progress of the snapshot that this node is receiving or installing.
    pub fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.inner.progress.snapshot()
    }

    /// Waits for no lock of the log or of a transfer, because the thread of the probes calls it.
    pub fn log_activity(&self) -> LogActivity {
        let (inner, status) = (&self.inner, self.status());
        let is_transferring = inner.progress.long_proposals.waiting().is_some();
        LogActivity {
            term: status.term,
            leader: status.leader,
            may_campaign: inner.raft.continuity().may_campaign_now(),
            last_log: status.last_log.unwrap_or(0),
            committed: status.committed.unwrap_or(0),
            applied: status.applied.unwrap_or(0),
            received_bytes: inner.received_bytes(),
            writes: inner.raft.writes.waiting(),
            proposals: inner.progress.proposals.waiting().filter(|_| !is_transferring),
        }
    }

    /// Waits until one of the log's pending writes has completed, if there are any.
    pub async fn until_flush(&self) {
        let pending = self.inner.raft.writes.waiting();
        while pending.is_some() && self.inner.raft.writes.waiting() == pending {
            tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// Sends `len` bytes to `node` over TCP, and waits for the response. It uses the lane of the snapshots, so that lost
    /// segments delay no other message.
    pub async fn echo(&self, node: NodeId, len: usize, timeout: Duration) -> Result<(), LinkError> {
        self.inner.echo(node, len, timeout).await
    }

    /// Returns whether large segments from this node reach a majority of the voters other than `without` now.
    pub async fn reaches_majority(&self, without: NodeId) -> bool {
        super::recovery::reaches_majority(&self.inner, &self.status().voter_sets, Some(without)).await
    }

    /// On the leader, returns the last log index that each member has acknowledged as durable. Empty on other nodes.
    pub fn matched(&self) -> BTreeMap<NodeId, Option<u64>> {
        self.inner.raft.matched()
    }

    /// Waits until `status` reports this node as the leader. Wakes at every heartbeat and commit meanwhile.
    pub async fn until_leader(&self) {
        self.inner.raft.until_leader().await;
    }

    pub fn timing(&self) -> Timing {
        self.inner.timing
    }
}

impl Inner {
    pub(super) async fn echo(&self, node: NodeId, len: usize, timeout: Duration) -> Result<(), LinkError> {
        let peer = self.membership.borrow().get(&node).cloned();
        let link = peer.and_then(|peer| self.links.link(node, &peer, Lane::Snapshot));
        link.ok_or_else(|| LinkError::Unreachable(format!("no link to node {node}")))?
            .echo(len, timeout)
            .await
    }

    /// Returns the bytes of entries and snapshots that have arrived, including incomplete ones.
    pub(super) fn received_bytes(&self) -> u64 {
        self.links.appended_bytes() + self.progress.snapshot_bytes()
    }
}
