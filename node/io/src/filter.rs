//! Classic BPF programs that act on a packet's segment: the filter that drops packets of other nodes or workers, and the
//! program that steers a datagram to its worker's socket.
//!
//! ```text
//!   protocol 50   SPI ──────────────────────────────────────────────┐
//!   UDP 4500      SPI ──────────────────────────────────────────────┤
//!                 0000, then as UDP 500                             ├─ segment ─ keep or drop; worker
//!   UDP 500       Initiator flag clear: SPIi; set: SPIr, if not 0 ──┤
//!                 SPIr = 0: hash of source address, port and SPIi ──┘
//! ```
//!
//! Both run after IP reassembly and need no additional capability. The filter is replaced as a whole when segment
//! ownership changes. Packets too short to classify are dropped by the filter, and steered to the first socket.

use ipsec::spec::{IKE_AT_FLAGS, IKE_AT_SPI_R, IKE_FLAG_INITIATOR};
use ipsec::types::Segment;
use socket2::SockFilter;

use super::mmsg::Kind;

/// The set of segments whose packets pass the filter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeptSegments {
    bits: [u32; 8],
    /// The segments that pass instead if the packet did not come in a multicast frame.
    unicast: Option<[u32; 8]>,
}

impl KeptSegments {
    pub fn of(segments: impl Iterator<Item = Segment>) -> KeptSegments {
        let mut kept = KeptSegments::default();
        segments.for_each(|segment| kept.bits[usize::from(segment.0 / 32)] |= 1 << (segment.0 % 32));
        kept
    }

    /// Restricts this set to multicast frames, and passes `segments` in all others.
    pub fn or_unicast(self, segments: impl Iterator<Item = Segment>) -> KeptSegments {
        KeptSegments { unicast: Some(KeptSegments::of(segments).bits), ..self }
    }
}

/// The offset of the packet's type (SKF_AD_OFF + SKF_AD_PKTTYPE), and its value for a multicast frame.
const PACKET_TYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32;
const PACKET_MULTICAST: u32 = 2;

/// Multiplying by this spreads consecutive segments, and also every second to seventh one, evenly over the workers.
const SPREAD: u8 = 75;

/// Returns the index of the worker that serves `segment`.
pub fn worker_of(segment: Segment, workers: usize) -> usize {
    (usize::from(segment.0.wrapping_mul(SPREAD)) * workers) >> 8
}

const UDP_HEADER: u32 = 8;
const MARKER: u32 = 4;

/// The word of scratch memory that holds the segment.
const SEGMENT: u32 = 0;

/// The offsets at which a program finds the parts of a UDP datagram.
#[derive(Clone, Copy)]
struct Offsets {
    ipv6: bool,
    source_port: u32,
    payload: u32,
}

/// Builds the filter for a socket. `marked` is true for UDP 4500, where IKE follows the non-ESP marker.
///
/// While a filter is replaced, both count towards `net.core.optmem_max`, which is 20 KiB before Linux 6.8.
pub(super) fn program(kind: Kind, ipv6: bool, marked: bool, kept: &KeptSegments) -> Vec<SockFilter> {
    let mut code = Program::default();
    match (kind, ipv6) {
        // A raw IPv4 socket sees the IP header, which may have options.
        (Kind::Esp, false) => {
            code.op(LOAD_X_IP_HEADER, 0);
            code.op(LOAD_BYTE_X, 0);
        }
        (Kind::Esp, true) => code.op(LOAD_BYTE, 0),
        (Kind::Udp, _) => code.udp(Offsets { ipv6, source_port: 0, payload: UDP_HEADER }, marked),
    }
    code.op(STORE, SEGMENT);
    if let Some(bits) = &kept.unicast {
        code.op(LOAD_WORD, PACKET_TYPE);
        let multicast = code.branch(JUMP_EQUAL, PACKET_MULTICAST, |code| code.keep(bits));
        code.resolve(multicast);
    }
    code.keep(&kept.bits);
    code.0
}

/// A program that returns the index of a socket in a SO_REUSEPORT group. It sees the UDP payload at offset 0.
#[derive(Debug)]
pub struct Steering(pub(super) Vec<SockFilter>);

impl Steering {
    /// Steers IKE and ESP to the socket of `worker_of` their segment. An initial IKE request with IP options or
    /// extension headers may reach another worker, which hands it off.
    pub fn by_segment(ipv6: bool, marked: bool, workers: usize) -> Steering {
        let mut code = Program::default();
        let source_port = NETWORK_HEADER + if ipv6 { 40 } else { 20 };
        code.udp(Offsets { ipv6, source_port, payload: 0 }, marked);
        // The equivalent of `worker_of`.
        code.op(MULTIPLY, SPREAD.into());
        code.op(AND, 0xff);
        code.op(MULTIPLY, workers as u32);
        code.op(SHIFT_RIGHT, 8);
        code.op(RETURN_A, 0);
        Steering(code.0)
    }

