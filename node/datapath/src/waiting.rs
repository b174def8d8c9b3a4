//! Bounded FIFO queues for inner packets whose SA has no committed sequence number left, or does not exist yet.
//!
//! Once a packet of a Child SA is queued, later ones queue behind it, which keeps flows in order. This is the slow
//! path: it copies each packet to the heap.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

use ipsec::types::Millis;

/// Maximum queued bytes per worker.
const BYTES_MAX: usize = 4 << 20;

/// Maximum packets per key: about one super-packet and the packets after it.
const PACKETS_PER_QUEUE: usize = 256;

/// Maximum queueing time. Older packets are useless to their sender.
const STALE_MS: u64 = 1_000;

/// Packets in order, with their arrival times.
type PacketQueue = VecDeque<(Millis, Box<[u8]>)>;

/// Packet queues, keyed by the awaited item, such as a Child SA that needs sequence numbers.
#[derive(Debug)]
pub(super) struct WaitQueues<K> {
    queues: HashMap<K, PacketQueue>,
    bytes: usize,
    packets: usize,
}

impl<K> Default for WaitQueues<K> {
    fn default() -> WaitQueues<K> {
        WaitQueues { queues: HashMap::new(), bytes: 0, packets: 0 }
    }
}

impl<K: Copy + Eq + Hash> WaitQueues<K> {
    /// Queues a copy of `packet`. Returns false if there is no room.
    pub fn push(&mut self, key: K, now: Millis, packet: &[u8]) -> bool {
        let queue = self.queues.entry(key).or_default();
        // A queue gets no more than stays free, so that one tunnel leaves room for the others.
        let own = || queue.iter().map(|(_, packet)| packet.len()).sum::<usize>();
        let fits = queue.len() < PACKETS_PER_QUEUE && own() + self.bytes + packet.len() <= BYTES_MAX;
        if fits {
            queue.push_back((now, packet.into()));
            self.bytes += packet.len();
            self.packets += 1;
        } else if queue.is_empty() {
            self.queues.remove(&key);
        }
        fits
    }

    pub fn contains(&self, key: K) -> bool {
        self.packets > 0 && self.queues.contains_key(&key)
    }

    /// Removes and returns the packets for `key`, oldest first.
    pub fn take(&mut self, key: K) -> impl Iterator<Item = Box<[u8]>> + use<K> {
        let queue = self.queues.remove(&key).unwrap_or_default();
        self.packets -= queue.len();
        self.bytes -= queue.iter().map(|(_, packet)| packet.len()).sum::<usize>();
        queue.into_iter().map(|(_, packet)| packet)
    }

    /// Discards expired packets and returns their number.
    pub fn expire(&mut self, now: Millis) -> u64 {
        let before = self.packets;
        if before == 0 {
            return 0;
        }
        let (bytes, packets) = (&mut self.bytes, &mut self.packets);
        self.queues.retain(|_, queue| {
            while let Some((_, packet)) = queue.pop_front_if(|(since, _)| now.since(*since) >= STALE_MS) {
                *bytes -= packet.len();
                *packets -= 1;
            }
            !queue.is_empty()
        });
        (before - self.packets) as u64
    }

    /// Discards all packets and returns their number.
    pub fn clear(&mut self) -> u64 {
        let packets = std::mem::take(self).packets;
        packets as u64
    }

    /// Returns the keys that have queued packets.
    pub fn keys(&self) -> impl Iterator<Item = K> + '_ {
        self.queues.keys().copied()
    }

    pub fn len(&self) -> usize {
        self.packets
    }
}

#[cfg(test)]
mod tests {
    use ipsec::types::ChildSpi;

    use super::*;

    const A: ChildSpi = ChildSpi(0x0100_0001);
    const B: ChildSpi = ChildSpi(0x0100_0002);

    #[test]
    fn take_returns_packets_of_one_key_in_order() {
        let mut waiting = WaitQueues::default();
        for (child, octet) in [(A, 1), (B, 2), (A, 3)] {
            assert!(waiting.push(child, Millis(0), &[octet]));
        }
        assert_eq!(waiting.len(), 3);
        let taken: Vec<_> = waiting.take(A).map(|packet| packet[0]).collect();
        assert_eq!((taken, waiting.len()), (vec![1, 3], 1));
        assert!(!waiting.contains(A) && waiting.contains(B));
    }

    #[test]
    fn queues_are_limited_by_count_size_and_age() {
        let mut waiting = WaitQueues::default();
        let mut kept = 0;
        while waiting.push(A, Millis(5), &[0; 100]) {
            kept += 1;
        }
        assert_eq!(kept, PACKETS_PER_QUEUE);
        while waiting.push(ChildSpi(1_000 + kept as u32), Millis(900), &[0; 60_000]) {
            kept += 1;
        }
        assert!(waiting.bytes <= BYTES_MAX && waiting.bytes > BYTES_MAX - 60_000);
        assert_eq!(waiting.expire(Millis(1_004)), 0);
        assert_eq!(waiting.expire(Millis(1_005)), PACKETS_PER_QUEUE as u64);
        assert!(!waiting.contains(A));
        waiting.expire(Millis(5_000));
        assert_eq!((waiting.len(), waiting.bytes, waiting.queues.len()), (0, 0, 0));
    }
}
