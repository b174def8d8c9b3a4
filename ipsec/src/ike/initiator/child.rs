//! Our requests for additional Child SAs (RFC 7296, 1.3.1), on an IKE SA that either side has opened.
//!
//! A round requests each gap of some children once. `reconcile` decides when a round begins.

use std::collections::BTreeSet;

use crate::policy::{Child, EspProposal};
use crate::record::{AgreedSa, ChildRecord, CloseReason, IkeRecord, NewChild, Phase, Purpose, Step};
use crate::types::{Millis, Spi};
use crate::wire::{ExchangeType, NotifyType, Payloads};

use super::failure_event;
use super::gap::{Gap, Origin, Pair, gaps, serves, with_siblings};
use super::packet::{DeclinedServices, TriggerPacket};
use super::remainder::remainders;
use crate::ike::create_child::{
    RequestedChild, child_from_response, is_at_learned_address, remote_ts_to_request,
};
use crate::ike::diagnosis::{Cause, Failure, Reason, peer_error};
use crate::ike::exchange::{Conclusion, OutgoingRequest};
use crate::ike::follow_up::{keyed_child, new_child};
use crate::ike::informational::delete_ike;
use crate::ike::ke_retry::other_child_group;
use crate::ike::keys::Nonces;
use crate::ike::{Context, Endpoint, Event, SaCommand};

/// The requests for missing Child SAs on one IKE SA. A takeover or a rekey of the IKE SA ends the round.
#[derive(Default)]
pub(in crate::ike) struct Round {
    /// The names of the children. Empty between rounds.
    children: BTreeSet<String>,
    /// The packet that has begun the round, if any.
    packet: Option<TriggerPacket>,
    /// An administrator has begun the round.
    has_remainders: bool,
    requested: Option<Gap>,
    answered: BTreeSet<Gap>,
    /// The pairs whose refusal has been reported, in this round or an earlier one.
    reported: BTreeSet<Pair>,
    /// The gaps for which the peer has created a Child SA with other networks. Only an administrator repeats them.
    abandoned: BTreeSet<Gap>,
    declined: DeclinedServices,
}

/// The failure of a child whose only remote selector stands for an address that the peer may not have (I15).
pub(super) const ADDRESS_LEFT_OUT: Reason =
    Cause::Selectors.because("the peer's outer address is routed elsewhere or lies in a local_ts");

impl Endpoint {
    /// Begins a round for these children, or adds them to the current one.
    pub(super) fn begin_round(
        &mut self,
        spi: Spi,
        names: Vec<String>,
        by_administrator: bool,
        packet: Option<TriggerPacket>,
    ) {
        let Some(sa) = self.sas.get_mut(&spi).filter(|sa| !sa.stale) else { return };
        let round = sa.round.get_or_insert_default();
        round.children.extend(names);
        round.packet = round.packet.or(packet);
        if by_administrator {
            round.has_remainders = true;
            round.answered.clear();
            round.reported.clear();
            round.abandoned.clear();
            round.declined = DeclinedServices::default();
        }
        sa.timers.enqueue(SaCommand::CreateMissingChildren(spi));
        sa.wake();
    }

    /// Returns true if the peer requests a Child SA that our outstanding request would duplicate.
    pub(in crate::ike) fn crosses_our_request(&self, record: &IkeRecord, theirs: &AgreedSa) -> bool {
        let purpose = record.outstanding.as_ref().map(|outstanding| &outstanding.purpose);
        let (Some(Purpose::NewChild(ours)), AgreedSa::Child(theirs)) = (purpose, theirs) else {
            return false;
        };
        let pair = self.sas.get(&record.spi).and_then(|sa| sa.round.as_ref()?.requested.as_ref()?.pair);
        ours.name == theirs.name && pair.is_none_or(|pair| serves(theirs, &pair))
    }

