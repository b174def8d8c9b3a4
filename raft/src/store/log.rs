//! `DiskLog`: the log of one node on disk, in either engine.
//!
//! ```text
//!   append, vote, truncate, purge ─┬─> Tail      in memory: readable immediately
//!                                  └─> Writer ─> engine ─> stable storage ─> done
//!   read <── Tail, or for older entries <── engine
//! ```
//!
//! Before a log is used, it is read in full and checked against the high-water mark. A log that ends before the last
//! acknowledged entry is damaged, unless its end is intact: then it was copied before the mark was. That is the same as an
//! older copy of the whole directory, which `continuity` makes safe.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use parking_lot::{Mutex, MutexGuard};

use super::disk::{Disk, RealDisk};
use super::engine::{Engine, EngineReader, Opened};
use super::error::StoreError;
use super::high_water::{HighWaterFile, HighWaterMark};
use super::identity::{DataDir, Identity, Phase};
use super::record::Sealer;
use super::seal::Keyring;
use super::tail::Tail;
use super::writer::{Op, Writer};
use super::{Bounds, Completion, Entry, LogEngine, LogId, LogStore, Vote, sled, wal};
use crate::metrics::Timings;

/// A handle to the error that stopped a log; it outlives the log. The default value never reports an error.
#[derive(Clone, Debug, Default)]
pub struct StopReason(Arc<Mutex<Tail>>);

impl StopReason {
    pub fn cause(&self) -> Option<StoreError> {
        self.0.lock().failed.as_deref().cloned()
    }
}

#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// The engine for a newly created log.
    pub engine: Engine,
    /// The bytes that a write-ahead log allocates ahead, for a full disk.
    pub reserve_len: u64,
}

/// A `LogStore` on disk; see the module documentation.
#[derive(Debug)]
pub struct DiskLog {
    tail: Arc<Mutex<Tail>>,
    reader: Arc<dyn EngineReader>,
    dir: PathBuf,
    /// Taken on drop: closing the queue stops the writer.
    queue: Mutex<Option<Sender<Op>>>,
    writer: Option<JoinHandle<()>>,
}

impl DiskLog {
    /// Opens and verifies the log of `identity`, or creates one in `engine` if there is none yet. The caller must
    /// handle damage with `DataDir::quarantine`.
    pub fn open(
        dir: &DataDir,
        identity: &Identity,
        keyring: Arc<Keyring>,
        timings: Arc<Timings>,
        engine: Engine,
    ) -> Result<DiskLog, StoreError> {
        DiskLog::open_on(
            Arc::new(RealDisk),
            dir,
            identity,
            keyring,
            timings,
            LogOptions { engine, reserve_len: 0 },
        )
    }

    /// Like `open`, with the write-ahead log and the high-water mark on `disk`. sled always uses the real file system.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        dir: &DataDir,
        identity: &Identity,
        keyring: Arc<Keyring>,
        timings: Arc<Timings>,
        LogOptions { engine, reserve_len }: LogOptions,
    ) -> Result<DiskLog, StoreError> {
        let may_create = identity.phase != Phase::Member;
        let folder = dir.file("log");
        let existing = super::engine::detect(&*disk, &folder)?;
        if existing.is_none() && !may_create {
            return Err(StoreError::damaged(dir.path(), "the log is missing"));
        }
        fs::create_dir_all(&folder).map_err(StoreError::io("create the directory", &folder))?;
        let mut high_water = HighWaterFile::open(&*disk, &dir.file("witness"), may_create, dir.path())?;
        let sealer = Arc::new(Sealer { keyring, cluster: identity.cluster, node: identity.node });
        let mut opened = match existing.unwrap_or(engine) {
            Engine::Wal => wal::open(disk.clone(), dir.path(), may_create, reserve_len, sealer, timings)?,
            Engine::Sled => sled::open(dir.path(), may_create, sealer, timings)?,
        };
        check_entry(dir.path(), &opened, opened.bounds.committed)?;
        match check_high_water(dir.path(), &opened, high_water.mark()) {
            Err(StoreError::Damaged { what, .. }) if opened.has_intact_end => {
                check_entry(dir.path(), &opened, opened.bounds.last)?;
                tracing::warn!(why = what, "the log is intact but short, as in a copy of a running node");
                high_water.reset(HighWaterMark { last: opened.bounds.last, vote: opened.bounds.vote })?;
            }
            checked => checked?,
        }
        opened.engine_writer.finish_recovery()?;
        disk.sync_dir(dir.path()).map_err(StoreError::io("sync the directory", dir.path()))?;

        let Opened { bounds, first, engine_writer, reader, .. } = opened;
        let tail = Arc::new(Mutex::new(Tail::new(bounds, first)));
        let (queue, ops) = mpsc::channel();
        let writer = Writer::new(engine_writer, bounds, high_water, tail.clone(), ops);
        let writer = thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || writer.run())
            .map_err(StoreError::io("start the writer for", &folder))?;
        let dir = dir.path().to_owned();
        Ok(DiskLog { tail, reader, dir, queue: Mutex::new(Some(queue)), writer: Some(writer) })
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock()
    }

    /// Applies an operation to the tail and queues it for the writer, under one lock so that both see the same order.
    fn enqueue(&self, op: Op, change: impl FnOnce(&mut Tail)) {
        let mut tail = self.tail();
        if let Err(error) = tail.check() {
            drop(tail);
            op.fail(&error);
            return;
        }
        change(&mut tail);
        let queue = self.queue.lock();
        let refused = match queue.as_ref() {
            Some(queue) => queue.send(op).err().map(|refused| refused.0),
            None => Some(op),
        };
        drop(queue);
        drop(tail);
        if let Some(op) = refused {
            op.fail(&StoreError::Engine { doing: "write", why: "the writer has stopped".into() });
        }
    }
}

