//! MOBIKE, as responder: moves the SAs of a peer to its new address (RFC 4555).
//!
//! ```text
//!   UPDATE_SA_ADDRESSES ─> response to its source address; our requests go there from now on
//!     ─> COOKIE2 ─> echoed by the peer ─> the traffic of all Child SAs goes there, too
//! ```
//!
//! An attacker that forwards the peer's request from another address cannot answer the return routability check, so
//! traffic cannot be redirected to a third party. The record shows that a check is pending, so any owner of the segment
//! can run it.
//!
//! Between two updates, a NAT may change the peer's port without the peer's knowledge. Only ESP traffic follows such a
//! change (`peer_address`); our unanswered requests are retransmitted on both paths.

use std::net::{IpAddr, SocketAddr};

use crypto::hash::ct_eq;

use crate::datagram::Datagram;
use crate::limits::ADDITIONAL_ADDRESSES_MAX;
use crate::peer_address;
use crate::policy::Connection;
use crate::record::{CloseReason, IkeRecord, Mobility, Outstanding, Path, Phase, Purpose, Step};
use crate::spec::{COOKIE2_LEN_MAX, COOKIE2_LEN_MIN};
use crate::types::MessageId;
use crate::wire::{ExchangeType, Header, Notify, NotifyType, Payloads};

use super::diagnosis::{Cause, Failure, Reason};
use super::exchange::{Conclusion, OutgoingRequest, RequestOutcome};
use super::nat::Faking;
use super::nodes::{Nodes, digest};
use super::{Context, Event, ExchangeResult, nat};

pub(super) const FORBIDDEN_NAT: Reason =
    Cause::NatForbidden.because("NAT detected although the peer sent NO_NATS_ALLOWED");

/// Returns the IKE_AUTH notifies for a MOBIKE peer, and records the list in `mobility`. It has the service addresses,
/// or the nodes' public ones if they share none.
//= IK-101
//= CL-2
pub(super) fn announcements(
    mobility: &mut Mobility,
    connection: &Connection,
    ctx: &Context<'_>,
) -> Vec<Notify> {
    let nodes = Nodes::of(ctx);
    let addresses = nodes.offered(connection, ctx.gateway);
    if !nodes.share_addresses() {
        mobility.announced = digest(&addresses);
    }
    let list = address_list(mobility.path.local.ip(), &addresses, connection);
    [vec![Notify::bare(NotifyType::MOBIKE_SUPPORTED)], list].concat()
}

/// Returns the notifies that list the connection's `addresses` in a message from `source` (RFC 4555, 3.4).
pub(super) fn address_list(source: IpAddr, addresses: &[IpAddr], connection: &Connection) -> Vec<Notify> {
    let additional = addresses.iter().filter(|ip| **ip != source && connection.is_served_at(**ip));
    let mut notifies = Vec::new();
    notifies.extend(additional.take(ADDITIONAL_ADDRESSES_MAX).map(|address| match address {
        IpAddr::V4(ip) => Notify::new(NotifyType::ADDITIONAL_IP4_ADDRESS, ip.octets()),
        IpAddr::V6(ip) => Notify::new(NotifyType::ADDITIONAL_IP6_ADDRESS, ip.octets()),
    }));
    if notifies.is_empty() {
        notifies.push(Notify::bare(NotifyType::NO_ADDITIONAL_ADDRESSES));
    }
    notifies
}

/// Returns true if the peer sent NO_NATS_ALLOWED and the addresses were translated in transit (RFC 4555, 3.9).
//= IK-104
pub(super) fn has_forbidden_nat(payloads: &Payloads, datagram: &Datagram) -> bool {
    let forbidden = payloads.notify(NotifyType::NO_NATS_ALLOWED);
    forbidden.is_some_and(|notify| notify.data != addresses(datagram.peer, datagram.local))
}

/// Returns true if COOKIE2 is longer than RFC 4555 allows. Its echo would be stored with the response.
pub(super) fn has_oversized_cookie(payloads: &Payloads) -> bool {
    payloads.notify(NotifyType::COOKIE2).is_some_and(|cookie| cookie.data.len() > COOKIE2_LEN_MAX)
}

/// Encodes the data of NO_NATS_ALLOWED: both addresses, then both ports (RFC 4555, 4.2.6).
fn addresses(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let ends = [source, destination];
    let ips = ends.iter().flat_map(|end| match end.ip().to_canonical() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    });
    ips.chain(ends.iter().flat_map(|end| end.port().to_be_bytes())).collect()
}

/// Applies an address update in an INFORMATIONAL request, and adds the notifies that RFC 4555 requires to the response.
//= IK-103
//= EX-5
pub(super) fn handle_informational(
    record: &IkeRecord,
    (header, datagram): (&Header, &Datagram),
    payloads: &Payloads,
    mut outcome: RequestOutcome,
    ctx: &Context<'_>,
) -> RequestOutcome {
    match address_update(record, (header, datagram), payloads, ctx) {
        // This step goes first, because the request may also delete the IKE SA.
        Ok(Some(mobility)) => outcome.steps.insert(0, Step::SetMobility(mobility)),
        Ok(None) => {}
        Err((notify, reason)) => {
            outcome.payloads.push(Notify::bare(notify));
            outcome.result = ExchangeResult::Refused;
            outcome.events.push(Failure::from(reason).of_sa(record).refused(datagram.peer, notify));
        }
    }
    if has_nat_detection(payloads) {
        let source = Faking::of_sa(record, (datagram.local, datagram.peer), ctx).source(datagram.local);
        for notify in nat::notifies(header.spi_i, header.spi_r, source, datagram.peer) {
            outcome.payloads.push(notify);
        }
    }
    if let Some(cookie) = payloads.notify(NotifyType::COOKIE2) {
        outcome.payloads.push(cookie.clone());
    }
    outcome
}

