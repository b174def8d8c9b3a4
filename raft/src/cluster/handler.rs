//! Connects the transport to this node's Raft instance.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::{Cluster, Inner};
use crate::progress::Transfer;
use crate::state::{NodeId, State};
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::store::{StoreError, Vote};
use crate::transport::{BoxFuture, Handler, Reply, Request};
use crate::types::Role;

impl Cluster {
    /// Returns the handler for incoming requests. It does not keep the node open.
    pub(crate) fn handler(&self) -> Weak<dyn Handler> {
        Arc::<Inner>::downgrade(&self.inner)
    }
}

impl Handler for Inner {
    fn state(&self) -> Arc<State> {
        self.published.state()
    }

    fn leads_majority(&self) -> bool {
        let status = self.raft.status();
        status.role == Role::Leader
            && status.quorum_acked.is_some_and(|ago| ago < self.timing.quorum_loss_probe())
    }

    /// A node ID is the log index of the join. Had the node joined and left, Raft's membership would have changed since.
    fn lacks_join_of(&self, node: NodeId) -> bool {
        let state = self.published.state();
        let members_index = self.published.members_index.load(Ordering::Relaxed);
        (members_index + 1..=state.applied()).contains(&node.0) && state.members().get(node).is_none()
    }

    fn report_reverted(&self, leader: NodeId) {
        self.reverted.send_replace(Some(leader));
    }

    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Reply, String>> {
        Box::pin(async move { Cluster { inner: self }.serve(request).await })
    }

    fn begin_snapshot(&self, len: Option<u64>) -> (Arc<Snapshots>, Arc<Transfer>) {
        (self.snapshots.clone(), self.progress.begin_snapshot(len))
    }

    fn snapshot_failed(&self, error: &StoreError) {
        if matches!(error, StoreError::SoftwareTooOld { .. }) {
            self.published.set_too_old(error);
        }
    }

    fn install_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> BoxFuture<'_, Result<Vote, String>> {
        Box::pin(self.raft.install_snapshot(vote, snapshot))
    }

    fn reachable_again(&self, node: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(self.raft.reset_backoff(node))
    }

    fn send_heartbeat(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.raft.send_heartbeat())
    }
}
