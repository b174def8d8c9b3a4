//! Rekeying a child, both roles, and what happens when both sides do it at once (RFC 7296, 1.3.3, 2.8, 2.8.1).
//!
//! ```text
//!   the peer asks:  new child, old one `Replaced`: we receive on both, and send on the new one once the peer does
//!   we ask:         answer ─> new child, old one `Closing`, Delete of the old one in the same change
//!   both ask:       the child whose exchange had the lowest nonce goes again, deleted by who asked for it
//! ```

use crate::limits;
use crate::policy::EspProposal;
use crate::record::{
    AgreedSa, ChildPhase, ChildRecord, ChildRekey, EspSuite, HalfMade, IkeRecord, NewChild, Purpose, Step,
    Why,
};
use crate::types::ChildSpi;
use crate::wire::{ExchangeType, Notify, NotifyType, Payloads};

use super::create_child::{AskedChild, Made, child_of_answer};
use super::exchange::{Answer, Ask, Conclusion, ours_survives};
use super::follow_up::keyed_child;
use super::informational::{being_deleted, delete_children};
use super::ke_retry::other_child_group;
use super::keys::Nonces;
use super::{ChildName, Context, Endpoint, Event, Order, RekeyFailure};

impl Endpoint {
    /// The peer's request. `rekeyed` names the child by the SPI that the peer receives on.
    //= IK-69
    //= IK-71
    //= IK-76
    pub(super) fn rekey_child(
        &mut self,
        record: &IkeRecord,
        rekeyed: &Notify,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Answer {
        let Some(old) = rekeyed.child_spi().and_then(|spi| record.child_by_peer_spi(spi)) else {
            let kind = NotifyType::CHILD_SA_NOT_FOUND;
            return Answer::refuse(
                rekeyed.child_spi().map_or(Notify::bare(kind), |spi| Notify::about_child(kind, spi)),
            );
        };
        let closing = matches!(old.phase, ChildPhase::Closing { .. }) || being_deleted(record, old.spi_in);
        if closing || our_follow_up_of(record, old.spi_in) {
            return Answer::refuse_with(NotifyType::TEMPORARY_FAILURE);
        }
        let Made { half_made, payloads: answer } = match self.answer_child(record, payloads, Some(old), ctx) {
            Ok(made) => made,
            Err(notify) => return Answer::refuse_rekey(record, Some(old), notify),
        };
        let mut steps = Vec::new();
        if our_rekey_of(record, old.spi_in).is_some()
            && let AgreedSa::Child(child) = &half_made.sa
        {
            let nonce = half_made.nonces().lower().to_vec();
            steps.push(Step::Crossed { nonce, spi: child.spi_in.0.into() });
        }
        self.agreed(record, half_made, (steps, answer), ctx)
    }

    /// Our request for a new child in place of `old`; `None` when policy has none like it any more.
    pub(super) fn ask_child_rekey(
        &mut self,
        record: &IkeRecord,
        old: &ChildRecord,
        ctx: &mut Context<'_>,
    ) -> Option<Ask> {
        let esp = rekey_suites(record, old, ctx);
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.child_ke.get(&old.name)?.group);
        // Where policy leaves it to the peer, it is done as the last time.
        let group = preferred
            .filter(|group| esp.iter().any(|suite| suite.group.is_none_or(|own| own == *group)))
            .or(esp.first()?.group)
            .or(old.suite.group);
        let first = Payloads::default().with(Notify::about_child(NotifyType::REKEY_SA, old.spi_in));
        let selectors = (&old.local_ts[..], &old.remote_ts[..]);
        let additional =
            if old.suite.group.is_some() { old.suite.additional } else { record.suite.additional };
        let wanted = (&esp[..], group, additional);
        let (payloads, asked) = self.ask_for_child(first, &old.name, wanted, selectors, ctx)?;
        let NewChild { spi_in: new_spi_in, nonce, private, .. } = asked;
        let rekey =
            ChildRekey { old_spi_in: old.spi_in, new_spi_in, nonce, private, additional, crossed: None };
        Some(Ask {
            exchange: ExchangeType::CREATE_CHILD_SA,
            payloads,
            purpose: Purpose::RekeyChild(Box::new(rekey)),
        })
    }

    /// The peer's answer to our request.
    pub(super) fn conclude_child_rekey(
        &mut self,
        record: &IkeRecord,
        rekey: &ChildRekey,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        if let Some(error) = payloads.error() {
            return self.child_rekey_refused(record, rekey, error, ctx);
        }
        if let Some((sa, old)) = self.sas.get_mut(&record.spi).zip(record.child(rekey.old_spi_in))
            && let Some(retry) = sa.child_ke.get_mut(&old.name)
        {
            retry.accepted();
        }
        let heir = rekey.crossed.as_ref().and_then(|(_, spi)| record.child(*spi));
        if record.child(rekey.old_spi_in).is_none() && heir.is_none() {
            // All that it could take the place of was deleted meanwhile: so is it.
            return Conclusion {
                ask: Some(delete_children(vec![rekey.new_spi_in])),
                ..Conclusion::default()
            };
        }
        let Some(half_made) = made_of_answer(record, rekey, payloads, ctx) else {
            return Conclusion::misbehaved();
        };
        //= IK-74
        let survives = |(theirs, _): &(Vec<u8>, ChildSpi)| ours_survives(half_made.nonces().lower(), theirs);
        let lost = !rekey.crossed.as_ref().is_none_or(survives);
        let mut conclusion = match keyed_child(record, &half_made) {
            Some(child) if half_made.next().is_none() => child_rekeyed(record, child, rekey.old_spi_in, lost),
            _ => self.go_on(record, half_made, (lost, None), payloads, ctx),
        };
        if rekey.crossed.is_some() && !lost {
            // The peer does not go on with its own.
            conclusion.steps.push(Step::Await(None));
        }
        conclusion
    }

