//! Packet buffers of one worker thread: received datagrams, datagrams to send and inner packets. No `unsafe` code.
//!
//! ```text
//!   RecvBatch   [ slot 0: up to 64 KiB, several equal datagrams ][ slot 1 ]...      + a list of datagrams
//!   SendBatch   [ d d d d d d' ][ e ][ f f ]...  runs: one route, equal sizes, the last may be shorter
//!   InnerBatch  [ packet ][ super-packet of up to 64 KiB ][ packet ]...             + their offload headers
//! ```
//!
//! A slot must hold 64 KiB although most datagrams are small: with UDP_GRO the kernel delivers up to 64 KiB of
//! equal-sized datagrams from one peer at once, and truncates the excess.

use std::net::SocketAddr;
use std::ops::Range;

use super::drops::{Drop, Drops};
use super::offload::{Malformed, Segments, VirtioNetHdr};
use super::refusals::Refusals;

/// Maximum size in bytes of a datagram or aggregate: the limit of the IP length field.
pub const SLOT_LEN: usize = 65_536;

/// Maximum number of datagrams or aggregates per `receive` call.
pub const RECV_SLOTS: usize = 32;

/// Distance between slots. Not a power of two, which would map the start of every slot to the same few cache sets.
const SLOT_STRIDE: usize = SLOT_LEN + 1_536;

/// Maximum number of datagrams per aggregate. The kernel aggregates 64 (UDP_GRO_CNT_MAX), but passes through a local
/// peer's UDP_SEGMENT writes, which may hold 128 (UDP_MAX_SEGMENTS since Linux 6.9).
const GRO_DATAGRAMS_MAX: usize = 128;

/// Maximum number of datagrams per batch.
pub const RECV_DATAGRAMS_MAX: usize = RECV_SLOTS * GRO_DATAGRAMS_MAX;

/// Maximum size in bytes of a UDP payload or a UDP_SEGMENT run: 65,535 minus the IPv4 and UDP headers.
pub const UDP_PAYLOAD_MAX: usize = 65_507;

/// Maximum number of datagrams per run: the UDP_SEGMENT limit before Linux 6.9.
pub const RUN_DATAGRAMS_MAX: usize = 64;

/// Size of the send arena: four full runs.
const SEND_ARENA: usize = 4 * SLOT_LEN;

/// Maximum number of runs per batch.
const RUNS_MAX: usize = 256;

/// Size of the inner arena. Small packets are packed and super-packets are few, so the arena can fit in the L2 cache.
const INNER_ARENA: usize = 4 * INNER_SLOT;

/// Maximum number of packets per inner batch.
pub const INNER_PACKETS_MAX: usize = 128;

/// Buffer size for one device read: the offload header and a packet of up to 64 KiB.
pub const INNER_SLOT: usize = VirtioNetHdr::LEN + SLOT_LEN;

/// A received datagram: its source and its position in the batch's arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The sender; port 0 for protocol 50.
    pub peer: SocketAddr,
    /// The TOS octet or traffic class of the outer header: DSCP and ECN.
    pub tos: u8,
    /// True if part of a GRO aggregate. The kernel filter may then have accepted it on another datagram's SPI.
    pub aggregated: bool,
    start: u32,
    len: u32,
}

impl Datagram {
    /// Returns the payload's range in the arena. It starts after the UDP header, or at the ESP header for protocol 50.
    pub fn range(&self) -> Range<usize> {
        self.start as usize..self.start as usize + self.len as usize
    }

