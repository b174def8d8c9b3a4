//! `DiskLog`: the log of one node on disk, in either engine.
//!
//! ```text
//!   append, vote, truncate, purge ─┬─> Tail      in memory: readable at once
//!                                  └─> Writer ─> engine ─> stable storage ─> done
//!   read <── Tail, and what it has not <── engine
//! ```
//!
//! Nothing of a log is used before all of it was read once, and before it was held against what was acknowledged from
//! it: a log that proves shorter is damage, however whole it looks.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use super::disk::{Disk, RealDisk};
use super::engine::{Engine, Opened, Reader};
use super::error::StoreError;
use super::high_water::{Claim, Witness};
use super::identity::{DataDir, Identity, Phase};
use super::record::Sealer;
use super::seal::Vault;
use super::tail::Tail;
use super::writer::{Op, Writer};
use super::{Bounds, Done, Entry, LogEngine, LogId, LogStore, Vote, sled, wal};
use crate::metrics::Timings;

/// Tells what stopped a log, also when the log itself is gone. The default is of one that does not stop.
#[derive(Clone, Debug, Default)]
pub struct Obituary(Arc<Mutex<Tail>>);

impl Obituary {
    pub fn cause(&self) -> Option<StoreError> {
        lock(&self.0).failed.as_deref().cloned()
    }
}

/// See the module.
#[derive(Debug)]
pub struct DiskLog {
    tail: Arc<Mutex<Tail>>,
    reader: Arc<dyn Reader>,
    dir: PathBuf,
    /// Taken at the end: the writer stops when the queue is closed.
    queue: Mutex<Option<Sender<Op>>>,
    writer: Option<JoinHandle<()>>,
}

impl DiskLog {
    /// Opens and verifies the log of `identity`, or begins one in `engine` when it has none yet. Damage has to be
    /// answered with `DataDir::quarantine`.
    pub fn open(
        dir: &DataDir,
        identity: &Identity,
        vault: Arc<Vault>,
        timings: Arc<Timings>,
        engine: Engine,
    ) -> Result<DiskLog, StoreError> {
        DiskLog::open_on(Arc::new(RealDisk), dir, identity, vault, timings, engine)
    }

