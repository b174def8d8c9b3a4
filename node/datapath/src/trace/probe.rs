//! Builds the packets of `pontoon trace`, and recognises the replies to them.
//!
//! A random token is the sequence number of a SYN, or the identifier and sequence number of an echo request. Every reply
//! repeats it, and an ICMP error quotes it. Its low half is also in the IP header, where NAT leaves it as it is. The data of an
//! echo request repeats the number that a SYN-ACK would acknowledge, so that each fragment of the reply begins with it.

use std::net::IpAddr;

use ipsec::esp::flow::{IPV4_HEADER, IPV6_HEADER, Ports, protocol};
use ipsec::esp::{Flow, IcmpError, checksum};

const ICMP_HEADER: usize = 8;
const HOP_LIMIT: u8 = 64;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// An echo request or a TCP SYN. Both addresses are of one family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The source and destination ports of a SYN.
    pub ports: Option<[u16; 2]>,
    pub token: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// An echo reply or a SYN-ACK.
    Answer,
    Reset,
    /// An ICMP error, with its type and code.
    Error {
        from: IpAddr,
        kind: u8,
        code: u8,
    },
}

impl Probe {
    /// Returns the probe. An echo request is padded to `len` bytes.
    pub fn request(&self, len: usize) -> Vec<u8> {
        match self.ports {
            Some(ports) => self.segment(ports, [self.token, 0], SYN),
            None => self.echo([8, 128], len),
        }
    }

    /// Returns the packet that ends the connection which a SYN has opened.
    pub fn reset(&self) -> Option<Vec<u8>> {
        Some(self.segment(self.ports?, [self.successor(), 0], RST))
    }

    /// Returns what a host answers.
    pub fn answer(&self) -> Vec<u8> {
        let back = Probe { source: self.destination, destination: self.source, ..*self };
        match self.ports {
            Some([from, to]) => back.segment([to, from], [0, self.successor()], SYN | ACK),
            None => back.echo([0, 129], 0),
        }
    }

    /// Returns `None` for a packet that is no reply to this probe.
    pub fn reply_in(&self, packet: &[u8]) -> Option<Reply> {
        let flow = Flow::of(packet).ok().filter(|it| it.destination == self.source)?;
        let payload = payload(packet)?;
        if let Some(IcmpError { reply }) = IcmpError::of(packet, &flow) {
            let quoted = self::payload(payload.get(ICMP_HEADER..)?)?;
            let reset = self.ports.map(|_| self.successor());
            let is_own = reply.source == self.destination
                && [Some(self.token), reset].contains(&Some(word(quoted, 4)?));
            return is_own.then(|| Reply::Error { from: flow.source, kind: payload[0], code: payload[1] });
        }
        if flow.source != self.destination || flow.protocol != self.protocol() {
            return None;
        }
        if flow.ports == Ports::Hidden {
            let start = payload.get(..4).unwrap_or(payload);
            let is_own = self.ports.is_none() && self.successor().to_be_bytes().starts_with(start);
            return is_own.then_some(Reply::Answer);
        }
        let Some([from, to]) = self.ports else {
            return (matches!(payload.first()?, 0 | 129) && word(payload, 4)? == self.token)
                .then_some(Reply::Answer);
        };
        let is_own = flow.ports == Ports::Visible { source: to, destination: from }
            && word(payload, 8)? == self.successor();
        match payload.get(13)? & (SYN | RST) {
            SYN if is_own => Some(Reply::Answer),
            RST if is_own => Some(Reply::Reset),
            _ => None,
        }
    }

    /// Returns the number at the offset 8 of a reply's payload, by which `node_io::sighting` finds it.
    pub fn successor(&self) -> u32 {
        self.token.wrapping_add(1)
    }

    /// Returns the number by which `node_io::sighting` finds the probe.
    pub fn mark(&self) -> u16 {
        self.token as u16
    }

    pub fn protocol(&self) -> u8 {
        match (self.ports, self.source) {
            (Some(_), _) => protocol::TCP,
            (None, IpAddr::V4(_)) => protocol::ICMP,
            (None, IpAddr::V6(_)) => protocol::ICMPV6,
        }
    }

    fn segment(&self, ports: [u16; 2], numbers: [u32; 2], flags: u8) -> Vec<u8> {
        let (ports, numbers) = (ports.map(u16::to_be_bytes), numbers.map(u32::to_be_bytes));
        let rest = [5 << 4, flags, 0xff, 0xff, 0, 0, 0, 0];
        self.packet([ports.as_flattened(), numbers.as_flattened(), &rest].concat(), 16)
    }

