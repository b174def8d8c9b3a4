//! Rebuilds the IP and UDP headers of a captured packet, which the kernel adds and removes outside the workers.
//!
//! Addresses, ports, protocol and TOS are the real ones. The other fields have fixed values.

use std::net::{IpAddr, Ipv6Addr};

use ipsec::esp::checksum;
use ipsec::record::Side;
use node_datapath::PortKind;
use node_datapath::tap::Envelope;

const HOP_LIMIT: u8 = 64;
const UDP: u8 = 17;
const ESP: u8 = 50;
const UDP_HEADER_LEN: usize = 8;
const IPV4_HEADER_LEN: usize = 20;

/// Returns the IP packet with this UDP payload or ESP packet.
pub(super) fn wrap(envelope: &Envelope, payload: &[u8]) -> Vec<u8> {
    let Envelope { sender, carries, local, peer, tos } = *envelope;
    let (from, to) = if sender == Side::Us { (local, peer) } else { (peer, local) };
    let (protocol, len) =
        if carries == PortKind::Esp { (ESP, payload.len()) } else { (UDP, UDP_HEADER_LEN + payload.len()) };
    let (mut packet, addresses) = match (from.ip().to_canonical(), to.ip().to_canonical()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let [high, low] = ((IPV4_HEADER_LEN + len) as u16).to_be_bytes();
            let mut header = vec![0x45, tos, high, low, 0, 0, 0, 0, HOP_LIMIT, protocol, 0, 0];
            let addresses = [from.octets(), to.octets()].concat();
            header.extend(&addresses);
            let sum = checksum::of(&header);
            header[10..12].copy_from_slice(&sum.to_be_bytes());
            (header, addresses)
        }
        (from, to) => {
            let [high, low] = (len as u16).to_be_bytes();
            let mut header = vec![0x60 | (tos >> 4), tos << 4, 0, 0, high, low, protocol, HOP_LIMIT];
            let addresses = [as_ipv6(from).octets(), as_ipv6(to).octets()].concat();
            header.extend(&addresses);
            (header, addresses)
        }
    };
    if protocol == UDP {
        let header = [from.port(), to.port(), len as u16].map(u16::to_be_bytes).concat();
        let pseudo_header = checksum::sum(&addresses) + u32::from(UDP) + len as u32;
        let sum = !checksum::fold(pseudo_header + checksum::sum(&header) + checksum::sum(payload));
        packet.extend(header);
        // Zero would mean that there is no checksum (RFC 768).
        packet.extend((if sum == 0 { u16::MAX } else { sum }).to_be_bytes());
    }
    packet.extend_from_slice(payload);
    packet
}

fn as_ipv6(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}
