//! Explains the error notify with which we refused a Child SA or a rekey.

use std::net::IpAddr;

use super::{Cause, Failure, format};
use crate::ike::Context;
use crate::ike::create_child::{dynamic_addresses, with_leases};
use crate::ike::negotiate::overlaps;
use crate::limits::CHILDREN_PER_IKE_SA;
use crate::policy::{Child, Childless, Connection, Gateway, Pool};
use crate::record::{ChildRecord, IkeRecord};
use crate::wire::{ConfigAttribute, NotifyType, Payloads};

/// What a peer requested.
#[derive(Clone, Copy)]
pub enum Requested<'a> {
    /// The Child SA of IKE_AUTH, with the addresses that would have been leased.
    FirstChild(&'a [IpAddr]),
    NewChild,
    ChildRekey(&'a ChildRecord),
    IkeRekey,
}

/// Explains why the request in `payloads` was answered with `notify`.
pub fn refused(
    record: &IkeRecord,
    (requested, payloads): (Requested<'_>, &Payloads),
    notify: NotifyType,
    ctx: &Context<'_>,
) -> Failure {
    let Some(connection) = ctx.gateway.connection(&record.connection) else {
        return Failure::from(Cause::Reconfigured.because("the connection was removed")).of_sa(record);
    };
    let offer = || payloads.sa().map(|offer| format::proposals(&offer.proposals)).unwrap_or_default();
    let failure = match (notify, requested) {
        (NotifyType::NO_PROPOSAL_CHOSEN, Requested::FirstChild(_))
            if connection.childless == Childless::Force =>
        {
            Cause::Childless.because("the connection allows no child SA in IKE_AUTH").into()
        }
        (NotifyType::INVALID_SYNTAX, Requested::FirstChild(_)) if payloads.sa().is_none() => {
            Cause::Childless.because("the peer requests no child SA in IKE_AUTH").into()
        }
        (NotifyType::NO_PROPOSAL_CHOSEN, Requested::IkeRekey) => {
            Failure::from(Cause::IkeProposal.because("no IKE proposal in common")).offered(offer())
        }
        (NotifyType::NO_PROPOSAL_CHOSEN, _) => {
            let failure =
                Failure::from(Cause::EspProposal.because("no ESP proposal in common")).offered(offer());
            match nearest_child(record, connection, (requested, payloads), ctx) {
                Some(child) => failure.accepted(format::esp(child)),
                None => failure,
            }
        }
        (NotifyType::TS_UNACCEPTABLE, _) => selectors(record, connection, (requested, payloads), ctx),
        (NotifyType::INTERNAL_ADDRESS_FAILURE | NotifyType::FAILED_CP_REQUIRED, _) => {
            no_lease(connection, payloads, ctx.gateway)
        }
        (NotifyType::NO_ADDITIONAL_SAS, _) if record.children.len() < CHILDREN_PER_IKE_SA => {
            Cause::SelectorLimit
                .because("the peer has chosen too many traffic selectors in one IKE SA")
                .into()
        }
        (NotifyType::NO_ADDITIONAL_SAS, _) => {
            Cause::ChildLimit.because("too many child SAs in one IKE SA").into()
        }
        (NotifyType::INVALID_SYNTAX, _) => Cause::Malformed
            .because("the request lacks a valid proposal, selector, nonce or public value")
            .into(),
        _ => Cause::Internal.because("no free SPI").into(),
    };
    failure.of_sa(record).on(connection)
}

/// Returns the leased addresses, and those for which a dynamic remote selector stands.
fn addresses<'a>(
    record: &'a IkeRecord,
    connection: &Connection,
    requested: Requested<'a>,
    ctx: &Context<'_>,
) -> (&'a [IpAddr], Vec<IpAddr>) {
    let leases = match requested {
        Requested::FirstChild(leases) => leases,
        _ => &record.inner_addresses[..],
    };
    (leases, dynamic_addresses(connection, record, leases, ctx))
}

/// Returns the child that is rekeyed, or else the first whose selectors match the request.
fn nearest_child<'a>(
    record: &IkeRecord,
    connection: &'a Connection,
    (requested, payloads): (Requested<'_>, &Payloads),
    ctx: &Context<'_>,
) -> Option<&'a Child> {
    if let Requested::ChildRekey(old) = requested {
        return connection.children.iter().find(|child| child.name == old.name);
    }
    let (leases, peer) = addresses(record, connection, requested, ctx);
    let (ts_i, ts_r) = (with_leases(payloads.ts_i()?, leases), payloads.ts_r()?);
    connection.children.iter().find(|child| {
        overlaps(ts_r, &child.local_selectors(&[record.path.local.ip()]))
            && overlaps(&ts_i, &child.remote_selectors(&peer))
    })
}

