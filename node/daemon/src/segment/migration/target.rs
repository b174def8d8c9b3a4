//! The target's side of a planned move. Its responses grant nothing: only the log decides ownership.

use std::time::Duration;

use ipsec::types::{Epoch, Segment};
use node_datapath::WorkerCommand;
use node_io::clock::{Clock, SystemClock};
use raft::state::NodeId;
use tokio::sync::oneshot;

use super::wire::{Part, Take};
use super::{Migrator, STEP_TIMEOUT};

/// Time allowed for a newly joined or reconnected node to get its lease. Without a lease it may drop incoming packets.
const LEASE_TIMEOUT: Duration = Duration::from_secs(1);

const _: () = assert!(LEASE_TIMEOUT.as_millis() < STEP_TIMEOUT.as_millis());

impl Migrator {
    /// Starts holding the packets that arrive for these segments.
    pub(super) async fn open(&self, from: NodeId, segments: &[(Segment, Epoch)]) -> Result<(), String> {
        self.check(from, segments)?;
        match tokio::time::timeout(LEASE_TIMEOUT, self.hold(segments)).await {
            Ok(held) => held,
            Err(_) => {
                self.abandon(segments).await;
                Err("the target has no lease".into())
            }
        }
    }

    /// Returns once incoming packets are held instead of dropped.
    async fn hold(&self, segments: &[(Segment, Epoch)]) -> Result<(), String> {
        let mut all_opened = Vec::new();
        for &(segment, epoch) in segments {
            let epoch = epoch.next().ok_or("segment epochs exhausted")?;
            let (opened, confirmation) = oneshot::channel();
            let open = vec![WorkerCommand::Open { segment, epoch, opened }];
            self.worker.send(segment, open).await.map_err(|error| error.to_string())?;
            all_opened.push(confirmation);
        }
        self.filter.set(segments, true).await;
        // The owner may close only after this, or packets that neither node accepts would be lost. The worker confirms
        // once it has a lease.
        for opened in all_opened {
            opened.await.map_err(|_| "this node is shutting down".to_owned())?;
        }
        Ok(())
    }

    pub(super) fn store_state(&self, from: NodeId, take: Take) -> Result<(), String> {
        let parts: Option<Vec<_>> = take.parts.into_iter().map(Part::read).collect();
        let parts = parts.ok_or("malformed request")?;
        let segments: Vec<_> = parts.iter().map(|(segment, epoch, _)| (*segment, *epoch)).collect();
        self.check(from, &segments)?;
        for (segment, epoch, migrated) in parts {
            let next = epoch.next().ok_or("segment epochs exhausted")?;
            self.migration_store.put(segment, next, migrated, SystemClock.now());
        }
        Ok(())
    }

    pub(super) async fn abandon(&self, segments: &[(Segment, Epoch)]) {
        self.filter.set(segments, false).await;
        for &(segment, _) in segments {
            self.migration_store.forget(segment);
            // A stopped worker holds no packets.
            let _ = self.worker.send(segment, vec![WorkerCommand::Abandon { segment }]).await;
        }
    }

    /// Checks that the sender is a member and that its epochs are not outdated. The local state may lag behind the
    /// sender's, but must not be ahead.
    fn check(&self, from: NodeId, segments: &[(Segment, Epoch)]) -> Result<(), String> {
        let state = self.cluster.state();
        if state.members().get(from).is_none() {
            return Err("the sender is not a known member".into());
        }
        match segments.iter().find(|(segment, epoch)| state.segment(*segment).epoch > *epoch) {
            Some((segment, _)) => Err(format!("segment {segment} is already in a later epoch")),
            None => Ok(()),
        }
    }
}
