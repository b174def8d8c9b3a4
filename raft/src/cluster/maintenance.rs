//! Takes snapshots: as the log grows, and to replace one that cannot be read.

use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::cluster::{Cluster, Inner};

/// Returns the number of entries after the last snapshot that trigger the next one, in a state with `sas` IKE SAs. It
/// grows with the state, so that the cost of snapshots per entry does not. It differs with the member's `rank`, because a
/// snapshot slows its node, and a majority should stay fast.
fn snapshot_threshold(sas: usize, rank: usize) -> u64 {
    let entries = if ipsec::tiny::is_on() { 200 } else { (sas as u64 / 2).max(10_000) };
    entries - entries / 16 * (rank as u64 % 5)
}

/// The bytes of batches that count as one entry towards that threshold: about those of a set-up.
const BYTES_PER_ENTRY: usize = 800;

/// The interval between checks for a due snapshot.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Takes a snapshot whenever enough entries have been applied since the last one and no committed entry is pending.
///
/// Raft retains a fixed number of entries, which may be gigabytes of batches. A snapshot that batches have caused
/// therefore purges the log up to the previous such snapshot.
pub async fn take_snapshots(inner: Weak<Inner>) {
    let mut check = tokio::time::interval(SNAPSHOT_CHECK_INTERVAL);
    check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut previous = None;
    loop {
        check.tick().await;
        let Some(inner) = inner.upgrade() else { return };
        let status = inner.raft.status();
        let behind = status.applied.unwrap_or(0).saturating_sub(status.snapshot.unwrap_or(0));
        let threshold = snapshot_threshold(inner.published.state().sas().len(), rank(&inner));
        let batched = (inner.published.batch_bytes.load(Relaxed) / BYTES_PER_ENTRY) as u64;
        let is_due = behind.max(batched) >= threshold && status.applied == status.committed;
        if !is_due && !inner.snapshots.needs_replacement() {
            continue;
        }
        let mut result = inner.raft.snapshot().await;
        if batched >= threshold {
            inner.published.batch_bytes.store(0, Relaxed);
            if let Some(upto) = std::mem::replace(&mut previous, status.applied).min(status.snapshot) {
                result = result.and(inner.raft.start_purge(upto).await);
            }
        }
        if let Err(error) = result {
            tracing::debug!(%error, "snapshot skipped because Raft has stopped");
            return;
        }
    }
}

/// Returns the number of members with a lower ID than this node.
pub(super) fn rank(inner: &Inner) -> usize {
    let node = inner.raft.status().node;
    inner.published.state().members().iter().filter(|member| member.id < node).count()
}

impl Cluster {
    /// Returns true while a snapshot waits for room on the disk.
    pub fn is_snapshot_postponed(&self) -> bool {
        self.inner.published.is_snapshot_postponed.load(Relaxed)
    }

    /// Returns the number of snapshots that turned out to be unreadable since the start.
    pub fn unreadable_snapshots(&self) -> u64 {
        self.inner.snapshots.unreadable_count()
    }
}
