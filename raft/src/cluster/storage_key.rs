//! Rotates the storage key.
//!
//! ```text
//!   Prepare   a new snapshot; the next key is added to the file, but seals nothing yet
//!     │       `COPY_TIME`
//!   Purge     the entries under old keys are removed from the log
//!     │       `COPY_TIME`
//!   Switch    the old keys are destroyed, and the next one seals; the previous one still opens existing data
//!     │       the rest of an hour, during which old entries can still be sent to lagging nodes
//! ```
//!
//! Data deleted from the replicated state, SA keys in particular, therefore becomes unreadable on disk within two hours
//! (I12). This needs a quorum and room on the disk; a node without them keeps its old keys, and adds no more. A process
//! first ends the generations that it has inherited. A key outside the data directory is managed by the administrator and
//! is not rotated, but `pontoon rotate` seals all data with the first generation in its file.

use std::time::Duration;

use tokio::time::sleep;

use super::maintenance::rank;
use crate::adapter::Log;
use crate::blocking::run_blocking;
use crate::cluster::{COMPACTION_TIMEOUT, Cluster, Inner, WeakCluster};
use crate::store::{LogId, StoreError, credentials};
use crate::timing::Backoff;

/// The time for which one generation of the storage key is used for sealing.
const ROTATION_INTERVAL: Duration = Duration::from_secs(3600);

/// The time between the steps of a rotation. The files from before and after one step fit each other, so a copy of the
/// directory that takes less time is usable, in whatever order it was read.
const COPY_TIME: Duration = Duration::from_secs(300);

/// The delay before the first rotation, which keeps it from competing with startup, and after a failure. It also replaces
/// `COPY_TIME` in that rotation, so that a short-lived process destroys the keys that it has inherited.
const FIRST_DELAY: Duration = Duration::from_secs(20);

/// A rotation takes a snapshot, so members that have started together rotate this far apart.
const ROTATION_STAGGER: Duration = Duration::from_secs(5);

/// A step of the periodic rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyStep {
    Prepare,
    Purge,
    Switch,
}

/// The generation of the storage key that seals.
#[derive(Debug)]
pub struct Generation {
    /// The last index that may be sealed with an older generation.
    pub since: u64,
}

impl Generation {
    pub(super) fn after(last: Option<LogId>) -> Generation {
        Generation { since: last.map_or(0, |last| last.index) }
    }
}

/// Runs until the node is closed.
pub async fn rotate_periodically(weak: WeakCluster) {
    if weak.upgrade().is_none_or(|cluster| !cluster.inner.dir.has_own_key()) {
        return;
    }
    sleep(FIRST_DELAY).await;
    let rank = weak.upgrade().map_or(0, |cluster| rank(&cluster.inner));
    sleep(ROTATION_STAGGER * rank as u32).await;
    let mut copy_time = FIRST_DELAY;
    let mut retry_delay = FIRST_DELAY;
    while weak.upgrade().is_some() {
        if let Err(why) = rotate_once(&weak, copy_time).await {
            tracing::warn!(%why, retry_in = ?retry_delay, "storage key rotation failed; keeping the old keys");
            sleep(retry_delay).await;
            copy_time = retry_delay.clamp(copy_time, COPY_TIME);
            retry_delay = Backoff { first: FIRST_DELAY, longest: ROTATION_INTERVAL }.after(retry_delay);
            continue;
        }
        tracing::debug!("rotated the storage key");
        copy_time = COPY_TIME;
        retry_delay = FIRST_DELAY;
        sleep(ROTATION_INTERVAL - 2 * COPY_TIME).await;
    }
}

async fn rotate_once(weak: &WeakCluster, copy_time: Duration) -> Result<(), String> {
    for (pause, step) in
        [(Duration::ZERO, KeyStep::Prepare), (copy_time, KeyStep::Purge), (copy_time, KeyStep::Switch)]
    {
        sleep(pause).await;
        let Some(cluster) = weak.upgrade() else { break };
        cluster.take_key_step(step).await?;
    }
    Ok(())
}

