//! The thread that owns the store. It records in batches, runs the jobs of other tasks, and survives sled's failures.
//!
//! ```text
//!   damage, a lock or a panic ─> set aside ─> a new store, at once the first time ─┐
//!   no space or descriptors   ─> stop recording, and retry ────────────────────────┴─> a gap, and a copy is due
//! ```
//!
//! The thread has a low priority, and pauses after each batch or job (`pace`). Queries do not wait for a pause.
//!
//! An idle thread has one timer: the expiry of the oldest session, or the next save of the clock of retention.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crypto::Secret;
use ipsec::types::{Millis, Spi};
use node_config::history::Retention;
use node_io::clock::{Clock, SystemClock, thread_time};
use node_observe::{HealthCode, Observe};
use raft::{Journal, JournalEntry};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};

use super::files;
use super::pace::Cycle;
use super::retention_clock::SAVE_INTERVAL_MS;
use super::store::{Store, StoreError, StoreResult};
use crate::cluster::time::ClusterClock;
use crate::proto::{SessionBytes, SessionRecord};

/// Time for which entries collect before they are written.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// The most entries of each queue in one batch, and in the batch that precedes an urgent job.
const BATCH_MAX: usize = 128;
const URGENT_BATCH_MAX: usize = 1_024;

/// Time for which written entries may stay unflushed. After a crash, the Raft log and the other nodes supply them again.
const FLUSH_DELAY: Duration = Duration::from_secs(2);

/// Delay before a store that could not be used is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A store that fails again within this time is replaced only after it, so that a failing disk causes no busy loop.
const REPLACE_INTERVAL: Duration = Duration::from_secs(600);

/// Sessions expire in batches, up to this much after their time.
const EXPIRY_SLACK_MS: u64 = 60_000;

/// Work for the thread. It is dropped if the store cannot be used.
pub(super) struct Job {
    pub writes: bool,
    pub run: Work,
}

type Work = Box<dyn FnOnce(&mut Store) -> StoreResult<()> + Send>;

/// What the thread shares with the handles.
#[derive(Debug, Default)]
pub(super) struct Signals {
    /// Notified when a copy from the other nodes is due.
    pub copy_due: Notify,
    /// The monotonic time at which the current batch began; 0 between batches.
    pub busy_since: AtomicU64,
}

/// The inputs of the thread.
pub(super) struct Setup {
    pub data_dir: PathBuf,
    pub retention: Retention,
    pub node_keys: Box<dyn Fn() -> Result<Vec<Secret>, String> + Send>,
    pub clock: ClusterClock,
    pub observe: Observe,
    pub journal: Journal,
}

pub(super) struct Queues {
    pub counts: mpsc::Receiver<(Spi, SessionBytes)>,
    pub jobs: mpsc::Receiver<Job>,
    /// The jobs that an administrator or a stop waits for.
    pub urgent_jobs: mpsc::Receiver<Job>,
    /// The sessions with new counts, for the other nodes.
    pub outbox: mpsc::Sender<SessionRecord>,
}

/// The oldest counts in their queue. They wait only for the entries that were queued before them, because the log can
/// supply lost entries again, but no counts.
#[derive(Default)]
struct DueCounts {
    left: usize,
    /// The value of `taken` from which their sessions are in the store.
    after_entries: usize,
}

pub(super) struct Recorder {
    setup: Setup,
    queues: Queues,
    signals: Arc<Signals>,
    store: Option<Store>,
    entries: Vec<JournalEntry>,
    counts: Vec<(Spi, SessionBytes)>,
    /// Why the store failed, until another is open.
    failure: String,
    open_at: Instant,
    replaced_at: Option<Instant>,
    /// Whether entries were dropped that the store has no gap for yet.
    has_missed: bool,
    /// While the journal has a backlog after an overflow: the time before which nothing was dropped.
    overflowed_at: Option<u64>,
    flush_at: Option<Instant>,
    wake_at: Option<Instant>,
    paused_until: Option<Instant>,
    /// The number of entries that have been taken from the journal.
    taken: usize,
    due: DueCounts,
    copies_announced: u64,
}

impl Recorder {
    pub fn new(setup: Setup, queues: Queues, signals: Arc<Signals>) -> Recorder {
        Recorder {
            setup,
            queues,
            signals,
            store: None,
            entries: Vec::new(),
            counts: Vec::new(),
            failure: String::new(),
            open_at: Instant::now(),
            replaced_at: None,
            has_missed: false,
            overflowed_at: None,
            flush_at: None,
            wake_at: Some(Instant::now()),
            paused_until: None,
            taken: 0,
            due: DueCounts::default(),
            copies_announced: 0,
        }
    }

