//! The single thread that writes the log and acknowledges operations.
//!
//! ```text
//!   append ─┐                        ┌─ one engine flush ─> high-water mark ─> done, done, done …
//!   vote   ─┼─> queue ─> writer ─────┤
//!   append ─┘   (in order)           └─ operations queued during the flush form the next group
//! ```
//!
//! Truncations and purges are never grouped. An error or an engine panic stops the store, because the contents of the
//! disk are unknown until a restart.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use parking_lot::Mutex;

use super::engine::{EngineWriter, HardState};
use super::error::StoreError;
use super::high_water::{HighWaterFile, HighWaterMark};
use super::tail::Tail;
use super::{Bounds, Completion, Entry, LogId, Vote};

/// Operations in one group.
const GROUP_MAX: usize = 1024;
/// The size of the entries in a group, in bytes, at which it accepts no further operation.
const GROUP_LEN_MAX: usize = 4 << 20;

pub enum Op {
    Append {
        entries: Vec<Entry>,
        done: Completion,
    },
    Vote {
        vote: Vote,
        done: Completion,
    },
    /// Queued so that it is never written before the entry that it names. The index alone is not enough, because
    /// another entry may have had the same index. Causes no flush.
    Committed(Option<LogId>),
    Truncate {
        after: Option<LogId>,
        done: Completion,
    },
    Purge {
        upto: LogId,
        done: Completion,
    },
}

pub struct Writer {
    engine: Box<dyn EngineWriter>,
    high_water: HighWaterFile,
    tail: Arc<Mutex<Tail>>,
    ops: Receiver<Op>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The hard state on disk, and the one for the next flush.
    hard_state: HardState,
    next: HardState,
    /// Whether the engine may have work for `maintain`.
    needs_maintenance: bool,
}

impl Writer {
    pub fn new(
        engine: Box<dyn EngineWriter>,
        bounds: Bounds,
        high_water: HighWaterFile,
        tail: Arc<Mutex<Tail>>,
        ops: Receiver<Op>,
    ) -> Writer {
        let hard_state = HardState { vote: bounds.vote, committed: bounds.committed };
        Writer {
            engine,
            high_water,
            tail,
            ops,
            purged: bounds.purged,
            last: bounds.last,
            hard_state,
            next: hard_state,
            needs_maintenance: true,
        }
    }

    pub fn run(mut self) {
        let mut deferred = None;
        loop {
            let first = match deferred.take() {
                Some(op) => op,
                None if self.needs_maintenance => match self.ops.try_recv() {
                    Ok(op) => op,
                    Err(TryRecvError::Empty) => {
                        // An error stops the store and is reported by the next operation.
                        let _ = self.guarded(|writer| {
                            writer.needs_maintenance = writer.engine.maintain()?;
                            Ok(())
                        });
                        continue;
                    }
                    Err(TryRecvError::Disconnected) => break,
                },
                None => match self.ops.recv() {
                    Ok(op) => op,
                    Err(_) => break,
                },
            };
            let mut group = vec![first];
            let mut weight = group[0].weight();
            while !group[0].is_exclusive() && group.len() < GROUP_MAX && weight < GROUP_LEN_MAX {
                match self.ops.try_recv() {
                    Ok(op) if op.is_exclusive() => {
                        deferred = Some(op);
                        break;
                    }
                    Ok(op) => {
                        weight += op.weight();
                        group.push(op);
                    }
                    Err(_) => break,
                }
            }
            self.execute(group);
        }
        let _ = self.guarded(|writer| writer.write(&[], true));
    }

    fn execute(&mut self, group: Vec<Op>) {
        let outcome = self.guarded(|writer| match group.as_slice() {
            [Op::Truncate { after, .. }] => writer.truncate(*after),
            [Op::Purge { upto, .. }] => writer.purge(*upto),
            ops => writer.write(ops, false),
        });
        match outcome {
            Ok(()) => group.into_iter().for_each(|op| op.done()(Ok(()))),
            Err(error) => group.into_iter().for_each(|op| op.fail(&error)),
        }
    }

    /// Runs `work` unless the store has failed. An error or a panic in `work` stops the store.
    fn guarded(&mut self, work: impl FnOnce(&mut Self) -> Result<(), StoreError>) -> Result<(), StoreError> {
        self.tail.lock().check().inspect_err(|_| self.needs_maintenance = false)?;
        let outcome = catch_unwind(AssertUnwindSafe(|| work(self))).unwrap_or_else(|panic| {
            let why = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
                .unwrap_or_else(|| "the engine panicked".into());
            Err(StoreError::Engine { doing: "write the log", why })
        });
        if let Err(error) = &outcome {
            tracing::error!(%error, "stopping the log store");
            self.tail.lock().failed = Some(Arc::new(error.clone()));
            self.needs_maintenance = false;
        }
        outcome
    }

    /// Writes appends and votes in one flush. The committed id is written along with them, or when `closing`.
    fn write(&mut self, ops: &[Op], closing: bool) -> Result<(), StoreError> {
        let mut entries = Vec::new();
        for op in ops {
            match op {
                Op::Append { entries: more, .. } => entries.extend(more),
                Op::Vote { vote, .. } => self.next.vote = Some(*vote),
                Op::Committed(id) => self.next.committed = *id,
                Op::Truncate { .. } | Op::Purge { .. } => {
                    unreachable!("truncations and purges are never grouped")
                }
            }
        }
        let only_committed = ops.iter().all(|op| matches!(op, Op::Committed(_)));
        if only_committed && !(closing && self.next != self.hard_state) {
            return Ok(());
        }
        self.engine.write(&entries, self.next)?;
        self.needs_maintenance |= self.engine.take_maintenance_due();
        self.hard_state = self.next;
        self.last = entries.last().map(|entry| entry.id).or(self.last);
        self.high_water.write(self.current_mark())?;
        if let Some(last) = self.last {
            self.tail.lock().mark_written(last.index);
        }
        Ok(())
    }

    /// Lowers the high-water mark, then truncates the log.
    fn truncate(&mut self, after: Option<LogId>) -> Result<(), StoreError> {
        let after = after.max(self.purged);
        if after >= self.last {
            return Ok(());
        }
        let mark = self.high_water.mark();
        self.high_water.reset(HighWaterMark { last: mark.last.min(after), ..mark })?;
        self.engine.truncate(after)?;
        self.last = after;
        self.high_water.write(self.current_mark())
    }

    fn purge(&mut self, upto: LogId) -> Result<(), StoreError> {
        if self.purged >= Some(upto) {
            return Ok(());
        }
        self.engine.purge(upto)?;
        self.needs_maintenance = true;
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
        self.high_water.write(self.current_mark())
    }

    fn current_mark(&self) -> HighWaterMark {
        HighWaterMark { last: self.last, vote: self.hard_state.vote }
    }
}

impl Op {
    pub fn fail(self, error: &StoreError) {
        self.done()(Err(error.clone()));
    }

    fn done(self) -> Completion {
        match self {
            Op::Committed(_) => Box::new(drop),
            Op::Append { done, .. }
            | Op::Vote { done, .. }
            | Op::Truncate { done, .. }
            | Op::Purge { done, .. } => done,
        }
    }

    fn is_exclusive(&self) -> bool {
        matches!(self, Op::Truncate { .. } | Op::Purge { .. })
    }

    fn weight(&self) -> usize {
        match self {
            Op::Append { entries, .. } => entries.iter().map(Entry::weight).sum(),
            _ => 0,
        }
    }
}
