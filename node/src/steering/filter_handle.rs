//! Lets a planned move open the kernel filter of `shared-mac` for segments that this node does not own yet.

use ipsec::types::{Epoch, Segment};
use tokio::sync::{mpsc, oneshot};

/// Lets through what is for these segments, or no longer. Where nothing is filtered there is nothing to do.
#[derive(Clone, Debug)]
pub struct Opener(mpsc::Sender<Wish>);

/// What is asked of the filter; `done` when it is in force.
#[derive(Debug)]
pub struct Wish {
    /// With the epochs that are to end.
    pub segments: Vec<(Segment, Epoch)>,
    pub open: bool,
    pub done: oneshot::Sender<()>,
}

impl Opener {
    pub fn new() -> (Opener, mpsc::Receiver<Wish>) {
        let (wishes, wished) = mpsc::channel(WISHES);
        (Opener(wishes), wished)
    }

    /// Returns when it is in force. What is opened stays open until the log says whose it is after the given epoch.
    pub async fn set(&self, segments: &[(Segment, Epoch)], open: bool) {
        let (done, is_done) = oneshot::channel();
        let segments = segments.to_vec();
        if self.0.send(Wish { segments, open, done }).await.is_ok() {
            // Without an answer the filter is gone, and with it what it kept out.
            let _ = is_done.await;
        }
    }
}

/// Wishes that wait.
const WISHES: usize = 16;
