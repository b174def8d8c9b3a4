//! A `LogStore` that updates the high-water mark after each flush, before the flush is acknowledged.

use std::ops::Range;
use std::sync::Arc;

use super::{AckState, Continuity};
use crate::store::{Bounds, Completion, Entry, LogId, LogStore, StopReason, StoreError, Vote};

pub(super) struct MarkedLog {
    pub log: Arc<dyn LogStore>,
    pub continuity: Arc<Continuity>,
}

impl MarkedLog {
    /// Returns a callback that applies `change` to the mark and then calls `done`.
    fn after(&self, done: Completion, change: impl FnOnce(&mut AckState) + Send + 'static) -> Completion {
        let continuity = self.continuity.clone();
        Box::new(move |flushed| done(flushed.and_then(|()| continuity.update(change))))
    }
}

impl LogStore for MarkedLog {
    fn append(&self, entries: Vec<Entry>, done: Completion) {
        let last = entries.last().map(|entry| entry.id);
        self.log.append(entries, self.after(done, move |acks| acks.last = last));
    }

    fn save_vote(&self, vote: Vote, done: Completion) {
        let elected = vote.committed && vote.node == self.continuity.node.0;
        let change = move |acks: &mut AckState| {
            acks.vote = Some(vote);
            if elected {
                acks.join(vote, None);
            }
        };
        self.log.save_vote(vote, self.after(done, change));
    }

    fn truncate(&self, after: Option<LogId>, done: Completion) {
        // Lower the mark before the truncation too, so that a crash in between does not look like a restore.
        let lower = move |acks: &mut AckState| acks.last = acks.last.min(after);
        match self.continuity.update(lower) {
            Ok(()) => self.log.truncate(after, self.after(done, lower)),
            Err(error) => done(Err(error)),
        }
    }

    fn purge(&self, upto: LogId, done: Completion) {
        self.log.purge(upto, self.after(done, move |acks| acks.last = acks.last.max(Some(upto))));
    }

    fn bounds(&self) -> Bounds {
        self.log.bounds()
    }

    fn read(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        self.log.read(range)
    }

    fn save_committed(&self, committed: Option<LogId>) {
        self.log.save_committed(committed);
    }

    fn stop_reason(&self) -> StopReason {
        self.log.stop_reason()
    }

    fn disk_bytes(&self) -> Option<u64> {
        self.log.disk_bytes()
    }
}
