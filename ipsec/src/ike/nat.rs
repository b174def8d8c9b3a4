//! NAT detection: each side hashes the addresses that it sees, and the other side compares them (RFC 7296, 2.23).

use std::net::{IpAddr, SocketAddr};

use crypto::hash::sha1;

use crate::datagram::Datagram;
use crate::types::Spi;
use crate::wire::{Header, Notify, NotifyType, Payloads};

use super::Context;

/// SHA-1(SPIi | SPIr | address | port), with the SPIs of the message that carries it.
//= EX-4
//= IK-27
pub(crate) fn hash(spi_i: Spi, spi_r: Spi, address: SocketAddr) -> [u8; 20] {
    let ip = match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    sha1(&[&spi_i.0.to_be_bytes(), &spi_r.0.to_be_bytes(), &ip, &address.port().to_be_bytes()])
}

/// Returns (peer behind NAT, we behind NAT) from the notifies of a message from `peer` to `local`. Both are false if
/// the peer sends none, since it then does not support NAT traversal.
pub(crate) fn detect(
    header: &Header,
    payloads: &Payloads,
    local: SocketAddr,
    peer: SocketAddr,
) -> (bool, bool) {
    let differs = |kind: NotifyType, address: SocketAddr| {
        let expected = hash(header.spi_i, header.spi_r, address);
        let mut received = payloads.notifies().filter(|notify| notify.kind == kind).peekable();
        received.peek().is_some() && !received.any(|notify| notify.data == expected)
    };
    (
        differs(NotifyType::NAT_DETECTION_SOURCE_IP, peer),
        differs(NotifyType::NAT_DETECTION_DESTINATION_IP, local),
    )
}

/// Builds our two notifies for a message with these SPIs from `local` to `peer`.
pub(crate) fn notifies(spi_i: Spi, spi_r: Spi, local: SocketAddr, peer: SocketAddr) -> [Notify; 2] {
    [
        Notify::new(NotifyType::NAT_DETECTION_SOURCE_IP, hash(spi_i, spi_r, local).to_vec()),
        Notify::new(NotifyType::NAT_DETECTION_DESTINATION_IP, hash(spi_i, spi_r, peer).to_vec()),
    ]
}

/// Returns the source address to hash for `local`. Port zero makes the peer detect a NAT.
pub(super) fn source(local: SocketAddr, ctx: &Context<'_>) -> SocketAddr {
    if ctx.view.forces_encapsulation() { SocketAddr::new(local.ip(), 0) } else { local }
}

/// Like `detect`, but includes the NAT that `source` reports. That one is static, so it is omitted beside a NAT of the
/// peer, whose changes must still be followed.
pub(super) fn on_path(
    header: &Header,
    payloads: &Payloads,
    datagram: &Datagram,
    ctx: &Context<'_>,
) -> (bool, bool) {
    let (peer, we) = detect(header, payloads, datagram.local, datagram.peer);
    let can_encapsulate = payloads.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP);
    (peer, we || !peer && can_encapsulate && ctx.view.forces_encapsulation())
}
