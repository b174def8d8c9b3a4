//! IKE SA rekeying in both roles, including rekey collisions (RFC 7296, 1.3.2, 2.8, 2.8.2, 2.18).
//!
//! The new IKE SA is a separate record in the same segment, and inherits the Child SAs. The old one stays `Replaced`
//! until the initiator of the rekey deletes it. In a collision, the Child SAs stay with the old IKE SA until our
//! request is answered; then the nonces decide which new IKE SA inherits them.

use crypto::kex::PrivateKey;

use crate::limits;
use crate::policy::IkeProposal;
use crate::record::{
    AgreedSa, CloseReason, IkeKeys, IkeRecord, IkeRekey, IkeSuite, Mobility, PendingSa, Phase, Purpose,
    SharedSecrets, Side, Step,
};
use crate::types::{MessageId, Revision, Spi};
use crate::wire::{ExchangeType, Ke, Nonce, Notify, NotifyType, Payloads, Sa};

use super::create_child::exchange_keys;
use super::diagnosis::child::Requested;
use super::diagnosis::{Cause, Failure};
use super::exchange::{Conclusion, OutgoingRequest, RequestOutcome, ours_survives};
use super::informational::delete_ike;
use super::ke_retry::requested_group;
use super::obsolete::limit::Count;
use super::{Context, Endpoint, Event, RekeyFailure, SaCommand, keys, negotiate};