    /// Steers a datagram that starts with one of the words in `known` to the first socket or, if its octet at `kind_at` is
    /// one of `kinds`, to one of the next `others` by the following octet. All other datagrams go to a last socket.
    pub fn by_kind(
        kind_at: u32,
        kinds: std::ops::RangeInclusive<u8>,
        others: usize,
        known: &[u32],
    ) -> Steering {
        let (mut code, last) = (Program::default(), 1 + others as u32);
        // A load beyond the end of a datagram would select the first socket.
        code.op(LOAD_LENGTH, 0);
        let is_long_enough = code.branch(JUMP_AT_LEAST, kind_at + 2, |code| code.op(RETURN, last));
        code.resolve(is_long_enough);
        code.op(LOAD_WORD, 0);
        let mut found = Vec::new();
        for &word in known {
            found.push(code.branch(JUMP_EQUAL, word, |_| {}));
        }
        code.op(RETURN, last);
        found.into_iter().for_each(|jump| code.resolve(jump));
        code.op(LOAD_BYTE, kind_at);
        let matches: Vec<_> = kinds.map(|kind| code.branch(JUMP_EQUAL, kind.into(), |_| {})).collect();
        code.op(RETURN, 0);
        matches.into_iter().for_each(|jump| code.resolve(jump));
        code.op(LOAD_BYTE, kind_at + 1);
        code.op(MODULO, others as u32);
        code.op(ADD, 1);
        code.op(RETURN_A, 0);
        Steering(code.0)
    }
}

#[derive(Default)]
struct Program(Vec<SockFilter>);

/// A jump whose target is not known yet.
struct PendingJump(usize);

impl Program {
    fn op(&mut self, code: u16, k: u32) {
        self.0.push(SockFilter::new(code, 0, 0, k));
    }

    /// Emits a branch. If the comparison is true, execution continues at `resolve`; otherwise it runs the code emitted
    /// by `otherwise`, and continues after it unless that ends the program.
    fn branch(&mut self, comparison: u16, k: u32, otherwise: impl FnOnce(&mut Program)) -> PendingJump {
        // Conditional jumps reach 255 instructions; unconditional jumps have no limit.
        self.0.push(SockFilter::new(comparison, 0, 1, k));
        let jump = self.0.len();
        self.op(JUMP, 0);
        otherwise(self);
        PendingJump(jump)
    }

    fn resolve(&mut self, PendingJump(jump): PendingJump) {
        let over = self.0.len() - jump - 1;
        self.0[jump] = SockFilter::new(JUMP, 0, 0, over as u32);
    }

    /// Emits the code that loads the segment of a UDP datagram into A (RFC 3948, 2; RFC 7296, 3.1).
    fn udp(&mut self, offsets: Offsets, marked: bool) {
        let mut found = Vec::new();
        if marked {
            self.op(LOAD_WORD, offsets.payload);
            found.push(self.load_unless(JUMP_EQUAL, offsets.payload));
        }
        let ike = offsets.payload + if marked { MARKER } else { 0 };
        self.op(LOAD_BYTE, ike + IKE_AT_FLAGS as u32);
        self.op(AND, u32::from(IKE_FLAG_INITIATOR));
        // The peer is the responder of this IKE SA: our SPI is the initiator's.
        found.push(self.load_unless(JUMP_GREATER, ike));
        let spi_r = ike + IKE_AT_SPI_R as u32;
        for half in [spi_r, spi_r + 4] {
            self.op(LOAD_WORD, half);
            found.push(self.load_unless(JUMP_EQUAL, spi_r));
        }
        self.hash(ike, offsets);
        found.into_iter().for_each(|jump| self.resolve(jump));
    }

    /// Unless the comparison of A with zero is true, loads the byte at `at` and jumps.
    fn load_unless(&mut self, comparison: u16, at: u32) -> PendingJump {
        self.0.push(SockFilter::new(comparison, 2, 0, 0));
        self.op(LOAD_BYTE, at);
        self.op(JUMP, 0);
        PendingJump(self.0.len() - 1)
    }