/// Checks that the log contains everything that was acknowledged.
fn check_high_water(dir: &Path, log: &Opened, mark: HighWaterMark) -> Result<(), StoreError> {
    check_entry(dir, log, mark.last)?;
    if log.bounds.vote < mark.vote {
        return Err(StoreError::damaged(dir, "the log holds an older vote than the last one granted"));
    }
    Ok(())
}

/// Checks that the entry `required` is readable, or was purged.
fn check_entry(dir: &Path, log: &Opened, required: Option<LogId>) -> Result<(), StoreError> {
    let Bounds { purged, last, .. } = log.bounds;
    let Some(required) = required.filter(|id| purged.is_none_or(|purged| id.index > purged.index)) else {
        return Ok(());
    };
    let damaged = |what: String| Err(StoreError::damaged(dir, what));
    if last.is_none_or(|last| last.index < required.index) {
        let end = last.map_or("it is empty".into(), |last| format!("it ends with entry {last}"));
        return damaged(format!("the log was acknowledged up to entry {required}, but {end}"));
    }
    match log.reader.read(required.index..required.index + 1)?.first() {
        Some(entry) if entry.id == required => Ok(()),
        Some(entry) => damaged(format!("found entry {} where {required} was acknowledged", entry.id)),
        None => damaged(format!("entry {required} is missing")),
    }
}

impl LogStore for DiskLog {
    fn bounds(&self) -> Bounds {
        self.tail().bounds
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        let found = {
            let tail = self.tail();
            tail.check()?;
            tail.find(range)
        };
        if found.on_disk.is_empty() {
            return Ok(found.in_memory);
        }
        let read = self.reader.read(found.on_disk.clone());
        // A concurrent purge or truncation may have removed entries; that is not damage.
        let still = self.tail().find(found.on_disk.start..found.on_disk.end + found.in_memory.len() as u64);
        let start = if still.on_disk.is_empty() && still.in_memory.is_empty() {
            return Ok(Vec::new());
        } else if still.on_disk.is_empty() {
            still.in_memory[0].id.index
        } else {
            still.on_disk.start
        };
        let end = still.in_memory.last().map_or(still.on_disk.end, |entry| entry.id.index + 1);
        let moved = start != found.on_disk.start || end != found.on_disk.end + found.in_memory.len() as u64;
        let mut entries = match read {
            Ok(entries) => entries,
            Err(_) if moved => return self.read(start..end),
            Err(error) => return Err(error),
        };
        entries.extend(found.in_memory);
        entries.retain(|entry| (start..end).contains(&entry.id.index));
        let complete = entries.iter().map(|entry| entry.id.index).eq(start..end);
        if !complete {
            return Err(StoreError::damaged(&self.dir, format!("entries are missing in {start}..{end}")));
        }
        Ok(entries)
    }

    fn append(&self, entries: Vec<Entry>, done: Completion) {
        let kept = entries.clone();
        self.enqueue(Op::Append { entries, done }, |tail| {
            kept.into_iter().for_each(|entry| tail.push(entry))
        });
    }

    fn save_vote(&self, vote: Vote, done: Completion) {
        self.enqueue(Op::Vote { vote, done }, |tail| tail.bounds.vote = Some(vote));
    }

    fn save_committed(&self, committed: Option<LogId>) {
        self.enqueue(Op::Committed(committed), |tail| tail.bounds.committed = committed);
    }

    fn truncate(&self, after: Option<LogId>, done: Completion) {
        // Committed entries must never be removed (Raft's leader completeness), so stop instead.
        let committed = self.bounds().committed;
        if after.map(|id| id.index) < committed.map(|id| id.index) {
            let why = format!("cannot truncate after {after:?} because {committed:?} is committed");
            let error = StoreError::Engine { doing: "truncate the log", why };
            tracing::error!(%error, "stopping the log store");
            self.tail().failed = Some(Arc::new(error.clone()));
            return done(Err(error));
        }
        self.enqueue(Op::Truncate { after, done }, |tail| tail.truncate(after));
    }

    fn purge(&self, upto: LogId, done: Completion) {
        self.enqueue(Op::Purge { upto, done }, |tail| tail.purge(upto));
    }

    fn stop_reason(&self) -> StopReason {
        StopReason(self.tail.clone())
    }

    fn disk_bytes(&self) -> Option<u64> {
        self.reader.disk_bytes().ok()
    }
}

impl LogEngine for LogOptions {
    fn open(
        &self,
        dir: &DataDir,
        identity: &Identity,
        keyring: Arc<Keyring>,
        timings: Arc<Timings>,
    ) -> Result<Arc<dyn LogStore>, StoreError> {
        Ok(Arc::new(DiskLog::open_on(Arc::new(RealDisk), dir, identity, keyring, timings, *self)?))
    }
}

impl Drop for DiskLog {
    /// Waits until all queued operations are on disk.
    fn drop(&mut self) {
        drop(self.queue.lock().take());
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the log writer panicked");
        }
    }
}
