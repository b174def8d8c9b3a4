//! Parses capture files (libpcap's classic format, as tcpdump writes it) for the checkers.
//!
//! Independent of the code under test. It handles only Ethernet, IPv4, IPv6, UDP ports 500 and 4500, and protocol 50. A
//! truncated last packet is tolerated, since tcpdump may be killed.

use std::fs::File;
use std::io::{BufReader, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

/// A captured packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// Microseconds since 1970.
    pub at_us: u64,
    /// As in `Frame`.
    pub queued_ms: u16,
    pub source: IpAddr,
    pub destination: IpAddr,
    pub payload: Payload,
    /// The ingress interface index in a capture of several devices, otherwise 0.
    pub via: u32,
}

impl Packet {
    /// Returns the earliest time at which the packet may have been sent. Only this proves that it was sent too late.
    pub fn earliest_us(&self) -> u64 {
        self.at_us.saturating_sub(1_000 * u64::from(self.queued_ms))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Payload {
    /// An IKE message without its non-ESP marker.
    Ike(Vec<u8>),
    /// An ESP packet starting at its SPI, whether or not it was in UDP.
    Esp(Vec<u8>),
    Keepalive,
    /// Any other protocol over IP, by number.
    Other(u8),
}

/// Reads a whole file, skipping non-IP packets.
pub fn read(path: &Path) -> Result<Vec<Packet>> {
    let mut packets = Vec::new();
    for_each(path, |packet| {
        packets.push(packet);
        Ok(())
    })?;
    Ok(packets)
}

/// Calls `use_packet` for each packet, for files too large to hold in memory.
pub fn for_each(path: &Path, mut use_packet: impl FnMut(Packet) -> Result) -> Result {
    for_each_frame(path, |frame| packet(&frame).map_or(Ok(()), &mut use_packet))
}

/// A raw IP packet, possibly truncated by the capture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub at_us: u64,
    /// The longest time for which the frame may have waited for its timestamp. Zero in the kernel's captures.
    pub queued_ms: u16,
    pub via: u32,
    pub ip: &'a [u8],
    /// Whether the packet was captured in full.
    pub whole: bool,
}

/// Calls `use_frame` for each IP packet.
pub fn for_each_frame(path: &Path, mut use_frame: impl FnMut(Frame<'_>) -> Result) -> Result {
    let file = File::open(path).context(path.display())?;
    let mut reader = BufReader::with_capacity(1 << 20, file);
    let mut head = [0; 24];
    reader.read_exact(&mut head).context("capture header")?;
    let magic = u32_at(&head, 0);
    ensure!(magic == 0xa1b2_c3d4 || magic == 0xa1b2_3c4d, "unsupported capture format: magic {magic:08x}");
    let fraction_per_us = if magic == 0xa1b2_3c4d { 1000 } else { 1 };
    let link = u32_at(&head, 20);
    let mut frame = Vec::new();
    loop {
        let mut head = [0; 16];
        if reader.read_exact(&mut head).is_err() {
            return Ok(());
        }
        let at_us = u64::from(u32_at(&head, 0)) * 1_000_000 + u64::from(u32_at(&head, 4) / fraction_per_us);
        let (kept, length) = (u32_at(&head, 8), u32_at(&head, 12));
        ensure!(kept <= 1 << 18, "captured packet too large: {kept} octets");
        frame.resize(kept as usize, 0);
        if reader.read_exact(&mut frame).is_err() {
            return Ok(());
        }
        if let Some((via, ip)) = ip_of(link, &frame)? {
            // The userspace switch writes this into a reserved field.
            let queued_ms = field(&frame, 2).filter(|_| link == LINK_SLL2).map_or(0, u16::from_be_bytes);
            use_frame(Frame { at_us, queued_ms, via, ip, whole: kept == length })?;
        }
    }
}

/// Returns a frame's interface index and IP packet, or `None` for another protocol.
fn ip_of(link: u32, frame: &[u8]) -> Result<Option<(u32, &[u8])>> {
    let (via, protocol, head) = match link {
        LINK_ETHERNET => (0, frame.get(12..14), 14),
        LINK_SLL2 => (field(frame, 4).map_or(0, u32::from_be_bytes), frame.get(..2), 20),
        LINK_RAW => return Ok(Some((0, frame))),
        other => return Err(format!("link type {other}").into()),
    };
    let is_ip = matches!(protocol, Some([0x08, 0x00] | [0x86, 0xdd]));
    Ok(frame.get(head..).filter(|_| is_ip).map(|ip| (via, ip)))
}

/// Returns the `N` octets at offset `at`.
fn field<const N: usize>(octets: &[u8], at: usize) -> Option<[u8; N]> {
    octets.get(at..)?.first_chunk().copied()
}

const LINK_ETHERNET: u32 = 1;
const LINK_RAW: u32 = 101;
/// tcpdump's link type for all devices: a 20-octet header with the protocol and the interface index.
const LINK_SLL2: u32 = 276;

fn u32_at(octets: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([octets[at], octets[at + 1], octets[at + 2], octets[at + 3]])
}

/// Parses an IP packet. Non-initial fragments count as `Other` of their protocol.
pub(crate) fn packet(frame: &Frame<'_>) -> Option<Packet> {
    let Frame { at_us, queued_ms, via, ip, whole } = *frame;
    // A truncated packet is shorter than its length field.
    let until = |end: usize| if whole { end } else { end.min(ip.len()) };
    let (source, destination, protocol, payload) = match ip.first()? >> 4 {
        4 => {
            let header = usize::from(ip[0] & 15) * 4;
            let length = usize::from(u16::from_be_bytes(field(ip, 2)?));
            let later_fragment = u16::from_be_bytes(field(ip, 6)?) & 0x1fff != 0;
            let source = Ipv4Addr::from(<[u8; 4]>::try_from(ip.get(12..16)?).ok()?);
            let destination = Ipv4Addr::from(<[u8; 4]>::try_from(ip.get(16..20)?).ok()?);
            let payload = if later_fragment { &[] } else { ip.get(header..until(length))? };
            (IpAddr::V4(source), IpAddr::V4(destination), ip[9], payload)
        }
        6 => {
            let length = usize::from(u16::from_be_bytes(field(ip, 4)?));
            let source = Ipv6Addr::from(<[u8; 16]>::try_from(ip.get(8..24)?).ok()?);
            let destination = Ipv6Addr::from(<[u8; 16]>::try_from(ip.get(24..40)?).ok()?);
            (IpAddr::V6(source), IpAddr::V6(destination), ip[6], ip.get(40..until(40 + length))?)
        }
        _ => return None,
    };
    let what = match protocol {
        50 if payload.len() >= 8 => Payload::Esp(payload.to_vec()),
        17 => udp(payload).unwrap_or(Payload::Other(17)),
        other => Payload::Other(other),
    };
    Some(Packet { at_us, queued_ms, source, destination, payload: what, via })
}

/// RFC 3948, 2: after the UDP header of port 4500 four zero octets mark IKE; anything else is ESP.
fn udp(datagram: &[u8]) -> Option<Payload> {
    let port = |at: usize| Some(u16::from_be_bytes(field(datagram, at)?));
    let ports = [port(0)?, port(2)?];
    let body = datagram.get(8..)?;
    if ports.contains(&4500) {
        return match body {
            [0xff] => Some(Payload::Keepalive),
            [0, 0, 0, 0, ike @ ..] if ike.len() >= 28 => Some(Payload::Ike(ike.to_vec())),
            [0, 0, 0, 0, ..] => None,
            esp if esp.len() >= 8 => Some(Payload::Esp(esp.to_vec())),
            _ => None,
        };
    }
    (ports.contains(&500) && body.len() >= 28).then(|| Payload::Ike(body.to_vec()))
}

/// The header of an IKE message (RFC 7296, 3.1), and the start of its encrypted payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IkeHeader {
    pub spi_i: u64,
    pub spi_r: u64,
    pub exchange: u8,
    pub from_initiator: bool,
    pub is_response: bool,
    pub message_id: u32,
    /// The first eight octets of the encrypted payload: all or part of its IV.
    pub iv: Option<u64>,
    /// The number of an encrypted fragment (RFC 7383), otherwise 0.
    pub fragment: u16,
}

pub const IKE_SA_INIT: u8 = 34;
pub const IKE_AUTH: u8 = 35;
pub const IKE_INTERMEDIATE: u8 = 43;

impl IkeHeader {
    pub fn read(message: &[u8]) -> Option<IkeHeader> {
        let u64_at = |at: usize| Some(u64::from_be_bytes(message.get(at..at + 8)?.try_into().ok()?));
        let flags = *message.get(19)?;
        let (mut next, mut at) = (message[16], 28);
        let (mut iv, mut fragment) = (None, 0);
        while next != 0 {
            let body = at + 4;
            match next {
                46 => {
                    iv = u64_at(body);
                    break;
                }
                53 => {
                    fragment = u16::from_be_bytes(field(message, body)?);
                    iv = u64_at(body + 4);
                    break;
                }
                _ => {}
            }
            let length = usize::from(u16::from_be_bytes(field(message, at + 2)?));
            if length < 4 {
                return None;
            }
            next = *message.get(at)?;
            at += length;
        }
        Some(IkeHeader {
            spi_i: u64_at(0)?,
            spi_r: u64_at(8)?,
            exchange: message[18],
            from_initiator: flags & 0x08 != 0,
            is_response: flags & 0x20 != 0,
            message_id: u32::from_be_bytes(message.get(20..24)?.try_into().ok()?),
            iv,
            fragment,
        })
    }
}

/// Returns the SPI and the sequence number of an ESP packet.
pub fn esp_header(esp: &[u8]) -> Option<(u32, u32)> {
    let word = |at: usize| Some(u32::from_be_bytes(esp.get(at..at + 4)?.try_into().ok()?));
    Some((word(0)?, word(4)?))
}

/// The cleartext fields of an ESP packet with an AEAD suite.
pub(crate) struct AeadHeader {
    pub spi: u32,
    pub seq: u32,
    /// The upper 24 bits of the IV.
    pub epoch: u32,
}

/// Returns the ESP packets sent from `us`, read as packets of an AEAD suite.
pub(crate) fn sent_aead(packets: &[Packet], us: IpAddr) -> impl Iterator<Item = (&Packet, AeadHeader)> {
    packets.iter().filter(move |packet| packet.source == us).filter_map(|packet| {
        let Payload::Esp(esp) = &packet.payload else { return None };
        let ((spi, seq), [high, middle, low]) = (esp_header(esp)?, field::<3>(esp, 8)?);
        Some((packet, AeadHeader { spi, seq, epoch: u32::from_be_bytes([0, high, middle, low]) }))
    })
}

#[cfg(test)]
pub mod made {
    //! Packets for the tests of the checkers.
    use super::*;
    use crate::i2_within_blocks::Grant;

