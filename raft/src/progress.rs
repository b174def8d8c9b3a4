//! Tracks whether this node has started, the snapshot that it is receiving, and the operations for which it waits.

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
    /// The proposals that were forwarded to the leader: those of ordinary length, and the long ones.
    pub proposals: Operations,
    pub long_proposals: Operations,
}

/// Counts operations of one kind, so that an observer can tell when none of them completes. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Operations(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    pending: AtomicU64,
    completed: AtomicU64,
}

/// An operation that is pending until this is dropped.
#[derive(Debug)]
pub(crate) struct Pending(Arc<Counts>);

impl Operations {
    pub fn begin(&self) -> Pending {
        self.0.pending.fetch_add(1, Ordering::Relaxed);
        Pending(self.0.clone())
    }

    /// Returns the number of completed operations, or `None` if none is pending.
    pub fn waiting(&self) -> Option<u64> {
        (self.0.pending.load(Ordering::Relaxed) > 0).then(|| self.0.completed.load(Ordering::Relaxed))
    }
}

impl Pending {
    /// Ends the operation with its result. One that times out or is cancelled is no progress.
    pub fn complete(self) {
        self.0.completed.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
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

    /// Returns the bytes of the incoming snapshot, or zero instead of waiting.
    pub fn snapshot_bytes(&self) -> u64 {
        let transfer = self.snapshot.try_lock().and_then(|transfer| transfer.upgrade());
        transfer.map_or(0, |transfer| transfer.received.load(Ordering::Relaxed))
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
