//! The table through which the rest of the node finds a segment's actor. Only `supervisor` changes its entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use ipsec::types::Segment;
use tokio::sync::Notify;

use crate::runtime::actor::Mailbox;
use crate::segment::Message;
use crate::segment::restarts::Restarts;

/// The mailboxes of the segment actors running on this node.
#[derive(Clone)]
pub struct Mailboxes(Arc<Table>);

struct Table {
    mailboxes: [ArcSwapOption<Mailbox<Message>>; Segment::COUNT],
    leaving: [AtomicBool; Segment::COUNT],
    restarting: [AtomicBool; Segment::COUNT],
    address_moved: Notify,
    holds_addresses: AtomicBool,
    restarts: Restarts,
}

impl Default for Mailboxes {
    fn default() -> Self {
        let mailboxes = [const { ArcSwapOption::const_empty() }; Segment::COUNT];
        let leaving = [const { AtomicBool::new(false) }; Segment::COUNT];
        let (address_moved, holds_addresses) = (Notify::new(), AtomicBool::new(false));
        Mailboxes(Arc::new(Table {
            mailboxes,
            leaving,
            address_moved,
            holds_addresses,
            restarting: [const { AtomicBool::new(false) }; Segment::COUNT],
            restarts: Restarts::default(),
        }))
    }
}

impl Mailboxes {
    pub fn get(&self, segment: Segment) -> Option<Mailbox<Message>> {
        self.0.mailboxes[usize::from(segment.0)].load().as_deref().cloned()
    }

    /// Returns whether the segment is closed here for a move that has not completed.
    pub fn is_leaving(&self, segment: Segment) -> bool {
        self.0.leaving[usize::from(segment.0)].load(Ordering::Relaxed)
    }

    /// Returns whether the segment's actor runs here, or waits for its restart. The service addresses and the node's
    /// readiness depend on this, so that one failing segment does not stop the others.
    pub fn holds(&self, segment: Segment) -> bool {
        self.get(segment).is_some() || self.restarting(segment).load(Ordering::Relaxed)
    }

    pub(super) fn restarting(&self, segment: Segment) -> &AtomicBool {
        &self.0.restarting[usize::from(segment.0)]
    }

    pub(super) fn end_restart(&self, segment: Segment) {
        if self.restarting(segment).swap(false, Ordering::Relaxed) && segment == Segment(0) {
            self.0.address_moved.notify_one();
        }
    }

    pub(super) fn set_leaving(&self, segment: Segment, leaving: bool) {
        if leaving {
            self.end_restart(segment);
        }
        self.0.leaving[usize::from(segment.0)].store(leaving, Ordering::Relaxed);
    }

    /// Returns the segments whose actors keep failing here.
    pub fn failing(&self) -> Vec<Segment> {
        self.0.restarts.failing(Instant::now())
    }

    /// Records a failure of the segment's actor, and returns the delay before its restart.
    pub(super) fn record_failure(&self, segment: Segment) -> Duration {
        self.0.restarts.record_failure(segment, Instant::now())
    }

    /// Makes the next restart of the segment's actor wait for as long as possible.
    #[cfg(test)]
    pub(super) fn record_many_failures(&self, segment: Segment) {
        for _ in 0..20 {
            self.record_failure(segment);
        }
    }

    /// Returns the number of segments served here.
    pub fn served(&self) -> usize {
        self.0.mailboxes.iter().filter(|route| route.load().is_some()).count()
    }

    /// Waits until this node starts or stops serving segment 0, which carries the service addresses. Supports one
    /// waiter.
    pub async fn address_moved(&self) {
        self.0.address_moved.notified().await;
    }

    /// Returns whether this node has announced the service addresses to its neighbours. Lags slightly behind segment 0.
    pub fn holds_addresses(&self) -> bool {
        self.0.holds_addresses.load(Ordering::Relaxed)
    }

    pub fn set_holds_addresses(&self, holds: bool) {
        self.0.holds_addresses.store(holds, Ordering::Relaxed);
    }

    pub(super) fn set(&self, segment: Segment, mailbox: Option<Mailbox<Message>>) {
        self.0.mailboxes[usize::from(segment.0)].store(mailbox.map(Arc::new));
        if segment == Segment(0) {
            self.0.address_moved.notify_one();
        }
    }
}

impl std::fmt::Debug for Mailboxes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mailboxes({} served)", self.served())
    }
}
