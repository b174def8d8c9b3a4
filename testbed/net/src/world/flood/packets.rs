//! Builds the packets of the floods.
//!
//! Every IKE_SA_INIT request is well formed (RFC 7296, 1.2: SA, KE, Nonce), to maximize the receiver's work.

use std::net::Ipv4Addr;

use ipsec::spec::PORT_IKE;
use ipsec::types::{MessageId, Spi};
use ipsec::wire::{ExchangeType, Header, Message, NotifyType, PayloadType};

use crate::world::content::Content;

/// DSCP CS6, the class of the nodes' probes.
const TOS_CS6: u8 = 0xc0;

/// The group and public value of an IKE_SA_INIT request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyExchange {
    X25519,
    Modp4096,
    /// A value above the modulus (RFC 6989, 2.1).
    InvalidModp4096,
}

/// Builds an IPv4 packet with an IKE_SA_INIT request.
pub fn spoofed_init(from: [u8; 2], to: Ipv4Addr, random: &mut Content) -> Vec<u8> {
    let message = ike_sa_init(random_spi(random), KeyExchange::X25519, None);
    spoofed(from, to, 0, &message, random)
}

/// Builds an IPv4 packet of 1,400 bytes with an IKE_AUTH request. A relaying node cannot tell it from a real one, because
/// only the owner of a segment knows its half-open SAs.
pub fn spoofed_unknown_spi(from: [u8; 2], to: Ipv4Addr, random: &mut Content) -> Vec<u8> {
    let message = ike_auth(random_spi(random), random_spi(random), &payload(0, &[0; 1_340]));
    spoofed(from, to, TOS_CS6, &message, random)
}

/// Builds a request for aes128gcm16 and prfsha256. It depends only on the arguments, so that it can be repeated with a
/// cookie (RFC 7296, 2.6).
pub fn ike_sa_init(spi: Spi, key: KeyExchange, cookie: Option<&[u8]>) -> Vec<u8> {
    let mut fresh = [0; 64];
    Content::new(spi.0).fill(&mut fresh);
    let (nonce, point) = fresh.split_at(32);
    let (group, public) = match key {
        KeyExchange::X25519 => (31, point.to_vec()),
        // A power of the generator, 2.
        KeyExchange::Modp4096 => (16, [&[1][..], &[0; 511]].concat()),
        KeyExchange::InvalidModp4096 => (16, vec![0xff; 512]),
    };
    let transforms: [&[u8]; 3] = [
        &[3, 0, 0, 12, 1, 0, 0, 20, 0x80, 14, 0, 128],
        &[3, 0, 0, 8, 2, 0, 0, 5],
        &[0, 0, 0, 8, 4, 0, 0, group],
    ];
    let proposal = payload(0, &[&[1, 1, 0, 3], transforms.concat().as_slice()].concat());
    let sa = payload(PayloadType::KE.0, &proposal);
    let ke = payload(PayloadType::NONCE.0, &[&[0, group, 0, 0], public.as_slice()].concat());
    let chain = [sa, ke, payload(0, nonce)].concat();
    let header = Header::ike_sa_init(spi);
    let Some(cookie) = cookie else { return message(header, PayloadType::SA, &chain) };
    let notify =
        payload(PayloadType::SA.0, &[&[0, 0][..], &NotifyType::COOKIE.0.to_be_bytes(), cookie].concat());
    message(header, PayloadType::NOTIFY, &[notify, chain].concat())
}

/// Returns the initiator's SPI and the cookie, if a response asks for one.
pub fn requested_cookie(response: &[u8]) -> Option<(Spi, Vec<u8>)> {
    let message = Message::parse(response).ok()?;
    Some((message.header.spi_i, message.payloads.notify(NotifyType::COOKIE)?.data.clone()))
}

/// Builds the first IKE_AUTH request of an IKE SA, with `encrypted` after its header.
pub fn ike_auth(spi_i: Spi, spi_r: Spi, encrypted: &[u8]) -> Vec<u8> {
    let header = Header::initiator_request(spi_i, spi_r, ExchangeType::IKE_AUTH, MessageId(1));
    message(header, PayloadType::SK, encrypted)
}

/// Builds a datagram between nodes with a random session. Most are short, and most have a kind that exists.
pub fn junk(random: &mut Content) -> Vec<u8> {
    const LENS: [usize; 8] = [9, 20, 33, 40, 48, 64, 200, 1_400];
    const KINDS: u8 = 8;
    let mut noise = [0; 10];
    random.fill(&mut noise);
    let [session @ .., kind, size] = noise;
    let mut datagram = [&session[..], &[kind % KINDS]].concat();
    datagram.resize(LENS[usize::from(size) % LENS.len()], size);
    datagram
}

pub fn random_spi(random: &mut Content) -> Spi {
    let mut octets = [0; 8];
    random.fill(&mut octets);
    Spi(u64::from_be_bytes(octets))
}

/// Puts an IKE message into an IPv4 packet from a random host of the /16 prefix `from`, and a random port.
fn spoofed(from: [u8; 2], to: Ipv4Addr, tos: u8, ike: &[u8], random: &mut Content) -> Vec<u8> {
    let mut noise = [0; 6];
    random.fill(&mut noise);
    let udp_length = 8 + ike.len();
    let mut packet = Vec::with_capacity(20 + udp_length);
    packet.extend([0x45, tos]);
    packet.extend(((20 + udp_length) as u16).to_be_bytes());
    packet.extend([noise[0], noise[1], 0, 0, 64, 17, 0, 0, from[0], from[1], noise[2], noise[3]]);
    packet.extend(to.octets());
    // The kernel fills the IPv4 checksum in; a UDP checksum of zero means none.
    packet.extend([noise[4] | 4, noise[5]]);
    packet.extend(PORT_IKE.to_be_bytes());
    packet.extend((udp_length as u16).to_be_bytes());
    packet.extend([0, 0]);
    packet.extend_from_slice(ike);
    packet
}

fn message(header: Header, first: PayloadType, chain: &[u8]) -> Vec<u8> {
    let mut message = Vec::new();
    header.emit(first, &mut message);
    message.extend_from_slice(chain);
    let length = message.len() as u32;
    message[24..28].copy_from_slice(&length.to_be_bytes());
    message
}

/// Adds the generic payload header (RFC 7296, 3.2), which is also that of a proposal.
fn payload(next: u8, body: &[u8]) -> Vec<u8> {
    [&[next, 0][..], &(4 + body.len() as u16).to_be_bytes(), body].concat()
}
