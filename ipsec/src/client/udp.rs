//! Converts between UDP payloads and the client's datagrams (RFC 3948, 2).
//!
//! The gateway's port decides the framing, because a client may use any local port.

use std::net::SocketAddr;

use crate::datagram::Datagram;
use crate::spec::{NON_ESP_MARKER, PORT_NAT_T};
use crate::types::{ChildSpi, Spi};
use crate::wire::{Class, Header, Port, classify};

/// A UDP payload from the gateway.
#[derive(Debug)]
pub enum Incoming {
    /// A message for `Client::handle`.
    Ike(Datagram),
    /// The whole payload is a packet for `Client::open`.
    Esp(ChildSpi),
}

/// Classifies a payload that arrived at `local`. Returns `None` for a NAT keepalive or a malformed payload.
pub fn decode(local: SocketAddr, gateway: SocketAddr, payload: &[u8]) -> Option<Incoming> {
    match classify(if gateway.port() == PORT_NAT_T { Port::NatT } else { Port::Ike }, payload) {
        Class::Ike { at } => Some(Incoming::Ike(Datagram::new(local, gateway, payload[at..].to_vec()))),
        Class::Esp { spi } => Some(Incoming::Esp(spi)),
        Class::Keepalive | Class::Drop(_) => None,
    }
}

/// Returns the UDP payload for a datagram of the client's `Output`.
pub fn encode(datagram: &Datagram) -> Vec<u8> {
    let marker: &[u8] = if datagram.peer.port() == PORT_NAT_T { &NON_ESP_MARKER } else { &[] };
    [marker, &datagram.octets].concat()
}

/// Returns the initiator's SPI, which distinguishes the clients that share a socket.
pub fn initiator_spi(datagram: &Datagram) -> Option<Spi> {
    Header::peek(&datagram.octets).map(|header| header.spi_i)
}

/// Returns the SPI that a message's receiver has chosen. The gateway is the initiator of an IKE SA that it has rekeyed.
pub fn receiver_spi(datagram: &Datagram) -> Option<Spi> {
    Header::peek(&datagram.octets).map(|header| if header.initiator { header.spi_r } else { header.spi_i })
}
