//! The simulated disk under a node's log. A crash loses some or all unflushed operations.
//!
//! ```text
//!   append, vote, truncate, purge ─> queue ── flush latency ──> on disk ─> completion, in order
//!                                      │
//!                      crash: a prefix of the queue may be on disk, the last append possibly torn
//! ```
//!
//! A completed operation survives everything except a disk replacement and a restore.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use ipsec::mutants::Mutant;
use parking_lot::{Mutex, MutexGuard};
use raft::metrics::Timings;
use raft::store::identity::{DataDir, Identity, Phase};
use raft::store::seal::Keyring;
use raft::store::{
    Bounds, Completion, Entry, LogEngine, LogId, LogStore, Payload, StopReason, StoreError, Vote,
};

use super::checker;
use super::rng::SimRng;

/// The contents of a log, on disk or as a process sees it.
#[derive(Clone, Default)]
pub struct Content {
    bounds: Bounds,
    entries: BTreeMap<u64, Entry>,
}

#[derive(Clone)]
enum Op {
    Append(Vec<Entry>),
    Vote(Vote),
    Committed(Option<LogId>),
    Truncate(Option<LogId>),
    Purge(LogId),
}

struct Queued {
    op: Op,
    done: Option<Completion>,
}

/// The disk's flush latency and failure state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    pub flush_ms: (u64, u64),
    /// Every operation fails from now on.
    pub broken: bool,
}

impl Health {
    pub const GOOD: Health = Health { flush_ms: (0, 2), broken: false };
}

struct DiskState {
    synced: Content,
    /// The contents that the running process sees.
    seen: Content,
    queue: VecDeque<Queued>,
    /// The number of queued operations in the current flush, and its end time.
    flushing: Option<(usize, u64)>,
    health: Health,
    /// No flush completes.
    stalled: bool,
    /// Only the log has room, in its reserve.
    full: bool,
    /// An operation has failed, so the process must exit.
    failed: bool,
    rng: SimRng,
    checker: Option<checker::SharedChecker>,
    /// The number of flushed commands, and their bytes.
    appended: (usize, usize),
}

/// A simulated disk, which outlives the processes of its machine.
#[derive(Clone)]
pub struct Disk(Arc<Mutex<DiskState>>);