    /// Runs until all handles are dropped. Blocks, so it needs a runtime of its own.
    pub async fn run(mut self) {
        let (mut ended, mut received) = (Instant::now(), 0);
        loop {
            let is_active = self.paused_until.is_none();
            let is_idle = is_active && self.entries.is_empty() && self.counts.is_empty();
            let timer = self.paused_until.or(self.wake_at);
            let (job, batch_max) = tokio::select! {
                biased;
                job = self.queues.urgent_jobs.recv() => match job {
                    Some(job) => (Some(job), URGENT_BATCH_MAX),
                    None => return self.close(),
                },
                Some(job) = self.queues.jobs.recv(), if is_active => (Some(job), BATCH_MAX),
                () = sleep_until(timer.unwrap_or_else(Instant::now)), if timer.is_some() => {
                    if self.paused_until.take().is_some() {
                        continue;
                    }
                    (None, BATCH_MAX)
                }
                Some(entry) = self.setup.journal.entries.recv(), if is_idle => {
                    self.entries.push(entry);
                    self.wake_by(Instant::now() + BATCH_DELAY);
                    continue;
                }
                Some(count) = self.queues.counts.recv(), if is_idle => {
                    self.counts.push(count);
                    self.wake_by(Instant::now() + BATCH_DELAY);
                    continue;
                }
            };
            let (began, cpu_before) = (Instant::now(), thread_time());
            self.signals.busy_since.store(SystemClock.now().0.max(1), Relaxed);
            self.step(job, batch_max);
            self.signals.busy_since.store(0, Relaxed);
            let (now, total) = (Instant::now(), self.taken + self.setup.journal.entries.len());
            let cycle = Cycle {
                period: now - ended,
                arrivals: total.saturating_sub(received),
                fill: self.fill(),
                elapsed: now - began,
                cpu: thread_time().saturating_sub(cpu_before),
            };
            (ended, received) = (now, total);
            self.paused_until = Some(now + cycle.pause());
        }
    }

    fn fill(&self) -> f64 {
        let (journal, counts) = (&self.setup.journal, &self.queues.counts);
        let of_journal = journal.entries.len() as f64 / journal.capacity.load(Relaxed) as f64;
        of_journal.max(counts.len() as f64 / counts.max_capacity() as f64)
    }

    fn step(&mut self, job: Option<Job>, batch_max: usize) {
        self.wake_at = None;
        let space = files::check_space(&self.setup.data_dir);
        // The second attempt creates a store in place of a damaged one, before any entry is consumed.
        for _ in 0..2 {
            if self.store.is_none() && space.is_ok() && self.open_at <= Instant::now() {
                self.guarded(Recorder::open);
            }
        }
        let has_backlog = self.collect(batch_max);
        let can_write = self.store.is_some() && space.is_ok();
        if can_write {
            self.guarded(|recorder| recorder.record(has_backlog));
        }
        let unrecorded = self.entries.len() + self.counts.len();
        self.setup.observe.metrics().history_dropped.inc_by(unrecorded as u64);
        self.has_missed |= unrecorded > 0;
        (self.entries, self.counts) = (Vec::new(), Vec::new());
        if let Some(job) = job.filter(|job| can_write || !job.writes) {
            self.guarded(|recorder| recorder.run_job(job));
        }
        if can_write {
            self.guarded(Recorder::maintain);
        }
        let stopped = space.err().or_else(|| self.store.is_none().then(|| self.failure.clone()));
        if has_backlog || (self.store.is_none() && can_write) {
            self.wake_by(Instant::now());
        } else if stopped.is_some() {
            self.wake_by(Instant::now() + RETRY_DELAY);
        }
        self.report(stopped);
    }

    fn open(&mut self) -> StoreResult<()> {
        let node_keys = (self.setup.node_keys)().map_err(StoreError::Unusable)?;
        self.store = Some(files::open(&self.setup.data_dir, &node_keys)?);
        self.copies_announced = 0;
        Ok(())
    }

