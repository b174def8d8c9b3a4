//! `RaftLogStorage` on a `LogStore`.
//!
//! Appends and most purges return before they are flushed, because openraft neither sends nor answers heartbeats during
//! these calls. Votes and truncations are awaited. Operations reach the store, and complete, in the order in which openraft
//! issues them.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::tolerance::VoteFlush;
use super::{OrEntry, OrLogId, OrVote, TypeConfig, entry, log_id, or_entry, or_log_id, or_vote, vote};
use crate::progress::Operations;
use crate::store::{Completion, LogStore, StoreError};
use crate::transport::APPEND_LEN_MAX;

/// The number of entries read at a time while filling an append.
const READ_STEP: u64 = 64;

#[derive(Clone)]
pub struct Log {
    pub(super) store: Arc<dyn LogStore>,
    pub(super) vote_flush: VoteFlush,
    /// The writes for whose flush openraft waits.
    pub(super) writes: Operations,
}

impl Log {
    pub fn new(store: Arc<dyn LogStore>) -> Log {
        Log { store, vote_flush: VoteFlush::default(), writes: Operations::default() }
    }
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<OrEntry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        };
        let entries = self.store.read(start..end)?;
        entries.into_iter().map(|entry| or_entry(entry).map_err(io::Error::other)).collect()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<OrEntry>, io::Error> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while start + (entries.len() as u64) < end && bytes < APPEND_LEN_MAX {
            let from = start + entries.len() as u64;
            let step = self.store.read(from..end.min(from + READ_STEP))?;
            if step.is_empty() {
                break;
            }
            for entry in step {
                // Include the entry that crosses the limit: the frame has room for it, and at least one entry must be
                // sent.
                if bytes < APPEND_LEN_MAX {
                    bytes += entry.weight();
                    entries.push(or_entry(entry).map_err(io::Error::other)?);
                }
            }
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<OrVote>, io::Error> {
        Ok(self.store.bounds().vote.map(or_vote))
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let bounds = self.store.bounds();
        Ok(LogState {
            last_purged_log_id: bounds.purged.map(or_log_id),
            last_log_id: bounds.last.map(or_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, new: &OrVote) -> Result<(), io::Error> {
        let new = vote(new);
        let started = Instant::now();
        self.durable(|store, done| store.save_vote(new, done)).await?;
        *self.vote_flush.lock() = Some(started..Instant::now());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<OrLogId>) -> Result<(), io::Error> {
        self.store.save_committed(committed.as_ref().map(log_id));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<OrLogId>, io::Error> {
        Ok(self.store.bounds().committed.map(or_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = OrEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(entry).collect();
        let write = self.writes.begin();
        let done = move |outcome: Result<(), StoreError>| {
            write.complete();
            callback.io_completed(outcome.map_err(io::Error::from));
        };
        self.store.append(entries, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<OrLogId>) -> Result<(), io::Error> {
        let after = last.as_ref().map(log_id);
        self.durable(|store, done| store.truncate(after, done)).await
    }

    async fn purge(&mut self, upto: OrLogId) -> Result<(), io::Error> {
        let upto = log_id(&upto);
        // A crash only brings these entries back, and an error fails the next operation. A purge of the whole log is
        // awaited, because it raises the high-water mark to a received snapshot.
        if self.store.bounds().last.is_some_and(|last| last.index > upto.index) {
            self.store.purge(upto, Box::new(drop));
            return Ok(());
        }
        self.durable(|store, done| store.purge(upto, done)).await
    }
}

impl Log {
    /// Waits until the last purge is on disk.
    pub async fn flush_purge(&self) -> Result<(), io::Error> {
        let Some(purged) = self.store.bounds().purged else { return Ok(()) };
        self.durable(|store, done| store.purge(purged, done)).await
    }

    async fn durable(&self, operation: impl FnOnce(&dyn LogStore, Completion)) -> Result<(), io::Error> {
        let (done, outcome) = oneshot::channel();
        let write = self.writes.begin();
        operation(
            &*self.store,
            Box::new(move |outcome| {
                write.complete();
                // The receiver is gone if the node is shutting down.
                drop(done.send(outcome));
            }),
        );
        match outcome.await {
            Ok(outcome) => outcome.map_err(io::Error::from),
            Err(_) => Err(io::Error::other("the log store dropped an operation")),
        }
    }
}
