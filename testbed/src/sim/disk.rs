//! The disk under a node's log: it forgets what was not flushed, all or in part.
//!
//! ```text
//!   append, vote, truncate, purge ─> queue ── a flush takes its time ──> on disk ─> done, in order
//!                                      │
//!                      crash: some of it may be on disk, from the front on, the last append perhaps in part
//! ```
//!
//! An operation that was answered survives everything but a new disk and a restore.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ipsec::mutants::Mutant;
use raft::metrics::Timings;
use raft::store::identity::{DataDir, Identity, Phase};
use raft::store::seal::Vault;
use raft::store::{Bounds, Done, Entry, LogEngine, LogId, LogStore, Obituary, StoreError, Vote};

use super::checker;
use super::rng::Dice;

/// A log as a disk, or a process, has it.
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
    done: Option<Done>,
}

/// How fast a flush is, and whether it works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    pub flush_ms: (u64, u64),
    /// Every operation fails from now on.
    pub broken: bool,
}

impl Health {
    pub const GOOD: Health = Health { flush_ms: (0, 2), broken: false };
}

struct Platter {
    synced: Content,
    /// What the process that runs sees.
    seen: Content,
    queue: VecDeque<Queued>,
    /// How many of the queue the flush under way has taken, and when it ends.
    flushing: Option<(usize, u64)>,
    health: Health,
    /// An operation has failed: the process must end.
    failed: bool,
    dice: Dice,
    judge: checker::Shared,
}

/// Outlives the processes of its machine.
#[derive(Clone)]
pub struct Disk(Arc<Mutex<Platter>>);

impl Disk {
    pub fn new(dice: Dice, judge: checker::Shared) -> Disk {
        Disk(Arc::new(Mutex::new(Platter {
            synced: Content::default(),
            seen: Content::default(),
            queue: VecDeque::new(),
            flushing: None,
            health: Health::GOOD,
            failed: false,
            dice,
            judge,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Platter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_health(&self, health: Health) {
        self.lock().health = health;
    }

    pub fn is_good(&self) -> bool {
        self.lock().health == Health::GOOD
    }

    /// The bounds of what would survive a power cut.
    pub fn flushed(&self) -> Bounds {
        self.lock().synced.bounds
    }

    /// A copy of what would survive a power cut.
    pub fn image(&self) -> Content {
        self.lock().synced.clone()
    }

    /// Replaces the log with `image`, while no process has it open.
    pub fn put_back(&self, image: Content) {
        let mut platter = self.lock();
        (platter.synced, platter.seen) = (image.clone(), image);
        platter.queue.clear();
        platter.flushing = None;
    }

    /// Whether the process has seen it fail.
    pub fn has_failed(&self) -> bool {
        self.lock().failed
    }

    /// The process, or the machine, is gone. What was not flushed is there in part.
    pub fn crash(&self) {
        let mut platter = self.lock();
        let queue = std::mem::take(&mut platter.queue);
        let survive = platter.dice.index(queue.len() + 1);
        for (place, queued) in queue.into_iter().enumerate().take(survive) {
            let torn = place + 1 == survive;
            match queued.op {
                Op::Append(mut entries) if torn => {
                    let whole = platter.dice.index(entries.len() + 1);
                    entries.truncate(whole);
                    platter.sync(Op::Append(entries));
                }
                op => platter.sync(op),
            }
        }
        platter.flushing = None;
        platter.failed = false;
        // What the real log comes to under this mutant.
        if Mutant::LostVote.lives() {
            platter.synced.bounds.vote = None;
        }
        platter.seen = platter.synced.clone();
    }

    /// Brings flushes to their end. In the context of the process's runtime.
    pub fn turn(&self, now: u64) {
        let done = {
            let mut platter = self.lock();
            let Some((taken, _)) = platter.flushing.filter(|(_, end)| *end <= now) else {
                return platter.begin(now);
            };
            platter.flushing = None;
            if platter.health.broken {
                platter.failed = true;
                return;
            }
            let mut done = Vec::new();
            for Queued { op, done: told } in platter.queue.drain(..taken).collect::<Vec<_>>() {
                platter.sync(op);
                done.extend(told);
            }
            platter.begin(now);
            done
        };
        done.into_iter().for_each(|done| done(Ok(())));
    }
}

impl Platter {
    fn sync(&mut self, op: Op) {
        if let Op::Append(entries) = &op {
            self.judge.lock().flushed(entries);
        }
        self.synced.run(op);
    }

    fn begin(&mut self, now: u64) {
        if self.flushing.is_none() && !self.failed && !self.queue.is_empty() {
            let (least, most) = self.health.flush_ms;
            self.flushing = Some((self.queue.len(), now + self.dice.between(least, most)));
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
    fn enqueue(&self, op: Op, done: Option<Done>) {
        let mut platter = self.lock();
        platter.seen.run(op.clone());
        platter.queue.push_back(Queued { op, done });
    }
}

impl LogStore for Disk {
    fn bounds(&self) -> Bounds {
        self.lock().seen.bounds
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        Ok(self.lock().seen.entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    fn append(&self, entries: Vec<Entry>, done: Done) {
        // As the real log does, for which this one stands.
        if Mutant::EarlyFlush.lives() {
            self.enqueue(Op::Append(entries), None);
            return done(Ok(()));
        }
        self.enqueue(Op::Append(entries), Some(done));
    }

    fn save_vote(&self, vote: Vote, done: Done) {
        self.enqueue(Op::Vote(vote), Some(done));
    }

    fn save_committed(&self, committed: Option<LogId>) {
        self.enqueue(Op::Committed(committed), None);
        let platter = self.lock();
        platter.judge.lock().committed(committed, platter.seen.bounds.purged, &platter.seen.entries);
    }

    fn truncate(&self, after: Option<LogId>, done: Done) {
        self.enqueue(Op::Truncate(after), Some(done));
    }

    fn purge(&self, upto: LogId, done: Done) {
        self.enqueue(Op::Purge(upto), Some(done));
    }

    fn obituary(&self) -> Obituary {
        Obituary::default()
    }

    fn disk_octets(&self) -> Option<u64> {
        None
    }
}

impl LogEngine for Disk {
    fn open(
        &self,
        dir: &DataDir,
        identity: &Identity,
        _: Arc<Vault>,
        _: Arc<Timings>,
    ) -> Result<Arc<dyn LogStore>, StoreError> {
        // A real log lies in this folder, and goes with it: when its node leaves, or when its disk is lost.
        let folder = dir.file("log");
        if !folder.exists() {
            assert_ne!(identity.phase, Phase::Member, "a log does not go alone");
            std::fs::create_dir(&folder).expect("there is room for a directory");
            self.put_back(Content::default());
        }
        Ok(Arc::new(self.clone()))
    }
}
