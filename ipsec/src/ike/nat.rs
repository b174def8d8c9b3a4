//! NAT detection: each side hashes the addresses that it sees, and the other side compares them (RFC 7296, 2.23).

use std::net::{IpAddr, SocketAddr};

use crypto::hash::sha1;

use crate::datagram::Datagram;
use crate::policy::Connection;
use crate::record::IkeRecord;
use crate::types::Spi;
use crate::wire::{Header, Notify, NotifyType, Payloads};

use super::Context;
use super::path_change::Ends;
use super::responder::half_open::Announced;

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

/// Whether we report a NAT of our own that may not exist, so that both sides put ESP into UDP.
///
/// Android ends its session when it detects a NAT over IPv6. It needs a pool and does not support redirects, so such a
/// peer is told of none there.
#[derive(Clone, Copy)]
pub(super) struct Faking(bool);

impl Faking {
    /// For a peer's IKE_SA_INIT. Its connection is not known yet, so each one that accepts these addresses counts.
    pub fn of_request(request: &Datagram, payloads: &Payloads, ctx: &Context<'_>) -> Faking {
        let mut connections = ctx.gateway.offers_for(request.peer.ip());
        connections.retain(|it| it.is_served_at(request.local.ip()));
        Faking::of(&connections, (request.local, request.peer), Announced::of(payloads).redirect, ctx)
    }

    /// For an established IKE SA. A NAT that its IKE_SA_INIT has reported must not seem to disappear.
    pub fn of_sa(record: &IkeRecord, (local, peer): (SocketAddr, SocketAddr), ctx: &Context<'_>) -> Faking {
        let mut connections = ctx.gateway.offers_for(peer.ip());
        connections.retain(|it| it.is_served_at(local.ip()));
        let own = ctx.gateway.connection(&record.connection);
        connections.extend(own);
        let is_site = own.is_some_and(|it| it.pools.is_empty());
        Faking::of(&connections, (local, peer), is_site || record.peer_supports.redirect, ctx)
    }

    /// For our own IKE_SA_INIT, which no connection with a pool sends.
    pub fn of_call(connection: &Connection, ctx: &Context<'_>) -> Faking {
        Faking(connection.encap || ctx.view.forces_encapsulation())
    }

    fn of(
        connections: &[&Connection],
        (local, peer): Ends,
        is_not_android: bool,
        ctx: &Context<'_>,
    ) -> Faking {
        let is_forced = ctx.view.forces_encapsulation();
        let may_be_android = local.ip().to_canonical().is_ipv6()
            && !is_not_android
            && connections.iter().any(|it| !it.pools.is_empty());
        let requires_udp = |it: &&Connection| {
            if may_be_android {
                // A site that may call from anywhere must not decide for all phones, unless it asks for that.
                it.pools.is_empty() && (it.encap || is_forced && it.remote_address.singles_out(peer.ip()))
            } else {
                it.encap || is_forced
            }
        };
        Faking(connections.iter().any(requires_udp))
    }

    /// Returns the source address to hash for `local`. Port zero makes the peer detect a NAT.
    pub fn source(self, local: SocketAddr) -> SocketAddr {
        if self.0 { SocketAddr::new(local.ip(), 0) } else { local }
    }

    /// Like `detect`, but includes the NAT that `source` reports. It needs no keepalives beside a NAT of the peer, and is
    /// omitted there.
    pub fn on_path(self, header: &Header, payloads: &Payloads, datagram: &Datagram) -> (bool, bool) {
        let (peer, we) = detect(header, payloads, datagram.local, datagram.peer);
        let can_encapsulate = payloads.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP);
        (peer, we || !peer && can_encapsulate && self.0)
    }
}
