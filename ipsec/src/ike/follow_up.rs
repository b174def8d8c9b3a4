//! IKE_FOLLOWUP_KE, both roles: additional key exchanges for an SA of CREATE_CHILD_SA (RFC 9370, 2.2.4).
//!
//! ```text
//!   CREATE_CHILD_SA ─> agreed ─┬─ no more to exchange ─────────────────────────> made
//!                              └─ link ─> IKE_FOLLOWUP_KE, with the link ─> … ─┘
//! ```
//!
//! All that is agreed on is committed with each step, so a new owner goes on with the next exchange, whoever has begun. What the
//! peer does not go on with is forgotten after a while; it is then told STATE_NOT_FOUND, and begins anew.

use crypto::kex::PrivateKey;

use crate::limits;
use crate::record::{
    AgreedSa, Awaited, ChildPhase, ChildRecord, FollowUp, HalfMade, IkeRecord, Phase, Purpose, Side, Step,
    Why,
};
use crate::types::{ChildSpi, Spi};
use crate::wire::{ExchangeType, Ke, Notify, NotifyType, Payloads};

use super::exchange::{Answer, Ask, Conclusion};
use super::informational::being_deleted;
use super::keys::{self, Nonces};
use super::rekey_child::child_rekeyed;
use super::rekey_ike::{ike_rekeyed, keyed_ike, our_rekey, rekeyed};
use super::{Context, Endpoint, Event, RekeyFailure};

/// Octets that tell one series of exchanges from all others of its IKE SA.
const LINK_LEN: usize = 8;

impl Endpoint {
    /// The answer to a request of the peer that has agreed on an SA: it is made, or wants one more key exchange.
    //= KE-6
    pub(super) fn agreed(
        &self,
        record: &IkeRecord,
        half_made: HalfMade,
        (mut steps, mut payloads): (Vec<Step>, Payloads),
        ctx: &mut Context<'_>,
    ) -> Answer {
        if half_made.next().is_some() {
            let mut link = vec![0; LINK_LEN];
            ctx.rng.fill(&mut link);
            payloads.push(Notify::new(NotifyType::ADDITIONAL_KEY_EXCHANGE, link.clone()));
            steps.push(Step::Await(Some(Box::new(Awaited { half_made, link, since: ctx.utc }))));
            return Answer { steps, payloads, ..Answer::empty() };
        }
        let mut events = Vec::new();
        if let Some(child) = keyed_child(record, &half_made) {
            events.push(match child.replaces {
                Some(old) => {
                    steps.push(Step::SetChildPhase { spi_in: old, phase: ChildPhase::Replaced });
                    Event::ChildRekeyed { ike: record.into(), old, child: (&child).into() }
                }
                None => Event::ChildUp { ike: record.into(), child: (&child).into(), suite: child.suite },
            });
            steps.push(Step::AddChild(Box::new(child)));
        } else if let Some(successor) = keyed_ike(record, Side::Peer, &half_made, ctx) {
            let (new, spis) = (successor.spi, successor.spis());
            steps.push(Step::AddIke(Box::new(successor)));
            // Of two that cross one inherits, once our answer is there. Who goes on after that knows that it is its own.
            if half_made.done > 0 || our_rekey(record).is_none() {
                steps.push(Step::Inherit { by: new });
                events.push(rekeyed(record, spis));
            }
        }
        Answer { steps, payloads, events, ..Answer::empty() }
    }