impl Disk {
    pub fn new(rng: SimRng, checker: checker::SharedChecker) -> Disk {
        Disk(Arc::new(Mutex::new(DiskState {
            synced: Content::default(),
            seen: Content::default(),
            queue: VecDeque::new(),
            flushing: None,
            health: Health::GOOD,
            stalled: false,
            full: false,
            failed: false,
            rng,
            checker: Some(checker),
            appended: (0, 0),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    /// Stops reporting to the checker, whose work would be counted as the node's.
    pub fn detach_checker(&self) {
        self.lock().checker = None;
    }

    /// Returns the number of commands that were ever flushed, and their bytes.
    pub fn appended(&self) -> (usize, usize) {
        self.lock().appended
    }

    pub fn set_health(&self, health: Health) {
        self.lock().health = health;
    }

    pub fn set_stalled(&self, stalled: bool) {
        self.lock().stalled = stalled;
    }

    pub fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    pub fn is_full(&self) -> bool {
        self.lock().full
    }

    pub fn is_good(&self) -> bool {
        let disk = self.lock();
        disk.health == Health::GOOD && !disk.stalled && !disk.full
    }

    /// Returns the bounds of the log that would survive a power cut.
    pub fn flushed(&self) -> Bounds {
        self.lock().synced.bounds
    }

    /// Returns a copy of the log that would survive a power cut.
    pub fn image(&self) -> Content {
        self.lock().synced.clone()
    }

    /// Replaces the log with `image`. No process may have it open.
    pub fn restore(&self, image: Content) {
        let mut disk = self.lock();
        (disk.synced, disk.seen) = (image.clone(), image);
        disk.queue.clear();
        disk.flushing = None;
    }

    /// Returns whether the process has seen an operation fail.
    pub fn has_failed(&self) -> bool {
        self.lock().failed
    }

    /// Simulates a crash of the process or the machine. A random prefix of the unflushed operations survives.
    pub fn crash(&self) {
        let mut disk = self.lock();
        let queue = std::mem::take(&mut disk.queue);
        let survive = disk.rng.index(queue.len() + 1);
        for (place, queued) in queue.into_iter().enumerate().take(survive) {
            let torn = place + 1 == survive;
            match queued.op {
                Op::Append(mut entries) if torn => {
                    let whole = disk.rng.index(entries.len() + 1);
                    entries.truncate(whole);
                    disk.sync(Op::Append(entries));
                }
                op => disk.sync(op),
            }
        }
        disk.flushing = None;
        disk.failed = false;
        // Mirror the real log's behaviour under this mutant.
        if Mutant::LostVote.is_injected() {
            disk.synced.bounds.vote = None;
        }
        disk.seen = disk.synced.clone();
    }

    /// Completes the flush that is due and starts the next. Call it in the context of the process's runtime.
    pub fn poll(&self, now: u64) {
        let done = {
            let mut disk = self.lock();
            let Some((taken, _)) = disk.flushing.filter(|(_, end)| *end <= now && !disk.stalled) else {
                return disk.start_flush(now);
            };
            disk.flushing = None;
            if disk.health.broken {
                disk.failed = true;
                return;
            }
            let mut done = Vec::new();
            for Queued { op, done: callback } in disk.queue.drain(..taken).collect::<Vec<_>>() {
                disk.sync(op);
                done.extend(callback);
            }
            disk.start_flush(now);
            done
        };
        done.into_iter().for_each(|done| done(Ok(())));
    }
}

impl DiskState {
    fn sync(&mut self, op: Op) {
        if let Op::Append(entries) = &op {
            self.checker.iter().for_each(|checker| checker.lock().on_flush(entries));
            for entry in entries {
                if let Payload::Command(octets) = &entry.payload {
                    self.appended = (self.appended.0 + 1, self.appended.1 + octets.len());
                }
            }
        }
        self.synced.run(op);
    }

    fn start_flush(&mut self, now: u64) {
        if self.flushing.is_none() && !self.failed && !self.queue.is_empty() {
            let (min, max) = self.health.flush_ms;
            self.flushing = Some((self.queue.len(), now + self.rng.between(min, max)));
        }
    }
}

impl Content {
    fn run(&mut self, op: Op) {
        match op {
            Op::Append(entries) => {
                for entry in entries {
                    self.bounds.last = Some(entry.id);
                    self.entries.insert(entry.id.index, entry);
                }
            }
            Op::Vote(vote) => self.bounds.vote = Some(vote),
            Op::Committed(committed) => self.bounds.committed = committed,
            Op::Truncate(after) => {
                self.entries.split_off(&after.map_or(0, |id| id.index + 1));
                self.bounds.last = after.max(self.bounds.purged);
            }
            Op::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.bounds.purged = self.bounds.purged.max(Some(upto));
                self.bounds.last = self.bounds.last.max(Some(upto));
            }
        }
    }
}

impl Disk {
    fn enqueue(&self, op: Op, done: Option<Completion>) {
        let mut disk = self.lock();
        disk.seen.run(op.clone());
        disk.queue.push_back(Queued { op, done });
    }
}

impl LogStore for Disk {
    fn bounds(&self) -> Bounds {
        self.lock().seen.bounds
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        Ok(self.lock().seen.entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    fn append(&self, entries: Vec<Entry>, done: Completion) {
        // Mirror the real log's behaviour under this mutant.
        if Mutant::EarlyFlush.is_injected() {
            self.enqueue(Op::Append(entries), None);
            return done(Ok(()));
        }
        self.enqueue(Op::Append(entries), Some(done));
    }

    fn save_vote(&self, vote: Vote, done: Completion) {
        self.enqueue(Op::Vote(vote), Some(done));
    }

    fn save_committed(&self, committed: Option<LogId>) {
        self.enqueue(Op::Committed(committed), None);
        let disk = self.lock();
        if let Some(checker) = &disk.checker {
            checker.lock().on_commit(committed, disk.seen.bounds.purged, &disk.seen.entries);
        }
    }

    fn truncate(&self, after: Option<LogId>, done: Completion) {
        self.enqueue(Op::Truncate(after), Some(done));
    }

    fn purge(&self, upto: LogId, done: Completion) {
        self.enqueue(Op::Purge(upto), Some(done));
    }

    fn stop_reason(&self) -> StopReason {
        StopReason::default()
    }

    fn disk_bytes(&self) -> Option<u64> {
        None
    }
}

impl LogEngine for Disk {
    fn open(
        &self,
        dir: &DataDir,
        identity: &Identity,
        _: Arc<Keyring>,
        _: Arc<Timings>,
    ) -> Result<Arc<dyn LogStore>, StoreError> {
        // A real log lives in this directory, and is deleted with it when the node leaves or loses its disk.
        let folder = dir.file("log");
        if !folder.exists() {
            assert_ne!(identity.phase, Phase::Member, "a member's log directory is missing");
            std::fs::create_dir(&folder).expect("create the log directory");
            self.restore(Content::default());
        }
        Ok(Arc::new(self.clone()))
    }
}
