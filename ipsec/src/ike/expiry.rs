//! The hard lifetime of Child SAs (RFC 4301, 4.4.2.1), which an outage can outlast.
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
use crate::record::{ChildPhase, CloseReason, IkeRecord, Phase, Step};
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
        let why = CloseReason::Expired;
        let expired: Vec<_> =
            record.children.iter().filter(|it| ending.contains(&(it.spi_in, why))).collect();
        if expired.is_empty() || is_repaired(record, ctx) {
            return None;
        }
        for old in expired {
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
            [only] if only.phase == (ChildPhase::Closing { why: CloseReason::Expired }) => {
                is_unknown && only.spi_in == old
            }
            [_] => is_unknown && self.expired_children(record.spi, ctx.now) == [old],
            _ => false,
        };
        (is_last && record.phase == Phase::Established && !is_repaired(record, ctx)).then(|| Conclusion {
            steps: closing_steps(record, CloseReason::Expired),
            ..Conclusion::default()
        })
    }
}

/// Returns whether `initiator` requests the missing Child SAs of this IKE SA.
pub(super) fn is_repaired(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    ctx.gateway.connection(&record.connection).is_some_and(Connection::starts_automatically)
}
