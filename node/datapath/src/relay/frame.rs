//! The header of a relay frame, before the link seals it.
//!
//! ```text
//!   kind (1) | hops (1) | TOS (1) | segment (1) | epoch (4) | outer: port (2), peer, local address | packet
//! ```
//!
//! An outer packet is relayed as received, including any non-ESP marker, with its source and destination addresses, so
//! that the owner can reply to the client directly from the same address (CL-19). An inner packet is relayed whole. The
//! sender's epoch lets the receiver determine which of the two is out of date. `hops` is decremented on each further
//! relay, which prevents a loop between two nodes that each consider the other the owner.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipsec::types::{Epoch, Segment, Spi};
use ipsec::wire::Class;
use node_io::Fragmentation;

use crate::ports::{self, PortKind};

/// Maximum times that a packet is relayed: by the node that received it, and by a former owner.
pub const HOPS_MAX: u8 = 2;

/// The value of `hops` in a frame that another worker of this node has handed off. Never sent to another node.
pub const HANDED_OFF: u8 = u8::MAX;

/// The bytes that the mesh adds to a relayed packet: session, kind, IV and ICV.
pub const MESH_OVERHEAD: usize = 8 + 1 + crypto::cipher::SHARED_OVERHEAD;

/// About the bytes that a relayed packet costs on the link besides its own.
pub const LINK_OVERHEAD: u64 = 100;

/// Header length in octets for an inner packet.
pub const INNER_LEN: usize = 8;

/// Header length in octets for an outer packet, by address family.
pub const OUTER_LEN_V4: usize = INNER_LEN + 2 + 2 * 4;
pub const OUTER_LEN_V6: usize = INNER_LEN + 2 + 2 * 16;

/// Offsets of the hop limit and the segment, for dispatching frames without parsing them.
pub const HOPS_AT: usize = 1;
pub const SEGMENT_AT: usize = 3;

const IKE: u8 = 1;
const NAT_T: u8 = 2;
const ESP: u8 = 3;
const INNER: u8 = 4;
const PATH_MTU: u8 = 5;
/// Sent only from cluster version 4 on.
const DECRYPTED: u8 = 6;
/// The first octet of a frame that the mesh has wrapped for acknowledgement, from cluster version 5 on. No kind has it.
pub const ENVELOPE: u8 = 0x40;
/// A flag on the kinds of outer packets. Nodes of 0.1.0 drop frames that have it.
const OUTGOING: u8 = 0x20;
const IPV6: u8 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub payload: RelayPayload,
    pub hops: u8,
    /// DSCP and ECN of the outer packet.
    pub tos: u8,
    pub segment: Segment,
    /// The segment's epoch as known to the sender.
    pub epoch: Epoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayPayload {
    /// An outer packet from the client at `peer` to the service address `local`.
    //= CL-19
    Outer { carries: PortKind, peer: SocketAddr, local: IpAddr },
    /// A sealed outer packet that the receiver sends to `peer` from `local`. Its segment is zero, and its epoch
    /// comes from `emit_fragmentation`.
    Outgoing { carries: PortKind, peer: SocketAddr, local: IpAddr },
    /// An inner packet from the protected network.
    Inner,
    /// An inner packet from a tunnel, which the receiver writes to its TUN device; see `transit`.
    Decrypted,
    /// A path MTU update: the SPI of an IKE SA and the path MTU to its peer.
    PathMtu,
}

impl Header {
    /// Returns the number of octets that `emit` writes.
    pub fn emitted_len(&self) -> usize {
        match self.payload {
            RelayPayload::Inner | RelayPayload::Decrypted | RelayPayload::PathMtu => INNER_LEN,
            RelayPayload::Outer { local, .. } | RelayPayload::Outgoing { local, .. } => match local {
                IpAddr::V4(_) => OUTER_LEN_V4,
                IpAddr::V6(_) => OUTER_LEN_V6,
            },
        }
    }

    /// Returns whether `packet` is an IKE message that a peer has sent.
    pub fn is_from_ike_peer(&self, packet: &[u8]) -> bool {
        let RelayPayload::Outer { carries, .. } = self.payload else { return false };
        matches!(ports::classify(carries, packet), Class::Ike { .. })
    }

