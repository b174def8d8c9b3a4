//! Collects the facts about the older IKE SAs of a peer that logs in, and turns their verdicts into steps.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::networks::{can_coexist, coexisting_max, is_succeeded_by, siblings_max};
use super::{Facts, Verdict, has_overtaken, is_just_started, limit, verdict};
use crate::ike::Context;
use crate::ike::diagnosis::{Cause, Reason};
use crate::ike::nodes::{NodeState, Nodes};
use crate::ike::responder::lease::requested_addresses;
use crate::limits::login::{COMPARED_MAX, ENDED_PER_IDENTITY};
use crate::limits::{REOPENED_MAX, short_check::PER_LOGIN};
use crate::policy::{Connection, Unique};
use crate::record::{IkeRecord, Phase, Side, Step};
use crate::wire::{NotifyType, Payloads};

/// The older IKE SAs that a login concerns.
pub(in crate::ike) struct Older {
    unique: Unique,
    sas: Vec<(Arc<IkeRecord>, Facts)>,
    /// Those that have ended but are not removed yet, newest first, if the logins are limited. They would accumulate.
    ended: Vec<Arc<IkeRecord>>,
}

impl Older {
    /// Compares the login `new` with the others. `fixed` holds the addresses of a managed user, and `granted` those from RADIUS.
    pub fn of(
        new: &IkeRecord,
        connection: &Connection,
        (request, fixed, granted): (&Payloads, &[IpAddr], &[IpAddr]),
        ctx: &Context<'_>,
    ) -> Older {
        let is_verified = !connection.is_unverified(&new.peer_id);
        let unique = if is_verified { connection.unique } else { Unique::Never };
        let initial_contact = request.has_notify(NotifyType::INITIAL_CONTACT);
        let wanted = [true, false].into_iter().flat_map(|v4| requested(request, v4)).flatten();
        let wanted: Vec<_> = wanted.chain(granted.iter().copied()).collect();
        let fixed: Vec<_> = fixed.iter().filter(|ip| !requested(request, ip.is_ipv4()).is_empty()).collect();

        // Thousands of devices can share an identity, so only a login that would close them all visits them all.
        let is_all = verdict(unique, Facts { initial_contact, ..Facts::default() }) == Verdict::Close;
        let compared = if is_all { usize::MAX } else { COMPARED_MAX.max(siblings_max(connection)) };
        let mut found = ctx.view.some_of_peer(new, None, compared);
        found.extend(ctx.view.some_of_peer(new, Some(new.path.peer), PER_LOGIN));
        found.extend(wanted.iter().filter_map(|ip| ctx.view.holder(*ip)));
        found.retain(|old| {
            is_verified && old.connection == new.connection && ctx.is_of_peer(old, &new.peer_id)
        });
        let mut sas: BTreeMap<_, _> = found.into_iter().map(|old| (old.spi, old)).collect();
        let has_ended =
            |old: &&Arc<IkeRecord>| matches!(old.phase, Phase::Closing { .. } | Phase::Replaced { .. });
        let is_limited = limit::logins_max(new, ctx).is_some();
        let mut ended: Vec<_> = sas.values().filter(|old| is_limited && has_ended(old)).cloned().collect();
        ended.sort_by_key(|old| Reverse(old.established_at));
        sas.retain(|_, old| old.phase == Phase::Established);
        // An address has one holder (I9), so a fixed address is taken from any IKE SA.
        sas.extend(fixed.iter().filter_map(|ip| ctx.view.holder(**ip)).map(|old| (old.spi, old)));

        let nodes = Nodes::of(ctx);
        let with_facts = |old: Arc<IkeRecord>| {
            let facts = Facts::between(&old, new, connection, ctx);
            // The peer has no way to use the same path, if its node has left.
            let is_at_same_address = old.path.peer.ip() == new.path.peer.ip();
            let has_left_node = is_at_same_address && nodes.state(old.path.local.ip()) != NodeState::Serving;
            // Two connections of one host can both remember an address, and would take it from each other without end.
            let is_same_connection =
                request.ts_r().is_none_or(|ts| is_succeeded_by(&old, &ts.selectors, &[]));
            let is_same_device = (facts.is_on_same_path || has_left_node) && is_same_connection;
            let is_taken = |ip| fixed.contains(&ip) || wanted.contains(ip) && is_same_device;
            let loses_address = old.inner_addresses.iter().any(is_taken);
            (old, Facts { initial_contact, loses_address, ..facts })
        };
        Older { unique, sas: sas.into_values().map(with_facts).collect(), ended }
    }

