//! Rekeying the IKE SA, both roles, and both at once (RFC 7296, 1.3.2, 2.8, 2.8.2, 2.18).
//!
//! The new IKE SA is a record of its own in the same segment. It inherits the children; the old one becomes
//! `Replaced` until the side that asked for the rekey deletes it. When both ask, the children wait with the old one
//! until our answer is there; then the nonces decide who inherits.

use crypto::kex::PrivateKey;

use crate::limits;
use crate::policy::IkeProposal;
use crate::record::{
    AgreedSa, HalfMade, IkeKeys, IkeRecord, IkeRekey, IkeSuite, Mobility, Phase, Purpose, SharedSecrets,
    Side, Step, Why,
};
use crate::types::{MessageId, Revision, Spi};
use crate::wire::{ExchangeType, Ke, Nonce, Notify, NotifyType, Payloads, Sa};

use super::create_child::exchange_keys;
use super::exchange::{Answer, Ask, Conclusion, ours_survives};
use super::informational::{crossed_heir, delete_ike};
use super::ke_retry::requested_group;
use super::{Context, Endpoint, Event, Order, RekeyFailure, keys, negotiate};

impl Endpoint {
    /// The peer's request.
    //= IK-69
    //= IK-73
    pub(super) fn rekey_ike(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Answer {
        match self.agree_on_successor(record, payloads, ctx) {
            Ok((half_made, answer)) => {
                let mut steps = Vec::new();
                if our_rekey(record).is_some()
                    && let AgreedSa::Ike { spi, .. } = &half_made.sa
                {
                    steps.push(Step::Crossed { nonce: half_made.nonces().lower().to_vec(), spi: spi.0 });
                }
                self.agreed(record, half_made, (steps, answer), ctx)
            }
            Err(notify) => Answer::refuse_rekey(record, None, notify),
        }
    }

    fn agree_on_successor(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<(HalfMade, Payloads), Notify> {
        let invalid = || Notify::bare(NotifyType::INVALID_SYNTAX);
        let refused = || Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN);
        let connection = ctx.gateway.connection(&record.connection).ok_or_else(refused)?;
        let (offer, nonce_i) = (payloads.sa().ok_or_else(invalid)?, payloads.nonce().ok_or_else(invalid)?);
        let offered = payloads.ke().and_then(|ke| ke.group.group());
        //= IK-37
        let (chosen, answer) = negotiate::ike_of(connection, offer, offered).ok_or_else(refused)?;
        if !nonce_i.fits(chosen.prf) {
            return Err(invalid());
        }
        let peer_spi = answer.ike_spi().ok_or_else(invalid)?;
        //= IK-70
        let (ke, shared) = exchange_keys(chosen.group, payloads.ke(), ctx)?;
        let nonce_r = Nonce::random(ctx.rng);
        let spi = self.fresh_spi(ctx).ok_or(Notify::bare(NotifyType::TEMPORARY_FAILURE))?;
        let half_made = HalfMade {
            sa: AgreedSa::Ike { spi, peer_spi, suite: chosen.into() },
            nonce_i: nonce_i.0.clone(),
            nonce_r: nonce_r.0.clone(),
            secrets: SharedSecrets::of(shared),
            done: 0,
        };
        let payloads = Payloads::default()
            .with(Sa::answer(answer.with_spi(spi.0.to_be_bytes().to_vec())))
            .with(nonce_r)
            .with(ke);
        Ok((half_made, payloads))
    }

    /// Our request. The group that the SA was made with comes first: some peers cannot be told another (IK-81).
    pub(super) fn ask_ike_rekey(&mut self, record: &IkeRecord, ctx: &mut Context<'_>) -> Option<Ask> {
        let mut suites = rekey_suites(record, ctx);
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.ike_ke.group);
        let mut candidates = preferred.into_iter().chain([record.suite.group]);
        let offered = candidates.find(|group| suites.iter().any(|suite| suite.group == *group));
        let group = offered.or(suites.first().map(|suite| suite.group))?;
        let current = IkeProposal { group, ..record.suite.into() };
        suites.sort_by_key(|suite| suite.group != group);
        let spi = self.fresh_spi(ctx)?;
        let nonce = Nonce::random(ctx.rng);
        let private = PrivateKey::generate(group, ctx.rng);
        let payloads = Payloads::default()
            .with(negotiate::rekey_offer(&current, &suites, spi))
            .with(nonce.clone())
            .with(Ke::new(group, private.public()));
        let rekey =
            IkeRekey { new_spi: spi, nonce: nonce.0, private: (group, private.export()), crossed: None };
        Some(Ask {
            exchange: ExchangeType::CREATE_CHILD_SA,
            payloads,
            purpose: Purpose::RekeyIke(Box::new(rekey)),
        })
    }