    /// The peer's next key exchange.
    //= KE-7
    //= EX-10
    pub(super) fn follow_up(
        &mut self,
        record: &IkeRecord,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Answer {
        let link = payloads.notify(NotifyType::ADDITIONAL_KEY_EXCHANGE);
        let known = record.follow_up.as_ref().filter(|awaited| {
            let in_time = ctx.utc.since(awaited.since) < limits::FOLLOW_UP_MS;
            in_time && record.phase == Phase::Established && link.is_some_and(|it| it.data == awaited.link)
        });
        let Some(Awaited { half_made, .. }) = known.map(|known| &**known) else {
            return Answer::refuse_with(NotifyType::STATE_NOT_FOUND);
        };
        // Whatever comes of it, this link is used up.
        let steps = vec![Step::Await(None)];
        let (wants_ike, late) = match &half_made.sa {
            AgreedSa::Ike { .. } => (true, false),
            AgreedSa::Child(child) => (false, child.replaces.is_some_and(|old| goes(record, old))),
        };
        //= IK-76
        if late || clashes(record, wants_ike) {
            return Answer { steps, ..Answer::refuse_with(NotifyType::TEMPORARY_FAILURE) };
        }
        let exchanged = half_made.next().and_then(|group| {
            let ke = payloads.ke().filter(|ke| ke.group.group() == Some(group))?;
            let (public, shared) = group.respond(&ke.data, ctx.rng).ok()?;
            Some((Ke::new(group, public), shared))
        });
        match exchanged {
            Some((ke, shared)) => {
                let answer = (steps, Payloads::default().with(ke));
                self.agreed(record, half_made.clone().and(&shared), answer, ctx)
            }
            None => Answer { steps, ..Answer::refuse_with(NotifyType::INVALID_SYNTAX) },
        }
    }

    /// The peer has agreed on an SA of ours that wants more key exchanges. `lost`: it has asked for the same, and its own is
    /// the one that stays; `crossed`: what has come of that so far.
    //= KE-8
    pub(super) fn go_on(
        &mut self,
        record: &IkeRecord,
        half_made: HalfMade,
        (lost, crossed): (bool, Option<Spi>),
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        if lost {
            // Should the peer not go on either, we ask again.
            self.ask_again(record, &half_made.sa, limits::FOLLOW_UP_MS, ctx);
            return Conclusion::default();
        }
        match ask_follow_up(half_made, crossed, payloads, ctx) {
            Some(ask) => Conclusion { ask: Some(ask), ..Conclusion::default() },
            None => Conclusion::misbehaved(),
        }
    }

    /// The peer's answer to a key exchange of ours.
    pub(super) fn conclude_follow_up(
        &mut self,
        record: &IkeRecord,
        ours: &FollowUp,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        if let Some(error) = payloads.error() {
            let mut refused = Conclusion { refused: true, ..Conclusion::default() };
            if self.ask_again(record, &ours.half_made.sa, limits::TEMPORARY_FAILURE_WAIT_MS, ctx) {
                let failed =
                    |child| Event::rekey_failed(record, child, RekeyFailure::RefusedByPeer(error.kind));
                refused.events.extend(match &ours.half_made.sa {
                    AgreedSa::Child(new) => {
                        new.replaces.and_then(|old| record.child(old)).map(|old| failed(Some(old)))
                    }
                    AgreedSa::Ike { .. } => Some(failed(None)),
                });
            } else {
                let failure = ("the peer refuses a further child", Some(error.kind));
                refused.events.push(self.start_failed(&record.connection, failure, ctx));
            }
            return refused;
        }
        let shared = ours.half_made.next().and_then(|group| {
            let ke = payloads.ke().filter(|ke| ke.group.group() == Some(group))?;
            PrivateKey::import(group, ours.private.as_bytes()).ok()?.agree(&ke.data).ok()
        });
        let Some(shared) = shared else { return Conclusion::misbehaved() };
        let half_made = ours.half_made.clone().and(&shared);
        if half_made.next().is_some() {
            return self.go_on(record, half_made, (false, ours.crossed), payloads, ctx);
        }
        if let Some(successor) = keyed_ike(record, Side::Us, &half_made, ctx) {
            return ike_rekeyed(record, successor, record.phase != Phase::Established);
        }
        match keyed_child(record, &half_made) {
            Some(child) => match child.replaces {
                Some(old) => child_rekeyed(record, child, old, false),
                None => new_child(record, child),
            },
            None => Conclusion::misbehaved(),
        }
    }

    /// A rekey that has come to nothing is tried again. False: it was none.
    //= IK-77
    fn ask_again(&mut self, record: &IkeRecord, sa: &AgreedSa, wait_ms: u64, ctx: &Context<'_>) -> bool {
        let at = Some(ctx.now.after(wait_ms));
        let timers = self.sas.get_mut(&record.spi).map(|sa| &mut sa.timers);
        match (sa, timers) {
            (AgreedSa::Child(child), _) if child.replaces.is_none() => return false,
            (AgreedSa::Child(child), Some(timers)) => {
                let old = child.replaces.and_then(|old| record.child(old));
                let live = old.filter(|old| old.phase == ChildPhase::Live);
                if let Some(lifetime) = live.and_then(|old| timers.children.get_mut(&old.spi_in)) {
                    lifetime.rekey = at;
                }
            }
            (AgreedSa::Ike { .. }, Some(timers)) => timers.ike.rekey = at,
            (_, None) => {}
        }
        true
    }
}

/// The next key exchange of ours. `None`: the peer has not said what links it to the one before.
fn ask_follow_up(
    half_made: HalfMade,
    crossed: Option<Spi>,
    payloads: &Payloads,
    ctx: &mut Context<'_>,
) -> Option<Ask> {
    let link = payloads.notify(NotifyType::ADDITIONAL_KEY_EXCHANGE)?.clone();
    let private = PrivateKey::generate(half_made.next()?, ctx.rng);
    let payloads = Payloads::default().with(Ke::new(private.group(), private.public())).with(link);
    let ours = FollowUp { half_made, private: private.export(), crossed };
    let purpose = Purpose::FollowUp(Box::new(ours));
    Some(Ask { exchange: ExchangeType::IKE_FOLLOWUP_KE, payloads, purpose })
}

/// True when what the peer wants would touch what we are changing.
//= IK-76
//= KE-8
pub(super) fn clashes(record: &IkeRecord, wants_ike: bool) -> bool {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyIke(_)) => !wants_ike,
        Some(Purpose::FollowUp(ours)) => wants_ike || matches!(ours.half_made.sa, AgreedSa::Ike { .. }),
        Some(Purpose::NewChild(_) | Purpose::RekeyChild(_) | Purpose::DeleteChildren { .. }) => wants_ike,
        _ => false,
    }
}