impl Endpoint {
    /// Handles the peer's rekey request.
    //= IK-69
    //= IK-73
    pub(super) fn rekey_ike(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> RequestOutcome {
        // A login that escaped to a new IKE SA before it is counted would not be limited by `max_tunnels`.
        let is_within_limit = || Count::of_new(record, true, ctx).due_at() > ctx.now;
        let Some(sa) = self
            .sas
            .get(&record.spi)
            .filter(|sa| matches!(sa.count, Count::Done | Count::Childless) || is_within_limit())
        else {
            return RequestOutcome::refuse_with(NotifyType::TEMPORARY_FAILURE);
        };
        let has_collided = record.colliding_ike_sa().is_some_and(|theirs| ctx.view.record(theirs).is_some());
        if has_collided || sa.login.ike_sas() >= limits::login::IKE_SAS_MAX {
            let kind = NotifyType::TEMPORARY_FAILURE;
            let mut outcome = RequestOutcome::refuse_with(kind);
            let reason = Cause::RequestRate
                .because("the peer rekeys the IKE SA again before its earlier rekeys have ended");
            outcome.events.push(Failure::from(reason).of_sa(record).refused(record.path.peer, kind));
            return outcome;
        }
        match self.agree_on_successor(record, payloads, ctx) {
            Ok((half_made, answer)) => {
                let mut steps = Vec::new();
                if outstanding_ike_rekey(record).is_some()
                    && let AgreedSa::Ike { spi, .. } = &half_made.sa
                {
                    steps.push(Step::RekeyCollision {
                        nonce: half_made.nonces().lower().to_vec(),
                        spi: spi.0,
                    });
                }
                self.accept_sa(record, half_made, (steps, answer), ctx)
            }
            Err(notify) => {
                RequestOutcome::refuse_request(record, (Requested::IkeRekey, payloads), notify, ctx)
            }
        }
    }

    fn agree_on_successor(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Result<(PendingSa, Payloads), Notify> {
        let invalid = || Notify::bare(NotifyType::INVALID_SYNTAX);
        let refused = || Notify::bare(NotifyType::NO_PROPOSAL_CHOSEN);
        let connection = ctx.gateway.connection(&record.connection).ok_or_else(refused)?;
        let (offer, nonce_i) = (payloads.sa().ok_or_else(invalid)?, payloads.nonce().ok_or_else(invalid)?);
        let offered = payloads.ke().and_then(|ke| ke.group.group());
        //= IK-37
        let (chosen, answer) =
            negotiate::ike_for_connection(connection, offer, offered).ok_or_else(refused)?;
        if !nonce_i.fits(chosen.prf) {
            return Err(invalid());
        }
        let peer_spi = answer.ike_spi().ok_or_else(invalid)?;
        //= IK-70
        let (ke, shared) = exchange_keys(chosen.group, payloads.ke(), ctx)?;
        let nonce_r = Nonce::random(ctx.rng);
        let spi =
            self.fresh_spi(record.path.peer.ip(), ctx).ok_or(Notify::bare(NotifyType::TEMPORARY_FAILURE))?;
        let half_made = PendingSa {
            sa: AgreedSa::Ike { spi, peer_spi, suite: chosen.into() },
            nonce_i: nonce_i.0.clone(),
            nonce_r: nonce_r.0.clone(),
            secrets: SharedSecrets::of(shared),
            done: 0,
        };
        let payloads = Payloads::default()
            .with(Sa::response(answer.with_spi(spi.0.to_be_bytes().to_vec())))
            .with(nonce_r)
            .with(ke);
        Ok((half_made, payloads))
    }

    /// Builds our rekey request. The SA's current group comes first, because some peers cannot switch groups (IK-81).
    pub(super) fn ike_rekey_request(
        &mut self,
        record: &IkeRecord,
        ctx: &mut Context<'_>,
    ) -> Option<OutgoingRequest> {
        let mut suites = rekey_suites(record, ctx);
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.ike_ke.group);
        let mut candidates = preferred.into_iter().chain([record.suite.group]);
        let offered = candidates.find(|group| suites.iter().any(|suite| suite.group == *group));
        let group = offered.or(suites.first().map(|suite| suite.group))?;
        let current = IkeProposal { group, ..record.suite.into() };
        suites.sort_by_key(|suite| suite.group != group);
        let spi = self.fresh_spi(record.path.peer.ip(), ctx)?;
        let nonce = Nonce::random(ctx.rng);
        let private = PrivateKey::generate(group, ctx.rng);
        let payloads = Payloads::default()
            .with(negotiate::rekey_offer(&current, &suites, spi))
            .with(nonce.clone())
            .with(Ke::new(group, private.public()));
        let rekey =
            IkeRekey { new_spi: spi, nonce: nonce.0, private: (group, private.export()), collision: None };
        Some(OutgoingRequest {
            exchange: ExchangeType::CREATE_CHILD_SA,
            payloads,
            purpose: Purpose::RekeyIke(Box::new(rekey)),
        })
    }

    /// Handles the response to our rekey request.
    pub(super) fn conclude_ike_rekey(
        &mut self,
        record: &IkeRecord,
        rekey: &IkeRekey,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let crossed = rekey.collision.as_ref();
        if let Some(error) = payloads.error() {
            let mut conclusion = Conclusion { refused: true, ..Conclusion::default() };
            match crossed.and_then(|(_, new_spi)| Some((*new_spi, new_sa_spis(*new_spi, ctx)?))) {
                Some((new_spi, spis)) => transfer_children(record, new_spi, Some(spis), &mut conclusion),
                None => conclusion.events.extend(self.ike_rekey_refused(record, rekey, error, ctx)),
            }
            return conclusion;
        }
        let Some(half_made) = sa_from_response(record, rekey, payloads, ctx) else {
            return Conclusion::protocol_violation();
        };
        //= IK-75
        let survives = |(theirs, _): &(Vec<u8>, Spi)| ours_survives(half_made.nonces().lower(), theirs);
        // The peer may already have completed its own rekey.
        let lost = record.phase != Phase::Established || !crossed.is_none_or(survives);
        let new_spi = crossed.map(|(_, new_spi)| *new_spi);
        let mut conclusion = match keyed_ike(record, Side::Us, &half_made, ctx) {
            Some(successor) if half_made.next().is_none() => ike_rekeyed(record, successor, lost),
            _ => self.continue_key_exchanges(record, half_made, (lost, new_spi), payloads, ctx),
        };
        match new_spi {
            Some(new_spi) if lost => {
                transfer_children(record, new_spi, new_sa_spis(new_spi, ctx), &mut conclusion)
            }
            // The peer will not continue its own rekey.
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
            sa.timers.enqueue(SaCommand::RekeyIke(record.spi));
            return None;
        }
        sa.timers.ike.rekey = Some(ctx.now.after(limits::TEMPORARY_FAILURE_WAIT_MS));
        Some(Event::rekey_failed(record, None, RekeyFailure::RefusedByPeer(error.kind), ctx.gateway))
    }
}

/// Returns the suites to offer in a rekey. Legacy suites are offered only if the IKE SA uses one.
fn rekey_suites<'a>(record: &IkeRecord, ctx: &Context<'a>) -> Vec<&'a IkeProposal> {
    let legacy = IkeProposal::from(record.suite).is_legacy();
    let all = ctx.gateway.connection(&record.connection).into_iter().flat_map(|connection| &connection.ike);
    all.filter(|suite| legacy || !suite.is_legacy()).collect()
}

