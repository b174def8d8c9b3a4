//! Periodic maintenance: takes snapshots and rotates the storage key.
//!
//! ```text
//!   begin   a new key generation seals; the old ones still open existing data
//!     │     one hour, during which old entries can still be sent to lagging nodes
//!   end     a new snapshot, and a purge up to the rotation ─> the old generations are destroyed
//! ```
//!
//! Data deleted from the replicated state, SA keys in particular, therefore becomes unreadable on disk within two hours
//! (I12). This needs a quorum and room on the disk; a node without them keeps its old keys. A process that was stopped in between starts a
//! new rotation, whose end destroys all earlier generations. A key outside the data directory is managed by the
//! administrator and is not rotated, but `pontoon rotate` seals all data with the first generation in its file.

use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::adapter::Log;
use crate::blocking::run_blocking;
use crate::cluster::{COMPACTION_TIMEOUT, Cluster, Inner, WeakCluster};
use crate::store::credentials;
use crate::store::seal::Superseded;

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

/// The time for which one generation of the storage key is used for sealing.
const ROTATION_INTERVAL: Duration = Duration::from_secs(3600);

/// The delay before the first rotation, which keeps it from competing with startup.
const FIRST_ROTATION_DELAY: Duration = Duration::from_secs(60);

/// A rotation takes a snapshot, so members that have started together rotate this far apart.
const ROTATION_STAGGER: Duration = Duration::from_secs(5);

/// A key rotation that has begun.
#[derive(Debug)]
pub struct Generation {
    /// The last index that may be sealed with an older generation.
    pub since: u64,
    /// `None` with a key outside the data directory.
    before: Option<Superseded>,
}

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
        if behind.max(batched) < threshold || status.applied != status.committed {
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
fn rank(inner: &Inner) -> usize {
    let node = inner.raft.status().node;
    inner.published.state().members().iter().filter(|member| member.id < node).count()
}

/// Rotates the storage key periodically until the node is closed.
pub async fn rotate_keys(cluster: WeakCluster) {
    if cluster.upgrade().is_none_or(|cluster| !cluster.inner.dir.has_own_key()) {
        return;
    }
    tokio::time::sleep(FIRST_ROTATION_DELAY).await;
    let rank = cluster.upgrade().map_or(0, |cluster| rank(&cluster.inner));
    tokio::time::sleep(ROTATION_STAGGER * rank as u32).await;
    loop {
        let Some(cluster) = cluster.upgrade() else { return };
        match rotate_once(&cluster).await {
            Ok(()) => tracing::debug!("rotated the storage key"),
            Err(why) => {
                tracing::warn!(%why, "storage key rotation failed; keeping the old keys for another hour")
            }
        }
        drop(cluster);
        tokio::time::sleep(ROTATION_INTERVAL).await;
    }
}

async fn rotate_once(cluster: &Cluster) -> Result<(), String> {
    let mut current = cluster.inner.generation.lock().await;
    if let Some(current) = &*current {
        cluster.end_old_generations(current).await?;
    }
    // A beginning that fails, as on a full disk, can leave files under the old key. It must not be ended.
    *current = None;
    *current = Some(cluster.begin_generation().await?);
    Ok(())
}

impl Cluster {
    /// Returns true while a snapshot waits for room on the disk.
    pub fn is_snapshot_postponed(&self) -> bool {
        self.inner.published.is_snapshot_postponed.load(Relaxed)
    }

    /// Switches to a new storage key. Immediately reseals the files other than the log and the snapshots.
    pub async fn begin_generation(&self) -> Result<Generation, String> {
        let inner = self.inner.clone();
        let begin = move || {
            let before = inner.dir.has_own_key().then(|| inner.keyring.rotate()).transpose()?;
            // Later log entries are sealed with the new key.
            let last = inner.log.upgrade().and_then(|log| log.bounds().last);
            let stored = credentials::load(&inner.dir, &inner.keyring)?;
            credentials::save(&inner.dir, &inner.keyring, &stored)?;
            inner.dir.bind(&inner.identity)?;
            Ok(Generation { since: last.map_or(0, |last| last.index), before })
        };
        run_blocking(begin)
            .await
            .map_err(|error| error.to_string())?
            .map_err(|error: crate::store::StoreError| error.to_string())
    }

    /// Replaces all data sealed before `current` with a snapshot, and destroys the old keys.
    pub async fn end_old_generations(&self, current: &Generation) -> Result<(), String> {
        // Write an entry, so that a new snapshot can be taken and the log purged up to the rotation.
        self.barrier().await.map_err(|error| error.to_string())?;
        self.purge_durably(current.since).await?;
        if current.before.as_ref().is_some_and(Superseded::is_in_use) {
            return Err("a snapshot is still being read or written with the old keys".into());
        }
        let inner = self.inner.clone();
        let end = move || match inner.snapshots.is_sealed_with_newest_key()? {
            true if inner.dir.has_own_key() => inner.keyring.destroy_old_generations().map(|()| true),
            is_sealed => Ok(is_sealed),
        };
        match run_blocking(end).await.map_err(|error| error.to_string())? {
            Ok(true) => Ok(()),
            Ok(false) => Err("the newest snapshot still needs the old keys".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Takes a snapshot beyond `index`, and removes the entries up to that index from the disk.
    ///
    /// The range must not derive from `status`, whose applied index can lag behind a finished barrier.
    async fn purge_durably(&self, index: u64) -> Result<(), String> {
        let log = || self.inner.log.upgrade().ok_or("the log is closed");
        // A new leader may have truncated the log.
        let last = log()?.bounds().last.map_or(0, |last| last.index);
        let (raft, upto, covered) = (&self.inner.raft, last.min(index), last.min(index + 1));
        let purge = async {
            raft.snapshot().await?;
            raft.snapshot_covers(covered, COMPACTION_TIMEOUT).await?;
            raft.purge(upto, COMPACTION_TIMEOUT).await
        };
        purge.await.map_err(|error| error.to_string())?;
        if log()?.bounds().purged.is_none_or(|purged| purged.index < upto) {
            return Err("the log still needs the old keys".into());
        }
        Log::new(log()?).flush_purge().await.map_err(|error| error.to_string())
    }
}