    /// Writes the header to the front of `out`, which has room for `emitted_len` octets.
    pub fn emit(&self, out: &mut [u8]) {
        let (kind, endpoints) = match self.payload {
            RelayPayload::Inner => (INNER, None),
            RelayPayload::Decrypted => (DECRYPTED, None),
            RelayPayload::PathMtu => (PATH_MTU, None),
            RelayPayload::Outer { carries, peer, local }
            | RelayPayload::Outgoing { carries, peer, local } => {
                let kind = match carries {
                    PortKind::Ike => IKE,
                    PortKind::NatT => NAT_T,
                    PortKind::Esp => ESP,
                };
                let kind =
                    if matches!(self.payload, RelayPayload::Outer { .. }) { kind } else { kind | OUTGOING };
                (if local.is_ipv6() { kind | IPV6 } else { kind }, Some((peer, local)))
            }
        };
        out[..4].copy_from_slice(&[kind, self.hops, self.tos, self.segment.0]);
        out[4..INNER_LEN].copy_from_slice(&self.epoch.0.to_be_bytes());
        let Some((peer, local)) = endpoints else { return };
        out[INNER_LEN..INNER_LEN + 2].copy_from_slice(&peer.port().to_be_bytes());
        let addresses = &mut out[INNER_LEN + 2..self.emitted_len()];
        match (peer.ip(), local) {
            (IpAddr::V4(peer), IpAddr::V4(local)) => {
                addresses[..4].copy_from_slice(&peer.octets());
                addresses[4..].copy_from_slice(&local.octets());
            }
            // Each socket has one family, so a mixed pair can only contain an IPv4-mapped address.
            (peer, local) => {
                addresses[..16].copy_from_slice(&as_v6(peer).octets());
                addresses[16..].copy_from_slice(&as_v6(local).octets());
            }
        }
    }

    /// Appends the header and `packet` to `out`.
    pub fn append_to(&self, out: &mut Vec<u8>, packet: &[u8]) {
        let mut header = [0; OUTER_LEN_V6];
        self.emit(&mut header);
        out.extend_from_slice(&header[..self.emitted_len()]);
        out.extend_from_slice(packet);
    }

    /// Builds a frame from the header and `packet`.
    pub fn frame(&self, packet: &[u8]) -> Box<[u8]> {
        let mut frame = Vec::with_capacity(self.emitted_len() + packet.len());
        self.append_to(&mut frame, packet);
        frame.into()
    }

    /// Parses the header at the start of a frame. Returns `None` if it is truncated or of an unknown kind.
    pub fn parse(frame: &[u8]) -> Option<Header> {
        let (front, rest) = frame.split_first_chunk::<INNER_LEN>()?;
        let [kind, hops, tos, segment, a, b, c, d] = *front;
        let payload = match kind & !(IPV6 | OUTGOING) {
            INNER if kind == INNER => RelayPayload::Inner,
            DECRYPTED if kind == DECRYPTED => RelayPayload::Decrypted,
            PATH_MTU if kind == PATH_MTU => RelayPayload::PathMtu,
            outer @ (IKE | NAT_T | ESP) => {
                let carries = match outer {
                    IKE => PortKind::Ike,
                    NAT_T => PortKind::NatT,
                    _ => PortKind::Esp,
                };
                let (port, addresses) = rest.split_first_chunk::<2>()?;
                let (peer, local) = match kind & IPV6 {
                    0 => (ip4(addresses, 0)?, ip4(addresses, 4)?),
                    _ => (ip6(addresses, 0)?, ip6(addresses, 16)?),
                };
                let peer = SocketAddr::new(peer, u16::from_be_bytes(*port));
                match kind & OUTGOING {
                    0 => RelayPayload::Outer { carries, peer, local },
                    _ => RelayPayload::Outgoing { carries, peer, local },
                }
            }
            _ => return None,
        };
        let epoch = Epoch(u32::from_be_bytes([a, b, c, d]));
        Some(Header { payload, hops, tos, segment: Segment(segment), epoch })
    }
}

/// Encodes the epoch field of a `RelayPayload::Outgoing` frame. Nodes before 0.4.0 send zero and ignore the field, so it
/// needs no cluster version.
pub(super) fn emit_fragmentation(fragmentation: Fragmentation) -> Epoch {
    match fragmentation {
        Fragmentation::Allowed => Epoch(0),
        Fragmentation::Forbidden => Epoch(1),
        Fragmentation::Required => Epoch(2),
    }
}