/// Completes our rekey of `record`. `lost` means that the peer's SA won a rekey collision.
pub(super) fn ike_rekeyed(record: &IkeRecord, successor: IkeRecord, lost: bool) -> Conclusion {
    let mut conclusion = Conclusion::default();
    if lost {
        let loser = IkeRecord { phase: Phase::Closing { why: CloseReason::Rekeyed }, ..successor };
        conclusion.steps.push(Step::AddIke(Box::new(loser)));
        return conclusion;
    }
    let (new, spis) = (successor.spi, successor.spis());
    conclusion.steps.push(Step::AddIke(Box::new(successor)));
    transfer_children(record, new, Some(spis), &mut conclusion);
    conclusion.next_request = Some(delete_ike());
    conclusion
}

pub(super) fn outstanding_ike_rekey(record: &IkeRecord) -> Option<&IkeRekey> {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyIke(rekey)) => Some(rekey),
        _ => None,
    }
}

/// Lets `new_spi` inherit the Child SAs. Does nothing if `spis` is `None`: the new IKE SA does not exist, or not yet.
fn transfer_children(
    record: &IkeRecord,
    new_spi: Spi,
    spis: Option<(Spi, Spi)>,
    conclusion: &mut Conclusion,
) {
    if let Some(spis) = spis.filter(|_| record.phase == Phase::Established) {
        conclusion.steps.push(Step::Inherit { by: new_spi });
        conclusion.events.push(rekeyed_event(record, spis));
    }
}

/// Returns the initiator's and responder's SPI of the IKE SA that the peer's colliding rekey created, if it can inherit.
pub(super) fn new_sa_spis(new_spi: Spi, ctx: &Context<'_>) -> Option<(Spi, Spi)> {
    ctx.view.record(new_spi).filter(|record| record.phase == Phase::Established).map(|record| record.spis())
}

pub(super) fn rekeyed_event(old: &IkeRecord, (new_spi_i, new_spi_r): (Spi, Spi)) -> Event {
    Event::Rekeyed { old: old.into(), new_spi_i, new_spi_r }
}

/// Derives the new IKE SA's keys from all its key exchanges. Returns `None` if `half_made` is a Child SA.
pub(super) fn keyed_ike(
    old: &IkeRecord,
    initiator: Side,
    half_made: &PendingSa,
    ctx: &Context<'_>,
) -> Option<IkeRecord> {
    let AgreedSa::Ike { spi, peer_spi, suite } = half_made.sa else { return None };
    let (spi_i, spi_r) = match initiator {
        Side::Us => (spi, peer_spi),
        Side::Peer => (peer_spi, spi),
    };
    let before = (old.suite.prf, &old.keys.d);
    let keys = keys::rekeyed(before, suite, &half_made.secrets, half_made.nonces(), spi_i, spi_r);
    Some(successor_record(old, initiator, (spi, peer_spi), suite, keys, ctx))
}

/// Builds the record of the IKE SA that replaces `old`, with message IDs at zero and no Child SAs yet (CL-43, IK-13).
//= IK-13
//= IK-63
fn successor_record(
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
        // A pending return routability check moves to the new SA, whose message IDs start at zero.
        mobility: old.mobility.map(|it| Mobility { unverified: it.unverified.map(|_| MessageId(0)), ..it }),
        // The session is inherited together with the Child SAs.
        session: None,
        auth_lifetime: old.auth_lifetime,
        follow_up: None,
        certified: old.certified.clone(),
        secrets: old.secrets.clone(),
    }
}

/// Returns the IKE SA, without keys, that a valid response accepts.
//= IK-39
fn sa_from_response(
    record: &IkeRecord,
    rekey: &IkeRekey,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Option<PendingSa> {
    let connection = ctx.gateway.connection(&record.connection)?;
    let answer = payloads.sa()?;
    let accepted = answer.accepted()?;
    let (group, private) = &rekey.private;
    let (chosen, _) = negotiate::ike_for_connection(connection, answer, Some(*group))
        .filter(|(chosen, _)| chosen.group == *group)?;
    let peer_spi = accepted.ike_spi()?;
    let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(chosen.prf))?;
    let ke = payloads.ke().filter(|ke| ke.group.group() == Some(*group))?;
    let shared = PrivateKey::import(*group, private.as_bytes()).ok()?.agree(&ke.data).ok()?;
    Some(PendingSa {
        sa: AgreedSa::Ike { spi: rekey.new_spi, peer_spi, suite: chosen.into() },
        nonce_i: rekey.nonce.clone(),
        nonce_r: nonce_r.0.clone(),
        secrets: SharedSecrets::of(shared),
        done: 0,
    })
}
