//! Stateful fragment checking (RFC 4301, 7.3): later fragments are matched with the ports of their first fragment.
//!
//! Nothing is reassembled. A fragment that overtakes its first fragment is held; only this case allocates per packet,
//! because the fragment must outlive its batch.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use super::flow::{Flow, Ports};
use crate::types::{Millis, Spi};

/// The number of most recent datagrams whose ports are certain to be known. At most twice as many are stored.
const DATAGRAMS_MAX: usize = 2_048;

/// The maximum number of held fragments. Once a sender holds as many as are free, each further one displaces its own
/// oldest, or that of a much heavier sender.
const HELD_MAX: usize = 128;

/// The maximum time between the first fragment of a datagram and any other, in either order.
const LIFETIME_MS: u64 = 2_000;

/// The fragmented datagrams of one worker. In its methods, `from` is the IKE SA on which a fragment arrived, or `None`
/// for an outbound fragment, so that no peer can supply the ports of another's datagram.
#[derive(Debug, Default)]
pub struct FragmentTracker {
    /// When `recent` is full, it replaces `older`. Senders choose the keys, so the hash is the keyed default.
    recent: HashMap<DatagramId, (Millis, Ports)>,
    older: HashMap<DatagramId, (Millis, Ports)>,
    held: VecDeque<(DatagramId, Millis, Box<[u8]>)>,
    /// Held fragments that were dropped since the last `expire`.
    dropped: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct DatagramId {
    from: Option<Spi>,
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    identification: u32,
}

impl FragmentTracker {
    /// Records the ports of a first fragment. Returns the flow of any fragment with its datagram's ports, if known.
    //= ES-22
    pub fn resolve(&mut self, from: Option<Spi>, flow: &Flow, now: Millis) -> Flow {
        let id = DatagramId::of(from, flow);
        if flow.ports == Ports::Hidden {
            return match self.recent.get(&id).or_else(|| self.older.get(&id)) {
                Some(&(at, ports)) if now.since(at) < LIFETIME_MS => Flow { ports, ..*flow },
                _ => *flow,
            };
        }
        if self.recent.len() == DATAGRAMS_MAX {
            std::mem::swap(&mut self.recent, &mut self.older);
            self.recent.clear();
        }
        self.recent.insert(id, (now, flow.ports));
        *flow
    }

    /// Keeps a copy of a fragment whose ports are not known yet.
    pub fn hold(&mut self, from: Option<Spi>, flow: &Flow, packet: &[u8], now: Millis) {
        let id = DatagramId::of(from, flow);
        let own = self.of_sender(&id).count();
        if own >= HELD_MAX - self.held.len() {
            let heavy = self.heavy_sender(id);
            // Two similar senders would otherwise destroy each other's datagrams.
            let is_light = self.held.len() == HELD_MAX || 2 * own < self.of_sender(&heavy).count();
            let sender = if is_light { heavy } else { id };
            let oldest = self.of_sender(&sender).next();
            self.held.remove(oldest.unwrap_or(0));
            self.dropped += 1;
        }
        self.held.push_back((id, now, packet.into()));
    }

    /// Returns the positions of the fragments that the sender of `id` holds.
    fn of_sender(&self, id: &DatagramId) -> impl Iterator<Item = usize> {
        (0..self.held.len()).filter(move |&at| self.held[at].0.has_sender_of(id))
    }

    /// Returns a datagram of the heaviest among the sender of `new` and eight senders in the table. The sample keeps
    /// the cost linear.
    fn heavy_sender(&self, new: DatagramId) -> DatagramId {
        let sample = self.held.iter().step_by(HELD_MAX / 8).rev().map(|(id, ..)| *id);
        sample.chain([new]).max_by_key(|id| self.of_sender(id).count()).unwrap_or(new)
    }

    /// Removes and returns the oldest held fragment of the datagram of `flow`.
    pub fn release(&mut self, from: Option<Spi>, flow: &Flow) -> Option<Box<[u8]>> {
        let id = DatagramId::of(from, flow);
        let at = self.held.iter().position(|(other, ..)| *other == id)?;
        self.held.remove(at).map(|(.., packet)| packet)
    }

    /// Drops the fragments that were held too long. Returns the number dropped for age or room since the last call.
    pub fn expire(&mut self, now: Millis) -> u64 {
        while self.held.pop_front_if(|(_, at, _)| now.since(*at) >= LIFETIME_MS).is_some() {
            self.dropped += 1;
        }
        std::mem::take(&mut self.dropped)
    }

