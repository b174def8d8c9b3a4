//! Notifies the proposer of a change to an IKE SA when this node applies it, even if the proposal has timed out or was
//! cancelled. A change that reaches this node inside a snapshot is not reported.

use std::collections::HashMap;

use ipsec::record::Change;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// Receives the log index of a change once it has taken effect. Closes without a value if the change is refused.
pub type Receipt = watch::Receiver<Option<u64>>;

/// The SPI, epoch, revision and time of a change. An epoch has one proposer, with one change at a time for each IKE SA.
type Key = (u64, u32, u64, u64);

#[derive(Debug, Default)]
pub struct Receipts(Mutex<HashMap<Key, watch::Sender<Option<u64>>>>);

impl Receipts {
    pub fn subscribe(&self, change: &Change) -> Receipt {
        let mut awaited = self.lock();
        if awaited.len() == awaited.capacity() {
            // Before the table grows, remove the abandoned entries of changes that never reached the log.
            awaited.retain(|_, sender| !sender.is_closed());
        }
        let (sender, receipt) = watch::channel(None);
        awaited.insert(key(change), sender);
        receipt
    }

    /// Reports the log index of an applied change, or `None` if it was refused.
    pub fn complete(&self, change: &Change, index: Option<u64>) {
        let mut awaited = self.lock();
        if !awaited.is_empty()
            && let Some(sender) = awaited.remove(&key(change))
        {
            sender.send_replace(index);
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Key, watch::Sender<Option<u64>>>> {
        self.0.lock()
    }
}

fn key(change: &Change) -> Key {
    (change.spi.0, change.guard.epoch.0, change.revision.0, change.at.0)
}
