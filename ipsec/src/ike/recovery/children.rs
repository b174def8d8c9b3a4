//! Replaces the stale Child SAs that a new IKE SA has inherited, one at a time.
//!
//! ```text
//!   rekey ── refused ─> new Child SA with the same selectors ── refused ─> delete it ── unknown to the peer ─> delete the IKE SA
//! ```
//!
//! Windows behind a NAT refuses both requests, and creates a deleted Child SA again when it has traffic. A peer that does not
//! know the Child SA has replaced it in the lost history, and only a Delete of the IKE SA removes that replacement.
//!
//! The request for a new Child SA is the rekey request without REKEY_SA, and has the same `Purpose`. So its response is
//! checked against the selectors of the stale Child SA, that SA is deleted afterwards, and any owner can conclude it.

use crate::limits::recovery::{CHILD_REQUESTS_MAX, RETRY_MS};
use crate::record::{ChildPhase, ChildRecord, ChildRekey, CloseReason, IkeRecord, Phase, Step};
use crate::types::{ChildSpi, Millis, Revision};
use crate::wire::{NotifyType, Payloads};

use super::failed;
use crate::ike::exchange::Conclusion;
use crate::ike::informational::{delete_children, delete_ike};
use crate::ike::rekey_child::without_rekey_notify;
use crate::ike::terminate::closing_steps;
use crate::ike::{Action, Context, Endpoint, Event, SaCommand};

/// Progress in replacing the current Child SA.
#[derive(Default)]
pub(super) struct StaleChildren {
    /// No request is made before this time.
    pub not_before: Millis,
    child: Option<ChildSpi>,
    method: Method,
    requests: u32,
    /// The revision on which the last request was decided. If the record still has it, that commit was refused.
    decided_on: Option<Revision>,
    /// `Event::Recovered` was attached to the commit that replaced the last stale Child SA.
    reported: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Method {
    #[default]
    Rekey,
    Create,
    GiveUp,
}

/// The phase of a stale Child SA that the peer has refused to replace.
const NOT_REPLACED: ChildPhase = ChildPhase::Closing { why: CloseReason::Refused };

/// Deletes the IKE SA if `response` shows that the peer did not know a stale Child SA that it has refused to replace.
pub(in crate::ike) fn close_if_unknown(
    record: &IkeRecord,
    deleted: &[ChildSpi],
    response: &Payloads,
    ctx: &Context<'_>,
) -> Option<Conclusion> {
    let mut children = deleted.iter().filter_map(|&spi| record.child(spi));
    let was_refused = children.any(|it| it.phase == NOT_REPLACED && ctx.view.is_stale_child(it.spi_in));
    (was_refused && record.phase == Phase::Established && response.deletes().next().is_none()).then(|| {
        Conclusion {
            steps: closing_steps(record, CloseReason::Refused),
            events: vec![failed(record, "the peer refuses to replace a child SA")],
            next_request: Some(delete_ike()),
            refused: true,
        }
    })
}

/// Returns the next stale Child SA to replace. Those that are replaced or closing are only deleted.
pub(super) fn next_stale<'a>(record: &'a IkeRecord, ctx: &Context<'_>) -> Option<&'a ChildRecord> {
    stale_children(record, ctx).next().filter(|_| record.phase == Phase::Established)
}

fn stale_children<'a>(record: &'a IkeRecord, ctx: &Context<'_>) -> impl Iterator<Item = &'a ChildRecord> {
    let live = record.children.iter().filter(|child| child.phase == ChildPhase::Live);
    live.filter(|child| ctx.view.is_stale_child(child.spi_in))
}

impl Endpoint {
    /// Requests the replacement of the next stale Child SA, or reports that none is left.
    pub(super) fn replace_stale_child(
        &mut self,
        record: &IkeRecord,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let Some(child) = next_stale(record, ctx) else {
            let reported = self.recovery.children.remove(&record.spi).is_some_and(|stale| stale.reported);
            let events = vec![Event::Recovered { ike: record.into() }];
            return (record.phase == Phase::Established && !reported)
                .then_some(Action::Send { datagrams: vec![], events });
        };
        let stale = self.recovery.children.get_mut(&record.spi)?;
        if stale.child != Some(child.spi_in) {
            *stale = StaleChildren { child: Some(child.spi_in), ..StaleChildren::default() };
        }
        stale.not_before = ctx.now.after(RETRY_MS);
        stale.requests += u32::from(stale.decided_on.replace(record.revision) != Some(record.revision));
        let method = if stale.requests > CHILD_REQUESTS_MAX { Method::GiveUp } else { stale.method };
        let mut steps = Vec::new();
        let request = if method == Method::GiveUp {
            steps.push(Step::SetChildPhase { spi_in: child.spi_in, phase: NOT_REPLACED });
            delete_children(vec![child.spi_in])
        } else if let Some(request) = self.child_rekey_request(record, child, ctx) {
            if method == Method::Rekey { request } else { without_rekey_notify(request) }
        } else {
            // The child is no longer configured.
            self.command(SaCommand::TerminateChild(record.spi, child.spi_in), ctx);
            return None;
        };
        let (asked, datagrams) = self.seal_request(record, request)?;
        steps.push(asked);
        self.sas.get_mut(&record.spi)?.busy = true;
        Some(self.commit(record, steps, datagrams, Vec::new(), ctx))
    }

    /// Concludes a request to replace a stale Child SA. After a refusal, chooses what to request next.
    pub(in crate::ike) fn conclude_stale_child(
        &mut self,
        record: &IkeRecord,
        rekey: &ChildRekey,
        payloads: &Payloads,
        ctx: &mut Context<'_>,
    ) -> Conclusion {
        let error = payloads.error().map(|error| error.kind);
        let mut conclusion = match error {
            // The peer rekeyed it in the lost history. It stays in the record as the template for a new Child SA.
            Some(NotifyType::CHILD_SA_NOT_FOUND) => Conclusion { refused: true, ..Conclusion::default() },
            _ => self.conclude_child_rekey(record, rekey, payloads, ctx),
        };
        let (Some(sa), Some(stale)) =
            (self.sas.get_mut(&record.spi), self.recovery.children.get_mut(&record.spi))
        else {
            return conclusion;
        };
        // The ordinary conclusion has scheduled its own retry: at once, if the peer has named another group.
        let retry = SaCommand::RekeyChild(record.spi, rekey.old_spi_in);
        let other_group = sa.timers.commands.contains(&retry);
        sa.timers.commands.retain(|command| *command != retry);
        sa.timers.children.entry(rekey.old_spi_in).and_modify(|lifetime| lifetime.rekey = None);
        stale.not_before = ctx.now;
        match (error, stale.method) {
            (None, _) => {}
            (Some(_), _) if other_group => {}
            (Some(NotifyType::TEMPORARY_FAILURE), _) => stale.not_before = ctx.now.after(RETRY_MS),
            (Some(NotifyType::CHILD_SA_NOT_FOUND), _) | (Some(_), Method::Rekey) => {
                stale.method = Method::Create
            }
            (Some(_), Method::Create | Method::GiveUp) => stale.method = Method::GiveUp,
        }
        let is_replaced = conclusion.events.iter().any(|event| matches!(event, Event::ChildRekeyed { .. }));
        if is_replaced && stale_children(record, ctx).all(|child| child.spi_in == rekey.old_spi_in) {
            // Reported with this commit, because a later owner could not tell that a recovery has ended.
            conclusion.events.push(Event::Recovered { ike: record.into() });
            stale.reported = true;
        }
        conclusion
    }
}