    pub fn len(&self) -> usize {
        self.len as usize
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// Datagrams received in one call.
#[derive(Debug)]
pub struct RecvBatch {
    arena: Box<[u8]>,
    datagrams: Vec<Datagram>,
    pub(super) is_full: bool,
}

impl Default for RecvBatch {
    fn default() -> Self {
        Self::new()
    }
}

impl RecvBatch {
    pub fn new() -> RecvBatch {
        RecvBatch {
            arena: vec![0; RECV_SLOTS * SLOT_STRIDE].into_boxed_slice(),
            datagrams: Vec::with_capacity(RECV_DATAGRAMS_MAX),
            is_full: false,
        }
    }

    pub fn len(&self) -> usize {
        self.datagrams.len()
    }

    pub fn is_empty(&self) -> bool {
        self.datagrams.is_empty()
    }

    pub fn datagrams(&self) -> &[Datagram] {
        &self.datagrams
    }

    /// Returns the datagram list and the arena, to iterate over the list while modifying payloads in place:
    ///
    /// ```
    /// # let mut batch = node_io::RecvBatch::new();
    /// let (datagrams, arena) = batch.parts();
    /// for datagram in datagrams {
    ///     let octets: &mut [u8] = &mut arena[datagram.range()];
    ///     octets.reverse();
    /// }
    /// ```
    pub fn parts(&mut self) -> (&[Datagram], &mut [u8]) {
        (&self.datagrams, &mut self.arena)
    }

    /// Returns the arena, for `Inside::send`.
    pub fn arena(&mut self) -> &mut [u8] {
        &mut self.arena
    }

    pub fn clear(&mut self) {
        self.datagrams.clear();
        self.is_full = false;
    }

    /// Returns whether the read used all slots that it offered, so that the socket may have more.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Adds a datagram of an earlier read, and returns the buffer for its payload. Panics if the arena has no room.
    pub fn append(&mut self, datagram: Datagram) -> &mut [u8] {
        let start = self.datagrams.last().map_or(0, |last| (last.start + last.len).next_multiple_of(64));
        let datagram = Datagram { start, ..datagram };
        self.datagrams.push(datagram);
        &mut self.arena[datagram.range()]
    }

    /// Returns the buffer of one slot. Fill it, then call `accept`.
    pub fn slot(&mut self, slot: usize) -> &mut [u8] {
        &mut self.arena[slot * SLOT_STRIDE..][..SLOT_LEN]
    }

    /// Records the data that the kernel wrote into a slot: `len` bytes at offset `skip`, split into datagrams of
    /// `stride` bytes (the last may be shorter; 0 means a single datagram). Unusable data is counted in `drops`.
    pub fn accept(&mut self, slot: usize, filled: SlotMeta, drops: &mut Drops) {
        let SlotMeta { peer, tos, skip, len, stride } = filled;
        if len == 0 {
            return drops.count(Drop::Empty, 1);
        }
        if skip + len > SLOT_LEN {
            return drops.count(Drop::Oversized, 1);
        }
        let stride = if stride == 0 { len } else { stride.min(len) };
        let aggregated = stride < len;
        let start = slot * SLOT_STRIDE + skip;
        let mut at = 0;
        while at < len {
            if self.datagrams.len() == RECV_DATAGRAMS_MAX {
                // More datagrams than the kernel should ever aggregate: drop them instead of growing the list.
                drops.count(Drop::Oversized, (len - at).div_ceil(stride) as u64);
                return;
            }
            let part = stride.min(len - at);
            self.datagrams.push(Datagram {
                peer,
                tos,
                aggregated,
                start: (start + at) as u32,
                len: part as u32,
            });
            at += part;
        }
    }
}

/// The kernel's metadata for one filled slot.
#[derive(Clone, Copy, Debug)]
pub struct SlotMeta {
    pub peer: SocketAddr,
    pub tos: u8,
    pub skip: usize,
    pub len: usize,
    pub stride: usize,
}

/// The destination and TOS value of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The receiver; the port is ignored for protocol 50.
    pub peer: SocketAddr,
    /// The TOS octet or traffic class of the outer header.
    pub tos: u8,
}

/// Whether a datagram leaves in fragments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fragmentation {
    /// The kernel and IPv4 routers may fragment it.
    Allowed,
    /// It has DF.
    Forbidden,
    /// It exceeds a path MTU that the kernel may not know. Over IPv4, this equals `Allowed`.
    Required,
}

/// Contiguous datagrams with the same route. Each is `stride` bytes long, except that the last may be shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub route: Route,
    pub fragmentation: Fragmentation,
    pub start: usize,
    pub len: usize,
    pub stride: usize,
}

impl Run {
    pub fn count(&self) -> usize {
        self.len.div_ceil(self.stride)
    }

    /// Returns true if appending `len` bytes keeps the run uniform in size and within the kernel's limits.
    fn can_append(&self, route: &Route, len: usize) -> bool {
        self.len.is_multiple_of(self.stride)
            && len <= self.stride
            && self.len + len <= UDP_PAYLOAD_MAX
            && self.count() < RUN_DATAGRAMS_MAX
            && self.route == *route
    }

