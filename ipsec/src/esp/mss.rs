//! MSS clamping: lowers the maximum segment size that a TCP SYN announces (RFC 9293, 3.7.1), so that the other end
//! sends segments that fit the tunnel even if it receives no ICMP error.

use super::checksum;
use super::flow::{IPV4_HEADER, IPV6_HEADER, protocol};

const TCP_HEADER: usize = 20;
const CHECKSUM_AT: usize = 16;
const SYN: u8 = 0x02;

const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
/// TCP-AO (RFC 5925) authenticates the options, so a change would break the connection.
const OPTION_AUTHENTICATION: u8 = 29;

/// The change that one SYN needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clamp {
    /// The offsets in the packet of the TCP header and of the option's value.
    tcp: usize,
    value: usize,
    mss: u16,
}

impl Clamp {
    /// Returns the change if `packet` is a SYN whose MSS exceeds what fits inner packets of `mtu` bytes.
    #[inline]
    pub fn of(packet: &[u8], mtu: usize) -> Option<Clamp> {
        let ip: &[u8; IPV4_HEADER] = packet.first_chunk()?;
        let is_first_fragment = u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff == 0;
        let (tcp, fixed) = match ip[0] >> 4 {
            4 if ip[9] == protocol::TCP && is_first_fragment => (usize::from(ip[0] & 15) * 4, IPV4_HEADER),
            6 if ip[6] == protocol::TCP => (IPV6_HEADER, IPV6_HEADER),
            _ => return None,
        };
        let header: &[u8; TCP_HEADER] = packet.get(tcp..)?.first_chunk()?;
        if header[13] & SYN == 0 {
            return None;
        }
        let mss = u16::try_from(mtu.checked_sub(fixed + TCP_HEADER)?).ok()?;
        let end = tcp + usize::from(header[12] >> 4) * 4;
        let (mut options, mut value) = (packet.get(tcp + TCP_HEADER..end)?, None);
        loop {
            let len = match *options {
                [] | [OPTION_END, ..] => return value.map(|value| Clamp { tcp, value, mss }),
                [OPTION_NOP, ..] => 1,
                [OPTION_AUTHENTICATION, ..] => return None,
                [OPTION_MSS, 4, high, low, ..] if u16::from_be_bytes([high, low]) > mss => {
                    value = Some(end - options.len() + 2);
                    4
                }
                [_, len @ 2..=u8::MAX, ..] => usize::from(len),
                _ => return None,
            };
            options = options.get(len..)?;
        }
    }

    /// Changes the packet for which this was computed, or a copy of it.
    pub fn apply(self, packet: &mut [u8]) {
        let word = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
        // A value at an odd offset adds to the checksum with its bytes swapped (RFC 1071, 2).
        let summed = |value: u16| if self.value.is_multiple_of(2) { value } else { value.swap_bytes() };
        let at = self.tcp + CHECKSUM_AT;
        let sum = checksum::update(word(at), summed(word(self.value)), summed(self.mss));
        packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        packet[self.value..self.value + 2].copy_from_slice(&self.mss.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::esp::samples::{ipv4, ipv6};

    /// Builds a segment whose checksum is valid for an empty pseudo-header.
    fn segment(six: bool, flags: u8, options: &[u8]) -> Vec<u8> {
        let mut tcp = [&[7; TCP_HEADER][..], options].concat();
        (tcp[12], tcp[13], tcp[16], tcp[17]) = ((tcp.len() as u8 / 4) << 4, flags, 0, 0);
        let sum = checksum::of(&tcp);
        tcp[16..18].copy_from_slice(&sum.to_be_bytes());
        if six {
            ipv6("::1", "::2", protocol::TCP, &tcp)
        } else {
            ipv4("10.0.0.1", "10.0.0.2", protocol::TCP, &tcp)
        }
    }

    #[test]
    fn excessive_mss_is_lowered_with_valid_checksum() {
        for (six, mss) in [(false, 1_160_u16), (true, 1_140)] {
            for (before, after) in [(&[][..], &[4, 2, 0, 0][..]), (&[1], &[3, 3, 7]), (&[3, 3, 7], &[0])] {
                let options = |mss: u16| [before, &[OPTION_MSS, 4], &mss.to_be_bytes(), after].concat();
                let mut packet = segment(six, SYN | 0x10, &options(1_460));
                Clamp::of(&packet, 1_200).unwrap().apply(&mut packet);
                assert_eq!(packet, segment(six, SYN | 0x10, &options(mss)));
            }
        }
    }

    #[test]
    fn other_segments_stay_unchanged() {
        for (flags, options, why) in [
            (0x10, &[2, 4, 5, 180][..], "no SYN"),
            (SYN, &[2, 4, 2, 24], "small enough"),
            (SYN, &[], "no option"),
            (SYN, &[0, 0, 0, 0, 2, 4, 5, 180], "behind the end of the list"),
            (SYN, &[8, 0, 1, 1, 2, 4, 5, 180], "an option without length"),
            (SYN, &[1, 2, 4, 5], "truncated"),
            (SYN, &[2, 4, 5, 180, 29, 4, 1, 1], "authenticated"),
        ] {
            assert_eq!(Clamp::of(&segment(false, flags, options), 1_200), None, "{why}");
        }
    }

    proptest! {
        #[test]
        fn clamping_keeps_any_checksum(options in prop::collection::vec(0..6_u8, 12), six: bool, cut in 0..8_usize) {
            let mut packet = segment(six, SYN, &options);
            packet.truncate(packet.len() - cut);
            let before = checksum::of(&packet);
            if let Some(clamp) = Clamp::of(&packet, 576) {
                clamp.apply(&mut packet);
            }
            prop_assert_eq!(checksum::of(&packet), before);
        }
    }
}