    /// Returns the IKE SAs whose inner addresses the login may take.
    pub fn releasing_addresses(&self) -> Vec<Arc<IkeRecord>> {
        self.with(Verdict::Close).chain(&self.ended).cloned().collect()
    }

    /// Returns the steps that make room for the finished record `new`, to which the pools have `offered` these addresses, and the
    /// IKE SAs to check. Fails if it would close a newer one, as the delayed or replayed IKE_AUTH of an abandoned attempt would.
    //= IK-54
    pub fn conclude(
        mut self,
        new: &IkeRecord,
        (connection, request, offered): (&Connection, &Payloads, &[IpAddr]),
        ctx: &Context<'_>,
    ) -> Result<(Vec<Step>, Vec<Arc<IkeRecord>>), Reason> {
        let lacks =
            |v4: bool| !requested(request, v4).is_empty() && offered.iter().all(|ip| ip.is_ipv4() != v4);
        // A refused request conflicts with no Child SA. Neither does none (RFC 6023), unless there is only one pair of networks.
        let may_coexist = request.sa().is_some() || coexisting_max(connection) > 1;
        for (old, facts) in &mut self.sas {
            facts.has_other_networks = may_coexist && can_coexist(connection, old, new);
            // A site that starts several IKE SAs at once sends INITIAL_CONTACT in each.
            facts.is_simultaneous |= facts.has_other_networks && is_just_started(old, ctx);
            // A reauthentication that yields no tunnel leaves the old one in place.
            facts.loses_address &= !new.inner_addresses.is_empty();
            facts.blocks_login = old.inner_addresses.iter().any(|ip| lacks(ip.is_ipv4()));
        }
        let duplicates =
            self.sas.iter().filter(|(_, it)| !it.has_other_networks && !it.is_simultaneous).count();
        self.sas.iter_mut().for_each(|(_, facts)| facts.is_reopened &= duplicates <= REOPENED_MAX);
        if self.with(Verdict::Close).any(|old| has_overtaken(old, new, ctx)) {
            return Err(Cause::Superseded
                .because("the peer has established a newer IKE SA since this attempt started"));
        }

        // After INITIAL_CONTACT the peer needs no Delete, unless we initiated: the IKE SA may have come up after its request.
        let is_first = request.has_notify(NotifyType::INITIAL_CONTACT) && self.unique != Unique::Never;
        let is_forgotten =
            |old: &IkeRecord| is_first && old.initiator == Side::Peer && old.peer_id.is_same(&new.peer_id);
        let closed = self.with(Verdict::Close).map(|old| (old, is_forgotten(old)));
        let kept = limit::logins_max(new, ctx).unwrap_or(0) + ENDED_PER_IDENTITY;
        let ended = self.ended.iter().enumerate().map(|(position, old)| (old, position >= kept));
        let ended = ended.filter(|(old, is_surplus)| *is_surplus || !old.inner_addresses.is_empty());
        let steps = closed.chain(ended).map(|(old, silently)| Step::Supersede { spi: old.spi, silently });

        let mut asked: Vec<_> = self.with(Verdict::Check).cloned().collect();
        let at = new.path.peer;
        // An unanswered request is the best sign of a silent peer that the records have.
        asked.sort_by_key(|it| (it.path.peer.ip() != at.ip(), it.path.peer != at, it.outstanding.is_none()));
        asked.truncate(PER_LOGIN.max(siblings_max(connection)));
        Ok((steps.collect(), asked))
    }

    fn with(&self, wanted: Verdict) -> impl Iterator<Item = &Arc<IkeRecord>> {
        self.sas.iter().filter(move |(_, facts)| verdict(self.unique, *facts) == wanted).map(|(old, _)| old)
    }
}

fn requested(request: &Payloads, v4: bool) -> Vec<Option<IpAddr>> {
    request.config().map(|config| requested_addresses(config, v4)).unwrap_or_default()
}