/// True for a child that is no more, or not for long: nothing takes its place.
fn goes(record: &IkeRecord, spi_in: ChildSpi) -> bool {
    let closing = |child: &ChildRecord| matches!(child.phase, ChildPhase::Closing { .. });
    record.child(spi_in).is_none_or(closing) || being_deleted(record, spi_in)
}

/// A child that takes nobody's place has come up.
pub(super) fn new_child(record: &IkeRecord, child: ChildRecord) -> Conclusion {
    let event = Event::ChildUp { ike: record.into(), child: (&child).into(), suite: child.suite };
    let steps = vec![Step::AddChild(Box::new(child))];
    Conclusion { steps, events: vec![event], ..Conclusion::default() }
}

/// A child with the keys that all exchanges for it have come to. `None`: it is an IKE SA.
pub(super) fn keyed_child(record: &IkeRecord, half_made: &HalfMade) -> Option<ChildRecord> {
    let AgreedSa::Child(child) = &half_made.sa else { return None };
    let (prf, sk_d) = (record.suite.prf, &record.keys.d);
    let keys = keys::child(prf, sk_d, child.suite, &half_made.secrets, half_made.nonces(), child.initiator);
    Some(ChildRecord { keys, ..(**child).clone() })
}

impl HalfMade {
    /// Of its CREATE_CHILD_SA; of the first child those of IKE_SA_INIT.
    pub(super) fn nonces(&self) -> Nonces<'_> {
        Nonces { initiator: &self.nonce_i, responder: &self.nonce_r }
    }
}

impl Conclusion {
    /// The peer may believe in an SA that we cannot agree to: only the end of the IKE SA is sure to end it.
    pub(super) fn misbehaved() -> Conclusion {
        let steps = vec![Step::SetPhase(Phase::Closing { why: Why::Misbehaved })];
        Conclusion { steps, refused: true, ..Conclusion::default() }
    }
}