    /// Drops all held fragments and returns their number.
    pub fn discard(&mut self) -> u64 {
        std::mem::take(&mut self.held).len() as u64
    }

    /// Returns true if no fragment is held.
    pub fn is_idle(&self) -> bool {
        self.held.is_empty()
    }
}

impl DatagramId {
    fn of(from: Option<Spi>, flow: &Flow) -> DatagramId {
        let Flow { source, destination, protocol, identification, .. } = *flow;
        DatagramId { from, source, destination, protocol, identification }
    }

    /// The sender of an inbound fragment is its IKE SA, and that of an outbound one its source address.
    fn has_sender_of(&self, other: &DatagramId) -> bool {
        self.from == other.from && (self.from.is_some() || self.source == other.source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::esp::samples::udp;

    fn first(identification: u32) -> Flow {
        let flow = Flow::of(&udp("10.0.0.1", "10.0.0.2", (1, 2), 8)).unwrap();
        Flow { identification, is_fragment: true, ..flow }
    }

    fn later(identification: u32) -> Flow {
        Flow { ports: Ports::Hidden, ..first(identification) }
    }

    #[test]
    fn ports_apply_to_one_datagram_of_one_peer_for_a_limited_time() {
        let mut tracker = FragmentTracker::default();
        tracker.resolve(Some(Spi(1)), &first(7), Millis(0));
        for (from, id, now, expected) in [
            (Some(Spi(1)), 7, LIFETIME_MS - 1, first(7)),
            (Some(Spi(1)), 7, LIFETIME_MS, later(7)),
            (Some(Spi(1)), 8, 0, later(8)),
            (Some(Spi(2)), 7, 0, later(7)),
            (None, 7, 0, later(7)),
        ] {
            assert_eq!(tracker.resolve(from, &later(id), Millis(now)), expected, "{from:?} at {now}");
        }
    }

    #[test]
    fn full_table_drops_a_fragment_of_a_heavy_sender() {
        let mut tracker = FragmentTracker::default();
        tracker.hold(Some(Spi(1)), &later(7), &[7], Millis(0));
        for (sender, id) in (2..40).flat_map(|sender| (0..100).map(move |id| (sender, id))) {
            tracker.hold(Some(Spi(sender)), &later(id), &[0], Millis(0));
        }
        tracker.hold(Some(Spi(1)), &later(7), &[8], Millis(0));
        assert_eq!(std::iter::from_fn(|| tracker.release(Some(Spi(1)), &first(7))).count(), 2);
    }

    #[test]
    fn nearly_full_table_keeps_the_fragments_of_a_light_sender() {
        let mut tracker = FragmentTracker::default();
        for (sender, count) in [(2, 64), (3, 32), (4, 16), (5, 8), (6, 4), (1, 4)] {
            (0..count).for_each(|_| tracker.hold(Some(Spi(sender)), &later(7), &[0], Millis(0)));
        }
        assert_eq!(std::iter::from_fn(|| tracker.release(Some(Spi(1)), &first(7))).count(), 4);
    }

    #[test]
    fn sender_displaces_no_fragment_of_a_similar_one() {
        let mut tracker = FragmentTracker::default();
        for sender in [1, 2] {
            (0..44).for_each(|_| tracker.hold(Some(Spi(sender)), &later(7), &[0], Millis(0)));
        }
        assert_eq!(std::iter::from_fn(|| tracker.release(Some(Spi(1)), &first(7))).count(), 44);
    }

    #[test]
    fn state_is_bounded_and_every_drop_is_counted() {
        let mut tracker = FragmentTracker::default();
        tracker.hold(Some(Spi(2)), &later(7), &[7], Millis(0));
        for id in 0..10_000 {
            tracker.resolve(None, &first(id), Millis(0));
            tracker.hold(Some(Spi(1)), &later(id), &[0], Millis(0));
        }
        assert!(tracker.recent.len() + tracker.older.len() <= 2 * DATAGRAMS_MAX);
        assert_eq!(tracker.resolve(None, &later(8_000), Millis(0)), first(8_000));
        assert!(tracker.release(Some(Spi(2)), &first(7)).is_some(), "another sender's fragment stays");
        assert_eq!(tracker.expire(Millis(1)), 10_000 - HELD_MAX as u64 / 2);
        assert_eq!(tracker.expire(Millis(LIFETIME_MS)), HELD_MAX as u64 / 2);
        assert!(tracker.is_idle());
    }
}
