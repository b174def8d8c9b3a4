//! Segmentation offload for the TUN device: splits super-packets on read and builds them on write.
//!
//! ```text
//!   read:   virtio_net_hdr | IP | TCP | 64 KiB of payload      -> Segments: one inner packet after the other
//!   write:  IP|TCP|payload, IP|TCP|payload, ...                -> Coalescer: one super-packet per flow
//! ```
//!
//! ESP needs individual packets, since each has its own sequence number, IV and ICV. The device and the network stack
//! are faster with few large packets, since each packet costs a traversal of the kernel. This module therefore
//! implements segmentation as a NIC does (TSO, USO) and coalescing as the kernel does (GRO). The header is `struct
//! virtio_net_hdr` (VIRTIO 1.2, 5.1.6), in host byte order.

pub(super) mod checksum;
mod coalesce;
mod split;

pub use checksum::Sum;
pub use coalesce::Coalescer;
pub use split::Segments;

/// The kinds of super-packet that the device supports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload {
    /// TCP super-packets (TSO), IPv4 and IPv6.
    pub tso: bool,
    /// UDP super-packets (USO, Linux 6.2 and later).
    pub uso: bool,
}

/// The offload header in front of each packet that is read from or written to the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VirtioNetHdr {
    pub flags: u8,
    pub gso_type: u8,
    /// Length of all headers of a super-packet. Not to be trusted when read: forwarded packets carry other values.
    pub hdr_len: u16,
    /// Payload octets of each segment.
    pub gso_size: u16,
    /// Offset at which checksumming starts: the TCP or UDP header.
    pub csum_start: u16,
    /// Offset of the checksum field from `csum_start`.
    pub csum_offset: u16,
}

impl VirtioNetHdr {
    pub const LEN: usize = 10;

    /// The checksum field holds the sum of the pseudo-header only.
    pub const NEEDS_CSUM: u8 = 1;

    pub const GSO_NONE: u8 = 0;
    pub const GSO_TCPV4: u8 = 1;
    pub const GSO_TCPV6: u8 = 4;
    pub const GSO_UDP_L4: u8 = 5;
    /// Flag within `gso_type`: the flow uses ECN.
    pub const GSO_ECN: u8 = 0x80;

    /// Returns the header and the remaining bytes, or `None` if the input is too short.
    pub fn parse(octets: &[u8]) -> Option<(VirtioNetHdr, &[u8])> {
        let (header, rest) = octets.split_first_chunk::<{ Self::LEN }>()?;
        let word = |at: usize| u16::from_ne_bytes([header[at], header[at + 1]]);
        let header = VirtioNetHdr {
            flags: header[0],
            gso_type: header[1],
            hdr_len: word(2),
            gso_size: word(4),
            csum_start: word(6),
            csum_offset: word(8),
        };
        Some((header, rest))
    }

    pub fn emit(&self) -> [u8; Self::LEN] {
        let mut out = [0; Self::LEN];
        out[0] = self.flags;
        out[1] = self.gso_type;
        for (at, word) in
            [self.hdr_len, self.gso_size, self.csum_start, self.csum_offset].into_iter().enumerate()
        {
            out[2 + 2 * at..][..2].copy_from_slice(&word.to_ne_bytes());
        }
        out
    }
}

/// The reason that a (super-)packet cannot be split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Malformed {
    /// Shorter than its headers or its checksum offset.
    Truncated,
    /// Neither IPv4 nor IPv6, or an IP header whose lengths contradict each other or the packet.
    IpHeader,
    /// A GSO type that was not negotiated, or that does not match the IP version or protocol.
    GsoType,
    /// A super-packet without a segment size or without `NEEDS_CSUM`.
    GsoHeader,
}

#[cfg(test)]
pub mod tests;
