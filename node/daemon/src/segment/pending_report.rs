//! Reports the events of a change that takes effect although its proposal does not return success: the commit timed out,
//! or the segment's actor stopped first. A change that arrives in a snapshot gets no event.

use std::time::Duration;

use node_observe::Observe;
use raft::Receipt;

/// Time that a dropped report waits for its change, which may still be in transit to a leader.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// The events of a proposed change. Unless `take` claims them, they are reported if and when the change is applied.
#[derive(Debug)]
pub(super) struct PendingReport<T: Send + 'static> {
    events: Option<T>,
    receipt: Receipt,
    observe: Observe,
    /// Takes the events and the log index of the change.
    report: fn(&Observe, T, u64),
}

impl<T: Send> PendingReport<T> {
    pub fn new(observe: &Observe, receipt: Receipt, events: T, report: fn(&Observe, T, u64)) -> Self {
        PendingReport { events: Some(events), receipt, observe: observe.clone(), report }
    }

    /// Returns the events, for a caller that knows the outcome.
    pub fn take(mut self) -> T {
        self.events.take().expect("only `take` and `drop` remove the events")
    }
}

impl<T: Send> Drop for PendingReport<T> {
    fn drop(&mut self) {
        let Some(events) = self.events.take() else { return };
        let (mut receipt, observe, report) = (self.receipt.clone(), self.observe.clone(), self.report);
        if let Some(index) = *self.receipt.borrow() {
            // At once, so that the events precede those of the IKE SA's next change.
            report(&observe, events, index);
        } else if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let _ = tokio::time::timeout(RECEIPT_TIMEOUT, receipt.wait_for(Option::is_some)).await;
                if let Some(index) = *receipt.borrow() {
                    report(&observe, events, index);
                }
            });
        }
    }
}