pub(super) fn parse_fragmentation(field: Epoch) -> Fragmentation {
    match field.0 {
        1 => Fragmentation::Forbidden,
        2 => Fragmentation::Required,
        _ => Fragmentation::Allowed,
    }
}

/// Encodes the content of a `RelayPayload::PathMtu` frame.
pub fn emit_path_mtu(ike: Spi, mtu: usize) -> [u8; 12] {
    let mut content = [0; 12];
    content[..8].copy_from_slice(&ike.0.to_be_bytes());
    content[8..].copy_from_slice(&u32::try_from(mtu).unwrap_or(u32::MAX).to_be_bytes());
    content
}

pub fn parse_path_mtu(content: &[u8]) -> Option<(Spi, usize)> {
    let (ike, mtu) = content.split_first_chunk::<8>()?;
    Some((Spi(u64::from_be_bytes(*ike)), u32::from_be_bytes(mtu.try_into().ok()?) as usize))
}

fn ip4(octets: &[u8], at: usize) -> Option<IpAddr> {
    let octets: [u8; 4] = octets.get(at..at + 4)?.try_into().ok()?;
    Some(IpAddr::V4(Ipv4Addr::from(octets)))
}

fn ip6(octets: &[u8], at: usize) -> Option<IpAddr> {
    let octets: [u8; 16] = octets.get(at..at + 16)?.try_into().ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(octets)))
}

fn as_v6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::golden;

    fn outer(carries: PortKind, peer: &str, local: &str) -> RelayPayload {
        RelayPayload::Outer { carries, peer: peer.parse().unwrap(), local: local.parse().unwrap() }
    }

    #[test]
    fn header_round_trips() {
        let (peer, local) = ("[2001:db8::9]:0".parse().unwrap(), "2001:db8::1".parse().unwrap());
        for (payload, len) in [
            (outer(PortKind::Ike, "198.51.100.9:500", "192.0.2.1"), OUTER_LEN_V4),
            (outer(PortKind::NatT, "198.51.100.9:61000", "192.0.2.1"), OUTER_LEN_V4),
            (outer(PortKind::Esp, "[2001:db8::9]:0", "2001:db8::1"), OUTER_LEN_V6),
            (RelayPayload::Outgoing { carries: PortKind::Esp, peer, local }, OUTER_LEN_V6),
            (RelayPayload::Inner, INNER_LEN),
            (RelayPayload::Decrypted, INNER_LEN),
            (RelayPayload::PathMtu, INNER_LEN),
        ] {
            let header =
                Header { payload, hops: 2, tos: 0x03, segment: Segment(200), epoch: Epoch(0x00ab_cdef) };
            let mut frame = vec![0xee; len + 3];
            header.emit(&mut frame);
            assert_eq!((header.emitted_len(), frame[SEGMENT_AT], &frame[len..]), (len, 200, &[0xee; 3][..]));
            assert_eq!(Header::parse(&frame), Some(header));
            for cut in 0..len {
                assert_eq!(Header::parse(&frame[..cut]), None, "{cut} octets");
            }
        }
        for kind in [0, 7, DECRYPTED | IPV6, INNER | IPV6, INNER | OUTGOING, PATH_MTU | IPV6, 0x41] {
            assert_eq!(Header::parse(&[kind; 60]), None, "kind {kind:#x}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_parses_without_panic(frame in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Some(header) = Header::parse(&frame) {
                prop_assert_eq!(Header::parse(&header.frame(&[])), Some(header));
            }
        }
    }

    #[test]
    fn golden_headers() {
        for (name, payload) in [
            ("ike", outer(PortKind::Ike, "198.51.100.7:500", "192.0.2.1")),
            ("nat-t", outer(PortKind::NatT, "[2001:db8::7]:4500", "2001:db8::1")),
            ("esp", outer(PortKind::Esp, "198.51.100.7:0", "192.0.2.1")),
            ("inner", RelayPayload::Inner),
            ("path-mtu", RelayPayload::PathMtu),
        ] {
            let header = Header { payload, hops: HOPS_MAX, tos: 0xb8, segment: Segment(7), epoch: Epoch(3) };
            let old = golden::same(&format!("relay/{name}.v1.bin"), &header.frame(&[]));
            assert_eq!(Header::parse(&old), Some(header), "{name}");
        }
    }
}
