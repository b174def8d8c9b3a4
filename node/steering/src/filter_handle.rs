//! Lets a planned move open the kernel filter of `shared-mac` for segments that this node does not own yet.

use ipsec::types::{Epoch, Segment};
use tokio::sync::{mpsc, oneshot};

/// Opens or closes the kernel filter for incoming segments. Has no effect in modes without a filter.
#[derive(Clone, Debug)]
pub struct FilterHandle(mpsc::Sender<FilterRequest>);

/// A request to the filter. `done` fires once it is in force.
#[derive(Debug)]
pub struct FilterRequest {
    /// The segments, with the epochs that the move will end.
    pub segments: Vec<(Segment, Epoch)>,
    pub open: bool,
    pub done: oneshot::Sender<()>,
}

impl FilterHandle {
    pub fn new() -> (FilterHandle, mpsc::Receiver<FilterRequest>) {
        let (sender, requests) = mpsc::channel(REQUEST_QUEUE_LEN);
        (FilterHandle(sender), requests)
    }

    /// Returns once the change is in force. An opened segment stays open until the log assigns it a later epoch.
    pub async fn set(&self, segments: &[(Segment, Epoch)], open: bool) {
        let (done, is_done) = oneshot::channel();
        let segments = segments.to_vec();
        if self.0.send(FilterRequest { segments, open, done }).await.is_ok() {
            // No response means that the filter is gone, so nothing is blocked.
            let _ = is_done.await;
        }
    }
}

/// Capacity of the request queue.
const REQUEST_QUEUE_LEN: usize = 16;
