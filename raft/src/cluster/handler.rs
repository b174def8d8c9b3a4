//! Connects the transport to this node's Raft instance.

use std::sync::{Arc, Weak};

use super::{Cluster, Inner};
use crate::progress::Transfer;
use crate::state::{NodeId, State};
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::store::{StoreError, Vote};
use crate::transport::{BoxFuture, Handler, Reply, Request};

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
