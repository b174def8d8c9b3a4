//! Parses ICMP "too big" errors about outbound ESP packets: ICMP type 3 code 4 (RFC 1191), ICMPv6 type 2 (RFC 4443,
//! 3.2).
//!
//! ```text
//!   ICMP header with the MTU | the packet that was too big: IP header, then SPI and number, or the UDP header
//! ```
//!
//! These errors are unauthenticated (RFC 4301, 8.2.1). One is honored only if it quotes a packet that this node could
//! have sent, and it can only lower the MTU, never below the protocol minimum.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::flow::{IPV4_HEADER, IPV6_HEADER, protocol};
use super::pmtu::{IPV4_MTU_MIN, IPV6_MTU_MIN};
use crate::spec::PORT_NAT_T;
use crate::types::ChildSpi;

const ICMP_HEADER: usize = 8;

/// A reported path MTU, including outer headers, with the fields that identify the SA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooBig {
    pub mtu: usize,
    /// The source and destination addresses of the quoted packet.
    pub local: IpAddr,
    pub peer: IpAddr,
    pub quoted: QuotedHeader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotedHeader {
    /// Protocol 50 with this outbound SPI.
    Esp(ChildSpi),
    /// UDP from local port 4500 to this peer port.
    Udp(u16),
}

impl TooBig {
    /// Parses an ICMPv4 message, starting at its ICMP header. Returns `None` for any other message.
    //= CL-38
    pub fn of_ipv4(icmp: &[u8]) -> Option<TooBig> {
        let (head, quoted) = icmp.split_at_checked(ICMP_HEADER)?;
        if head[..2] != [3, 4] || quoted.first()? >> 4 != 4 {
            return None;
        }
        let header = usize::from(quoted[0] & 15) * 4;
        let (ip, rest) = quoted.split_at_checked(header.max(IPV4_HEADER))?;
        let address = |at: usize| IpAddr::V4(Ipv4Addr::new(ip[at], ip[at + 1], ip[at + 2], ip[at + 3]));
        let mtu = usize::from(u16::from_be_bytes([head[6], head[7]])).max(IPV4_MTU_MIN);
        Some(TooBig { mtu, local: address(12), peer: address(16), quoted: QuotedHeader::of(ip[9], rest)? })
    }

    /// Like `of_ipv4`, for ICMPv6.
    //= CL-38
    pub fn of_ipv6(icmp: &[u8]) -> Option<TooBig> {
        let (head, quoted) = icmp.split_at_checked(ICMP_HEADER)?;
        if head[..2] != [2, 0] || quoted.first()? >> 4 != 6 {
            return None;
        }
        let (ip, rest) = quoted.split_at_checked(IPV6_HEADER)?;
        let address = |at: usize| {
            let octets: [u8; 16] = ip[at..at + 16].try_into().ok()?;
            Some(IpAddr::V6(Ipv6Addr::from(octets)))
        };
        let mtu = u32::from_be_bytes([head[4], head[5], head[6], head[7]]) as usize;
        let (local, peer) = (address(8)?, address(24)?);
        let quoted = match (ip[6], rest) {
            // The first fragment: offset 0, and more follow (RFC 8200, 4.5).
            (protocol::FRAGMENT, [next, _, 0, 1, _, _, _, _, payload @ ..]) => {
                QuotedHeader::of(*next, payload)?
            }
            (next, _) => QuotedHeader::of(next, rest)?,
        };
        Some(TooBig { mtu: mtu.max(IPV6_MTU_MIN), local, peer, quoted })
    }
}

impl QuotedHeader {
    fn of(next: u8, quoted: &[u8]) -> Option<QuotedHeader> {
        let [a, b, c, d] = *quoted.first_chunk()?;
        match next {
            protocol::ESP => Some(QuotedHeader::Esp(ChildSpi(u32::from_be_bytes([a, b, c, d])))),
            protocol::UDP if u16::from_be_bytes([a, b]) == PORT_NAT_T => {
                Some(QuotedHeader::Udp(u16::from_be_bytes([c, d])))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::esp::samples::{ipv4, ipv6};

    const ESP: [u8; 8] = [7, 1, 2, 3, 0, 0, 0, 9];
    const UDP: [u8; 8] = [0x11, 0x94, 0xf0, 0x00, 0, 0, 0, 0];

    fn icmp4(mtu: u16, quoted: &[u8]) -> Vec<u8> {
        [&[3, 4, 0, 0, 0, 0][..], &mtu.to_be_bytes(), quoted].concat()
    }

    fn icmp6(mtu: u32, quoted: &[u8]) -> Vec<u8> {
        [&[2, 0, 0, 0][..], &mtu.to_be_bytes(), quoted].concat()
    }

    //= test CL-38
    #[test]
    fn too_big_errors_are_parsed() {
        let v4 = |next, payload: &[u8]| ipv4("192.0.2.1", "198.51.100.9", next, payload);
        let v6 = |next, payload: &[u8]| ipv6("2001:db8::1", "2001:db8::9", next, payload);
        let esp = Some((1_400, QuotedHeader::Esp(ChildSpi(0x0701_0203))));
        for (message, expected) in [
            (icmp4(1_400, &v4(protocol::ESP, &ESP)), esp),
            (icmp4(1_400, &v4(protocol::UDP, &UDP)), Some((1_400, QuotedHeader::Udp(0xf000)))),
            (icmp4(0, &v4(protocol::ESP, &ESP)), Some((576, QuotedHeader::Esp(ChildSpi(0x0701_0203))))),
            (icmp4(1_400, &v4(protocol::UDP, &[0x11, 0x93, 1, 1, 0, 0, 0, 0])), None),
            (icmp4(1_400, &v4(protocol::TCP, &UDP)), None),
            (icmp4(1_400, &v6(protocol::ESP, &ESP)), None),
            ([&[3, 3][..], &icmp4(1_400, &v4(protocol::ESP, &ESP))[2..]].concat(), None),
        ] {
            let found = TooBig::of_ipv4(&message);
            assert_eq!(found.map(|found| (found.mtu, found.quoted)), expected);
            assert!(
                found.is_none_or(|it| (it.local, it.peer)
                    == ("192.0.2.1".parse().unwrap(), "198.51.100.9".parse().unwrap()))
            );
        }
        for (message, expected) in [
            (icmp6(1_400, &v6(protocol::ESP, &ESP)), esp),
            (icmp6(100, &v6(protocol::UDP, &UDP)), Some((1_280, QuotedHeader::Udp(0xf000)))),
            (icmp6(1_400, &v6(protocol::FRAGMENT, &[[50, 0, 0, 1, 0, 0, 0, 7], ESP].concat())), esp),
            (icmp6(1_400, &v6(protocol::FRAGMENT, &[[50, 0, 0, 9, 0, 0, 0, 7], ESP].concat())), None),
            (icmp6(1_400, &v4(protocol::ESP, &ESP)), None),
        ] {
            let found = TooBig::of_ipv6(&message);
            assert_eq!(found.map(|found| (found.mtu, found.quoted)), expected);
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_parses_without_panic(octets in prop::collection::vec(any::<u8>(), 0..80), six: bool) {
            let head = if six { [2, 0] } else { [3, 4] };
            let octets = [&head[..], &octets].concat();
            let _ = (TooBig::of_ipv4(&octets), TooBig::of_ipv6(&octets));
        }
    }
}
