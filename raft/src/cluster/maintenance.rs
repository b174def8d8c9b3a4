//! What a node does by itself now and then: it takes snapshots, and replaces its storage key.
//!
//! ```text
//!   begin   a new generation of the key seals; the old ones open what they have sealed
//!     │     an hour, in which who is a little behind can be sent old entries
//!   end     a new snapshot, the log purged up to the begin ─> the old generations are destroyed
//! ```
//!
//! So what was deleted from the replicated state, the keys of an SA above all, cannot be read from the disk any more two
//! hours later (I12). That needs a quorum: a node without one keeps what it has. A process that was stopped in between
//! begins once more, and its `end` ends all generations before. A key outside of the data directory belongs to whoever put
//! it there.

use std::sync::Weak;
use std::time::Duration;

use crate::blocking::aside;
use crate::cluster::{Cluster, Inner, WeakCluster};
use crate::store::credentials;
use crate::store::seal::Superseded;

/// Entries behind the last snapshot that ask for the next one.
fn snapshot_every() -> u64 {
    if ipsec::tiny::is_on() { 200 } else { 10_000 }
}

/// How often it is looked at whether a snapshot is due.
const SNAPSHOT_CHECK: Duration = Duration::from_secs(1);

/// How long one generation of the storage key seals.
const GENERATION: Duration = Duration::from_secs(3600);

/// From the start to the first new generation: a node that starts has better things to do.
const SETTLED: Duration = Duration::from_secs(60);

/// A generation of the storage key, from its begin.
#[derive(Debug)]
pub struct Generation {
    /// Entries up to here may be sealed with older ones.
    since: u64,
    before: Superseded,
}

/// Takes a snapshot when enough has been applied since the last one and nothing committed waits to be applied.
pub async fn take_snapshots(inner: Weak<Inner>) {
    let mut check = tokio::time::interval(SNAPSHOT_CHECK);
    check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        check.tick().await;
        let Some(inner) = inner.upgrade() else { return };
        let status = inner.raft.status();
        let behind = status.applied.unwrap_or(0).saturating_sub(status.snapshot.unwrap_or(0));
        if behind >= snapshot_every()
            && status.applied == status.committed
            && let Err(error) = inner.raft.snapshot().await
        {
            tracing::debug!(%error, "no snapshot, since Raft has stopped");
            return;
        }
    }
}

/// Replaces the storage key for ever, one generation after the other.
pub async fn rotate_keys(cluster: WeakCluster) {
    if cluster.upgrade().is_none_or(|cluster| !cluster.inner.dir.has_own_key()) {
        return;
    }
    tokio::time::sleep(SETTLED).await;
    let mut current = None;
    loop {
        let Some(cluster) = cluster.upgrade() else { return };
        match turn(&cluster, &mut current).await {
            Ok(()) => tracing::debug!("the storage key has a new generation"),
            Err(why) => tracing::warn!(%why, "the old storage keys stay for another hour"),
        }
        drop(cluster);
        tokio::time::sleep(GENERATION).await;
    }
}

async fn turn(cluster: &Cluster, current: &mut Option<Generation>) -> Result<(), String> {
    if let Some(current) = current {
        cluster.end_old_generations(current).await?;
    }
    *current = Some(cluster.begin_generation().await?);
    Ok(())
}

impl Cluster {
    /// Seals with a new storage key from now on. What is neither in the log nor in a snapshot is sealed anew at once.
    pub async fn begin_generation(&self) -> Result<Generation, String> {
        let inner = self.inner.clone();
        let begin = move || {
            let before = inner.vault.begin_generation()?;
            // Whatever comes into the log from here on is sealed with the new one.
            let last = inner.log.upgrade().and_then(|log| log.bounds().last);
            let kept = credentials::load(&inner.dir, &inner.vault)?;
            credentials::save(&inner.dir, &inner.vault, &kept)?;
            inner.dir.bind(&inner.identity)?;
            Ok(Generation { since: last.map_or(0, |last| last.index), before })
        };
        aside(begin)
            .await
            .map_err(|error| error.to_string())?
            .map_err(|error: crate::store::StoreError| error.to_string())
    }

    /// Makes what was sealed before `current` superfluous, and destroys the keys that open it.
    pub async fn end_old_generations(&self, current: &Generation) -> Result<(), String> {
        // So that there is something to take a new snapshot of, and the log may be purged so far.
        self.barrier().await.map_err(|error| error.to_string())?;
        let applied = self.status().applied.unwrap_or(0);
        self.compact(applied.saturating_sub(current.since)).await.map_err(|error| error.to_string())?;
        if current.before.is_in_use() {
            return Err("somebody still reads or writes a snapshot with them".into());
        }
        let inner = self.inner.clone();
        let end = move || match inner.snapshots.is_sealed_anew()? {
            true => inner.vault.end_old_generations().map(|()| true),
            false => Ok(false),
        };
        match aside(end).await.map_err(|error| error.to_string())? {
            Ok(true) => Ok(()),
            Ok(false) => Err("the newest snapshot needs them".into()),
            Err(error) => Err(error.to_string()),
        }
    }
}
