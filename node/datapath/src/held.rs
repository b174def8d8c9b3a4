//! Holds packets, in order, for segments that are migrating to this node, until the segment is served here and its
//! Child SAs are installed (`segment::migration`).
//!
//! ```text
//!   Open ─> from sockets, from the device, from other nodes ─> held ─┬─ Release ─> processed as new arrivals
//!                                                                   ├─ another node owns it ─> relayed
//!                                                                   └─ Abandon, expired, overflow ─> dropped, counted
//! ```
//!
//! The migrated anti-replay window rejects ESP packets that the previous owner has already processed. Inner packets
//! have no sequence number. Where both nodes receive the protected network's traffic, the previous owner therefore
//! sends keyed digests of the packets that it forwarded since `Open`, and this node forwards the rest.

use std::collections::HashMap;

use crypto::hash::sha256;
use ipsec::types::{Epoch, Millis, Segment};
use tokio::sync::oneshot;

use super::relay::frame::{HOPS_MAX, Header, INNER_LEN, RelayPayload};
use super::relay::inlet::Frames;

/// Maximum held bytes per worker: a few milliseconds at full rate.
const BYTES_MAX: usize = 16 << 20;

/// Maximum holding time. A migration takes milliseconds, and older packets are useless to their receiver.
const MAX_AGE_MS: u64 = 2_000;

/// A keyed hash that identifies an inner packet.
pub type Digest = u64;

/// The digest key of one migration, which prevents an attacker from choosing colliding packets.
pub type DigestKey = [u8; 32];

/// Digests of the packets that the previous owner forwarded since `Open`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwarded {
    pub key: DigestKey,
    pub digests: Vec<Digest>,
}