impl Cluster {
    /// Takes one step of the periodic rotation. After an error, start again with the first.
    pub async fn take_key_step(&self, step: KeyStep) -> Result<(), String> {
        let mut current = self.inner.generation.lock().await;
        if step == KeyStep::Prepare {
            current.get_or_insert_with(|| generation_from_now(&self.inner));
        }
        if self.inner.keyring.has_old_generations() {
            let current = current.as_ref().ok_or("`pontoon rotate` has failed meanwhile")?;
            match step {
                KeyStep::Prepare => self.snapshot_old_data(current).await?,
                KeyStep::Purge => self.purge_old_entries(current).await?,
                KeyStep::Switch => self.destroy_old_keys(current).await?,
            }
        }
        match step {
            KeyStep::Prepare => self.on_files(|node| node.keyring.prepare_next()).await?,
            KeyStep::Purge => {}
            KeyStep::Switch => {
                // A switch that fails, as on a full disk, can leave files under the old key. It must not be destroyed.
                *current = None;
                *current = Some(self.on_files(switch_key).await?);
            }
        }
        Ok(())
    }

    /// Switches to a storage key that has never been on disk.
    pub async fn begin_generation(&self) -> Result<Generation, String> {
        self.inner.keyring.forget_next();
        self.on_files(switch_key).await
    }

    /// Replaces all data sealed before `current` with a snapshot, and destroys the old keys.
    pub async fn end_old_generations(&self, current: &Generation) -> Result<(), String> {
        self.snapshot_old_data(current).await?;
        self.purge_old_entries(current).await?;
        self.destroy_old_keys(current).await
    }

    /// Takes a snapshot beyond the start of `current`.
    async fn snapshot_old_data(&self, current: &Generation) -> Result<(), String> {
        // An earlier process may have been stopped before it had resealed these.
        self.on_files(reseal_small_files).await?;
        let raft = &self.inner.raft;
        let snapshot = async {
            // Write an entry, so that a new snapshot can be taken and the log purged up to the rotation.
            self.barrier().await?;
            // A new leader may have truncated the log. The applied index of `status` can lag behind the barrier.
            let last = generation_from_now(&self.inner).since;
            raft.snapshot().await?;
            raft.snapshot_covers(last.min(current.since + 1), COMPACTION_TIMEOUT).await
        };
        snapshot.await.map_err(|error| error.to_string())
    }

    /// Purges the entries before `current`, as far as the snapshot covers them.
    async fn purge_old_entries(&self, current: &Generation) -> Result<(), String> {
        let covered = self.status().snapshot.ok_or("there is no snapshot")?;
        self.inner
            .raft
            .purge(covered.min(current.since), COMPACTION_TIMEOUT)
            .await
            .map_err(|error| error.to_string())
    }

    /// Destroys the generations before `current`. Fails if the log or a snapshot still needs them.
    async fn destroy_old_keys(&self, current: &Generation) -> Result<(), String> {
        let log = self.inner.log.upgrade().ok_or("the log is closed")?;
        let bounds = log.bounds();
        if bounds.purged != bounds.last && bounds.purged.is_none_or(|purged| purged.index < current.since) {
            return Err("the log still needs the old keys".into());
        }
        Log::new(log).flush_purge().await.map_err(|error| error.to_string())?;
        if self.inner.keyring.has_readers_of_old_keys() {
            return Err("a snapshot is still being read or written with the old keys".into());
        }
        if !self.on_files(|node| node.snapshots.is_sealed_with_newest_key()).await? {
            return Err("the newest snapshot still needs the old keys".into());
        }
        if self.inner.dir.has_own_key() {
            self.on_files(|node| node.keyring.destroy_old_generations()).await?;
        }
        Ok(())
    }

    /// Runs `work` on a thread that may wait for the disk.
    async fn on_files<T: Send + 'static>(
        &self,
        work: fn(&Inner) -> Result<T, StoreError>,
    ) -> Result<T, String> {
        let node = self.inner.clone();
        let result = run_blocking(move || work(&node)).await.map_err(|error| error.to_string())?;
        result.map_err(|error| error.to_string())
    }
}

fn switch_key(node: &Inner) -> Result<Generation, StoreError> {
    if node.dir.has_own_key() {
        node.keyring.rotate()?;
    }
    let generation = generation_from_now(node);
    reseal_small_files(node)?;
    Ok(generation)
}

fn generation_from_now(node: &Inner) -> Generation {
    Generation::after(node.log.upgrade().and_then(|log| log.bounds().last))
}

/// Seals the files other than the log and the snapshots with the newest key.
fn reseal_small_files(node: &Inner) -> Result<(), StoreError> {
    let stored = credentials::load(&node.dir, &node.keyring)?;
    credentials::save(&node.dir, &node.keyring, &stored)?;
    node.dir.bind_with(&node.identity, &node.keyring)
}
