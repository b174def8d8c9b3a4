//! Newtypes for protocol numbers, so that a message ID cannot be confused with a sequence number.
//!
//! The top byte of every locally allocated SPI is its segment (docs/internals/architecture.md), so any node can find a packet's
//! segment without knowing its SA.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use crypto::rng::Rng;

/// The SPI of an IKE SA: eight octets, never zero once the SA exists (RFC 7296, 3.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Spi(pub u64);

/// The SPI of a Child SA: four octets; 0 to 255 are reserved (RFC 4303, 2.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ChildSpi(pub u32);

/// The number of an IKE exchange in one direction (RFC 7296, 2.2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct MessageId(pub u32);

/// A full 64-bit ESP sequence number; the wire carries the low half (RFC 4303, 2.2.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct EspSeq(pub u64);

/// One of the 256 partitions of the IKE SAs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Segment(pub u8);

/// The ownership generation of a segment. It increases with every change of owner, node restart and actor restart.
/// Limited to 24 bits, because it is the upper part of every IV.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Epoch(pub u32);

/// A random number that each process commits to the log when it starts. Zero means no process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Incarnation(pub u64);

/// The version of one record. Zero means that the record does not exist yet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Revision(pub u64);

/// A caller-supplied timestamp in milliseconds. The engine only compares timestamps and adds to them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Millis(pub u64);

impl Spi {
    pub fn segment(self) -> Segment {
        Segment((self.0 >> 56) as u8)
    }

    pub fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// Returns a random non-zero SPI in `segment`.
    pub fn random(segment: Segment, rng: &mut dyn Rng) -> Spi {
        loop {
            let spi = Spi((u64::from(segment.0) << 56) | (rng.u64() >> 8));
            if !spi.is_zero() {
                return spi;
            }
        }
    }
}

impl ChildSpi {
    /// SPIs below this one are reserved by IANA and never on the wire.
    pub const FIRST: u32 = 256;

    pub fn segment(self) -> Segment {
        Segment((self.0 >> 24) as u8)
    }

    /// Returns a random SPI in `segment`, avoiding the reserved values below 256.
    pub fn random(segment: Segment, rng: &mut dyn Rng) -> ChildSpi {
        loop {
            let spi = (u32::from(segment.0) << 24) | (rng.u32() >> 8);
            if spi >= Self::FIRST {
                return ChildSpi(spi);
            }
        }
    }
}

impl Segment {
    pub const COUNT: usize = 256;

    /// The FNV-1a offset basis and prime.
    pub const HASH_START: u32 = 0x811c_9dc5;
    pub const HASH_FACTOR: u32 = 0x0100_0193;

    pub fn all() -> impl Iterator<Item = Segment> {
        (0..=255).map(Segment)
    }

    /// Returns the segment that serves an IKE_SA_INIT request: a hash of the source address and the initiator's SPI.
    /// The hash is unkeyed FNV-1a, because all nodes must agree and it is harmless if a peer can choose its segment.
    pub fn of_initiator(peer: SocketAddr, spi_i: Spi) -> Segment {
        let address = match peer.ip().to_canonical() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        Segment::hashed(&[&address, &peer.port().to_be_bytes(), &spi_i.0.to_be_bytes()])
    }

    /// Returns the segment of a locally initiated connection. Only that segment's owner initiates it.
    //= CL-45
    pub fn of_connection(name: &str) -> Segment {
        Segment::hashed(&[name.as_bytes()])
    }

    fn hashed(parts: &[&[u8]]) -> Segment {
        let hash = parts.iter().flat_map(|part| *part).fold(Segment::HASH_START, |hash, &octet| {
            (hash ^ u32::from(octet)).wrapping_mul(Segment::HASH_FACTOR)
        });
        Segment((hash ^ (hash >> 8) ^ (hash >> 16) ^ (hash >> 24)) as u8)
    }
}

impl Epoch {
    /// The last epoch that an IV can carry.
    pub const MAX: Epoch = Epoch(0x00ff_ffff);

    pub fn next(self) -> Option<Epoch> {
        (self < Epoch::MAX).then_some(Epoch(self.0 + 1))
    }
}

impl MessageId {
    /// Returns the next ID, or `None` on overflow. The SA should have been rekeyed long before that.
    pub fn next(self) -> Option<MessageId> {
        self.0.checked_add(1).map(MessageId)
    }
}

impl Revision {
    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }
}

impl Millis {
    pub fn after(self, millis: u64) -> Millis {
        Millis(self.0.saturating_add(millis))
    }

    pub fn since(self, earlier: Millis) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

macro_rules! shown_as {
    ($type:ty, $format:literal) => {
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}
shown_as!(Spi, "{:016x}");
shown_as!(ChildSpi, "{:08x}");
shown_as!(MessageId, "{}");
shown_as!(EspSeq, "{}");
shown_as!(Segment, "{}");
shown_as!(Epoch, "{}");
shown_as!(Incarnation, "{:016x}");
shown_as!(Revision, "{}");

impl fmt::Debug for Spi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Spi({self})")
    }
}

impl fmt::Debug for ChildSpi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChildSpi({self})")
    }
}