    /// Emits the equivalent of `Segment::of_initiator`.
    fn hash(&mut self, at: u32, Offsets { ipv6, source_port, .. }: Offsets) {
        let source = if ipv6 {
            NETWORK_HEADER + 8..NETWORK_HEADER + 24
        } else {
            NETWORK_HEADER + 12..NETWORK_HEADER + 16
        };
        let port = source_port..source_port + 2;
        let spi_i = at..at + 8;
        self.op(LOAD_X, Segment::HASH_START);
        for octet in source.chain(port).chain(spi_i) {
            self.op(LOAD_BYTE, octet);
            self.op(XOR_X, 0);
            self.op(MULTIPLY, Segment::HASH_FACTOR);
            self.op(A_TO_X, 0);
        }
        // X is the hash; its octets are folded into A.
        for shift in [8, 16, 24] {
            self.op(X_TO_A, 0);
            self.op(SHIFT_RIGHT, shift);
            self.op(STORE, shift / 8);
        }
        for part in 1..=3 {
            self.op(LOAD_STORED, part);
            self.op(XOR_X, 0);
            self.op(A_TO_X, 0);
        }
        self.op(X_TO_A, 0);
        self.op(AND, 0xff);
    }

    /// Ends the program: accepts the packet if the bit of the segment in `SEGMENT` is set in `kept`.
    fn keep(&mut self, kept: &[u32; 8]) {
        self.op(LOAD_STORED, SEGMENT);
        self.op(AND, 31);
        self.op(A_TO_X, 0);
        self.op(LOAD_STORED, SEGMENT);
        self.op(SHIFT_RIGHT, 5);
        // Emit one comparison and jump for each word of the set.
        let words = kept.len();
        for (word, _) in kept.iter().enumerate() {
            let after = words - 1 - word;
            // Skip the remaining comparisons, the drop, and the loads (two instructions each) of the preceding words.
            self.0.push(SockFilter::new(JUMP_EQUAL, (after + 1 + 2 * word) as u8, 0, word as u32));
        }
        self.op(RETURN, 0);
        for (word, bits) in kept.iter().enumerate() {
            self.op(LOAD, *bits);
            self.op(JUMP, 2 * (words - 1 - word) as u32);
        }
        self.op(SHIFT_RIGHT_X, 0);
        self.op(AND, 1);
        self.0.push(SockFilter::new(JUMP_EQUAL, 1, 0, 0));
        self.op(RETURN, u32::MAX);
        self.op(RETURN, 0);
    }
}

/// Base offset for loads relative to the network header (SKF_NET_OFF).
const NETWORK_HEADER: u32 = libc::SKF_NET_OFF as u32;

const LOAD: u16 = (libc::BPF_LD | libc::BPF_IMM) as u16;
pub(super) const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const LOAD_BYTE_X: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_IND) as u16;
pub(super) const LOAD_HALF: u16 = (libc::BPF_LD | libc::BPF_H | libc::BPF_ABS) as u16;
pub(super) const LOAD_WORD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
const LOAD_LENGTH: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_LEN) as u16;
const LOAD_STORED: u16 = (libc::BPF_LD | libc::BPF_MEM) as u16;
const LOAD_X: u16 = (libc::BPF_LDX | libc::BPF_IMM) as u16;
const LOAD_X_IP_HEADER: u16 = (libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH) as u16;
const STORE: u16 = libc::BPF_ST as u16;
const A_TO_X: u16 = (libc::BPF_MISC | libc::BPF_TAX) as u16;
const X_TO_A: u16 = (libc::BPF_MISC | libc::BPF_TXA) as u16;
const AND: u16 = (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K) as u16;
const ADD: u16 = (libc::BPF_ALU | libc::BPF_ADD | libc::BPF_K) as u16;
const MODULO: u16 = (libc::BPF_ALU | libc::BPF_MOD | libc::BPF_K) as u16;
const MULTIPLY: u16 = (libc::BPF_ALU | libc::BPF_MUL | libc::BPF_K) as u16;
const SHIFT_RIGHT: u16 = (libc::BPF_ALU | libc::BPF_RSH | libc::BPF_K) as u16;
const SHIFT_RIGHT_X: u16 = (libc::BPF_ALU | libc::BPF_RSH | libc::BPF_X) as u16;
const XOR_X: u16 = (libc::BPF_ALU | libc::BPF_XOR | libc::BPF_X) as u16;
const JUMP: u16 = (libc::BPF_JMP | libc::BPF_JA) as u16;
pub(super) const JUMP_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const JUMP_AT_LEAST: u16 = (libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16;
const JUMP_GREATER: u16 = (libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K) as u16;
pub(super) const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
const RETURN_A: u16 = (libc::BPF_RET | libc::BPF_A) as u16;
