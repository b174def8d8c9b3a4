//! A ring of this node's recent events, with subscriptions to new ones.
//!
//! The ring is bounded. A slow follower never slows the node: it loses the oldest events and learns how many.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::broadcast;

use super::event::TimestampedEvent;

/// Number of past events that a node keeps.
pub const EVENTS_KEPT: usize = 1024;

#[derive(Debug)]
pub struct Events {
    ring: Mutex<VecDeque<Arc<TimestampedEvent>>>,
    live: broadcast::Sender<Arc<TimestampedEvent>>,
    kept: usize,
}

/// The past events and a subscription to new ones, with no gap or duplicate between them.
#[derive(Debug)]
pub struct Follower {
    pub past: Vec<Arc<TimestampedEvent>>,
    live: broadcast::Receiver<Arc<TimestampedEvent>>,
}

impl Events {
    pub fn new(kept: usize) -> Events {
        Events { ring: Mutex::default(), live: broadcast::channel(kept.max(1)).0, kept }
    }

    pub fn push(&self, stamped: TimestampedEvent) {
        let stamped = Arc::new(stamped);
        let mut ring = self.lock();
        if ring.len() == self.kept {
            ring.pop_front();
        }
        ring.push_back(stamped.clone());
        // Send under the lock, so that `follow` sees each event exactly once. Having no followers is not an error.
        let _ = self.live.send(stamped);
    }

    /// Returns the stored events, oldest first.
    pub fn past(&self) -> Vec<Arc<TimestampedEvent>> {
        self.lock().iter().cloned().collect()
    }

    pub fn follow(&self) -> Follower {
        let ring = self.lock();
        Follower { past: ring.iter().cloned().collect(), live: self.live.subscribe() }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Arc<TimestampedEvent>>> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Follower {
    /// Returns the next event, `Err(n)` if this follower was too slow and lost `n` events, or `None` at shutdown.
    pub async fn next(&mut self) -> Option<Result<Arc<TimestampedEvent>, u64>> {
        match self.live.recv().await {
            Ok(stamped) => Some(Ok(stamped)),
            Err(broadcast::error::RecvError::Lagged(lost)) => Some(Err(lost)),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::Event;
    use std::time::SystemTime;

    fn term(term: u64) -> TimestampedEvent {
        TimestampedEvent { at: SystemTime::UNIX_EPOCH, event: Event::Leader { leader: None, term } }
    }

    fn terms<'a>(events: impl IntoIterator<Item = &'a Arc<TimestampedEvent>>) -> Vec<u64> {
        events
            .into_iter()
            .map(|stamped| match stamped.event {
                Event::Leader { term, .. } => term,
                _ => unreachable!("the test pushes nothing else"),
            })
            .collect()
    }

    #[tokio::test]
    async fn ring_keeps_latest_events_and_follows_without_gap() {
        let events = Events::new(3);
        (1..=5).for_each(|n| events.push(term(n)));
        assert_eq!(terms(&events.past()), [3, 4, 5]);
        let mut follower = events.follow();
        assert_eq!(terms(&follower.past), [3, 4, 5]);
        events.push(term(6));
        assert_eq!(terms([&follower.next().await.unwrap().unwrap()]), [6]);
    }

    #[tokio::test]
    async fn slow_follower_receives_lost_count() {
        let events = Events::new(2);
        let mut follower = events.follow();
        (1..=5).for_each(|n| events.push(term(n)));
        assert_eq!(follower.next().await.unwrap().unwrap_err(), 3);
        assert_eq!(terms([&follower.next().await.unwrap().unwrap()]), [4]);
    }
}
