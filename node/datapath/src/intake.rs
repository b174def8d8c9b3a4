//! Reads a source ahead while the worker is behind, so that a busy tunnel neither delays nor displaces the others.
//!
//! ```text
//!   socket, TUN or inlet ─ read ─┬─ the source is now empty ───────────────────────────> batch
//!                                └─ it has more ─> FairQueue ─ two turns per iteration ─> batch
//! ```
//!
//! The kernel's queues are first in, first out, and drop any packet when they are full. Reading costs a fraction of
//! processing, so the backlog moves here. It leaves sorted by tunnel, which also makes longer super-packets and runs.
//!
//! Queued packets are unprocessed, like those in the kernel: whatever empties or discards a source includes them.

use std::io;
use std::net::IpAddr;

use ipsec::ike;
use ipsec::types::{Millis, Segment};
use ipsec::wire::Class;
use node_io::{Datagram, InnerBatch, RECV_SLOTS, RecvBatch, VirtioNetHdr};

use super::fair_queue::{FairQueue, TURN_LEN, charge};
use super::ports::{self, PortKind};
use super::relay::frame::SEGMENT_AT;
use super::relay::inlet::Frames;

/// The charged bytes of one batch from the queue: at most 128 packets.
const BATCH_LEN: usize = 2 * TURN_LEN;

/// The charged bytes that are read for each batch. Without a bound, a flood would leave no time for processing.
const READ_AHEAD_LEN: usize = 4 * BATCH_LEN;

/// Aggregates are efficient as they are, so they are copied only after the source has been full for this long.
const AGGREGATES_GRACE_MS: u64 = 2;

/// A source counts as shared for this long after it has carried packets of different segments.
const SHARED_MS: u64 = 60_000;

/// The time after which an unused queue returns its memory.
const RELEASE_MS: u64 = 10_000;

/// The packets of one read.
pub(super) trait Batch {
    type Meta: Copy;
    /// Replaces `AGGREGATES_GRACE_MS` while the source is not shared. Its bursts then delay no other tunnel's traffic.
    const UNSHARED_GRACE_MS: u64 = 25;
    /// Returns whether the worker is behind the source.
    fn is_full(&self) -> bool;
    fn has_aggregates(&self) -> bool;
    /// Empties the batch, passing each packet to `take` with a key that stands for its tunnel.
    fn drain(&mut self, take: impl FnMut(usize, Self::Meta, &[u8]));
    /// Adds a packet of `len` bytes, and returns the buffer for them.
    fn append(&mut self, meta: Self::Meta, len: usize) -> &mut [u8];
    /// Returns the part of `BATCH_LEN` that a packet uses.
    fn charge(_meta: Self::Meta, len: usize) -> usize {
        charge(len)
    }
}

/// The backlog of one source.
pub(super) struct Intake<M> {
    /// The packets that the queue has refused.
    pub dropped: u64,
    queue: Option<FairQueue<M>>,
    last_used: Millis,
    /// The time since which every read has been full.
    full_since: Option<Millis>,
    last_segment: Option<Segment>,
    shared_until: Millis,
}

impl<M: Copy> Intake<M> {
    pub fn new() -> Intake<M> {
        Intake {
            dropped: 0,
            queue: None,
            last_used: Millis(0),
            full_since: None,
            last_segment: None,
            shared_until: Millis(0),
        }
    }

    /// Records the segment of a packet from the source.
    pub fn observe(&mut self, now: Millis, segment: Segment) {
        if self.last_segment.replace(segment).is_some_and(|last| last != segment) {
            self.shared_until = now.after(SHARED_MS);
        }
    }

    /// Fills `batch` with the packets to process next. `read` replaces the batch's contents with packets of the source.
    pub fn receive<B: Batch<Meta = M>>(
        &mut self,
        now: Millis,
        batch: &mut B,
        mut read: impl FnMut(&mut B) -> io::Result<usize>,
    ) -> io::Result<()> {
        read(batch)?;
        self.full_since = batch.is_full().then(|| self.full_since.unwrap_or(now));
        let grace = if now < self.shared_until { AGGREGATES_GRACE_MS } else { B::UNSHARED_GRACE_MS };
        let has_grace = |since| now.since(since) < grace && batch.has_aggregates();
        if self.queued() == 0 && self.full_since.is_none_or(has_grace) {
            return Ok(());
        }
        self.last_used = now;
        let queue = self.queue.get_or_insert_with(FairQueue::new);
        let (mut taken, mut served) = (0, 0);
        loop {
            self.full_since = self.full_since.filter(|_| batch.is_full());
            let before = taken;
            batch.drain(|key, meta, packet| {
                taken += charge(packet.len());
                self.dropped += u64::from(!queue.push(key, meta, packet));
            });
            if self.full_since.is_none() || taken == before || taken >= READ_AHEAD_LEN {
                break;
            }
            read(batch)?;
        }
        while served < BATCH_LEN {
            let batch = &mut *batch;
            let Some((meta, len)) = queue.pop(move |meta, len| batch.append(meta, len)) else { break };
            served += B::charge(meta, len);
        }
        Ok(())
    }