    pub const US: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));
    pub const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 10));

    pub fn esp(at_us: u64, spi: u32, seq: u32, iv: u64, body: &[u8]) -> Packet {
        let head = [spi.to_be_bytes(), seq.to_be_bytes()].concat();
        let esp = [head, iv.to_be_bytes().to_vec(), body.to_vec()].concat();
        Packet { at_us, queued_ms: 0, source: US, destination: PEER, payload: Payload::Esp(esp), via: 0 }
    }

    pub fn sent(epoch: u64, seq: u32) -> Packet {
        esp(1, 256, seq, epoch << 40 | u64::from(seq), b"x")
    }

    pub fn grant(epoch: u32, first: u64, last: u64) -> Grant {
        Grant { spi: 256, epoch, first, last, at_us: 1 }
    }

    pub fn ike(at_us: u64, exchange: u8, flags: u8, message_id: u32, iv: u64, body: &[u8]) -> Packet {
        let sk_length = (4 + 8 + body.len()) as u16;
        let mut message = [7u64.to_be_bytes(), 9u64.to_be_bytes()].concat();
        message.extend([46, 0x20, exchange, flags]);
        message.extend(message_id.to_be_bytes());
        message.extend((28 + u32::from(sk_length)).to_be_bytes());
        message.extend([0, 0]);
        message.extend(sk_length.to_be_bytes());
        message.extend(iv.to_be_bytes());
        message.extend(body);
        Packet { at_us, queued_ms: 0, source: US, destination: PEER, payload: Payload::Ike(message), via: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn through_file(link: u32, frames: &[Vec<u8>]) -> Vec<Packet> {
        let mut octets = [0xa1b2_c3d4u32, 0x0004_0002, 0, 0, 262_144, link].map(u32::to_le_bytes).concat();
        for (number, frame) in frames.iter().enumerate() {
            for word in [number as u32, 5, frame.len() as u32, frame.len() as u32] {
                octets.extend(word.to_le_bytes());
            }
            octets.extend(frame);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), octets).unwrap();
        read(file.path()).unwrap()
    }

    fn ipv4_udp(port: u16, body: &[u8]) -> Vec<u8> {
        let udp = [&port.to_be_bytes()[..], &port.to_be_bytes(), &[0, 0, 0, 0], body].concat();
        let length = (20 + udp.len()) as u16;
        let mut ip = vec![0x45, 0];
        ip.extend(length.to_be_bytes());
        ip.extend([0, 0, 0, 0, 64, 17, 0, 0, 198, 51, 100, 1, 198, 51, 100, 10]);
        ip.extend(udp);
        ip
    }

    #[test]
    fn finds_ike_esp_and_keepalives() {
        let ike = match made::ike(0, IKE_AUTH, 0x20, 1, 3, &[1; 20]).payload {
            Payload::Ike(message) => message,
            other => panic!("{other:?}"),
        };
        let marked = [&[0; 4][..], &ike].concat();
        let esp = [[0, 0, 1, 0], [0, 0, 0, 5], [9; 4]].concat();
        let frames =
            [ipv4_udp(500, &ike), ipv4_udp(4500, &marked), ipv4_udp(4500, &esp), ipv4_udp(4500, &[0xff])];
        let packets = through_file(LINK_RAW, &frames);
        let found: Vec<&Payload> = packets.iter().map(|packet| &packet.payload).collect();
        let message = Payload::Ike(ike.clone());
        assert_eq!(found, [&message, &message, &Payload::Esp(esp.clone()), &Payload::Keepalive]);
        assert_eq!(packets[1].at_us, 1_000_005);
        assert_eq!(esp_header(&esp), Some((256, 5)));
        let header = IkeHeader::read(&ike).unwrap();
        assert_eq!((header.spi_i, header.spi_r, header.message_id, header.iv), (7, 9, 1, Some(3)));
        assert!(header.is_response && !header.from_initiator);
        for cut in 0..ike.len() {
            let _ = IkeHeader::read(&ike[..cut]);
        }
    }

    #[test]
    fn multi_device_capture_reports_ingress_interface() {
        let esp = [[0, 0, 1, 0], [0, 0, 0, 5], [9; 4]].concat();
        let cooked = |protocol: [u8; 2], device: u8, ip: &[u8]| {
            let head = [&protocol[..], &[0, 0, 0, 0, 0, device, 0, 1, 0, 6], &[2; 8]].concat();
            [&head, ip].concat()
        };
        let frames = [
            cooked([8, 0], 7, &ipv4_udp(4500, &esp)),
            cooked([8, 6], 7, &[1; 28]),
            cooked([8, 0], 9, &ipv4_udp(4500, &[0xff])),
        ];
        let found: Vec<(u32, Payload)> =
            through_file(LINK_SLL2, &frames).into_iter().map(|packet| (packet.via, packet.payload)).collect();
        assert_eq!(found, [(7, Payload::Esp(esp)), (9, Payload::Keepalive)]);
    }

    #[test]
    fn truncated_packet_is_parsed() {
        let ip = ipv4_udp(4500, &[[0, 0, 1, 0], [0, 0, 0, 5], [9; 4], [8; 4]].concat());
        let cut = |whole| packet(&Frame { at_us: 1, queued_ms: 0, via: 0, ip: &ip[..ip.len() - 4], whole });
        assert_eq!(cut(true), None, "the length field exceeds the packet");
        assert_eq!(cut(false).unwrap().payload, Payload::Esp([[0, 0, 1, 0], [0, 0, 0, 5], [9; 4]].concat()));
    }
}