    /// Fills the batch from the queues. Returns whether more is waiting.
    fn collect(&mut self, batch_max: usize) -> bool {
        let (journal, queue) = (&mut self.setup.journal.entries, &mut self.queues.counts);
        // A count is queued after the transition that created its session, so the counts must be looked at first.
        if self.due.left == 0 {
            self.due.left = self.counts.len() + queue.len();
            self.due.after_entries = self.taken + self.entries.len() + journal.len();
        }
        self.entries.extend(std::iter::from_fn(|| journal.try_recv().ok()).take(batch_max));
        self.taken += self.entries.len();
        if self.taken >= self.due.after_entries {
            let wanted = self.due.left.saturating_sub(self.counts.len()).min(batch_max);
            self.counts.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(wanted));
        }
        self.due.left = self.due.left.saturating_sub(self.counts.len());
        let is_behind = self.entries.len() >= batch_max && !journal.is_empty();
        self.setup.observe.metrics().history_backlog.set((journal.len() + queue.len()) as i64);
        if let Some(store) = &mut self.store {
            store.behind_at = is_behind.then(|| self.setup.clock.utc());
        }
        is_behind || self.due.left > 0
    }

    fn record(&mut self, has_backlog: bool) -> StoreResult<()> {
        let Some(store) = &mut self.store else { return Ok(()) };
        let (now, drops) = (self.setup.clock.utc(), &self.setup.observe.metrics().history_dropped);
        // A jump must be noticed before an entry or a gap carries the new time.
        store.retention_time(now, SystemClock.now(), self.setup.retention.age_ms);
        let dropped = self.setup.journal.dropped.swap(0, Relaxed);
        drops.inc_by(dropped);
        if dropped > 0 {
            self.overflowed_at.get_or_insert(store.state.applied_at);
        }
        if std::mem::take(&mut self.has_missed) {
            store.add_gap(store.state.applied_at, now);
        }
        // A copy would only add to the load while the backlog lasts.
        if let Some(from) = self.overflowed_at.take_if(|_| !has_backlog) {
            store.add_gap(from, now);
        }
        self.entries.iter().try_for_each(|entry| store.apply(entry, now))?;
        self.entries.clear();
        for (spi, bytes) in self.counts.drain(..) {
            if let Some(session) = store.count(spi, bytes, now)?
                && self.queues.outbox.try_send(session).is_err()
            {
                drops.inc();
            }
        }
        Ok(())
    }

    fn run_job(&mut self, job: Job) -> StoreResult<()> {
        let Some(store) = &mut self.store else { return Ok(()) };
        // Readers must see that recording has stopped or has overflowed.
        if let Some(from) = self.has_missed.then_some(store.state.applied_at).or(self.overflowed_at) {
            super::gaps::add(&mut store.state.gaps, from, self.setup.clock.utc().0);
        }
        (job.run)(store)
    }

    /// Applies the retention, flushes, and announces a due copy.
    fn maintain(&mut self) -> StoreResult<()> {
        let Some(store) = &mut self.store else { return Ok(()) };
        let now = Instant::now();
        let utc =
            store.retention_time(self.setup.clock.utc(), SystemClock.now(), self.setup.retention.age_ms);
        let expiry = store.expire(self.setup.retention, utc)?.map(|due: Millis| match due.since(utc) {
            0 => now,
            left_ms => {
                now + Duration::from_millis(left_ms + EXPIRY_SLACK_MS.min(self.setup.retention.age_ms))
            }
        });
        if self.flush_at.take_if(|at| *at <= now).is_some() {
            store.flush()?;
        } else if store.needs_flush() {
            self.flush_at.get_or_insert(now + FLUSH_DELAY);
        }
        // A copy ends with a comparison with the replicated state, which would repeat the work of a backlog.
        if store.behind_at.is_none()
            && std::mem::replace(&mut self.copies_announced, store.copies_due) != store.copies_due
        {
            self.signals.copy_due.notify_one();
        }
        self.setup.observe.metrics().history_sessions.set(store.state.ended as i64);
        expiry.into_iter().chain(self.flush_at).for_each(|at| self.wake_by(at));
        self.wake_by(now + Duration::from_millis(SAVE_INTERVAL_MS));
        Ok(())
    }

    /// Runs code that uses sled, and gives up the store if it fails or panics.
    fn guarded(&mut self, work: impl FnOnce(&mut Recorder) -> StoreResult<()>) {
        let error = match catch_unwind(AssertUnwindSafe(|| work(self))) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => {
                self.has_missed |= self.store.is_some();
                // Dropping it would flush, which may wait forever for the operation that panicked.
                std::mem::forget(self.store.take());
                StoreError::Damaged("sled panicked".into())
            }
        };
        self.has_missed |= self.store.is_some();
        self.close();
        let now = Instant::now();
        self.open_at = now + RETRY_DELAY;
        let mut failure = error.to_string();
        if matches!(error, StoreError::Damaged(_)) {
            match files::set_aside(&self.setup.data_dir) {
                Ok(()) => {
                    tracing::error!(%error, "the session history is damaged and was set aside");
                    self.open_at = self.replaced_at.map_or(now, |at| now.max(at + REPLACE_INTERVAL));
                    self.replaced_at = Some(self.open_at);
                }
                Err(cause) => failure = format!("{error}, and it cannot be set aside: {cause}"),
            }
        }
        self.failure = failure;
    }

    fn close(&mut self) {
        let store = self.store.take();
        if catch_unwind(AssertUnwindSafe(|| drop(store))).is_err() {
            tracing::warn!("sled panicked while closing the session history");
        }
    }

    fn report(&self, stopped: Option<String>) {
        let observe = &self.setup.observe;
        observe.check(HealthCode::HistoryStopped, stopped.is_some(), || {
            format!("this node records no sessions: {}", stopped.unwrap_or_default())
        });
        let damaged = files::damaged(&self.setup.data_dir);
        observe.check(HealthCode::HistoryDamaged, damaged.is_some(), || {
            format!("a damaged session history was set aside as {}", damaged.unwrap_or_default().display())
        });
    }

    fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }
}
