//! Decides which older IKE SAs of a peer its new login replaces (RFC 7296, 2.4, 2.8.3).

use std::net::IpAddr;
use std::sync::Arc;

use crate::datagram::Datagram;
use crate::policy::{Connection, Identity, Unique};
use crate::record::{IkeRecord, Phase, Side, Step};
use crate::wire::{NotifyType, Payloads};

use super::half_open::VerifiedAuth;
use super::lease::requested_addresses;
use crate::ike::create_child::dynamic_addresses;
use crate::ike::diagnosis::{Cause, Reason};
use crate::ike::initiator::coexistence::{Networks, can_coexist, coexisting_max};
use crate::ike::initiator::duplicates::{may_be_simultaneous, spare_reopened};
use crate::ike::nodes::{NodeState, Nodes};
use crate::ike::tunnel_limit::Ended;
use crate::ike::{Context, managed_users, negotiate};

/// The IKE SAs that a new login ends or removes.
pub(super) struct Replaced {
    /// Those that are established.
    older: Vec<Arc<IkeRecord>>,
    /// INITIAL_CONTACT or the `unique` policy replaces `older`. Otherwise they are of the same device.
    by_policy: bool,
    ended: Ended,
    /// Those that stay despite INITIAL_CONTACT, because we have just initiated them. The peer may have lost them.
    pub to_check: Vec<Arc<IkeRecord>>,
}

impl Replaced {
    /// Returns what the new IKE SA `record` replaces. Fails if the peer has established a newer one meanwhile.
    pub fn by(
        record: &IkeRecord,
        connection: &Connection,
        auth: &VerifiedAuth,
        ctx: &Context<'_>,
    ) -> Result<Replaced, Reason> {
        let VerifiedAuth { datagram, payloads, .. } = auth;
        let peer = &record.peer_id;
        let mut older = superseded(connection, peer, payloads, ctx);
        let is_initial_contact = payloads.has_notify(NotifyType::INITIAL_CONTACT);
        // `initiator` resolves the collision with an IKE SA that we initiated simultaneously.
        let simultaneous = older.extract_if(.., |old| may_be_simultaneous(old, ctx)).collect();
        let to_check = if is_initial_contact { simultaneous } else { Vec::new() };
        if !is_initial_contact && !older.is_empty() {
            spare_other_children(&mut older, record, connection, payloads, ctx);
        }
        let by_policy = !older.is_empty();
        if !by_policy {
            older.extend(of_same_device(connection, peer, payloads, datagram, ctx));
        }
        if older.iter().any(|other| has_overtaken(other, record, ctx)) {
            return Err(Cause::Superseded
                .because("the peer has established a newer IKE SA since this attempt started"));
        }
        if !is_initial_contact {
            spare_reopened(&mut older, record, ctx);
        }
        Ok(Replaced { older, by_policy, ended: Ended::of(connection, peer, ctx), to_check })
    }

    /// Returns the IKE SAs whose inner addresses the new one may take.
    pub fn releasing_addresses(&self) -> Vec<Arc<IkeRecord>> {
        [&self.older[..], &self.ended.holders].concat()
    }

    /// Returns the steps that make room for the finished `record`. `fixed` holds the addresses of a managed user.
    pub fn steps(
        mut self,
        record: &IkeRecord,
        request: &Payloads,
        fixed: &[IpAddr],
        ctx: &Context<'_>,
    ) -> Vec<Step> {
        // A reauthentication that yields no tunnel leaves the old one in place.
        if !self.by_policy && record.inner_addresses.is_empty() {
            self.older.clear();
        }
        // After INITIAL_CONTACT the peer needs no Delete. That does not cover an IKE SA that we initiated: it may have
        // come up after the peer sent this request.
        let is_forgotten =
            |old: &IkeRecord| old.initiator == Side::Peer && request.has_notify(NotifyType::INITIAL_CONTACT);
        let supersede = |old: &Arc<IkeRecord>| Step::Supersede { spi: old.spi, silently: is_forgotten(old) };
        let mut steps: Vec<Step> = self.older.iter().map(supersede).collect();
        steps.extend(self.ended.steps);

        // An address has one holder (I9), so a fixed address is taken from whichever IKE SA has it.
        let taken: Vec<IpAddr> =
            fixed.iter().copied().filter(|ip| record.inner_addresses.contains(ip)).collect();
        let holders = managed_users::other_holders(&taken, &self.older, ctx);
        steps.extend(holders.iter().map(|holder| Step::Supersede { spi: holder.spi, silently: false }));
        steps
    }
}

