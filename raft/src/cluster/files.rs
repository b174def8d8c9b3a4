//! Opens the snapshot and the log, and makes them fit each other.
//!
//! tar and rsync copy the files of a running node one by one, so each may be from another moment:
//!
//! | the log | the node starts with |
//! |---|---|
//! | ends before the file `witness` says | the log as it is (`store::log`) |
//! | ends before the snapshot | the snapshot; openraft purges the log |
//! | starts after the snapshot | the snapshot and a new log |
//! | has another entry where the snapshot ends | the same |
//!
//! Each result is a state that the node once had, so `continuity` treats it as any older copy. With the file `salvage`,
//! which an administrator creates, the same applies to a damaged log.

use std::sync::Arc;

use super::OpenError;
use crate::adapter::{Published, StateMachine};
use crate::blocking::{run_blocking, run_in_background};
use crate::continuity::save_vote;
use crate::metrics::Timings;
use crate::store::identity::{DataDir, Identity, Phase, write_atomically};
use crate::store::seal::Keyring;
use crate::store::snapshot::Snapshots;
use crate::store::{LogEngine, LogId, LogStore, StoreError, Vote};

/// While this file exists, a log that cannot be used is replaced.
const SALVAGE: &str = "salvage";

/// What is needed to open the files of a member.
pub(super) struct Opener {
    pub engine: Arc<dyn LogEngine>,
    pub dir: DataDir,
    pub identity: Identity,
    pub keyring: Arc<Keyring>,
    pub timings: Arc<Timings>,
}

pub(super) struct Files {
    pub dir: DataDir,
    pub log: Arc<dyn LogStore>,
    pub machine: StateMachine,
    pub snapshots: Arc<Snapshots>,
}

impl Opener {
    /// Reads the whole snapshot and the whole log. Quarantines the directory if either is damaged.
    pub async fn open(self, published: Arc<Published>) -> Result<Files, OpenError> {
        let panicked = |error: tokio::task::JoinError| OpenError::Raft(error.to_string());
        let snapshots =
            Arc::new(Snapshots::open(&self.dir.file("snapshots"), &self.identity, self.keyring.clone())?);
        let source = snapshots.clone();
        let machine =
            run_in_background(move || StateMachine::open(source, published)).await.map_err(panicked)?;
        let machine = machine.map_err(|error| self.dir.quarantine(error))?;

        // Not in the background, because the log's threads would keep the low priority.
        let snapshot = machine.last();
        let (log, dir) = run_blocking(move || (self.open_log(snapshot), self.dir)).await.map_err(panicked)?;
        let log = log.map_err(|error| dir.quarantine(error))?;

        // No entry may be from a later leader than the vote.
        if let Some(LogId { term, node, .. }) = snapshot
            && log.bounds().vote.is_none_or(|vote| (vote.term, vote.node) < (term, node))
        {
            save_vote(&*log, Vote { term, node, committed: true }).await?;
        }
        Ok(Files { dir, log, machine, snapshots })
    }

    /// Returns a log that continues the snapshot that ends with `snapshot`.
    fn open_log(&self, snapshot: Option<LogId>) -> Result<Arc<dyn LogStore>, StoreError> {
        if self.dir.file(SALVAGE).exists() {
            return self.salvage_log(snapshot);
        }
        match self.open_fitting_log(self.identity.phase, snapshot) {
            Err(StoreError::Gap { .. }) if snapshot.is_some() => {
                // The next start then completes an interrupted replacement.
                write_atomically(&self.dir.file(SALVAGE), b"")?;
                self.salvage_log(snapshot)
            }
            opened => opened,
        }
    }

    /// Opens the log however short it is, or else replaces it with an empty one.
    fn salvage_log(&self, snapshot: Option<LogId>) -> Result<Arc<dyn LogStore>, StoreError> {
        self.dir.remove(&["witness"])?;
        // A joining node may create the files that it lacks.
        let open = || self.open_fitting_log(Phase::Joining, snapshot);
        let log = match (open(), snapshot) {
            (Err(error), Some(snapshot)) if error.is_damage() => {
                tracing::warn!(%error, %snapshot, "discarding the log; this node returns to its snapshot");
                self.dir.remove(&["log"])?;
                open()?
            }
            (opened, _) => opened?,
        };
        if log.bounds().last.or(snapshot).is_none() {
            return Err(StoreError::damaged(self.dir.path(), "neither a log nor a snapshot is left"));
        }
        self.dir.remove(&[SALVAGE])?;
        Ok(log)
    }

    fn open_fitting_log(
        &self,
        phase: Phase,
        snapshot: Option<LogId>,
    ) -> Result<Arc<dyn LogStore>, StoreError> {
        let identity = Identity { phase, ..self.identity.clone() };
        let log = self.engine.open(&self.dir, &identity, self.keyring.clone(), self.timings.clone())?;
        let gap = |what| Err(StoreError::Gap { dir: self.dir.path().to_owned(), what });
        if let Some(purged) = log.bounds().purged
            && snapshot.is_none_or(|snapshot| snapshot.index < purged.index)
        {
            return gap(format!("the log starts after entry {purged}, but no snapshot covers that entry"));
        }
        if let Some(snapshot) = snapshot
            && let Some(entry) = log.read(snapshot.index..snapshot.index + 1)?.pop()
            && entry.id != snapshot
        {
            return gap(format!(
                "the snapshot ends with entry {snapshot}, but the log has entry {}",
                entry.id
            ));
        }
        Ok(log)
    }
}
