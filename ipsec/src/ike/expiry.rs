//! The hard lifetime of Child SAs (RFC 4301, 4.4.2.1), which an outage can outlast. A Child SA that the peer has lost
//! (RFC 7296, 2.25) is replaced in the same way.
//!
//! ```text
//!   expired ─> Closing, request a new Child SA ─┬─ created ─> Delete the old one
//!                                               └─ refused ─> Delete it or, if it was the last, the IKE SA
//! ```
//!
//! A client that is left with only an IKE SA shows a connection and has no traffic. A connection that we start
//! ourselves needs none of this, because `initiator` requests its missing Child SAs.

use std::sync::Arc;

use crate::policy::Connection;
use crate::record::{ChildPhase, ChildRecord, CloseReason, IkeRecord, Phase, Step};
use crate::types::{ChildSpi, Millis, Spi};
use crate::wire::{NotifyType, Payloads};

use super::exchange::Conclusion;
use super::informational::delete_ike;
use super::rekey_child::without_rekey_notify;
use super::terminate::closing_steps;
use super::{Action, Context, Endpoint};

impl Endpoint {
    /// Returns the Child SAs whose own lifetime, or that of their IKE SA or session, has ended. The caller must stop their
    /// traffic if it cannot commit their removal.
    pub fn expired_children(&self, spi: Spi, now: Millis) -> Vec<ChildSpi> {
        let Some(timers) = self.sas.get(&spi).map(|sa| &sa.timers) else { return Vec::new() };
        let has_passed = |deadline: Option<Millis>| deadline.is_some_and(|at| at <= now);
        let has_ended = has_passed(timers.ike.expiry) || timers.close_reason(now).is_some();
        let expired = timers.children.iter().filter(|(_, lifetime)| has_ended || has_passed(lifetime.expiry));
        expired.map(|(&child, _)| child).collect()
    }

    /// Starts the request that precedes or replaces the Delete of the Child SAs in `ending`, if one of them has expired.
    pub(super) fn replace_expired(
        &mut self,
        record: &Arc<IkeRecord>,
        ending: &[(ChildSpi, CloseReason)],
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let lapsed = ending.iter().filter(|(_, why)| is_lapse(*why));
        let lapsed: Vec<_> = lapsed.filter_map(|&(spi_in, why)| Some((record.child(spi_in)?, why))).collect();
        let &(_, first_why) = lapsed.first().filter(|_| !is_repaired(record, ctx))?;
        for (old, why) in lapsed {
            let lifetime = self.sas.get(&record.spi)?.timers.children.get(&old.spi_in)?;
            // It may be closing already, because it has expired while a request was outstanding.
            let is_replaced = record.children.iter().any(|it| it.replaces == Some(old.spi_in));
            let needs_successor = (old.phase == ChildPhase::Live
                || !is_replaced && !lifetime.is_successor_requested)
                && record.has_room_for_rekey(ctx.view.children_max());
            if needs_successor && let Some(request) = self.child_rekey_request(record, old, ctx) {
                self.sas.get_mut(&record.spi)?.timers.expired_child = Some(old.spi_in);
                let close = Step::SetChildPhase { spi_in: old.spi_in, phase: ChildPhase::Closing { why } };
                return self.request_with(record, vec![close], without_rekey_notify(request), ctx);
            }
        }
        if ending.len() < record.children.len() {
            return None;
        }
        let why = if first_why == CloseReason::Expired { first_why } else { CloseReason::Refused };
        self.request_with(record, closing_steps(record, why), delete_ike(), ctx)
    }

    /// Closes the IKE SA if the peer has removed its last Child SA, the expired `old`, before answering our request for
    /// a successor.
    pub(super) fn close_after_expiry(
        &self,
        record: &IkeRecord,
        old: ChildSpi,
        response: &Payloads,
        ctx: &Context<'_>,
    ) -> Option<Conclusion> {
        let is_unknown = response.has_notify(NotifyType::CHILD_SA_NOT_FOUND);
        let is_last = match &record.children[..] {
            [] => self.sas.get(&record.spi)?.timers.expired_child == Some(old),
            [only] if has_lapsed(only) => is_unknown && only.spi_in == old,
            [_] => is_unknown && self.expired_children(record.spi, ctx.now) == [old],
            _ => false,
        };
        (is_last && record.phase == Phase::Established && !is_repaired(record, ctx)).then(|| Conclusion {
            steps: closing_steps(record, CloseReason::Expired),
            ..Conclusion::default()
        })
    }
}

/// Returns whether the Child SA has stopped although neither side meant to end it.
pub(super) fn has_lapsed(child: &ChildRecord) -> bool {
    matches!(child.phase, ChildPhase::Closing { why } if is_lapse(why))
}

/// A Delete removes a Child SA at once, so one that closes for `PeerDeleted` was lost without one.
fn is_lapse(why: CloseReason) -> bool {
    matches!(why, CloseReason::Expired | CloseReason::PeerDeleted)
}

/// Returns whether `initiator` requests the missing Child SAs of this IKE SA.
pub(super) fn is_repaired(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    ctx.gateway.connection(&record.connection).is_some_and(Connection::starts_automatically)
}
