//! Reports this node's progress in starting and catching up.

use std::collections::BTreeMap;

use super::Cluster;
use crate::progress::SnapshotProgress;
use crate::state::NodeId;
use crate::timing::Timing;

impl Cluster {
    /// Returns whether the node's actors are running; see `follow_members`.
    pub fn is_started(&self) -> bool {
        self.inner.progress.is_started()
    }

    /// Returns the progress of the snapshot that this node is receiving or installing.
    pub fn snapshot_progress(&self) -> Option<SnapshotProgress> {
        self.inner.progress.snapshot()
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