    /// Returns the run's datagrams as ranges of the arena.
    pub fn datagrams(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let Run { start, len, stride, .. } = *self;
        (0..len).step_by(stride).map(move |at| start + at..start + len.min(at + stride))
    }
}

/// Datagrams to send in one call. Write each into the buffer returned by `slot`, then `commit` it:
///
/// ```
/// # use node_io::{SendBatch, Route};
/// # let mut batch = SendBatch::new();
/// let route = Route { peer: ([192, 0, 2, 1], 4500).into(), tos: 0 };
/// if let Some(slot) = batch.slot(1_400) {
///     slot[..4].copy_from_slice(b"ping");
///     batch.commit(route, 4);
/// } // else: send the batch first
/// ```
///
/// Consecutive datagrams of the same route and size form one run, which is sent as a unit with UDP_SEGMENT. Callers
/// should therefore seal each client's packets consecutively.
#[derive(Debug)]
pub struct SendBatch {
    arena: Box<[u8]>,
    used: usize,
    runs: Vec<Run>,
    datagrams: usize,
    pub(super) refusals: Refusals,
}

impl Default for SendBatch {
    fn default() -> Self {
        Self::new()
    }
}

impl SendBatch {
    pub fn new() -> SendBatch {
        SendBatch {
            arena: vec![0; SEND_ARENA].into_boxed_slice(),
            used: 0,
            runs: Vec::with_capacity(RUNS_MAX),
            datagrams: 0,
            refusals: Refusals::new(),
        }
    }

    /// Returns a buffer for a datagram of up to `max` bytes, or `None` if the batch is full and must be sent first.
    /// More than `UDP_PAYLOAD_MAX` never fits. The buffer contains stale data.
    pub fn slot(&mut self, max: usize) -> Option<&mut [u8]> {
        if self.runs.len() == RUNS_MAX || max > UDP_PAYLOAD_MAX {
            return None;
        }
        self.arena.get_mut(self.used..self.used + max)
    }

    /// Adds the first `len` bytes of the buffer last returned by `slot` as a datagram for `route`.
    ///
    /// # Panics
    /// If `len` is zero or exceeds any possible slot. This is a caller bug; a peer cannot cause it.
    pub fn commit(&mut self, route: Route, len: usize) {
        self.commit_with(route, len, Fragmentation::Allowed);
    }

    /// Like `commit`, with a choice of fragmentation.
    pub fn commit_with(&mut self, route: Route, len: usize, fragmentation: Fragmentation) {
        assert!(len > 0 && len <= UDP_PAYLOAD_MAX && self.used + len <= self.arena.len());
        match self.runs.last_mut() {
            Some(run) if run.can_append(&route, len) && run.fragmentation == fragmentation => run.len += len,
            _ => self.runs.push(Run { route, fragmentation, start: self.used, len, stride: len }),
        }
        self.used += len;
        self.datagrams += 1;
    }

    /// Returns the kernel's path MTU to `peer`, once, if a datagram with DF has exceeded it.
    pub fn take_refusal(&mut self, peer: SocketAddr) -> Option<usize> {
        self.refusals.take(peer)
    }

    /// Copies a datagram into the batch. Returns `false` if the batch is full, or the datagram is empty or too large.
    pub fn push(&mut self, route: Route, datagram: &[u8]) -> bool {
        if datagram.is_empty() {
            return false;
        }
        let Some(slot) = self.slot(datagram.len()) else { return false };
        slot.copy_from_slice(datagram);
        self.commit(route, datagram.len());
        true
    }

    /// Returns the number of datagrams.
    pub fn len(&self) -> usize {
        self.datagrams
    }

    pub fn is_empty(&self) -> bool {
        self.datagrams == 0
    }

    pub fn clear(&mut self) {
        self.used = 0;
        self.datagrams = 0;
        self.runs.clear();
    }

    /// Iterates over the datagrams in order.
    pub fn iter(&self) -> impl Iterator<Item = (Route, &[u8])> + '_ {
        self.runs.iter().flat_map(|run| run.datagrams().map(|range| (run.route, &self.arena[range])))
    }

    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    pub fn arena(&self) -> &[u8] {
        &self.arena
    }
}

/// Inner packets read from the device. Each may be a super-packet that represents several packets.
#[derive(Debug)]
pub struct InnerBatch {
    arena: Box<[u8]>,
    used: usize,
    packets: Vec<InnerPacket>,
}