fn selectors(
    record: &IkeRecord,
    connection: &Connection,
    (requested, payloads): (Requested<'_>, &Payloads),
    ctx: &Context<'_>,
) -> Failure {
    let (_, peer) = addresses(record, connection, requested, ctx);
    let describe = |child: &Child| {
        let local = child.local_selectors(&[record.path.local.ip()]);
        format::child_selectors(child, &local, &child.remote_selectors(&peer))
    };
    let (reason, accepted) = match requested {
        Requested::ChildRekey(old) => (
            "the traffic selectors are not those of the rekeyed child SA",
            format::selectors(&old.local_ts, &old.remote_ts),
        ),
        _ => {
            let reason = if !peer.is_empty() || !connection.children.iter().any(Child::has_dynamic_remote) {
                "no traffic selectors in common"
            } else if connection.pools.is_empty() {
                "no traffic selectors in common: the peer's outer address is routed elsewhere or lies in a local_ts"
            } else {
                "no traffic selectors in common: the connection has a pool, and the peer has leased no address"
            };
            (reason, format::list(connection.children.iter().map(describe), "; "))
        }
    };
    let failure = Failure::from(Cause::Selectors.because(reason)).accepted(accepted);
    match payloads.ts_r().zip(payloads.ts_i()) {
        Some((ours, theirs)) => failure.offered(format::selectors(&ours.selectors, &theirs.selectors)),
        None => failure,
    }
}

fn no_lease(connection: &Connection, payloads: &Payloads, gateway: &Gateway) -> Failure {
    let attributes = || payloads.config().into_iter().flat_map(|config| &config.attributes);
    let v4 = attributes().any(|it| matches!(it, ConfigAttribute::Ip4Address(_)));
    let v6 = attributes().any(|it| matches!(it, ConfigAttribute::Ip6Address(_)));
    let has_family = |v4| gateway.pools_of(connection).any(|pool| pool.leasable(v4).next().is_some());
    let reason = if !v4 && !v6 {
        Cause::AddressNotRequested.because("the connection has a pool, and the peer requests no address")
    } else if !connection.pools.is_empty() && gateway.pools_of(connection).all(|pool| pool.from_radius) {
        Cause::RadiusInvalid
            .because("the RADIUS server assigned no free address, or the user's name is unverified")
    } else if v4 && has_family(true) || v6 && has_family(false) {
        Cause::PoolFull.because("no free address in the pool")
    } else {
        Cause::PoolMissing.because("the pool has no addresses of the requested family")
    };
    let offered = match (v4, v6) {
        (true, true) => "requests an IPv4 and an IPv6 address",
        (true, false) => "requests an IPv4 address",
        (false, true) => "requests an IPv6 address",
        (false, false) => "requests no address",
    };
    let describe = |pool: &Pool| {
        let ranges = pool.leasable(true).chain(pool.leasable(false));
        format!(
            "pool {} with {}",
            pool.name,
            format::list(ranges.map(|it| format!("{}-{}", it.first, it.last)), " ")
        )
    };
    let accepted = format::list(gateway.pools_of(connection).map(describe), "; ");
    Failure::from(reason).offered(offered.to_owned()).accepted(accepted)
}