    /// The peer's answer to our request.
    pub(super) fn conclude_ike_rekey(
        &mut self,
        record: &IkeRecord,
        rekey: &IkeRekey,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let crossed = rekey.crossed.as_ref();
        if let Some(error) = payloads.error() {
            let mut conclusion = Conclusion { refused: true, ..Conclusion::default() };
            match crossed.and_then(|(_, heir)| Some((*heir, heir_spis(*heir, ctx)?))) {
                Some((heir, spis)) => hand_over(record, heir, Some(spis), &mut conclusion),
                None => conclusion.events.extend(self.ike_rekey_refused(record, rekey, error, ctx)),
            }
            return conclusion;
        }
        let Some(half_made) = made_of_answer(record, rekey, payloads, ctx) else {
            return Conclusion::misbehaved();
        };
        //= IK-75
        let survives = |(theirs, _): &(Vec<u8>, Spi)| ours_survives(half_made.nonces().lower(), theirs);
        // The peer may have gone on with its own already.
        let lost = record.phase != Phase::Established || !crossed.is_none_or(survives);
        let heir = crossed.map(|(_, heir)| *heir);
        let mut conclusion = match keyed_ike(record, Side::Us, &half_made, ctx) {
            Some(successor) if half_made.next().is_none() => ike_rekeyed(record, successor, lost),
            _ => self.go_on(record, half_made, (lost, heir), payloads, ctx),
        };
        match heir {
            Some(heir) if lost => hand_over(record, heir, heir_spis(heir, ctx), &mut conclusion),
            // The peer does not go on with its own.
            Some(_) => conclusion.steps.push(Step::Await(None)),
            None => {}
        }
        conclusion
    }

    /// Schedules the next request. Returns the failure to report, unless the peer only asks for another group.
    //= IK-77
    fn ike_rekey_refused(
        &mut self,
        record: &IkeRecord,
        rekey: &IkeRekey,
        error: &Notify,
        ctx: &mut Context<'_>,
    ) -> Option<Event> {
        let sa = self.sas.get_mut(&record.spi)?;
        let offered = |group: &_| rekey_suites(record, ctx).iter().any(|suite| suite.group == *group);
        let other = requested_group(error).filter(|group| *group != rekey.private.0).filter(offered);
        if sa.ike_ke.refused(other) {
            sa.timers.wish(Order::RekeyIke(record.spi));
            return None;
        }
        sa.timers.ike.rekey = Some(ctx.now.after(limits::TEMPORARY_FAILURE_WAIT_MS));
        Some(Event::rekey_failed(record, None, RekeyFailure::RefusedByPeer(error.kind)))
    }
}

/// The suites that we offer in a rekey. An IKE SA that was agreed without a legacy suite is never offered one.
fn rekey_suites<'a>(record: &IkeRecord, ctx: &Context<'a>) -> Vec<&'a IkeProposal> {
    let legacy = IkeProposal::from(record.suite).is_legacy();
    let all = ctx.gateway.connection(&record.connection).into_iter().flat_map(|connection| &connection.ike);
    all.filter(|suite| legacy || !suite.is_legacy()).collect()
}

/// We have asked for this IKE SA in place of `record`, and there it is. `lost`: the peer has asked too, and its own one stays.
pub(super) fn ike_rekeyed(record: &IkeRecord, successor: IkeRecord, lost: bool) -> Conclusion {
    let mut conclusion = Conclusion::default();
    if lost {
        let loser = IkeRecord { phase: Phase::Closing { why: Why::Rekeyed }, ..successor };
        conclusion.steps.push(Step::AddIke(Box::new(loser)));
        return conclusion;
    }
    let (new, spis) = (successor.spi, successor.spis());
    conclusion.steps.push(Step::AddIke(Box::new(successor)));
    hand_over(record, new, Some(spis), &mut conclusion);
    conclusion.ask = Some(delete_ike());
    conclusion
}

pub(super) fn our_rekey(record: &IkeRecord) -> Option<&IkeRekey> {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyIke(rekey)) => Some(rekey),
        _ => None,
    }
}

