//! A bounded queue of the session transitions that this node applies, for one reader.
//!
//! It exists before the log is replayed, so the reader also gets the entries that were applied during the start. Applying
//! never waits for the reader: entries that do not fit are dropped and counted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ipsec::types::Millis;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::state::Transition;

/// The queue holds this many entries or, if that is more, the end and the start of a session for each of the most IKE SAs
/// that this process has had. Memory is allocated only as the queue fills.
const CAPACITY_MIN: usize = 262_144;
const ENTRIES_PER_SA: usize = 2;
const CAPACITY_MAX: usize = 1 << 26;

#[derive(Clone, Debug, PartialEq)]
pub enum JournalEntry {
    /// The log entry at `index`, proposed at the cluster time `at`, caused a transition.
    Applied { index: u64, at: Millis, transition: Transition },
    /// All transitions up to `index` have been queued. Precedes each snapshot that this node takes.
    Reached { index: u64 },
    /// The state was loaded from a snapshot, which skips the transitions up to `index`.
    Skipped { index: u64 },
}

/// The reading end of the queue.
#[derive(Debug)]
pub struct Journal {
    pub entries: mpsc::Receiver<JournalEntry>,
    /// The number of dropped entries. The reader resets it.
    pub dropped: Arc<AtomicU64>,
    /// The number of entries from which further ones are dropped.
    pub capacity: Arc<AtomicUsize>,
}

#[derive(Debug)]
pub struct JournalWriter {
    sender: mpsc::Sender<JournalEntry>,
    capacity: Arc<AtomicUsize>,
    dropped: Arc<AtomicU64>,
    reader: Mutex<Option<Journal>>,
}

impl Default for JournalWriter {
    fn default() -> JournalWriter {
        let ((sender, entries), dropped) = (mpsc::channel(CAPACITY_MAX), Arc::<AtomicU64>::default());
        let capacity = Arc::new(AtomicUsize::new(CAPACITY_MIN));
        JournalWriter {
            sender,
            capacity: capacity.clone(),
            dropped: dropped.clone(),
            reader: Mutex::new(Some(Journal { entries, dropped, capacity })),
        }
    }
}

impl JournalWriter {
    /// Returns the reading end to the first caller.
    pub fn take_reader(&self) -> Option<Journal> {
        self.reader.lock().take()
    }

    /// Returns false once the reading end has been dropped.
    pub fn is_read(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Raises the capacity to that for `sas` IKE SAs.
    pub fn allow_for(&self, sas: usize) {
        self.capacity.fetch_max(sas * ENTRIES_PER_SA, Ordering::Relaxed);
    }

    pub fn push(&self, entry: JournalEntry) {
        let is_full = CAPACITY_MAX - self.sender.capacity() >= self.capacity.load(Ordering::Relaxed);
        if is_full || self.sender.try_send(entry).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_follows_the_highest_number_of_sas() {
        let writer = JournalWriter::default();
        let journal = writer.take_reader().unwrap();
        let push = |count| {
            (0..count).for_each(|_| writer.push(JournalEntry::Reached { index: 1 }));
            (journal.entries.len(), journal.dropped.load(Ordering::Relaxed))
        };
        assert_eq!(push(CAPACITY_MIN + 1), (CAPACITY_MIN, 1));
        writer.allow_for(CAPACITY_MIN / 2 + 5);
        writer.allow_for(0);
        assert_eq!(push(11), (CAPACITY_MIN + 10, 2));
    }
}
