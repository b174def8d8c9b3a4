//! This node's recent events, with subscriptions to new ones.
//!
//! Failed logins, other IKE events and the remaining kinds have a bounded ring each, so that a burst in one class displaces
//! no event of another. A slow follower never slows the node: it loses the oldest events and learns how many.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::event::{Event, TimestampedEvent};

/// Number of past events that a node keeps of each class.
pub const EVENTS_KEPT: usize = 1024;

/// An event with its number. The first event of a process has number 1.
type Numbered = (u64, Arc<TimestampedEvent>);

#[derive(Debug)]
pub struct Events {
    rings: Mutex<Rings>,
    live: broadcast::Sender<Arc<TimestampedEvent>>,
    kept: usize,
    process: u64,
}

#[derive(Debug, Default)]
struct Rings {
    by_class: [VecDeque<Numbered>; 3],
    count: u64,
}

/// The past events and a subscription to new ones, with no gap or duplicate between them.
#[derive(Debug)]
pub struct Follower {
    pub past: Vec<Arc<TimestampedEvent>>,
    live: broadcast::Receiver<Arc<TimestampedEvent>>,
}

impl Default for Events {
    fn default() -> Events {
        Events::new(EVENTS_KEPT)
    }
}

impl Events {
    pub fn new(kept: usize) -> Events {
        // Keeps instances distinct even if the clock does not advance between them.
        static INSTANCES: AtomicU64 = AtomicU64::new(1);
        let started_ns = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as u64);
        let process = started_ns + INSTANCES.fetch_add(1, Ordering::Relaxed);
        Events { rings: Mutex::default(), live: broadcast::channel(kept.max(1)).0, kept, process }
    }

    pub fn push(&self, stamped: TimestampedEvent) {
        let stamped = Arc::new(stamped);
        let mut rings = self.rings.lock();
        rings.count += 1;
        let number = rings.count;
        let ring = &mut rings.by_class[class_of(&stamped.event)];
        if ring.len() == self.kept {
            ring.pop_front();
        }
        ring.push_back((number, stamped.clone()));
        // Send under the lock, so that `follow` sees each event exactly once. Having no followers is not an error.
        let _ = self.live.send(stamped);
    }

    /// Returns the stored events, oldest first.
    pub fn past(&self) -> Vec<Arc<TimestampedEvent>> {
        self.after(0).into_iter().map(|(_, stamped)| stamped).collect()
    }

    /// Returns the stored events whose number is above `number`, oldest first.
    pub fn after(&self, number: u64) -> Vec<(u64, Arc<TimestampedEvent>)> {
        self.rings.lock().after(number)
    }

    /// Returns a non-zero value that differs after a restart, when event numbers start again.
    pub fn process(&self) -> u64 {
        self.process
    }

    pub fn follow(&self) -> Follower {
        let rings = self.rings.lock();
        let past = rings.after(0).into_iter().map(|(_, stamped)| stamped).collect();
        Follower { past, live: self.live.subscribe() }
    }
}

impl Rings {
    fn after(&self, number: u64) -> Vec<Numbered> {
        let mut events: Vec<Numbered> = Vec::new();
        for ring in &self.by_class {
            events.extend(ring.range(ring.partition_point(|(stored, _)| *stored <= number)..).cloned());
        }
        events.sort_by_key(|(number, _)| *number);
        events
    }
}

fn class_of(event: &Event) -> usize {
    match event.name() {
        ("ike", "refused" | "attempt-failed") => 0,
        ("ike", _) => 1,
        _ => 2,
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
    use ipsec::types::Spi;

    use super::*;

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

    #[test]
    fn burst_of_ike_events_displaces_no_other_event() {
        let events = Events::new(3);
        events.push(term(1));
        for _ in 0..10 {
            let address = "198.51.100.7:500".parse().unwrap();
            let (spi_i, spi_r, peer_id) = (Spi(1), Spi(2), String::new());
            let event = Event::IkeMoved { spi_i, spi_r, peer_id, old_address: address, new_address: address };
            events.push(TimestampedEvent { at: SystemTime::UNIX_EPOCH, event });
        }
        events.push(term(2));
        let numbers = |start| events.after(start).iter().map(|(number, _)| *number).collect::<Vec<_>>();
        assert_eq!(numbers(0), [1, 9, 10, 11, 12]);
        assert_eq!(numbers(10), [11, 12]);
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