    /// Returns whether `receive` is due again without a wait.
    pub fn is_behind(&self) -> bool {
        self.full_since.is_some() || self.queued() > 0
    }

    /// Discards the backlog, and returns the number of its packets.
    pub fn discard(&mut self) -> u64 {
        self.full_since = None;
        self.queue.take().map_or(0, |queue| queue.len() as u64)
    }

    pub fn release_if_unused(&mut self, now: Millis) {
        self.queue.take_if(|queue| queue.len() == 0 && now.since(self.last_used) >= RELEASE_MS);
    }

    fn queued(&self) -> usize {
        self.queue.as_ref().map_or(0, FairQueue::len)
    }
}

/// A batch from a socket of this kind. The key is the peer's address and the segment, so the messages of an IKE SA stay
/// in order with the packets of its children.
pub(super) struct Outer<'a>(pub &'a mut RecvBatch, pub PortKind);

#[derive(Clone, Copy)]
pub(super) struct OuterMeta {
    datagram: Datagram,
    is_ike: bool,
}

impl Batch for Outer<'_> {
    type Meta = OuterMeta;

    fn is_full(&self) -> bool {
        self.0.is_full()
    }

    fn has_aggregates(&self) -> bool {
        self.0.len() > 4 * RECV_SLOTS
    }

    fn drain(&mut self, mut take: impl FnMut(usize, OuterMeta, &[u8])) {
        let (datagrams, arena) = self.0.parts();
        for &datagram in datagrams {
            let packet = &arena[datagram.range()];
            let (segment, is_ike) = match ports::classify(self.1, packet) {
                Class::Esp { spi } => (Some(spi.segment()), false),
                Class::Ike { at } => (ike::segment_of(datagram.peer, &packet[at..]), true),
                Class::Keepalive | Class::Drop(_) => (None, false),
            };
            let peer = match datagram.peer.ip() {
                IpAddr::V4(address) => hash(&address.octets()),
                IpAddr::V6(address) => hash(&address.octets()),
            };
            take(peer ^ segment.map_or(0, |it| usize::from(it.0)), OuterMeta { datagram, is_ike }, packet);
        }
        self.0.clear();
    }

    fn append(&mut self, meta: OuterMeta, _len: usize) -> &mut [u8] {
        self.0.append(meta.datagram)
    }

    /// A batch has no more IKE messages than one read, because `Inbox` would drop the excess.
    fn charge(meta: OuterMeta, len: usize) -> usize {
        if meta.is_ike { len.max(BATCH_LEN.div_ceil(RECV_SLOTS)) } else { charge(len) }
    }
}

/// The key is the destination address, which needs no lookup.
impl Batch for InnerBatch {
    type Meta = VirtioNetHdr;

    /// The device carries no IKE messages, so a queue would only cost the one busy tunnel its copies. The first packet of
    /// another tunnel waits in the kernel's queue, and makes the device shared.
    const UNSHARED_GRACE_MS: u64 = u64::MAX;

    fn is_full(&self) -> bool {
        InnerBatch::is_full(self)
    }

    fn has_aggregates(&self) -> bool {
        self.len() < RECV_SLOTS
    }

    fn drain(&mut self, mut take: impl FnMut(usize, VirtioNetHdr, &[u8])) {
        for index in 0..self.len() {
            let packet = self.packet(index);
            let destination = if packet[0] >> 4 == 4 { 16..20 } else { 24..40 };
            take(packet.get(destination).map_or(0, hash), self.header(index), packet);
        }
        self.clear();
    }

    fn append(&mut self, header: VirtioNetHdr, len: usize) -> &mut [u8] {
        InnerBatch::append(self, header, len)
    }
}

/// The key is the segment.
impl Batch for Frames {
    type Meta = ();

    fn is_full(&self) -> bool {
        self.ranges.len() > 8 * RECV_SLOTS
    }

    fn has_aggregates(&self) -> bool {
        false
    }

    fn drain(&mut self, mut take: impl FnMut(usize, (), &[u8])) {
        for range in &self.ranges {
            let frame = &self.octets[range.clone()];
            take(frame.get(SEGMENT_AT).copied().map_or(0, usize::from), (), frame);
        }
        self.clear();
    }

    fn append(&mut self, (): (), len: usize) -> &mut [u8] {
        let start = self.octets.len();
        self.octets.resize(start + len, 0);
        self.ranges.push(start..start + len);
        &mut self.octets[start..]
    }
}

/// Spreads neighbouring addresses over the buckets. It is not keyed: a collision only makes two tunnels share a queue.
fn hash(address: &[u8]) -> usize {
    let mix = |hash: u32, word: &[u8; 4]| (hash ^ u32::from_be_bytes(*word)).wrapping_mul(0x9e37_79b1);
    address.as_chunks::<4>().0.iter().fold(0, mix).reverse_bits() as usize
}
