//! Child SA rekeying in both roles, including rekey collisions (RFC 7296, 1.3.3, 2.8, 2.8.1).
//!
//! ```text
//!   peer initiates:  new SA, old one `Replaced`: we receive on both, and send on the new one once the peer does
//!   we initiate:     response ─> new SA, old one `Closing`, Delete of the old one in the same change
//!   collision:       the SA whose exchange had the lowest nonce is deleted by the side that initiated it
//! ```

use crypto::kex::Group;
use crypto::prf::Prf;

use crate::limits;
use crate::policy::EspProposal;
use crate::record::{
    AgreedSa, ChildPhase, ChildRecord, ChildRekey, CloseReason, EspSuite, IkeRecord, NewChild, PendingSa,
    Purpose, Step,
};
use crate::types::ChildSpi;
use crate::wire::{ExchangeType, Notify, NotifyType, Payload, Payloads};

use super::create_child::{AcceptedChild, RequestedChild, child_from_response};
use super::diagnosis::child::Requested;
use super::exchange::{Conclusion, OutgoingRequest, RequestOutcome, ours_survives};
use super::expiry::{has_lapsed, is_repaired};
use super::follow_up::keyed_child;
use super::informational::{being_deleted, delete_children};
use super::ke_retry::other_child_group;
use super::keys::Nonces;
use super::{ChildName, Context, Endpoint, Event, RekeyFailure, negotiate};