/// Returns the new mobility state if the request announces a new address. The error holds the notify to send and the
/// reason.
//= IK-102
//= IK-104
//= CL-34
fn address_update(
    record: &IkeRecord,
    (header, datagram): (&Header, &Datagram),
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Result<Option<Mobility>, (NotifyType, Reason)> {
    if has_forbidden_nat(payloads, datagram) {
        return Err((NotifyType::UNEXPECTED_NAT_DETECTED, FORBIDDEN_NAT));
    }
    let Some(before) = record.mobility.filter(|_| is_update(record, header, payloads)) else {
        return Ok(None);
    };
    let connection = ctx.gateway.connection(&record.connection);
    if connection.is_some_and(|it| !peer_address::admits(it, record, datagram.peer.ip())) {
        return Err((
            NotifyType::UNACCEPTABLE_ADDRESSES,
            Cause::AddressUnknown.because("the new address does not match remote.address"),
        ));
    }
    if connection.is_some_and(|it| !it.is_served_at(datagram.local.ip())) {
        return Err((
            NotifyType::UNACCEPTABLE_ADDRESSES,
            Cause::LocalAddress.because("the new service address does not match local.address"),
        ));
    }
    let (peer_behind_nat, we_behind_nat) = match has_nat_detection(payloads) {
        true => {
            Faking::of_sa(record, (datagram.local, datagram.peer), ctx).on_path(header, payloads, datagram)
        }
        false => (before.path.peer_behind_nat, before.path.we_behind_nat),
    };
    let path = Path { local: datagram.local, peer: datagram.peer, peer_behind_nat, we_behind_nat };
    // A repeated update starts no second check, unless ESP traffic has since moved to another path.
    let new = before.path != path || before.unverified.is_none() && record.path != path;
    Ok(new.then_some(Mobility { path, unverified: Some(record.next_request), ..before }))
}

/// Returns true if a request announces its source as the peer's new address.
pub(super) fn is_update(record: &IkeRecord, header: &Header, payloads: &Payloads) -> bool {
    record.mobility.is_some()
        && header.exchange == ExchangeType::INFORMATIONAL
        && payloads.has_notify(NotifyType::UPDATE_SA_ADDRESSES)
}

fn has_nat_detection(payloads: &Payloads) -> bool {
    payloads.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP)
        || payloads.has_notify(NotifyType::NAT_DETECTION_DESTINATION_IP)
}

/// Returns true if the peer's announced address still needs a return routability check.
pub(super) fn needs_routability_check(record: &IkeRecord) -> bool {
    record.phase == Phase::Established
        && record.mobility.is_some_and(|mobility| mobility.unverified.is_some())
}

/// Builds a return routability check (RFC 4555, 3.7). Libreswan echoes COOKIE2 only beside NAT detection payloads.
//= IK-102
pub(super) fn routability_request(record: &IkeRecord, ctx: &mut Context<'_>) -> OutgoingRequest {
    let mut cookie = vec![0; 2 * COOKIE2_LEN_MIN];
    ctx.rng.fill(&mut cookie);
    let ((spi_i, spi_r), path) = (record.spis(), record.ike_path());
    let source = Faking::of_sa(record, (path.local, path.peer), ctx).source(path.local);
    let [source, destination] = nat::notifies(spi_i, spi_r, source, path.peer);
    let payloads = Payloads::default().with(source).with(destination);
    OutgoingRequest {
        exchange: ExchangeType::INFORMATIONAL,
        payloads: payloads.with(Notify::new(NotifyType::COOKIE2, cookie.clone())),
        purpose: Purpose::Routability { cookie },
    }
}

/// Handles the response to a return routability check. A wrong cookie closes the IKE SA.
//= IK-102
pub(super) fn conclude_routability_check(
    record: &IkeRecord,
    message_id: MessageId,
    cookie: &[u8],
    payloads: &Payloads,
) -> Conclusion {
    // The SA is closing or was replaced. A new IKE SA runs its own check.
    if record.phase != Phase::Established {
        return Conclusion::default();
    }
    if !payloads.notify(NotifyType::COOKIE2).is_some_and(|notify| ct_eq(&notify.data, cookie)) {
        let steps = vec![Step::SetPhase(Phase::Closing { why: CloseReason::Misbehaved })];
        return Conclusion { steps, refused: true, ..Conclusion::default() };
    }
    match record.mobility {
        Some(Mobility { path, unverified: Some(since), announced }) if message_id >= since => {
            let (from, to) = (record.path.peer, path.peer);
            let event = (from != to).then(|| Event::Moved { ike: record.into(), from, to });
            Conclusion {
                steps: vec![
                    Step::SetMobility(Mobility { path, unverified: None, announced }),
                    Step::Moved(path),
                ],
                events: event.into_iter().collect(),
                ..Conclusion::default()
            }
        }
        // The peer has moved again since the request, so `timeout` starts another check.
        _ => Conclusion::default(),
    }
}

/// Returns the datagrams that retransmit a request on both paths. A routability check uses only the path under test.
//= IK-102
pub(super) fn retransmissions(record: &IkeRecord, outstanding: &Outstanding) -> Vec<Datagram> {
    let (first, second) = (record.ike_path(), record.path);
    let both = (first.local, first.peer) != (second.local, second.peer)
        && !matches!(outstanding.purpose, Purpose::Routability { .. });
    let paths = std::iter::once(first).chain(both.then_some(second));
    paths.flat_map(|path| Datagram::split(path.local, path.peer, &outstanding.octets)).collect()
}