    /// Selects the next gap of the round, or ends the round. Returns it with its child and the round's packet.
    fn next_gap<'a>(
        &mut self,
        record: &IkeRecord,
        ctx: &Context<'a>,
    ) -> Option<(&'a Child, Gap, Option<TriggerPacket>)> {
        let connection = ctx.gateway.connection(&record.connection)?;
        let round = self.sas.get_mut(&record.spi)?.round.as_deref_mut()?;
        let sas = with_siblings(record, ctx);
        let has_room = record.may_request_child(ctx.view.children_max());
        let is_eligible = |policy: &&Child| {
            has_room
                && round.children.contains(&policy.name)
                && !(policy.has_dynamic_remote() && is_at_learned_address(connection, record, ctx))
                && !remote_ts_to_request(ctx.gateway, connection, policy, record.path).is_empty()
        };
        let is_declined = round.packet.is_some_and(|it| round.declined.contains(&it, ctx.now));
        let next = connection.children.iter().filter(is_eligible).find_map(|policy| {
            let of_packet = round.packet.iter().flat_map(|it| it.gaps(connection, policy, record, &sas, ctx));
            let of_packet =
                of_packet.filter(|gap| !(is_declined && matches!(gap.origin, Origin::PacketPorts(_))));
            let rest =
                round.has_remainders.then(|| remainders(ctx.gateway, connection, policy, record, &sas));
            let mut all = of_packet
                .chain(gaps(ctx.gateway, connection, policy, record, &sas))
                .chain(rest.into_iter().flatten());
            Some((policy, all.find(|gap| !round.answered.contains(gap) && !round.abandoned.contains(gap))?))
        });
        let Some((policy, gap)) = next else {
            round.children.clear();
            round.answered.clear();
            round.packet = None;
            round.has_remainders = false;
            return None;
        };
        Some((policy, round.requested.insert(gap).clone(), round.packet))
    }

    pub(in crate::ike) fn missing_child_request(
        &mut self,
        record: &IkeRecord,
        ctx: &mut Context<'_>,
    ) -> Option<OutgoingRequest> {
        let (policy, gap, packet) = self.next_gap(record, ctx)?;
        let esp: Vec<&EspProposal> = policy.esp.iter().collect();
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.child_ke.get(&policy.name)?.group);
        let allowed = |group: &_| esp.iter().any(|suite| suite.group.is_none_or(|own| own == *group));
        let group = preferred.filter(allowed).or(esp.first()?.group);
        let connection = ctx.gateway.connection(&record.connection)?;
        let (mut local, mut remote) = match gap.pair {
            Some((ours, theirs)) => (vec![ours], vec![theirs]),
            None => (
                policy.local_selectors(&[record.path.local.ip()]).into_owned(),
                remote_ts_to_request(ctx.gateway, connection, policy, record.path).into_owned(),
            ),
        };
        if let Some(packet) = packet {
            packet.prepend_to(&mut local, &mut remote, gap.origin);
        }
        let selectors = (&local[..], &remote[..]);
        let wanted = (&esp[..], group, record.suite.additional);
        let (payloads, child) =
            self.child_request(Payloads::default(), &policy.name, wanted, selectors, ctx)?;
        let purpose = Purpose::NewChild(Box::new(child));
        Some(OutgoingRequest { exchange: ExchangeType::CREATE_CHILD_SA, payloads, purpose })
    }

    pub(in crate::ike) fn conclude_new_child(
        &mut self,
        record: &IkeRecord,
        requested: &NewChild,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let name = &record.connection;
        let connection = ctx.gateway.connection(name);
        let policy =
            connection.and_then(|it| it.children.iter().find(|policy| policy.name == requested.name));
        if let Some(error) = payloads.error() {
            let group = requested.private.as_ref().map(|(group, _)| *group);
            let esp: Vec<&EspProposal> = policy.into_iter().flat_map(|policy| &policy.esp).collect();
            let other = other_child_group(record, error, group, &esp);
            if let Some(sa) = self.sas.get_mut(&record.spi)
                && sa.child_ke.entry(requested.name.clone()).or_default().refused(other)
            {
                sa.timers.enqueue(SaCommand::CreateMissingChildren(record.spi));
                return Conclusion { refused: true, ..Conclusion::default() };
            }
            let gap = self.continue_round(record.spi);
            if gap.as_ref().is_some_and(|gap| gap.origin == Origin::Remainder) {
                return Conclusion { refused: true, ..Conclusion::default() };
            }
            let pair = gap.and_then(|gap| gap.pair);
            if let Some(pair) = pair.filter(|_| error.kind != NotifyType::TEMPORARY_FAILURE) {
                let events =
                    Vec::from_iter(self.report_pair(record, &requested.name, pair, Some(error.kind)));
                return Conclusion { events, refused: true, ..Conclusion::default() };
            }
            let (reason, notify) =
                peer_error("the peer refused an additional child SA", Some(error.kind), Cause::EspProposal);
            let failure = Failure::from(reason).of_child(Some(&requested.name));
            let events = vec![failure_event(name, (failure, notify), Some(record.path.peer.ip()), None, ctx)];
            // Some peers create Child SAs only in IKE_AUTH.
            //= IK-79
            let useless = error.kind == NotifyType::NO_ADDITIONAL_SAS && record.children.is_empty();
            let (steps, next_request) = match useless {
                true => {
                    (vec![Step::SetPhase(Phase::Closing { why: CloseReason::Refused })], Some(delete_ike()))
                }
                false => (Vec::new(), None),
            };
            return Conclusion { steps, events, next_request, refused: true };
        }
        if let Some(retry) = self.sas.get_mut(&record.spi).and_then(|sa| sa.child_ke.get_mut(&requested.name))
        {
            retry.accepted();
        }
        let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(record.suite.prf));
        let made = policy.zip(nonce_r).and_then(|(policy, nonce_r)| {
            let nonces = Nonces { initiator: &requested.nonce, responder: &nonce_r.0 };
            child_from_response(
                record,
                &RequestedChild::new(requested, policy, record, ctx.gateway),
                nonces,
                payloads,
                ctx,
            )
        });
        // As in a rekey, the peer may have created a Child SA that we cannot accept.
        let Some(half_made) = made else { return Conclusion::protocol_violation() };
        let declined = match (&half_made.sa, self.continue_round(record.spi)) {
            (AgreedSa::Child(child), Some(gap)) => self.check_filled(record, child, gap, ctx.now),
            _ => None,
        };
        let mut conclusion = match half_made.next() {
            Some(_) => self.continue_key_exchanges(record, half_made, (false, None), payloads, ctx),
            None => keyed_child(record, &half_made)
                .map_or_else(Conclusion::protocol_violation, |child| new_child(record, child)),
        };
        conclusion.events.extend(declined);
        conclusion
    }

    /// Keeps further rounds from adding Child SAs without end, if `new` does not fill the gap. Returns the warning.
    fn check_filled(
        &mut self,
        record: &IkeRecord,
        new: &ChildRecord,
        gap: Gap,
        now: Millis,
    ) -> Option<Event> {
        let (sa, pair) = (self.sas.get_mut(&record.spi)?, gap.pair?);
        let round = sa.round.as_mut()?;
        let is_duplicate =
            record.children.iter().any(|it| it.local_ts == new.local_ts && it.remote_ts == new.remote_ts);
        let is_filled = match gap.origin {
            Origin::Configuration => serves(new, &pair),
            Origin::Remainder => !is_duplicate,
            _ => round.packet.is_some_and(|it| it.is_carried_by(new)),
        };
        if is_filled {
            return None;
        }
        if is_duplicate && gap.origin != Origin::Configuration {
            sa.timers.enqueue(SaCommand::DeleteDuplicateChild(record.spi, new.spi_in));
            if let (Origin::PacketPorts(_), Some(packet)) = (gap.origin, round.packet) {
                round.declined.insert(packet, now);
            }
        }
        let is_silent = serves(new, &pair) || gap.origin == Origin::Remainder;
        // The gap of one packet stays open, because the peer may accept the next packet with the same gap.
        if matches!(gap.origin, Origin::Configuration | Origin::PacketAfterHostPair) {
            round.abandoned.insert(gap);
        }
        if is_silent { None } else { self.report_pair(record, &new.name, pair, None) }
    }

    /// Marks the outstanding request as answered and queues the next. Returns its gap.
    fn continue_round(&mut self, spi: Spi) -> Option<Gap> {
        let sa = self.sas.get_mut(&spi)?;
        let round = sa.round.as_deref_mut()?;
        let gap = round.requested.take()?;
        round.answered.insert(gap.clone());
        sa.timers.enqueue(SaCommand::CreateMissingChildren(spi));
        Some(gap)
    }

    /// Returns the warning for a pair that the peer has declined, unless it is a repetition.
    fn report_pair(
        &mut self,
        record: &IkeRecord,
        child: &str,
        (local, remote): Pair,
        notify: Option<NotifyType>,
    ) -> Option<Event> {
        let is_new = self.sas.get_mut(&record.spi)?.round.as_mut()?.reported.insert((local, remote));
        is_new.then(|| Event::NetworksRefused {
            ike: record.into(),
            child: child.to_owned(),
            local,
            remote,
            notify,
        })
    }
}