impl Endpoint {
    /// Handles the peer's rekey request. `rekeyed` identifies the Child SA by the peer's inbound SPI.
    //= IK-69
    //= IK-71
    //= IK-76
    pub(super) fn rekey_child(
        &mut self,
        record: &IkeRecord,
        rekeyed: &Notify,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> RequestOutcome {
        let Some(old) = rekeyed.child_spi().and_then(|spi| record.child_by_peer_spi(spi)) else {
            let kind = NotifyType::CHILD_SA_NOT_FOUND;
            return RequestOutcome::refuse(
                rekeyed.child_spi().map_or(Notify::bare(kind), |spi| Notify::about_child(kind, spi)),
            );
        };
        let closing = matches!(old.phase, ChildPhase::Closing { .. }) || being_deleted(record, old.spi_in);
        if closing || has_outstanding_follow_up(record, old.spi_in) {
            return RequestOutcome::refuse_with(NotifyType::TEMPORARY_FAILURE);
        }
        let AcceptedChild { half_made, payloads: answer } =
            match self.answer_child(record, payloads, Some(old), ctx) {
                Ok(made) => made,
                Err(notify) => {
                    return RequestOutcome::refuse_request(
                        record,
                        (Requested::ChildRekey(old), payloads),
                        notify,
                        ctx,
                    );
                }
            };
        let mut steps = Vec::new();
        if outstanding_child_rekey(record, old.spi_in).is_some()
            && let AgreedSa::Child(child) = &half_made.sa
        {
            let nonce = half_made.nonces().lower().to_vec();
            steps.push(Step::RekeyCollision { nonce, spi: child.spi_in.0.into() });
        }
        self.accept_sa(record, half_made, (steps, answer), ctx)
    }

    /// Builds our request to rekey `old`. Returns `None` if the policy no longer has a matching child.
    pub(super) fn child_rekey_request(
        &mut self,
        record: &IkeRecord,
        old: &ChildRecord,
        ctx: &mut Context<'_>,
    ) -> Option<OutgoingRequest> {
        let esp = rekey_suites(record, old, ctx);
        let preferred = self.sas.get(&record.spi).and_then(|sa| sa.child_ke.get(&old.name)?.group);
        // If the policy specifies no group, reuse the previous one.
        let group = preferred
            .filter(|group| esp.iter().any(|suite| suite.group.is_none_or(|own| own == *group)))
            .or(esp.first()?.group)
            .or(old.suite.group);
        let first = Payloads::default().with(Notify::about_child(NotifyType::REKEY_SA, old.spi_in));
        let selectors = (&old.local_ts[..], &old.remote_ts[..]);
        let additional =
            if old.suite.group.is_some() { old.suite.additional } else { record.suite.additional };
        let optional = self.optional_group(record, old, ctx);
        let offer = |spi_in| match optional {
            Some(group) => negotiate::optional_pfs_offer(&esp, group, additional, spi_in),
            None => negotiate::child_offer(&esp, group, additional, spi_in),
        };
        let wanted = (offer, optional.or(group), additional);
        let (payloads, requested) = self.child_request_with(first, &old.name, wanted, selectors, ctx)?;
        let NewChild { spi_in: new_spi_in, nonce, private, .. } = requested;
        let rekey =
            ChildRekey { old_spi_in: old.spi_in, new_spi_in, nonce, private, additional, collision: None };
        Some(OutgoingRequest {
            exchange: ExchangeType::CREATE_CHILD_SA,
            payloads,
            purpose: Purpose::RekeyChild(Box::new(rekey)),
        })
    }

    /// Returns the group with which our rekey of `old` offers PFS without requiring it.
    ///
    /// Client profiles ask for PFS with the IKE SA's group, which IKE_AUTH cannot show. So the first rekey of a client's
    /// Child SA offers it, unless the client has refused a request. Legacy suites are exempt, because Windows with its
    /// defaults rejects a KE payload. So are the only PRFs of Android 11, which ends its session at one, and stale Child
    /// SAs, which are all rekeyed at once.
    fn optional_group(&self, record: &IkeRecord, old: &ChildRecord, ctx: &Context<'_>) -> Option<Group> {
        let group = record.suite.group;
        let preferred = *rekey_suites(record, old, ctx).first()?;
        let is_open = preferred.group.is_none() && negotiate::accepts_group(preferred, group);
        let is_first = old.replaces.is_none() && old.suite.group.is_none();
        let was_refused = self.sas.get(&record.spi).is_some_and(|sa| sa.child_ke.contains_key(&old.name));
        let is_exempt = record.inner_addresses.is_empty()
            || EspProposal::new(old.suite.protection, Some(group), None).is_legacy()
            || matches!(record.suite.prf, Prf::HmacSha1 | Prf::AesXcbc)
            || ctx.view.is_stale_child(old.spi_in);
        (is_open && is_first && !was_refused && !is_exempt).then_some(group)
    }

    /// Handles the response to our rekey request.
    pub(super) fn conclude_child_rekey(
        &mut self,
        record: &IkeRecord,
        rekey: &ChildRekey,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        if let Some(closing) = self.close_after_expiry(record, rekey.old_spi_in, payloads, ctx) {
            return closing;
        }
        if let Some(error) = payloads.error() {
            return self.child_rekey_refused(record, rekey, error, ctx);
        }
        if let Some((sa, old)) = self.sas.get_mut(&record.spi).zip(record.child(rekey.old_spi_in))
            && let Some(retry) = sa.child_ke.get_mut(&old.name)
        {
            retry.accepted();
        }
        let colliding = rekey.collision.as_ref().and_then(|(_, spi)| record.child(*spi));
        if record.child(rekey.old_spi_in).is_none() && colliding.is_none() {
            // The Child SA to replace was deleted meanwhile, so delete the new one too.
            return Conclusion {
                next_request: Some(delete_children(vec![rekey.new_spi_in])),
                ..Conclusion::default()
            };
        }
        let Some(half_made) = sa_from_response(record, rekey, payloads, ctx) else {
            return Conclusion::protocol_violation();
        };
        //= IK-74
        let survives = |(theirs, _): &(Vec<u8>, ChildSpi)| ours_survives(half_made.nonces().lower(), theirs);
        let lost = !rekey.collision.as_ref().is_none_or(survives);
        let mut conclusion = match keyed_child(record, &half_made) {
            Some(child) if half_made.next().is_none() => child_rekeyed(record, child, rekey.old_spi_in, lost),
            _ => self.continue_key_exchanges(record, half_made, (lost, None), payloads, ctx),
        };
        if rekey.collision.is_some() && !lost {
            // The peer will not continue its own rekey.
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
        let failed =
            Event::rekey_failed(record, Some(old), RekeyFailure::RefusedByPeer(error.kind), ctx.gateway);
        if error.kind == NotifyType::CHILD_SA_NOT_FOUND {
            let why = CloseReason::PeerDeleted;
            let is_twin = |it: &ChildRecord| {
                it.spi_in != old.spi_in
                    && it.phase == ChildPhase::Live
                    && (&it.local_ts, &it.remote_ts) == (&old.local_ts, &old.remote_ts)
            };
            if old.phase == ChildPhase::Live
                && !record.children.iter().any(is_twin)
                && !is_repaired(record, ctx)
            {
                // It stops, and stays as the template for a new Child SA.
                let steps =
                    vec![Step::SetChildPhase { spi_in: old.spi_in, phase: ChildPhase::Closing { why } }];
                return Conclusion { steps, events: vec![failed], ..conclusion };
            }
            conclusion.steps.push(Step::RemoveChild { spi_in: old.spi_in, why });
            conclusion.events = vec![failed, Event::ChildDown { ike: record.into(), child: old.into(), why }];
            return conclusion;
        }
        let was_optional = self.optional_group(record, old, ctx).is_some();
        // A peer that accepts neither the optional group nor its absence may accept another group.
        let needs_all_groups = error.kind == NotifyType::NO_PROPOSAL_CHOSEN && was_optional;
        // Any other Child SA was replaced by the peer's own rekey, or is being deleted.
        let needs_successor = old.phase == ChildPhase::Live || has_lapsed(old);
        let Some(sa) = self.sas.get_mut(&record.spi).filter(|_| needs_successor) else {
            return conclusion;
        };
        let requested = rekey.private.as_ref().map(|(group, _)| *group).filter(|_| !needs_all_groups);
        let other = other_child_group(record, error, requested, &rekey_suites(record, old, ctx));
        if sa.child_ke.entry(old.name.clone()).or_default().refused(other) {
            sa.timers.request_successor_again(record.spi, old);
            return conclusion;
        }
        conclusion.events.push(failed);
        // Do not retry after a private-use error: Windows behind a NAT sends one because it must initiate the rekey
        // itself. Without PFS it may also reject the optional KE payload in this way, which the next request lacks.
        //= IK-81
        if (was_optional || !error.kind.is_private_error())
            && old.phase == ChildPhase::Live
            && let Some(lifetime) = sa.timers.children.get_mut(&old.spi_in)
        {
            lifetime.rekey = Some(ctx.now.after(limits::TEMPORARY_FAILURE_WAIT_MS));
        }
        conclusion
    }
}

/// Turns a rekey request into one for a new Child SA with the same selectors, for a peer that may lack the old one.
pub(super) fn without_rekey_notify(request: OutgoingRequest) -> OutgoingRequest {
    let is_kept = |it: &&Payload| !matches!(it, Payload::Notify(it) if it.kind == NotifyType::REKEY_SA);
    OutgoingRequest { payloads: request.payloads.iter().filter(is_kept).cloned().collect(), ..request }
}

/// Completes our rekey of `old`. `lost` means that the peer's SA won a rekey collision.
pub(super) fn child_rekeyed(record: &IkeRecord, child: ChildRecord, old: ChildSpi, lost: bool) -> Conclusion {
    let (new, name, why) = (child.spi_in, ChildName::from(&child), CloseReason::Rekeyed);
    if child.replaces.is_some_and(|old| record.child(old).is_none()) {
        // The Child SA to replace was deleted meanwhile, so delete the new one too.
        return Conclusion { next_request: Some(delete_children(vec![new])), ..Conclusion::default() };
    }
    let mut steps = vec![Step::AddChild(Box::new(child))];
    if lost {
        steps.push(Step::SetChildPhase { spi_in: new, phase: ChildPhase::Closing { why } });
        return Conclusion { steps, next_request: Some(delete_children(vec![new])), ..Conclusion::default() };
    }
    let mut next_request = None;
    if record.child(old).is_some() {
        steps.push(Step::SetChildPhase { spi_in: old, phase: ChildPhase::Closing { why } });
        next_request = Some(delete_children(vec![old]));
    }
    let events = vec![Event::ChildRekeyed { ike: record.into(), old, child: name }];
    Conclusion { steps, events, next_request, refused: false }
}

/// Returns true if our rekey of this Child SA is in its additional key exchanges.
fn has_outstanding_follow_up(record: &IkeRecord, spi_in: ChildSpi) -> bool {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::FollowUp(ours)) => {
            matches!(&ours.pending.sa, AgreedSa::Child(child) if child.replaces == Some(spi_in))
        }
        _ => false,
    }
}