#[derive(Clone, Copy, Debug)]
struct InnerPacket {
    header: VirtioNetHdr,
    start: usize,
    len: usize,
}

impl Default for InnerBatch {
    fn default() -> Self {
        Self::new()
    }
}

impl InnerBatch {
    pub fn new() -> InnerBatch {
        InnerBatch {
            arena: vec![0; INNER_ARENA].into_boxed_slice(),
            used: 0,
            packets: Vec::with_capacity(INNER_PACKETS_MAX),
        }
    }

    /// Returns the number of (super-)packets.
    pub fn len(&self) -> usize {
        self.packets.len()
    }

    pub fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    /// Returns a (super-)packet as read from the device, which is sufficient to look up addresses and ports.
    pub fn packet(&self, index: usize) -> &[u8] {
        let packet = &self.packets[index];
        &self.arena[packet.start..packet.start + packet.len]
    }

    pub fn header(&self, index: usize) -> VirtioNetHdr {
        self.packets[index].header
    }

    pub fn is_full(&self) -> bool {
        self.packets.len() >= INNER_PACKETS_MAX || self.used + INNER_SLOT > INNER_ARENA
    }

    /// Adds a packet of `len` bytes, and returns the buffer for them. Panics if the arena has no room.
    pub fn append(&mut self, header: VirtioNetHdr, len: usize) -> &mut [u8] {
        let start = self.used;
        self.packets.push(InnerPacket { header, start, len });
        self.used = (start + len).next_multiple_of(64);
        &mut self.arena[start..start + len]
    }