    /// `kinds` are the types in ICMP and in ICMPv6.
    fn echo(&self, kinds: [u8; 2], len: usize) -> Vec<u8> {
        let (kind, header) =
            if self.source.is_ipv4() { (kinds[0], IPV4_HEADER) } else { (kinds[1], IPV6_HEADER) };
        let mut message = [[kind, 0, 0, 0], self.token.to_be_bytes()].concat();
        let data = self.successor().to_be_bytes();
        message.extend(data.iter().cycle().take(len.saturating_sub(header + ICMP_HEADER).max(data.len())));
        self.packet(message, 2)
    }

    /// Adds the IP header, with DF, and the checksum at `sum_at` in `payload`.
    fn packet(&self, mut payload: Vec<u8>, sum_at: usize) -> Vec<u8> {
        let addresses = [self.source, self.destination].map(|ip| match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        });
        let (addresses, next, mark) = (addresses.concat(), self.protocol(), self.mark().to_be_bytes());
        let len = payload.len() as u16;
        let pseudo_header = [&addresses[..], &[0, next], &len.to_be_bytes()].concat();
        let covered = if next == protocol::ICMP { 0 } else { checksum::sum(&pseudo_header) };
        let sum = !checksum::fold(covered + checksum::sum(&payload));
        payload[sum_at..sum_at + 2].copy_from_slice(&sum.to_be_bytes());
        if self.source.is_ipv6() {
            return [&[0x60, 0], &mark, &len.to_be_bytes(), &[next, HOP_LIMIT], &addresses[..], &payload]
                .concat();
        }
        let total = (len + IPV4_HEADER as u16).to_be_bytes();
        let mut header =
            [&[0x45, 0], &total, &mark, &[0x40, 0, HOP_LIMIT, next, 0, 0][..], &addresses].concat();
        let sum = checksum::of(&header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        [header, payload].concat()
    }
}

/// Returns what follows the IP header. No reply has IPv6 extension headers, except that of a fragment.
fn payload(packet: &[u8]) -> Option<&[u8]> {
    let header = match packet.first()? >> 4 {
        4 => usize::from(packet[0] & 15) * 4,
        _ if *packet.get(6)? == protocol::FRAGMENT => IPV6_HEADER + 8,
        _ => IPV6_HEADER,
    };
    packet.get(header..)
}

fn word(octets: &[u8], at: usize) -> Option<u32> {
    octets.get(at..)?.first_chunk().copied().map(u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packets_with_the_token_are_replies() {
        for [source, destination] in [["10.99.0.7", "10.10.0.9"], ["fd00:99::7", "fd00:10::9"]] {
            for ports in [None, Some([50_000, 443])] {
                let [source, destination] = [source, destination].map(|it| it.parse().unwrap());
                let probe = Probe { source, destination, ports, token: u32::MAX };
                assert_eq!(probe.reply_in(&probe.answer()), Some(Reply::Answer));
                let other = Probe { token: 7, ..probe };
                for packet in [other.answer(), probe.request(0), probe.answer()[..24].to_vec()] {
                    assert_eq!(probe.reply_in(&packet), None);
                }

                let kind = if source.is_ipv4() { 3 } else { 1 };
                let router = Probe { source: destination, destination: source, ports: None, token: 0 };
                let error =
                    |about: Vec<u8>| router.packet([&[kind, 1, 0, 0, 0, 0, 0, 0], &about[..]].concat(), 2);
                for sent in [probe.request(0)].into_iter().chain(probe.reset()) {
                    let reply = Reply::Error { from: destination, kind, code: 1 };
                    assert_eq!(probe.reply_in(&error(sent)), Some(reply));
                }
                assert_eq!(probe.reply_in(&error(other.request(0))), None);
            }
        }
    }

    #[test]
    fn later_fragments_of_a_reply_are_replies() {
        let [source, destination] = ["10.99.0.7", "10.10.0.9"].map(|it| it.parse().unwrap());
        let probe = Probe { source, destination, ports: None, token: 0x1234_5678 };
        let fragment = |token| {
            let host = Probe { source: destination, destination: source, ports: None, token };
            let mut packet = host.echo([0, 129], 1_400);
            packet.drain(IPV4_HEADER..IPV4_HEADER + 1_000);
            packet[6..8].copy_from_slice(&125_u16.to_be_bytes());
            packet
        };
        assert_eq!(probe.reply_in(&fragment(probe.token)), Some(Reply::Answer));
        assert_eq!(probe.reply_in(&fragment(7)), None);
    }
}
