//! Builds inner UDP packets, without checksums.

use std::net::{IpAddr, SocketAddr};

pub const UDP: u8 = 17;

/// The part of its datagram that a packet carries. A fragment has the datagram's identification.
#[derive(Clone, Copy)]
pub enum Part {
    Whole,
    First(u16),
    Last(u16),
}

/// Returns `None` if the addresses are of different families. An IPv6 packet is always whole.
pub fn udp(from: SocketAddr, to: SocketAddr, part: Part) -> Option<Vec<u8>> {
    let payload = [from.port(), to.port(), 8, 0].map(u16::to_be_bytes).concat();
    let header = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let (identification, flags_and_offset) = match part {
                Part::Whole => (0, 0),
                Part::First(identification) => (identification, 0x2000),
                Part::Last(identification) => (identification, 1),
            };
            let fields = [0x4500, 28, identification, flags_and_offset].map(u16::to_be_bytes).concat();
            [&fields[..], &[64, UDP, 0, 0], &from.octets(), &to.octets()].concat()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            [&[0x60, 0, 0, 0, 0, 8, UDP, 64][..], &from.octets(), &to.octets()].concat()
        }
        _ => return None,
    };
    Some([header, payload].concat())
}