/// Without `spis` there is no heir, or not yet.
fn hand_over(record: &IkeRecord, heir: Spi, spis: Option<(Spi, Spi)>, conclusion: &mut Conclusion) {
    if let Some(spis) = spis.filter(|_| record.phase == Phase::Established) {
        conclusion.steps.push(Step::Inherit { by: heir });
        conclusion.events.push(rekeyed(record, spis));
    }
}

/// Initiator's and responder's SPI of the IKE SA that the peer's crossing rekey has made.
pub(super) fn heir_spis(heir: Spi, ctx: &Context<'_>) -> Option<(Spi, Spi)> {
    ctx.view.record(heir).map(|record| record.spis())
}

/// True while it is not decided whether this IKE SA inherits the children of the one that two rekeys have crossed on.
pub(super) fn awaits_decision(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    record.children.is_empty()
        && ctx.view.records().iter().any(|other| crossed_heir(other) == Some(record.spi))
}

pub(super) fn rekeyed(old: &IkeRecord, (new_spi_i, new_spi_r): (Spi, Spi)) -> Event {
    Event::Rekeyed { old: old.into(), new_spi_i, new_spi_r }
}

/// An IKE SA with the keys that all exchanges for it have come to. `begun_by`: who has asked for it. `None`: it is a child.
pub(super) fn keyed_ike(
    old: &IkeRecord,
    begun_by: Side,
    half_made: &HalfMade,
    ctx: &Context<'_>,
) -> Option<IkeRecord> {
    let AgreedSa::Ike { spi, peer_spi, suite } = half_made.sa else { return None };
    let (spi_i, spi_r) = match begun_by {
        Side::Us => (spi, peer_spi),
        Side::Peer => (peer_spi, spi),
    };
    let before = (old.suite.prf, &old.keys.d);
    let keys = keys::rekeyed(before, suite, &half_made.secrets, half_made.nonces(), spi_i, spi_r);
    Some(heir(old, begun_by, (spi, peer_spi), suite, keys, ctx))
}

/// The record of a new IKE SA in place of `old`, with counters from zero and no children yet (CL-43, IK-13).
//= IK-13
//= IK-63
fn heir(
    old: &IkeRecord,
    initiator: Side,
    (spi, peer_spi): (Spi, Spi),
    suite: IkeSuite,
    keys: IkeKeys,
    ctx: &Context<'_>,
) -> IkeRecord {
    IkeRecord {
        spi,
        peer_spi,
        initiator,
        connection: old.connection.clone(),
        local_id: old.local_id.clone(),
        peer_id: old.peer_id.clone(),
        path: old.path,
        suite,
        keys,
        established_at: ctx.utc,
        revision: Revision::default(),
        phase: Phase::Established,
        next_request: MessageId(0),
        outstanding: None,
        expected: MessageId(0),
        last_reply: None,
        synchronised: None,
        children: Vec::new(),
        inner_addresses: Vec::new(),
        peer_supports: old.peer_supports,
        // What was to be proven on the old one is asked on this one, whose message IDs begin anew.
        mobility: old.mobility.map(|it| Mobility { unproven: it.unproven.map(|_| MessageId(0)), ..it }),
        // It comes with the children.
        session: None,
        follow_up: None,
        certified: old.certified.clone(),
        secrets: old.secrets.clone(),
    }
}

/// The IKE SA of a good answer, without keys.
//= IK-39
fn made_of_answer(
    record: &IkeRecord,
    rekey: &IkeRekey,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Option<HalfMade> {
    let connection = ctx.gateway.connection(&record.connection)?;
    let answer = payloads.sa()?;
    let accepted = answer.accepted()?;
    let (group, private) = &rekey.private;
    let (chosen, _) =
        negotiate::ike_of(connection, answer, Some(*group)).filter(|(chosen, _)| chosen.group == *group)?;
    let peer_spi = accepted.ike_spi()?;
    let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(chosen.prf))?;
    let ke = payloads.ke().filter(|ke| ke.group.group() == Some(*group))?;
    let shared = PrivateKey::import(*group, private.as_bytes()).ok()?.agree(&ke.data).ok()?;
    Some(HalfMade {
        sa: AgreedSa::Ike { spi: rekey.new_spi, peer_spi, suite: chosen.into() },
        nonce_i: rekey.nonce.clone(),
        nonce_r: nonce_r.0.clone(),
        secrets: SharedSecrets::of(shared),
        done: 0,
    })
}