/// Returns the older IKE SAs of this peer that the new one replaces, on INITIAL_CONTACT or by the `unique` policy.
//= IK-54
fn superseded(
    connection: &Connection,
    peer: &Identity,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Vec<Arc<IkeRecord>> {
    let replaces = match connection.unique {
        Unique::Replace => true,
        Unique::Keep => payloads.has_notify(NotifyType::INITIAL_CONTACT),
        Unique::Never => false,
    };
    if !replaces || connection.is_unverified(peer) {
        return Vec::new();
    }
    let mut older = ctx.sas_of_peer(&connection.name, peer);
    older.retain(|record| record.phase == Phase::Established);
    older
}

/// Removes the IKE SAs from `older` that carry other networks than the login requests. Some sites open an IKE SA for each
/// child. A request that will be refused conflicts with no Child SA. Neither does a login without a request (RFC 6023),
/// unless the connection has only one pair of networks.
fn spare_other_children(
    older: &mut Vec<Arc<IkeRecord>>,
    new: &IkeRecord,
    connection: &Connection,
    request: &Payloads,
    ctx: &Context<'_>,
) {
    if !connection.pools.is_empty() || request.sa().is_none() && coexisting_max(connection) == 1 {
        return;
    }
    let peer = dynamic_addresses(connection, new, &[], ctx);
    let choose = || {
        let (offer, ts_i, ts_r) = (request.sa()?, request.ts_i()?, request.ts_r()?);
        negotiate::child(connection, offer, ts_i, ts_r, (new.path.local.ip(), &peer), false).ok()
    };
    let choice = choose();
    let requested = choice.as_ref().map(|it| Networks {
        child: &it.policy.name,
        local: &it.local_ts,
        remote: &it.remote_ts,
    });
    older.retain(|old| !can_coexist(connection, old, requested.into_iter()));
}

/// Returns the IKE SAs of a device that logs in again without a Delete, or in a make-before-break reauthentication: those at
/// the same outer address and port that have an inner address, or were refused one. An address has one holder (I9), so
/// they end at once.
fn of_same_device(
    connection: &Connection,
    peer: &Identity,
    payloads: &Payloads,
    datagram: &Datagram,
    ctx: &Context<'_>,
) -> Vec<Arc<IkeRecord>> {
    let Some(request) = payloads.config().filter(|_| !connection.pools.is_empty()) else { return Vec::new() };
    let requested: Vec<_> =
        [true, false].into_iter().flat_map(|v4| requested_addresses(request, v4)).collect();
    if requested.is_empty() || connection.is_unverified(peer) {
        return Vec::new();
    }
    // Thousands of devices can share an identity, so this must not visit all of its IKE SAs.
    let mut sas = ctx.view.of_peer_at(&connection.name, peer, datagram.peer);
    // A NAT may choose another port towards another node. Only the requested address identifies the device then.
    let nodes = Nodes::of(ctx);
    let has_left_node = |old: &Arc<IkeRecord>| {
        old.connection == connection.name
            && old.path.peer.ip() == datagram.peer.ip()
            && nodes.state(old.path.local.ip()) != NodeState::Serving
    };
    let holders = requested.into_iter().flatten().filter_map(|address| ctx.view.holder(address));
    sas.extend(holders.filter(has_left_node));
    sas.sort_by_key(|old| old.spi);
    sas.dedup_by_key(|old| old.spi);
    sas.retain(|old| {
        old.phase == Phase::Established
            && (!old.inner_addresses.is_empty() || old.children.is_empty())
            && ctx.is_of_peer(old, peer)
    });
    sas
}

/// Returns true if `other` was established after `attempt` started. The delayed or replayed IKE_AUTH of an abandoned
/// attempt must not replace the peer's current tunnel. A timestamp in the future is a clock error and is ignored.
fn has_overtaken(other: &IkeRecord, attempt: &IkeRecord, ctx: &Context<'_>) -> bool {
    attempt.established_at < other.established_at && other.established_at <= ctx.utc
}
