//! Collects the facts about the older IKE SAs of a peer that logs in, and turns their verdicts into steps.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use super::networks::{Networks, can_coexist, coexisting_max, is_succeeded_by};
use super::simultaneous::is_recent;
use super::{Facts, Verdict, limit, verdict};
use crate::ike::create_child::dynamic_addresses;
use crate::ike::diagnosis::{Cause, Reason};
use crate::ike::nodes::{NodeState, Nodes};
use crate::ike::responder::lease::requested_addresses;
use crate::ike::{Context, negotiate};
use crate::limits::login::COMPARED_MAX;
use crate::limits::short_check::PER_LOGIN;
use crate::limits::{REOPENED_MAX, SIMULTANEOUS_START_MS};
use crate::policy::{Connection, Unique};
use crate::record::{IkeRecord, Phase, Side, Step};
use crate::wire::{NotifyType, Payloads};

/// The older IKE SAs that a login concerns.
pub(in crate::ike) struct Older {
    unique: Unique,
    sas: Vec<(Arc<IkeRecord>, Facts)>,
    /// The result of `limit::clean_up`.
    ended: (Vec<Step>, Vec<Arc<IkeRecord>>),
}

impl Older {
    /// Compares the login `new` with the others. `fixed` holds the addresses of a managed user, and `granted` those from a
    /// RADIUS server. Fails if the login would close a
    /// newer one, as the delayed or replayed IKE_AUTH of an abandoned attempt would.
    //= IK-54
    pub fn of(
        new: &IkeRecord,
        connection: &Connection,
        (request, fixed, granted): (&Payloads, &[IpAddr], &[IpAddr]),
        ctx: &Context<'_>,
    ) -> Result<Older, Reason> {
        let is_verified = !connection.is_unverified(&new.peer_id);
        let unique = if is_verified { connection.unique } else { Unique::Never };
        let initial_contact = request.has_notify(NotifyType::INITIAL_CONTACT);
        let wanted: Vec<_> =
            [true, false].into_iter().flat_map(|v4| requested(request, v4)).flatten().collect();
        let wanted = [&wanted, granted].concat();
        let fixed: Vec<_> = fixed.iter().filter(|ip| !requested(request, ip.is_ipv4()).is_empty()).collect();

        let mut sas = Vec::new();
        if is_verified {
            // Thousands of devices can share an identity, so only a login that would close them all visits them all.
            let is_all = verdict(unique, Facts { initial_contact, ..Facts::default() }) == Verdict::Close;
            sas = ctx.view.some_of_peer(new, None, if is_all { usize::MAX } else { COMPARED_MAX });
            sas.extend(ctx.view.some_of_peer(new, Some(new.path.peer), PER_LOGIN));
            sas.extend(wanted.iter().filter_map(|ip| ctx.view.holder(*ip)));
            sas.retain(|old| old.connection == connection.name && ctx.is_of_peer(old, &new.peer_id));
        }
        let mut seen = BTreeSet::new();
        sas.retain(|old| seen.insert(old.spi));
        let ended = limit::clean_up(new, &sas, ctx);
        sas.retain(|old| old.phase == Phase::Established);
        seen = sas.iter().map(|old| old.spi).collect();
        // An address has one holder (I9), so a fixed address is taken from any IKE SA.
        sas.extend(fixed.iter().filter_map(|ip| ctx.view.holder(**ip)).filter(|old| seen.insert(old.spi)));

        let is_site = connection.pools.is_empty();
        let peer = dynamic_addresses(connection, new, &[], ctx);
        let choose = || {
            let (offer, ts_i, ts_r) = (request.sa()?, request.ts_i()?, request.ts_r()?);
            negotiate::child(connection, offer, ts_i, ts_r, (new.path.local.ip(), &peer), false).ok()
        };
        let choice = (is_site && !sas.is_empty()).then(choose).flatten();
        let networks = choice.as_ref().map(|it| Networks {
            child: &it.policy.name,
            local: &it.local_ts,
            remote: &it.remote_ts,
        });
        // A refused request conflicts with no Child SA. Neither does none (RFC 6023), unless there is only one pair of networks.
        let may_coexist = request.sa().is_some() || coexisting_max(connection) > 1;
        let has_other_networks =
            |old: &IkeRecord| may_coexist && can_coexist(connection, old, networks.into_iter());
        let is_simultaneous = |old: &IkeRecord| {
            old.initiator == Side::Us
                && old.inner_addresses.is_empty()
                && ctx.utc.since(old.established_at) < SIMULTANEOUS_START_MS
        };
        let duplicates = sas.iter().filter(|old| !has_other_networks(old) && !is_simultaneous(old)).count();
        let may_reopen = is_site && duplicates <= REOPENED_MAX;
        let nodes = Nodes::of(ctx);
        let with_facts = |old: Arc<IkeRecord>| {
            let is_on_same_path = is_on_same_path(&old, new);
            let is_at_same_address = old.path.peer.ip() == new.path.peer.ip();
            // The peer has no way to use the same path, if its node has left.
            let has_left_node = is_at_same_address && nodes.state(old.path.local.ip()) != NodeState::Serving;
            // Two connections of one host can both remember an address, and would take it from each other without end.
            let is_same_connection =
                request.ts_r().is_none_or(|ts| is_succeeded_by(&old, &ts.selectors, &[]));
            let is_same_device = (is_on_same_path || has_left_node) && is_same_connection;
            let is_taken = |ip| fixed.contains(&ip) || wanted.contains(ip) && is_same_device;
            let is_earlier_tunnel =
                old.initiator == Side::Peer && !old.children.is_empty() && !has_overtaken(&old, new, ctx);
            let facts = Facts {
                initial_contact,
                is_site,
                has_other_networks: has_other_networks(&old),
                is_simultaneous: is_simultaneous(&old),
                is_reopened: may_reopen && is_earlier_tunnel && is_at_same_address && is_recent(&old, ctx),
                is_at_same_address,
                is_on_same_path,
                loses_address: old.inner_addresses.iter().any(is_taken),
                blocks_login: false,
            };
            (old, facts)
        };
        let older = Older { unique, sas: sas.into_iter().map(with_facts).collect(), ended };
        if older.with(Verdict::Close).any(|old| has_overtaken(old, new, ctx)) {
            return Err(Cause::Superseded
                .because("the peer has established a newer IKE SA since this attempt started"));
        }
        Ok(older)
    }

