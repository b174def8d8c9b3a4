//! Buffers ESP packets that arrive before their Child SA is installed. A peer may use the SA as soon as it has
//! responded to this gateway's request, while committing that response takes a few more milliseconds (in RFC 7296, 2.8,
//! the responder is ready first).
//!
//! ```text
//!   request sent ─> Expect ─> packets for that SPI ─> buffered ─┬─ Install ─> processed as new arrivals
//!                                                               └─ rejected, expired, overflow ─> dropped, counted
//! ```
//!
//! An SPI is expected only while a committed request names it, at most one per IKE SA. Other SPIs are not buffered.

use std::collections::{HashMap, VecDeque};

use ipsec::esp::DropReason;
use ipsec::types::{ChildSpi, Millis, Segment, Spi};
use node_io::clock::Clock;

use super::relay::frame::{HOPS_MAX, Header, RelayPayload};
use super::relay::inlet::Frames;
use super::worker_core::WorkerCore;

/// Maximum packets per Child SA: the burst that a peer sends before it receives any reply.
const PACKETS_MAX: usize = 64;

/// Maximum buffered bytes per worker. A Child SA gets no more than stays free.
const BYTES_MAX: usize = 1 << 20;

/// Maximum buffering time. A commit takes milliseconds, and older packets are useless to their receiver.
const MAX_AGE_MS: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct EarlyPackets {
    expected: HashMap<ChildSpi, PacketQueue>,
    /// The SPI most recently expected for each IKE SA.
    by_ike: HashMap<Spi, ChildSpi>,
    bytes: usize,
    packets: usize,
    released: Vec<Frames>,
}

/// Buffered packets with their arrival times, encoded as relay frames so that the header records their origin.
type PacketQueue = VecDeque<(Millis, Box<[u8]>)>;

impl EarlyPackets {
    /// Sets the Child SA on which the peer of `ike` may start sending. Returns the number of packets discarded for the
    /// previous one.
    pub fn expect(&mut self, ike: Spi, child: Option<ChildSpi>) -> u64 {
        let before = match child {
            Some(child) => self.by_ike.insert(ike, child),
            None => self.by_ike.remove(&ike),
        };
        if before == child {
            return 0;
        }
        if let Some(child) = child {
            self.expected.entry(child).or_default();
        }
        before.map_or(0, |before| self.take(before).len() as u64)
    }

    pub fn is_expected(&self, child: ChildSpi) -> bool {
        !self.expected.is_empty() && self.expected.contains_key(&child)
    }

    /// Buffers a frame. Returns false if there is no room.
    fn push(&mut self, child: ChildSpi, now: Millis, frame: Box<[u8]>) -> bool {
        let Some(queue) = self.expected.get_mut(&child) else { return false };
        let own: usize = queue.iter().map(|(_, frame)| frame.len()).sum();
        let fits = queue.len() < PACKETS_MAX && own + self.bytes + frame.len() <= BYTES_MAX;
        if fits {
            self.bytes += frame.len();
            self.packets += 1;
            queue.push_back((now, frame));
        }
        fits
    }

    /// Releases the packets of a Child SA that is now installed, or that another node serves.
    pub fn release(&mut self, child: ChildSpi) {
        if !self.is_expected(child) {
            return;
        }
        let mut frames = Frames::default();
        for (_, frame) in self.take(child) {
            // `PACKETS_MAX` frames always fit in one relay batch.
            frames.add(&frame);
        }
        if !frames.ranges.is_empty() {
            self.released.push(frames);
        }
    }

    /// Releases all packets of a segment that this node no longer serves.
    pub fn release_segment(&mut self, segment: Segment) {
        let own: Vec<ChildSpi> =
            self.expected.keys().filter(|spi| spi.segment() == segment).copied().collect();
        own.into_iter().for_each(|child| self.release(child));
        self.by_ike.retain(|ike, _| ike.segment() != segment);
    }

    /// Returns the packets released since the last call.
    pub fn take_released(&mut self) -> Vec<Frames> {
        std::mem::take(&mut self.released)
    }

    /// Discards expired packets and returns their number.
    pub fn expire(&mut self, now: Millis) -> u64 {
        self.drop_while(|since| now.since(since) >= MAX_AGE_MS)
    }

    /// Discards all packets and returns their number. The SPIs remain expected.
    pub fn clear(&mut self) -> u64 {
        self.drop_while(|_| true)
    }

    pub fn is_idle(&self) -> bool {
        self.packets == 0
    }

    fn drop_while(&mut self, is_expired: impl Fn(Millis) -> bool) -> u64 {
        let before = self.packets;
        if before == 0 {
            return 0;
        }
        for queue in self.expected.values_mut() {
            while let Some((_, frame)) = queue.pop_front_if(|(since, _)| is_expired(*since)) {
                self.bytes -= frame.len();
                self.packets -= 1;
            }
        }
        (before - self.packets) as u64
    }

    fn take(&mut self, child: ChildSpi) -> PacketQueue {
        let queue = self.expected.remove(&child).unwrap_or_default();
        self.bytes -= queue.iter().map(|(_, frame)| frame.len()).sum::<usize>();
        self.packets -= queue.len();
        queue
    }
}

impl<C: Clock> WorkerCore<C> {
    /// Buffers a packet whose Child SA is expected but not yet installed.
    pub fn buffer_early(
        &mut self,
        child: ChildSpi,
        now: Millis,
        payload: RelayPayload,
        tos: u8,
        packet: &[u8],
    ) {
        let segment = child.segment();
        let Some(epoch) = self.table.served(segment) else {
            return self.stats.drops.count(DropReason::NotOwner);
        };
        let header = Header { payload, hops: HOPS_MAX, tos, segment, epoch };
        if !self.early.push(child, now, header.frame(packet)) {
            self.stats.drops.count(DropReason::UnknownSpi);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_packets_of_one_peer_leave_room_for_another() {
        let (mut early, children) = (EarlyPackets::default(), [ChildSpi(256), ChildSpi(257)]);
        let mut fill = |child: ChildSpi, len| {
            early.expect(Spi(child.0.into()), Some(child));
            (0..1_000).filter(|_| early.push(child, Millis(0), vec![0; len].into())).count()
        };
        assert_eq!((fill(children[0], 32_768), fill(children[1], 1_500)), (16, PACKETS_MAX));
    }
}
