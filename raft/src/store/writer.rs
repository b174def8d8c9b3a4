//! The one thread that writes the log, and the one place that acknowledges.
//!
//! ```text
//!   append ─┐                        ┌─ one flush of the engine ─> witness ─> done, done, done …
//!   vote   ─┼─> queue ─> writer ─────┤
//!   append ─┘   (in order)           └─ what came meanwhile is the next group
//! ```
//!
//! Truncation and purge go alone. An error, or a panic of an engine, is the last thing that happens: what the disk holds is
//! then known only after a restart.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, Mutex};

use super::engine::{Keeper, Marks};
use super::error::StoreError;
use super::high_water::{Claim, Witness};
use super::log::lock;
use super::tail::Tail;
use super::{Bounds, Done, Entry, LogId, Vote};

/// Operations in one group.
const GROUP_MAX: usize = 1024;
/// Octets of entries in one group, above which it takes no further operation.
const GROUP_LEN_MAX: usize = 4 << 20;

pub enum Op {
    Append {
        entries: Vec<Entry>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    /// In the queue, so that it never names an entry that is not there yet; its index alone does not tell, since
    /// another entry may have stood in that place. Causes no flush.
    Committed(Option<LogId>),
    Truncate {
        after: Option<LogId>,
        done: Done,
    },
    Purge {
        upto: LogId,
        done: Done,
    },
}

pub struct Writer {
    keeper: Box<dyn Keeper>,
    witness: Witness,
    tail: Arc<Mutex<Tail>>,
    ops: Receiver<Op>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// As they are on disk, and as they shall be with the next flush.
    marks: Marks,
    next: Marks,
    /// The engine has something to clear away.
    untidy: bool,
}

impl Writer {
    pub fn new(
        keeper: Box<dyn Keeper>,
        bounds: Bounds,
        witness: Witness,
        tail: Arc<Mutex<Tail>>,
        ops: Receiver<Op>,
    ) -> Writer {
        let marks = Marks { vote: bounds.vote, committed: bounds.committed };
        Writer {
            keeper,
            witness,
            tail,
            ops,
            purged: bounds.purged,
            last: bounds.last,
            marks,
            next: marks,
            untidy: true,
        }
    }

    pub fn run(mut self) {
        let mut held = None;
        loop {
            let first = match held.take() {
                Some(op) => op,
                None if self.untidy => match self.ops.try_recv() {
                    Ok(op) => op,
                    Err(TryRecvError::Empty) => {
                        // Its error stops the store and is told with the next operation.
                        let _ = self.guarded(|writer| {
                            writer.untidy = writer.keeper.tidy()?;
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
            while !group[0].goes_alone() && group.len() < GROUP_MAX && weight < GROUP_LEN_MAX {
                match self.ops.try_recv() {
                    Ok(op) if op.goes_alone() => {
                        held = Some(op);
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

    /// Runs `work` unless there was an error before, and makes its error, or its panic, the last thing that happens.
    fn guarded(&mut self, work: impl FnOnce(&mut Self) -> Result<(), StoreError>) -> Result<(), StoreError> {
        lock(&self.tail).check().inspect_err(|_| self.untidy = false)?;
        let outcome = catch_unwind(AssertUnwindSafe(|| work(self))).unwrap_or_else(|panic| {
            let why = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string))
                .unwrap_or_else(|| "it panicked".into());
            Err(StoreError::Engine { doing: "write the log", why })
        });
        if let Err(error) = &outcome {
            tracing::error!(%error, "the log store stops");
            lock(&self.tail).failed = Some(Arc::new(error.clone()));
            self.untidy = false;
        }
        outcome
    }

    /// Appends and votes in one flush, and along with them, or when nothing follows, what is committed.
    fn write(&mut self, ops: &[Op], closing: bool) -> Result<(), StoreError> {
        let mut entries = Vec::new();
        for op in ops {
            match op {
                Op::Append { entries: more, .. } => entries.extend(more),
                Op::Vote { vote, .. } => self.next.vote = Some(*vote),
                Op::Committed(id) => self.next.committed = *id,
                Op::Truncate { .. } | Op::Purge { .. } => unreachable!("these go alone"),
            }
        }
        let only_committed = ops.iter().all(|op| matches!(op, Op::Committed(_)));
        if only_committed && !(closing && self.next != self.marks) {
            return Ok(());
        }
        self.keeper.write(&entries, self.next)?;
        self.marks = self.next;
        self.last = entries.last().map(|entry| entry.id).or(self.last);
        self.witness.write(self.claim())?;
        if let Some(last) = self.last {
            lock(&self.tail).written(last.index);
        }
        Ok(())
    }

    /// The witness comes down first.
    fn truncate(&mut self, after: Option<LogId>) -> Result<(), StoreError> {
        let after = after.max(self.purged);
        if after >= self.last {
            return Ok(());
        }
        let claim = self.witness.claim();
        self.witness.settle(Claim { last: claim.last.min(after), ..claim })?;
        self.keeper.truncate(after)?;
        self.last = after;
        self.witness.write(self.claim())
    }

    fn purge(&mut self, upto: LogId) -> Result<(), StoreError> {
        if self.purged >= Some(upto) {
            return Ok(());
        }
        self.keeper.purge(upto)?;
        self.untidy = true;
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
        self.witness.write(self.claim())
    }

    fn claim(&self) -> Claim {
        Claim { last: self.last, vote: self.marks.vote }
    }
}

impl Op {
    pub fn fail(self, error: &StoreError) {
        self.done()(Err(error.clone()));
    }

    fn done(self) -> Done {
        match self {
            Op::Committed(_) => Box::new(drop),
            Op::Append { done, .. }
            | Op::Vote { done, .. }
            | Op::Truncate { done, .. }
            | Op::Purge { done, .. } => done,
        }
    }

    fn goes_alone(&self) -> bool {
        matches!(self, Op::Truncate { .. } | Op::Purge { .. })
    }

    fn weight(&self) -> usize {
        match self {
            Op::Append { entries, .. } => entries.iter().map(Entry::weight).sum(),
            _ => 0,
        }
    }
}
