//! A bounded queue of the session transitions that this node applies, for one reader.
//!
//! It exists before the log is replayed, so the reader also gets the entries that were applied during the start. Applying
//! never waits for the reader: entries that do not fit are dropped and counted.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use ipsec::types::Millis;
use tokio::sync::mpsc;

use crate::state::Transition;

/// Holds the ends and the starts of 100,000 sessions that reconnect at once. Memory is allocated only as the queue fills.
const CAPACITY: usize = 262_144;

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
}

#[derive(Debug)]
pub struct JournalWriter {
    sender: mpsc::Sender<JournalEntry>,
    dropped: Arc<AtomicU64>,
    reader: Mutex<Option<Journal>>,
}

impl Default for JournalWriter {
    fn default() -> JournalWriter {
        let ((sender, entries), dropped) = (mpsc::channel(CAPACITY), Arc::<AtomicU64>::default());
        JournalWriter {
            sender,
            dropped: dropped.clone(),
            reader: Mutex::new(Some(Journal { entries, dropped })),
        }
    }
}

impl JournalWriter {
    /// Returns the reading end to the first caller.
    pub fn take_reader(&self) -> Option<Journal> {
        self.reader.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Returns false once the reading end has been dropped.
    pub fn is_read(&self) -> bool {
        !self.sender.is_closed()
    }

    pub fn push(&self, entry: JournalEntry) {
        if self.sender.try_send(entry).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}
