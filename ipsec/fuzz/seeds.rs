//! The seeds of the wire format targets, made from the messages that our own encoder builds in `tests/it/common/cases.rs`.

use ipsec::spec::{IKE_HEADER_LEN, NON_ESP_MARKER};
use ipsec::types::ChildSpi;
use ipsec::wire::{Header, PayloadType, esp};

use super::entry::SMALL_PAYLOADS;
use crate::common::cases::{self, BODY_AT};

/// The target, the name of the file, and the input.
type Seed = (&'static str, &'static str, Vec<u8>);

/// Returns all seeds.
pub fn all() -> Vec<Seed> {
    let single = cases::payloads().into_iter().map(|(name, _)| (name, cases::message(&[name]).emit()));
    let whole: Vec<_> = cases::messages().into_iter().map(|(name, octets, _)| (name, octets)).collect();
    let damaged = cases::malformed().into_iter().map(|(name, octets, _)| (name, octets));
    let datagram =
        |(name, octets): &(_, Vec<u8>)| ("datagram", *name, [&NON_ESP_MARKER[..], octets].concat());
    let mut seeds: Vec<Seed> = whole.iter().map(datagram).collect();
    for (name, octets) in single.chain(whole).chain(damaged) {
        if let Ok((_, first)) = Header::parse(&octets) {
            seeds.push(("chain", name, [&[first.0], &octets[IKE_HEADER_LEN..]].concat()));
            seeds.extend(only_payload(first, &octets).map(|(target, input)| (target, name, input)));
        }
        seeds.push(("message", name, octets));
    }
    let mut header = Default::default();
    esp::Packet::write(ChildSpi(0x1000), 1, &mut header);
    seeds.push(("esp", "shortest", [&header[..], &vec![0; esp::PACKET_LEN_MIN - header.len()]].concat()));
    seeds
}

/// Returns the target and input for a message with a single payload.
fn only_payload(kind: PayloadType, message: &[u8]) -> Option<(&'static str, Vec<u8>)> {
    let body = message.get(BODY_AT..).filter(|_| message[IKE_HEADER_LEN] == PayloadType::NONE.0)?;
    Some(match kind {
        PayloadType::SA => ("sa", body.to_vec()),
        PayloadType::TSi | PayloadType::TSr => ("ts", body.to_vec()),
        PayloadType::CP => ("config", body.to_vec()),
        _ => {
            let which = SMALL_PAYLOADS.iter().position(|small| *small == kind)?;
            ("notify_delete", [&[which as u8], body].concat())
        }
    })
}