    /// The same with the write-ahead log and the witness on another disk. sled knows the operating system's only.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        dir: &DataDir,
        identity: &Identity,
        vault: Arc<Vault>,
        timings: Arc<Timings>,
        engine: Engine,
    ) -> Result<DiskLog, StoreError> {
        let beginning = identity.phase != Phase::Member;
        let folder = dir.file("log");
        let begun = Engine::of(&*disk, &folder)?;
        if begun.is_none() && !beginning {
            return Err(StoreError::damaged(dir.path(), "the log is gone"));
        }
        fs::create_dir_all(&folder).map_err(StoreError::io("make the directory", &folder))?;
        let witness = Witness::open(&*disk, &dir.file("witness"), beginning, dir.path())?;
        let sealer = Arc::new(Sealer { vault, cluster: identity.cluster, node: identity.node });
        let mut opened = match begun.unwrap_or(engine) {
            Engine::Wal => wal::open(disk.clone(), dir.path(), beginning, sealer, timings)?,
            Engine::Sled => sled::open(dir.path(), beginning, sealer, timings)?,
        };
        check_promises(dir.path(), &opened, witness.claim())?;
        opened.keeper.settle()?;
        disk.sync_dir(dir.path()).map_err(StoreError::io("sync the directory", dir.path()))?;

        let Opened { bounds, first, keeper, reader } = opened;
        let tail = Arc::new(Mutex::new(Tail::new(bounds, first)));
        let (queue, ops) = mpsc::channel();
        let writer = Writer::new(keeper, bounds, witness, tail.clone(), ops);
        let writer = thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || writer.run())
            .map_err(StoreError::io("start the writer of", &folder))?;
        let dir = dir.path().to_owned();
        Ok(DiskLog { tail, reader, dir, queue: Mutex::new(Some(queue)), writer: Some(writer) })
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        lock(&self.tail)
    }

    /// Enters an operation into the tail and the queue, in one order for both.
    fn enqueue(&self, op: Op, change: impl FnOnce(&mut Tail)) {
        let mut tail = self.tail();
        if let Err(error) = tail.check() {
            drop(tail);
            op.fail(&error);
            return;
        }
        change(&mut tail);
        let queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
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

/// What was acknowledged or known to be committed must be there.
fn check_promises(dir: &Path, log: &Opened, claim: Claim) -> Result<(), StoreError> {
    let damaged = |what: String| Err(StoreError::damaged(dir, what));
    let Bounds { purged, last, vote, committed } = log.bounds;
    let ends_before = |id: LogId| last.is_none_or(|last| last.index < id.index);
    if let Some(claimed) = claim.last.filter(|id| ends_before(*id)) {
        let end = last.map_or("it is empty".into(), |last| format!("it ends with entry {last}"));
        return damaged(format!("the log was acknowledged up to entry {claimed}, and {end}"));
    }
    if vote < claim.vote {
        return damaged("the log holds an older vote than the one given".into());
    }
    if committed.is_some_and(ends_before) {
        return damaged("more is committed than the log holds".into());
    }
    for promised in [claim.last, committed].into_iter().flatten() {
        if purged.is_some_and(|purged| promised.index <= purged.index) {
            continue;
        }
        match log.reader.read(promised.index..promised.index + 1)?.first() {
            Some(entry) if entry.id == promised => {}
            Some(entry) => {
                return damaged(format!("entry {} stands where {promised} was acknowledged", entry.id));
            }
            None => return damaged(format!("entry {promised} is missing")),
        }
    }
    Ok(())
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
            return Ok(found.here);
        }
        let read = self.reader.read(found.on_disk.clone());
        // The ends may have moved while the disk was read: what has gone since is no damage.
        let still = self.tail().find(found.on_disk.start..found.on_disk.end + found.here.len() as u64);
        let start = if still.on_disk.is_empty() && still.here.is_empty() {
            return Ok(Vec::new());
        } else if still.on_disk.is_empty() {
            still.here[0].id.index
        } else {
            still.on_disk.start
        };
        let end = still.here.last().map_or(still.on_disk.end, |entry| entry.id.index + 1);
        let moved = start != found.on_disk.start || end != found.on_disk.end + found.here.len() as u64;
        let mut entries = match read {
            Ok(entries) => entries,
            Err(_) if moved => return self.read(start..end),
            Err(error) => return Err(error),
        };
        entries.extend(found.here);
        entries.retain(|entry| (start..end).contains(&entry.id.index));
        let whole = entries.iter().map(|entry| entry.id.index).eq(start..end);
        if !whole {
            return Err(StoreError::damaged(&self.dir, format!("entries are missing in {start}..{end}")));
        }
        Ok(entries)
    }

    fn append(&self, entries: Vec<Entry>, done: Done) {
        let kept = entries.clone();
        self.enqueue(Op::Append { entries, done }, |tail| {
            kept.into_iter().for_each(|entry| tail.push(entry))
        });
    }

    fn save_vote(&self, vote: Vote, done: Done) {
        self.enqueue(Op::Vote { vote, done }, |tail| tail.bounds.vote = Some(vote));
    }

    fn save_committed(&self, committed: Option<LogId>) {
        self.enqueue(Op::Committed(committed), |tail| tail.bounds.committed = committed);
    }

    fn truncate(&self, after: Option<LogId>, done: Done) {
        // What is committed stays (Raft's leader completeness): to stop is better than to lose it.
        let committed = self.bounds().committed;
        if after.map(|id| id.index) < committed.map(|id| id.index) {
            let why = format!("it was told to truncate behind {after:?}, and {committed:?} is committed");
            let error = StoreError::Engine { doing: "truncate the log", why };
            tracing::error!(%error, "the log store stops");
            self.tail().failed = Some(Arc::new(error.clone()));
            return done(Err(error));
        }
        self.enqueue(Op::Truncate { after, done }, |tail| tail.truncate(after));
    }

    fn purge(&self, upto: LogId, done: Done) {
        self.enqueue(Op::Purge { upto, done }, |tail| tail.purge(upto));
    }

    fn obituary(&self) -> Obituary {
        Obituary(self.tail.clone())
    }

    fn disk_octets(&self) -> Option<u64> {
        self.reader.octets().ok()
    }
}

impl LogEngine for Engine {
    fn open(
        &self,
        dir: &DataDir,
        identity: &Identity,
        vault: Arc<Vault>,
        timings: Arc<Timings>,
    ) -> Result<Arc<dyn LogStore>, StoreError> {
        Ok(Arc::new(DiskLog::open(dir, identity, vault, timings, *self)?))
    }
}

impl Drop for DiskLog {
    /// Waits until all that was asked for is on disk.
    fn drop(&mut self) {
        drop(self.queue.lock().unwrap_or_else(PoisonError::into_inner).take());
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the writer of the log panicked");
        }
    }
}

/// The data behind a poisoned lock is a plain value that a panicking thread cannot have left half-changed.
pub(super) fn lock(tail: &Mutex<Tail>) -> MutexGuard<'_, Tail> {
    tail.lock().unwrap_or_else(PoisonError::into_inner)
}