/// Returns our outstanding rekey of this Child SA, if any.
pub(super) fn outstanding_child_rekey(record: &IkeRecord, spi_in: ChildSpi) -> Option<&ChildRekey> {
    match record.outstanding.as_ref().map(|outstanding| &outstanding.purpose) {
        Some(Purpose::RekeyChild(rekey)) if rekey.old_spi_in == spi_in => Some(rekey),
        _ => None,
    }
}

/// Returns the suites to offer in a rekey of `old`. Legacy suites are offered only if `old` uses one.
fn rekey_suites<'a>(record: &IkeRecord, old: &ChildRecord, ctx: &Context<'a>) -> Vec<&'a EspProposal> {
    let EspSuite { protection, group, additional, .. } = old.suite;
    let legacy = EspProposal { protection, group, additional, esn: None }.is_legacy();
    let connection = ctx.gateway.connection(&record.connection);
    let policy = connection.and_then(|it| it.children.iter().find(|policy| policy.name == old.name));
    policy.into_iter().flat_map(|policy| &policy.esp).filter(|suite| legacy || !suite.is_legacy()).collect()
}

/// Returns the Child SA that a response accepts, or `None` if the response does not match our offer.
fn sa_from_response(
    record: &IkeRecord,
    rekey: &ChildRekey,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Option<PendingSa> {
    let old = record.child(rekey.old_spi_in);
    // If the old Child SA is gone, take the name and selectors from the peer's replacement.
    let model = old.or_else(|| rekey.collision.as_ref().and_then(|(_, spi)| record.child(*spi)))?;
    let nonce_r = payloads.nonce().filter(|nonce| nonce.fits(record.suite.prf))?;
    let nonces = Nonces { initiator: &rekey.nonce, responder: &nonce_r.0 };
    let requested = RequestedChild {
        name: &model.name,
        spi_in: rekey.new_spi_in,
        private: rekey.private.as_ref(),
        additional: rekey.additional,
        local_ts: model.local_ts.as_slice().into(),
        remote_ts: model.remote_ts.as_slice().into(),
        mapping: &model.mapping,
        replaces: old.map(|old| old.spi_in),
    };
    child_from_response(record, &requested, nonces, payloads, ctx)
}