    /// Splits a (super-)packet into complete packets with valid checksums. Works in place, so call it only once per
    /// packet.
    pub fn segments(&mut self, index: usize) -> Result<Segments<'_>, Malformed> {
        let packet = self.packets[index];
        Segments::new(packet.header, &mut self.arena[packet.start..packet.start + packet.len])
    }

    pub fn clear(&mut self) {
        self.used = 0;
        self.packets.clear();
    }

    /// Returns a buffer for one read (offload header and packet), or `None` if the batch is full.
    pub fn slot(&mut self) -> Option<&mut [u8]> {
        if self.is_full() {
            return None;
        }
        self.arena.get_mut(self.used..self.used + INNER_SLOT)
    }

    /// Records the `len` bytes read into the last slot. Returns `false` if they are too short for a header and a
    /// packet.
    pub fn accept(&mut self, len: usize) -> bool {
        let Some((header, _)) = VirtioNetHdr::parse(&self.arena[self.used..self.used + len]) else {
            return false;
        };
        let start = self.used + VirtioNetHdr::LEN;
        let len = len - VirtioNetHdr::LEN;
        if len == 0 {
            return false;
        }
        self.packets.push(InnerPacket { header, start, len });
        // Align the next packet to a cache line.
        self.used = (start + len).next_multiple_of(64);
        true
    }

    /// Copies a packet into the batch, for tests and the relay. Returns `false` if the batch is full or the packet is
    /// too long.
    pub fn push(&mut self, header: VirtioNetHdr, packet: &[u8]) -> bool {
        if packet.len() > SLOT_LEN {
            return false;
        }
        let Some(slot) = self.slot() else { return false };
        slot[..VirtioNetHdr::LEN].copy_from_slice(&header.emit());
        slot[VirtioNetHdr::LEN..][..packet.len()].copy_from_slice(packet);
        self.accept(VirtioNetHdr::LEN + packet.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(port: u16) -> Route {
        Route { peer: ([192, 0, 2, 7], port).into(), tos: 0 }
    }

    fn filled(skip: usize, len: usize, stride: usize) -> SlotMeta {
        SlotMeta { peer: route(4500).peer, tos: 1, skip, len, stride }
    }

    #[test]
    fn aggregate_is_split_at_stride() {
        // (bytes, stride) -> sizes
        for (len, stride, sizes) in [
            (100, 0, vec![100]),
            (100, 100, vec![100]),
            (100, 200, vec![100]),
            (100, 40, vec![40, 40, 20]),
            (120, 40, vec![40, 40, 40]),
            (65_536, 0, vec![65_536]),
            (1, 1, vec![1]),
        ] {
            let (mut batch, mut drops) = (RecvBatch::new(), Drops::default());
            batch.accept(3, filled(0, len, stride), &mut drops);
            let got: Vec<_> = batch.datagrams().iter().map(Datagram::len).collect();
            assert_eq!(got, sizes, "{len} by {stride}");
            assert!(batch.datagrams().iter().all(|d| d.aggregated == (sizes.len() > 1)));
            assert_eq!(drops.total(), 0);
        }
    }

    #[test]
    fn datagrams_are_contiguous_in_slot() {
        let (mut batch, mut drops) = (RecvBatch::new(), Drops::default());
        for (at, octet) in batch.slot(2)[20..].iter_mut().enumerate() {
            *octet = at as u8;
        }
        batch.accept(2, filled(20, 7, 3), &mut drops);
        let (datagrams, arena) = batch.parts();
        let parts: Vec<_> = datagrams.iter().map(|d| arena[d.range()].to_vec()).collect();
        assert_eq!(parts, [vec![0, 1, 2], vec![3, 4, 5], vec![6]]);
    }

    #[test]
    fn invalid_slots_are_dropped_and_counted() {
        let (mut batch, mut drops) = (RecvBatch::new(), Drops::default());
        batch.accept(0, filled(0, 0, 0), &mut drops);
        batch.accept(0, filled(20, SLOT_LEN - 19, 0), &mut drops);
        assert_eq!((drops.get(Drop::Empty), drops.get(Drop::Oversized)), (1, 1));
        // 65,536 one-byte datagrams exceed the capacity of a batch.
        batch.accept(0, filled(0, SLOT_LEN, 1), &mut drops);
        assert_eq!(batch.len(), RECV_DATAGRAMS_MAX);
        assert_eq!(drops.get(Drop::Oversized), 1 + (SLOT_LEN - RECV_DATAGRAMS_MAX) as u64);
    }

    #[test]
    fn consecutive_datagrams_of_same_route_and_size_form_run() {
        // (route, length) of each datagram -> (count, stride) of each run
        type Case = (&'static [(u16, usize)], &'static [(usize, usize)]);
        let cases: &[Case] = &[
            (&[(1, 100), (1, 100), (1, 100)], &[(3, 100)]),
            (&[(1, 100), (1, 100), (1, 60), (1, 100)], &[(3, 100), (1, 100)]),
            (&[(1, 60), (1, 100), (1, 100)], &[(1, 60), (2, 100)]),
            (&[(1, 100), (2, 100), (1, 100)], &[(1, 100), (1, 100), (1, 100)]),
            (&[(1, 100), (1, 60), (1, 60)], &[(2, 100), (1, 60)]),
            (&[(1, 30_000), (1, 30_000), (1, 30_000)], &[(2, 30_000), (1, 30_000)]),
        ];
        for (datagrams, runs) in cases {
            let mut batch = SendBatch::new();
            for &(port, len) in *datagrams {
                assert!(batch.push(route(port), &vec![port as u8; len]));
            }
            let got: Vec<_> = batch.runs().iter().map(|run| (run.count(), run.stride)).collect();
            assert_eq!(got, *runs, "{datagrams:?}");
            let back: Vec<_> = batch.iter().map(|(route, d)| (route.peer.port(), d.len())).collect();
            assert_eq!(back, *datagrams);
        }
    }

    #[test]
    fn run_ends_at_64_datagrams_or_tos_change() {
        let mut batch = SendBatch::new();
        for _ in 0..65 {
            assert!(batch.push(route(1), &[0; 20]));
        }
        assert!(batch.push(Route { tos: 2, ..route(1) }, &[0; 20]));
        let got: Vec<_> = batch.runs().iter().map(Run::count).collect();
        assert_eq!(got, [64, 1, 1]);
    }

    #[test]
    fn full_batch_rejects_push() {
        let mut batch = SendBatch::new();
        assert!(batch.slot(UDP_PAYLOAD_MAX + 1).is_none());
        assert!(!batch.push(route(1), &[]));
        let mut taken = 0;
        while batch.push(route(1), &[7; 1_400]) {
            taken += 1;
        }
        assert_eq!(taken, SEND_ARENA / 1_400);
        batch.clear();
        let mut runs = 0;
        while batch.push(route(runs as u16), &[7; 8]) {
            runs += 1;
        }
        assert_eq!(runs, RUNS_MAX);
    }
}
