//! The choice of storage engine for the log, and the traits that each engine implements.
//!
//! ```text
//!   LogStore ──> DiskLog ──> Writer ──> EngineWriter    wal, sled        one thread
//!                   └─────────────────> EngineReader    wal, sled        any thread
//! ```
//!
//! Group commit, the in-memory tail, the high-water mark and error handling are common to all engines (`log`,
//! `writer`).

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

pub use raft_base::Engine;

use super::disk::Disk;
use super::error::StoreError;
use super::{Bounds, Entry, LogId, Vote, sled, wal};

/// Returns the engine whose files are in `folder`.
pub(super) fn detect(disk: &dyn Disk, folder: &Path) -> Result<Option<Engine>, StoreError> {
    let names = match disk.list(folder) {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StoreError::io("list", folder)(error)),
    };
    if names.iter().any(|name| name == sled::FILE) {
        return Ok(Some(Engine::Sled));
    }
    Ok(names.iter().any(|name| wal::is_segment(name)).then_some(Engine::Wal))
}

/// An opened log that was read and found internally consistent.
pub(super) struct Opened {
    pub bounds: Bounds,
    /// The index of the first entry, or the index that it would have.
    pub first: u64,
    /// Whether the log is known to end where its files do, and not at a damaged record.
    pub has_intact_end: bool,
    pub engine_writer: Box<dyn EngineWriter>,
    pub reader: Arc<dyn EngineReader>,
}

/// The persistent Raft state other than the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HardState {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

/// The write side of an engine. Each change is on stable storage when its call returns. No call follows an error.
pub(super) trait EngineWriter: Send {
    /// Makes the recovered state durable. Called once, before any other method and after checking that nothing
    /// acknowledged is missing. Files must not be modified before this call.
    fn finish_recovery(&mut self) -> Result<(), StoreError>;

    /// Appends entries and writes the parts of the hard state that have changed.
    fn write(&mut self, entries: &[&Entry], hard_state: HardState) -> Result<(), StoreError>;

    /// Removes the entries after `after`, which is in the log or is the last purged id.
    fn truncate(&mut self, after: Option<LogId>) -> Result<(), StoreError>;

    /// Removes the entries up to `upto`, which may be beyond the last entry.
    fn purge(&mut self, upto: LogId) -> Result<(), StoreError>;

    /// Deletes a little purged data or allocates a little space, while the writer is idle. Returns whether more remains.
    fn maintain(&mut self) -> Result<bool, StoreError>;

    /// Returns whether a write has left work for `maintain` since the last call. A start and a purge always do.
    fn take_maintenance_due(&mut self) -> bool {
        false
    }
}

/// The read side of an engine, used concurrently with the writer.
pub(super) trait EngineReader: Debug + Send + Sync {
    /// Returns the entries of `range` that are on disk, in order.
    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError>;

    /// Returns the size of the log on disk, in bytes.
    fn disk_bytes(&self) -> Result<u64, StoreError>;
}
