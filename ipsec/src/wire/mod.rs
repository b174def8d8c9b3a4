//! Wire formats: IKEv2 messages (RFC 7296, 3) and ESP packets (RFC 4303, 2).
//!
//! ```text
//!   datagram ─ classify ─┬─ Esp       ─ esp::Packet
//!                        ├─ Keepalive
//!                        ├─ Drop(reason)
//!                        └─ Ike ─ Message::parse ─ header ─ chain ─ one file per payload
//!                                                            └─ encrypted (SK) ─ open ─ chain again
//! ```
//!
//! Every payload has a type, a `parse(body)` for the octets after the generic header, and an `emit(out)` that appends
//! them. Parsing is strict: each length is checked against its parent and each count against `limits`, and trailing
//! octets are an error. This module never panics on input and has no SA state. Anything emitted parses back to an equal
//! value.

pub mod auth;
pub mod cert;
pub mod chain;
pub mod config;
pub mod delete;
pub mod eap;
pub mod eap_tls;
pub mod encrypted;
mod error;
pub mod esp;
pub mod fragment;
pub mod header;
pub mod id;
pub mod ke;
mod message;
pub mod mschapv2;
pub mod nonce;
pub mod notify;
mod reader;
mod redirect;
pub mod registry;
pub mod sa;
pub mod sync;
pub mod ts;
pub mod vendor;

pub use auth::Auth;
pub use cert::{Cert, CertReq};
pub use chain::{Payload, Payloads};
pub use config::{Config, ConfigAttribute};
pub use delete::Delete;
pub use eap::Eap;
pub use encrypted::{Encrypted, OpenError, in_clear};
pub use error::ParseError;
pub use fragment::{Fragment, Reassembly};
pub use header::Header;
pub use id::Id;
pub use ke::Ke;
pub use message::{Message, split_messages};
pub use nonce::Nonce;
pub use notify::Notify;
pub use registry::*;
pub use sa::{Attribute, Proposal, Sa, Transform};
pub use sync::MessageIdSync;
pub use ts::Ts;
pub use vendor::Vendor;

use crate::limits::IKE_MESSAGE_LEN_MAX;
use crate::spec::{IKE_HEADER_LEN, NAT_KEEPALIVE, NON_ESP_MARKER};
use crate::types::ChildSpi;

/// The local UDP port on which a datagram arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    /// 500: IKE only.
    Ike,
    /// 4500: IKE after the non-ESP marker, ESP, and keepalives.
    NatT,
}

/// The kind of a UDP datagram, determined from its first octets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// An IKE message that starts at offset `at` (after the marker on port 4500).
    Ike {
        at: usize,
    },
    /// A whole ESP packet.
    Esp {
        spi: ChildSpi,
    },
    /// A NAT keepalive. It only refreshes the mapping in the peer's NAT.
    Keepalive,
    Drop(DropReason),
}

labelled! {
    /// The reason for dropping a datagram during classification.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum DropReason {
        Empty = "empty",
        /// Too short to classify.
        Runt = "runt",
        /// Shorter than an IKE header.
        IkeTruncated = "ike_truncated",
        /// Longer than `limits::IKE_MESSAGE_LEN_MAX`.
        IkeOversized = "ike_oversized",
        /// Shorter than the minimum ESP packet.
        EspTruncated = "esp_truncated",
        /// An ESP SPI in the reserved range 1 to 255.
        EspReservedSpi = "esp_reserved_spi",
    }
    /// Returns the metric label.
    pub fn name;
}

/// Classifies a datagram by its first octets and its length (RFC 3948, 2).
//= IK-12
//= IK-98
//= ES-1
//= ES-28
pub fn classify(port: Port, datagram: &[u8]) -> Class {
    if datagram.is_empty() {
        return Class::Drop(DropReason::Empty);
    }
    if port == Port::Ike {
        return ike(datagram, 0);
    }
    if datagram == [NAT_KEEPALIVE] {
        return Class::Keepalive;
    }
    let Some((start, _)) = datagram.split_first_chunk::<4>() else {
        return Class::Drop(DropReason::Runt);
    };
    if *start == NON_ESP_MARKER {
        return ike(datagram, NON_ESP_MARKER.len());
    }
    classify_esp(datagram)
}

/// Classifies a packet of IP protocol 50, which is either ESP or dropped.
pub fn classify_esp(packet: &[u8]) -> Class {
    match esp::Packet::new(packet) {
        Ok(packet) => Class::Esp { spi: packet.spi() },
        Err(reason) => Class::Drop(reason),
    }
}

fn ike(datagram: &[u8], at: usize) -> Class {
    match datagram.len() - at {
        0..IKE_HEADER_LEN => Class::Drop(DropReason::IkeTruncated),
        IKE_HEADER_LEN..=IKE_MESSAGE_LEN_MAX => Class::Ike { at },
        _ => Class::Drop(DropReason::IkeOversized),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test IK-12
    //= test IK-98
    //= test ES-1
    //= test ES-28
    #[test]
    fn datagrams_are_classified_by_port_and_first_octets() {
        let zeros = |n: usize| vec![0u8; n];
        let esp = |spi: u32, n: usize| [&spi.to_be_bytes()[..], &vec![1; n - 4]].concat();
        for (port, datagram, class) in [
            (Port::Ike, vec![], Class::Drop(DropReason::Empty)),
            (Port::NatT, vec![], Class::Drop(DropReason::Empty)),
            (Port::Ike, zeros(27), Class::Drop(DropReason::IkeTruncated)),
            (Port::Ike, zeros(28), Class::Ike { at: 0 }),
            (Port::Ike, vec![0xff], Class::Drop(DropReason::IkeTruncated)),
            (Port::Ike, zeros(IKE_MESSAGE_LEN_MAX + 1), Class::Drop(DropReason::IkeOversized)),
            (Port::NatT, vec![0xff], Class::Keepalive),
            (Port::NatT, vec![0xfe], Class::Drop(DropReason::Runt)),
            (Port::NatT, vec![0xff, 0xff], Class::Drop(DropReason::Runt)),
            (Port::NatT, zeros(4), Class::Drop(DropReason::IkeTruncated)),
            (Port::NatT, zeros(31), Class::Drop(DropReason::IkeTruncated)),
            (Port::NatT, zeros(32), Class::Ike { at: 4 }),
            (Port::NatT, zeros(IKE_MESSAGE_LEN_MAX + 4), Class::Ike { at: 4 }),
            (Port::NatT, zeros(IKE_MESSAGE_LEN_MAX + 5), Class::Drop(DropReason::IkeOversized)),
            (Port::NatT, esp(1, 100), Class::Drop(DropReason::EspReservedSpi)),
            (Port::NatT, esp(255, 100), Class::Drop(DropReason::EspReservedSpi)),
            (Port::NatT, esp(256, esp::PACKET_LEN_MIN), Class::Esp { spi: ChildSpi(256) }),
            (Port::NatT, esp(256, esp::PACKET_LEN_MIN - 1), Class::Drop(DropReason::EspTruncated)),
            (Port::NatT, esp(0xffff_ffff, 100), Class::Esp { spi: ChildSpi(0xffff_ffff) }),
        ] {
            assert_eq!(classify(port, &datagram), class, "{port:?} {} octets", datagram.len());
        }
        assert_eq!(classify_esp(&zeros(100)), Class::Drop(DropReason::EspReservedSpi));
    }
}