pub fn digest(key: &DigestKey, packet: &[u8]) -> Digest {
    let [a, b, c, d, e, f, g, h, ..] = sha256(&[key, packet]);
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The opened segments and their held packets.
#[derive(Debug, Default)]
pub(super) struct HeldPackets {
    queues: HashMap<Segment, SegmentQueue>,
    bytes: usize,
    released: Vec<Frames>,
    /// Callers waiting until the kernel delivers the opened segments' packets and none are discarded.
    opened: Vec<(Segment, oneshot::Sender<()>)>,
}

#[derive(Debug)]
struct SegmentQueue {
    epoch: Epoch,
    since: Millis,
    packets: Vec<Packet>,
}

/// A held packet, encoded as a relay frame so that the header records its origin.
#[derive(Debug)]
struct Packet {
    frame: Box<[u8]>,
    /// Read from the local TUN device, so the previous owner may also have received it.
    seen_inside: bool,
}

impl HeldPackets {
    pub fn open(&mut self, segment: Segment, epoch: Epoch, now: Millis, opened: oneshot::Sender<()>) {
        self.queues.entry(segment).or_insert(SegmentQueue { epoch, since: now, packets: Vec::new() }).epoch =
            epoch;
        self.opened.push((segment, opened));
    }

    /// Notifies the callers of `open`. Called once the filters are in effect and the lease is valid.
    pub fn notify_opened(&mut self, now: Millis) {
        for (segment, opened) in self.opened.drain(..) {
            // Restart the holding time.
            if let Some(queue) = self.queues.get_mut(&segment) {
                queue.since = now;
            }
            // A caller that stopped waiting also abandons the migration.
            let _ = opened.send(());
        }
    }

    pub fn is_open(&self, segment: Segment) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(&segment)
    }

    /// Returns whether the segment was opened for this epoch or an earlier one.
    pub fn awaits(&self, segment: Segment, epoch: Epoch) -> bool {
        self.queues.get(&segment).is_some_and(|queue| queue.epoch <= epoch)
    }

    /// Holds a packet that this node received directly. Returns false if there is no room.
    pub fn hold(&mut self, segment: Segment, payload: RelayPayload, tos: u8, packet: &[u8]) -> bool {
        let Some(epoch) = self.queues.get(&segment).map(|queue| queue.epoch) else { return false };
        let header = Header { payload, hops: HOPS_MAX, tos, segment, epoch };
        self.push(segment, header.frame(packet), payload == RelayPayload::Inner)
    }

    /// Holds a relayed frame. Returns false if there is no room, or its epoch is later than the opened one.
    pub fn hold_frame(&mut self, header: &Header, frame: &[u8]) -> bool {
        let ours = self.queues.get(&header.segment).is_some_and(|queue| header.epoch <= queue.epoch);
        ours && self.push(header.segment, frame.into(), false)
    }

    fn push(&mut self, segment: Segment, frame: Box<[u8]>, seen_inside: bool) -> bool {
        let Some(queue) = self.queues.get_mut(&segment) else { return false };
        let fits = self.bytes + frame.len() <= BYTES_MAX;
        if fits {
            self.bytes += frame.len();
            queue.packets.push(Packet { frame, seen_inside });
        }
        fits
    }

    /// Releases a segment's packets, except those that the previous owner already forwarded. Returns the number
    /// skipped.
    pub fn release(&mut self, segment: Segment, forwarded: Forwarded) -> u64 {
        let Some(queue) = self.queues.remove(&segment) else { return 0 };
        let mut duplicates = 0;
        let mut known: HashMap<Digest, usize> = HashMap::new();
        forwarded.digests.into_iter().for_each(|digest| *known.entry(digest).or_default() += 1);
        let mut frames = Frames::default();
        for Packet { frame, seen_inside } in queue.packets {
            self.bytes -= frame.len();
            if seen_inside && !known.is_empty() {
                let inner = frame.get(INNER_LEN..).unwrap_or_default();
                if let Some(left @ 1..) = known.get_mut(&digest(&forwarded.key, inner)) {
                    *left -= 1;
                    duplicates += 1;
                    continue;
                }
            }
            frames.push(&frame);
        }
        if !frames.ranges.is_empty() {
            self.released.push(frames);
        }
        duplicates
    }

    /// Returns the packets released since the last call.
    pub fn take_released(&mut self) -> Vec<Frames> {
        std::mem::take(&mut self.released)
    }

    /// Discards the packets of an abandoned migration and returns their number.
    pub fn abandon(&mut self, segment: Segment) -> u64 {
        let Some(queue) = self.queues.remove(&segment) else { return 0 };
        self.bytes -= queue.packets.iter().map(|packet| packet.frame.len()).sum::<usize>();
        queue.packets.len() as u64
    }

    /// Abandons the segments that did not arrive in time. Returns the number of packets discarded.
    pub fn expire(&mut self, now: Millis) -> u64 {
        if self.queues.is_empty() {
            return 0;
        }
        let late = |(&segment, queue): (&Segment, &SegmentQueue)| {
            (now.since(queue.since) >= MAX_AGE_MS).then_some(segment)
        };
        let late: Vec<Segment> = self.queues.iter().filter_map(late).collect();
        late.into_iter().map(|segment| self.abandon(segment)).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

/// Digests of the packets forwarded for segments that are about to migrate away from this node.
#[derive(Debug, Default)]
pub(super) struct ForwardedLog(HashMap<Segment, Forwarded>);

impl ForwardedLog {
    pub fn begin(&mut self, segment: Segment, key: DigestKey) {
        self.0.insert(segment, Forwarded { key, digests: Vec::new() });
    }

    pub fn end(&mut self, segment: Segment) -> Forwarded {
        self.0.remove(&segment).unwrap_or_default()
    }

    /// Returns the segment's digest list, or `None` in the usual case that it is not migrating.
    pub fn get_mut(&mut self, segment: Segment) -> Option<&mut Forwarded> {
        if self.0.is_empty() { None } else { self.0.get_mut(&segment) }
    }
}

impl Forwarded {
    pub fn record(&mut self, packet: &[u8]) {
        self.digests.push(digest(&self.key, packet));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: Segment = Segment(7);

    fn opened() -> (HeldPackets, oneshot::Receiver<()>) {
        let (opened, notified) = oneshot::channel();
        let mut held = HeldPackets::default();
        held.open(SEGMENT, Epoch(3), Millis(0), opened);
        (held, notified)
    }

    #[test]
    fn unforwarded_packets_are_released_in_order() {
        let (mut held, mut notified) = opened();
        assert!(notified.try_recv().is_err());
        held.notify_opened(Millis(0));
        assert_eq!(notified.try_recv(), Ok(()));
        for packet in [b"one", b"two", b"two", b"six"] {
            assert!(held.hold(SEGMENT, RelayPayload::Inner, 0, packet));
        }
        assert!(!held.hold(Segment(8), RelayPayload::Inner, 0, b"other"));
        let key = [5; 32];
        let digests = [b"two", b"one", b"ten"].map(|packet| digest(&key, packet)).to_vec();
        assert_eq!(held.release(SEGMENT, Forwarded { key, digests }), 2);
        let frames = held.take_released().remove(0);
        let left: Vec<&[u8]> =
            frames.ranges.iter().map(|range| &frames.octets[range.clone()][INNER_LEN..]).collect();
        assert_eq!(left, [b"two", b"six"], "one of two identical packets was already forwarded");
        assert!(held.is_empty() && held.bytes == 0);
    }

    #[test]
    fn relayed_packets_are_not_deduplicated() {
        let (mut held, _receiver) = opened();
        let header =
            Header { payload: RelayPayload::Inner, hops: 1, tos: 0, segment: SEGMENT, epoch: Epoch(3) };
        let frame = header.frame(b"one");
        assert!(held.hold_frame(&header, &frame));
        assert!(!held.hold_frame(&Header { epoch: Epoch(4), ..header }, &frame), "of a later epoch");
        let key = [5; 32];
        let digests = vec![digest(&key, b"one")];
        assert_eq!(held.release(SEGMENT, Forwarded { key, digests }), 0);
        assert_eq!(held.take_released().len(), 1);
    }

    #[test]
    fn held_packets_are_limited_by_size_and_age() {
        let (mut held, _receiver) = opened();
        let packet = vec![0; 60_000];
        let kept = (0..).take_while(|_| held.hold(SEGMENT, RelayPayload::Inner, 0, &packet)).count();
        assert_eq!(kept, BYTES_MAX / (60_000 + INNER_LEN));
        assert_eq!(held.expire(Millis(MAX_AGE_MS - 1)), 0);
        assert_eq!(held.expire(Millis(MAX_AGE_MS)), kept as u64);
        assert!(!held.is_open(SEGMENT) && held.bytes == 0);
    }
}