    /// Returns the IKE SAs whose inner addresses the login may take.
    pub fn releasing_addresses(&self) -> Vec<Arc<IkeRecord>> {
        self.with(Verdict::Close).chain(&self.ended.1).cloned().collect()
    }

    /// Returns the steps that make room for the finished record `new`, and the IKE SAs to check. The pools have `offered` it these addresses.
    pub fn conclude(
        mut self,
        new: &IkeRecord,
        (request, offered): (&Payloads, &[IpAddr]),
    ) -> (Vec<Step>, Vec<Arc<IkeRecord>>) {
        let lacks =
            |v4: bool| !requested(request, v4).is_empty() && offered.iter().all(|ip| ip.is_ipv4() != v4);
        for (old, facts) in &mut self.sas {
            // A reauthentication that yields no tunnel leaves the old one in place.
            facts.loses_address &= !new.inner_addresses.is_empty();
            facts.blocks_login = old.inner_addresses.iter().any(|ip| lacks(ip.is_ipv4()));
        }
        // After INITIAL_CONTACT the peer needs no Delete, unless we initiated: the IKE SA may have come up after its request.
        let is_forgotten = |old: &IkeRecord| {
            let applies = request.has_notify(NotifyType::INITIAL_CONTACT) && self.unique != Unique::Never;
            applies && old.initiator == Side::Peer && old.peer_id.is_same(&new.peer_id)
        };
        let close = |old: &Arc<IkeRecord>| Step::Supersede { spi: old.spi, silently: is_forgotten(old) };
        let steps = self.with(Verdict::Close).map(close).chain(self.ended.0.iter().cloned()).collect();

        let mut checked: Vec<_> = self.with(Verdict::Check).cloned().collect();
        // An unanswered request is the best sign of a silent peer that the records have.
        checked.sort_by_key(|old| (old.path.peer != new.path.peer, old.outstanding.is_none()));
        // With `replace`, the configuration bounds them.
        checked.truncate(if self.unique == Unique::Replace { usize::MAX } else { PER_LOGIN });
        (steps, checked)
    }

    fn with(&self, wanted: Verdict) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.sas.iter().filter(move |(_, facts)| verdict(self.unique, *facts) == wanted).map(|(old, _)| old)
    }
}

/// Returns true if `other` was established after `attempt` started. A timestamp in the future is a clock error and is ignored.
pub(super) fn has_overtaken(other: &IkeRecord, attempt: &IkeRecord, ctx: &Context<'_>) -> bool {
    attempt.established_at < other.established_at && other.established_at <= ctx.utc
}

pub(super) fn is_on_same_path(old: &IkeRecord, new: &IkeRecord) -> bool {
    [old.path, old.ike_path()].iter().any(|it| (it.local, it.peer) == (new.path.local, new.path.peer))
}

fn requested(request: &Payloads, v4: bool) -> Vec<Option<IpAddr>> {
    request.config().map(|config| requested_addresses(config, v4)).unwrap_or_default()
}