    //= IK-77
    //= IK-78
    fn child_rekey_refused(
        &mut self,
        record: &IkeRecord,
        rekey: &ChildRekey,
        error: &Notify,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let mut conclusion = Conclusion { refused: true, ..Conclusion::default() };
        let Some(old) = record.child(rekey.old_spi_in) else { return conclusion };
        let failed = Event::rekey_failed(record, Some(old), RekeyFailure::RefusedByPeer(error.kind));
        if error.kind == NotifyType::CHILD_SA_NOT_FOUND {
            let why = Why::PeerDeleted;
            conclusion.steps.push(Step::RemoveChild { spi_in: old.spi_in, why });
            conclusion.events = vec![failed, Event::ChildDown { ike: record.into(), child: old.into(), why }];
            return conclusion;
        }
        // A child that is no longer live was replaced by the peer's own rekey, or is being deleted.
        let Some(sa) = self.sas.get_mut(&record.spi).filter(|_| old.phase == ChildPhase::Live) else {
            return conclusion;
        };
        let asked = rekey.private.as_ref().map(|(group, _)| *group);
        let other = other_child_group(record, error, asked, &rekey_suites(record, old, ctx));
        if sa.child_ke.entry(old.name.clone()).or_default().refused(other) {
            sa.timers.wish(Order::RekeyChild(record.spi, old.spi_in));
            return conclusion;
        }
        conclusion.events.push(failed);
        // With a reason of its own a peer does not change its mind: Windows behind a NAT wants to begin itself.
        //= IK-81
        if !error.kind.is_private_error()
            && let Some(lifetime) = sa.timers.children.get_mut(&old.spi_in)
        {
            lifetime.rekey = Some(ctx.now.after(limits::TEMPORARY_FAILURE_WAIT_MS));
        }
        conclusion
    }
}

/// We have asked for this child in place of `old`, and there it is. `lost`: the peer has asked too, and its own one stays.
pub(super) fn child_rekeyed(record: &IkeRecord, child: ChildRecord, old: ChildSpi, lost: bool) -> Conclusion {
    let (new, name, why) = (child.spi_in, ChildName::from(&child), Why::Rekeyed);
    if child.replaces.is_some_and(|old| record.child(old).is_none()) {
        // What it was to take the place of was deleted meanwhile: so is it.
        return Conclusion { ask: Some(delete_children(vec![new])), ..Conclusion::default() };
    }
    let mut steps = vec![Step::AddChild(Box::new(child))];
    if lost {
        steps.push(Step::SetChildPhase { spi_in: new, phase: ChildPhase::Closing { why } });
        return Conclusion { steps, ask: Some(delete_children(vec![new])), ..Conclusion::default() };
    }
    let mut ask = None;
    if record.child(old).is_some() {
        steps.push(Step::SetChildPhase { spi_in: old, phase: ChildPhase::Closing { why } });
        ask = Some(delete_children(vec![old]));
    }
    let events = vec![Event::ChildRekeyed { ike: record.into(), old, child: name }];
    Conclusion { steps, events, ask, refused: false }
}

/// Our own rekey of this child wants more key exchanges.
fn our_follow_up_of(record: &IkeRecord, spi_in: ChildSpi) -> bool {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::FollowUp(ours)) => {
            matches!(&ours.half_made.sa, AgreedSa::Child(child) if child.replaces == Some(spi_in))
        }
        _ => false,
    }
}

/// Our own rekey of this child that is under way.
pub(super) fn our_rekey_of(record: &IkeRecord, spi_in: ChildSpi) -> Option<&ChildRekey> {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyChild(rekey)) if rekey.old_spi_in == spi_in => Some(rekey),
        _ => None,
    }
}

/// The suites that we offer in a rekey of `old`. A child that was agreed without a legacy suite is never offered one.
fn rekey_suites<'a>(record: &IkeRecord, old: &ChildRecord, ctx: &Context<'a>) -> Vec<&'a EspProposal> {
    let EspSuite { protection, group, additional, .. } = old.suite;
    let legacy = EspProposal { protection, group, additional, esn: None }.is_legacy();
    let connection = ctx.gateway.connection(&record.connection);
    let policy = connection.and_then(|it| it.children.iter().find(|policy| policy.name == old.name));
    policy.into_iter().flat_map(|policy| &policy.esp).filter(|suite| legacy || !suite.is_legacy()).collect()
}

/// The child of a good answer. `None`: the answer is not one to our offer.
fn made_of_answer(
    record: &IkeRecord,
    rekey: &ChildRekey,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Option<HalfMade> {
    let old = record.child(rekey.old_spi_in);
    // With the old child gone meanwhile, the one that the peer made in its place tells name and selectors.
    let model = old.or_else(|| rekey.crossed.as_ref().and_then(|(_, spi)| record.child(*spi)))?;
    let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(record.suite.prf))?;
    let nonces = Nonces { initiator: &rekey.nonce, responder: &nonce_r.0 };
    let asked = AskedChild {
        name: &model.name,
        spi_in: rekey.new_spi_in,
        private: rekey.private.as_ref(),
        additional: rekey.additional,
        local_ts: &model.local_ts,
        remote_ts: &model.remote_ts,
        replaces: old.map(|old| old.spi_in),
    };
    child_of_answer(record, &asked, nonces, payloads, ctx)
}
