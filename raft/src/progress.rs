//! Tracks whether this node has started, and the snapshot that it is receiving.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The state of an incoming snapshot, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotProgress {
    pub received: u64,
    /// The size of the sender's file, which exceeds the payload by less than 0.1 % plus a header. `None` if the sender
    /// does not announce it.
    pub total: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    started: AtomicBool,
    /// The newest incoming snapshot. The receiver owns it, so it disappears however the transfer ends.
    snapshot: Mutex<Weak<Transfer>>,
}

/// The byte counter of one incoming snapshot.
#[derive(Debug)]
pub struct Transfer {
    received: AtomicU64,
    total: Option<u64>,
}

impl Progress {
    pub fn set_started(&self) {
        self.started.store(true, Ordering::Relaxed);
    }

    pub fn is_started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }

    pub fn snapshot(&self) -> Option<SnapshotProgress> {
        let transfer = self.snapshot.lock().upgrade()?;
        Some(SnapshotProgress { received: transfer.received.load(Ordering::Relaxed), total: transfer.total })
    }

    /// Reports a snapshot of `total` bytes as incoming until the result is dropped.
    pub fn begin_snapshot(&self, total: Option<u64>) -> Arc<Transfer> {
        let transfer = Arc::new(Transfer { received: AtomicU64::new(0), total });
        *self.snapshot.lock() = Arc::downgrade(&transfer);
        transfer
    }
}

impl Transfer {
    pub fn set_received(&self, bytes: u64) {
        self.received.store(bytes, Ordering::Relaxed);
    }
}
