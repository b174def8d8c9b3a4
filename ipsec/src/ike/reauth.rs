//! The authentication lifetime and reauthentication (RFC 4478; RFC 7296, 2.8.3).
//!
//! ```text
//!   responder   AUTH_LIFETIME in IKE_AUTH ─────────────────────── lifetime ── margin ─> Delete
//!   initiator   the shorter of `reauth` and AUTH_LIFETIME ── margin before the end: new IKE SA,
//!               its Child SAs, then the Delete of the old one
//! ```
//!
//! The deadlines are in the record, so rekeys and takeovers do not move them.

use std::sync::Arc;

use crate::limits::{AUTH_LIFETIME_MS_MIN, REAUTH_MARGIN_MS_MAX, REAUTH_MARGIN_MS_MIN, REAUTH_OVERLAP_MS};
use crate::policy::{Connection, Dialect};
use crate::record::{AuthLifetime, ChildPhase, IkeRecord, Phase, Side, Step};
use crate::types::{Millis, Segment};
use crate::wire::{Notify, NotifyType, Payloads};

use super::informational::liveness_request;
use super::nodes::Nodes;
use super::{Action, Context, Endpoint, Notice, NoticeKind};

/// Returns the lifetime of a peer-initiated IKE SA and the notify that announces it, if `connection` has `reauth`.
pub(super) fn require(connection: &Connection, utc: Millis) -> Option<(AuthLifetime, Notify)> {
    let lifetime_ms = Some(connection.reauth_ms).filter(|ms| *ms > 0)?;
    let seconds = u32::try_from(lifetime_ms / 1_000).unwrap_or(u32::MAX);
    let (end, margin_ms) = (utc.after(lifetime_ms), margin_ms(lifetime_ms));
    // Many gateways ignore the notify. Where we can initiate, we then reauthenticate in their place.
    let renew_at = connection.initiation_target().is_ok().then(|| end.after(margin_ms / 4));
    let until = end.after(margin_ms);
    Some((AuthLifetime { until, renew_at }, Notify::new(NotifyType::AUTH_LIFETIME, seconds.to_be_bytes())))
}

/// Returns the time (UTC) from which the owner of `record` must ask for its replacement. The segment that initiates a
/// connection needs no request for its own IKE SAs, nor for those of a connection that it keeps up.
pub(super) fn request_at(record: &IkeRecord, ctx: &Context<'_>) -> Option<Millis> {
    let at = record.auth_lifetime?.renew_at.filter(|_| record.phase == Phase::Established)?;
    let connection = ctx.gateway.connection(&record.connection)?;
    let is_watched =
        connection.starts_always() || record.segment() == Segment::of_connection(&record.connection);
    (connection.initiation_target().is_err() || !is_watched).then_some(at)
}

impl Endpoint {
    /// Asks for a new authentication: the segment that initiates the connection, or else the peer (RFC 4478, 2).
    pub(super) fn request_reauth(
        &mut self,
        record: &Arc<IkeRecord>,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        const SECONDS: u32 = (AUTH_LIFETIME_MS_MIN / 1_000) as u32;
        // A notice can be lost, and a change refused.
        let sa = self.sas.get_mut(&record.spi)?;
        sa.timers.reauth = Some(ctx.now.after(AUTH_LIFETIME_MS_MIN));
        sa.schedule(record, ctx);
        if ctx.gateway.connection(&record.connection)?.initiation_target().is_ok() {
            let notice =
                Notice { connection: record.connection.clone(), spi: record.spi, kind: NoticeKind::Opened };
            return Some(Action::Notice(Box::new(notice)));
        }
        // The response needs no more handling than that of a liveness check.
        let mut request = liveness_request();
        request.payloads.push(Notify::new(NotifyType::AUTH_LIFETIME, SECONDS.to_be_bytes()));
        let step = Step::LimitAuth(AuthLifetime { renew_at: None, ..record.auth_lifetime? });
        self.request_with(record, vec![step], request, ctx)
    }
}

/// Schedules our reauthentication by the shorter of `own_ms` (0: none) and any AUTH_LIFETIME in `payloads`. Returns
/// `None` unless that shortens the lifetime of an IKE SA that we can initiate again.
pub(super) fn schedule(
    record: &IkeRecord,
    own_ms: u64,
    payloads: &Payloads,
    ctx: &Context<'_>,
) -> Option<Step> {
    let seconds =
        payloads.notify(NotifyType::AUTH_LIFETIME).and_then(|it| it.data.as_slice().try_into().ok());
    let theirs = seconds.map(|seconds| u64::from(u32::from_be_bytes(seconds)) * 1_000);
    let lifetime_ms =
        theirs.into_iter().chain((own_ms > 0).then_some(own_ms)).min()?.max(AUTH_LIFETIME_MS_MIN);
    ctx.gateway.connection(&record.connection)?.initiation_target().ok()?;
    // Nodes of cluster version 1 cannot store the lifetime.
    if ctx.gateway.dialect < Dialect::V2 || record.segment() != Segment::of_connection(&record.connection) {
        return None;
    }
    let margin_ms = margin_ms(lifetime_ms);
    // The SPI is random, so connections that started together do not reauthenticate together.
    let jitter_ms = record.spi.0 % (margin_ms / 2);
    let renew_at = Some(ctx.utc.after(lifetime_ms - margin_ms - jitter_ms));
    let until = ctx.utc.after(lifetime_ms).after(margin_ms);
    let shortens = record.auth_lifetime.is_none_or(|before| until < before.until);
    shortens.then_some(Step::LimitAuth(AuthLifetime { until, renew_at }))
}

/// Returns true if we should replace this IKE SA by a newly authenticated one, because of its age or because it has
/// lost its node's address.
pub(super) fn is_due(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    let renew_at = record.auth_lifetime.and_then(|lifetime| lifetime.renew_at);
    (renew_at.is_some_and(|at| at <= ctx.utc) || Nodes::of(ctx).strands(record, ctx))
        && record.phase == Phase::Established
        && !ctx.view.is_stale_ike(record.spi)
}

/// Returns the names of the Child SAs that the replacement of `record` must have.
pub(super) fn live_children(record: &IkeRecord) -> impl Iterator<Item = &String> {
    record.children.iter().filter(|child| child.phase == ChildPhase::Live).map(|child| &child.name)
}

/// Returns one of `sas` that `new` has replaced. One with a child that `new` lacks stays until its lifetime ends.
pub(super) fn replaced_by<'a>(
    new: &IkeRecord,
    sas: &'a [Arc<IkeRecord>],
    ctx: &Context<'_>,
) -> Option<&'a Arc<IkeRecord>> {
    let recreated = |name: &String| live_children(new).any(|other| other == name);
    let overlapped = ctx.utc.since(new.established_at) >= REAUTH_OVERLAP_MS;
    sas.iter().find(|old| overlapped && is_due(old, ctx) && live_children(old).all(recreated))
}

/// Returns (new, old) if the node of `old` has returned after we had initiated `new` from another node.
pub(super) fn needless_pair<'a>(
    sas: &'a [Arc<IkeRecord>],
    ctx: &Context<'_>,
) -> Option<(&'a Arc<IkeRecord>, &'a Arc<IkeRecord>)> {
    let ours = || sas.iter().filter(|sa| sa.initiator == Side::Us && sa.phase == Phase::Established);
    let new = ours().max_by_key(|sa| sa.established_at)?;
    let old =
        ours().find(|old| old.path.local.ip() != new.path.local.ip() && old.peer_id.is_same(&new.peer_id))?;
    (!Nodes::of(ctx).share_addresses() && !is_due(old, ctx) && !is_due(new, ctx)).then_some((new, old))
}

/// Returns when to look again for a peer-initiated IKE SA that is due. No change in another segment tells us of it.
pub(super) fn next_check(connection: &Connection, now: Millis) -> Option<Millis> {
    (connection.reauth_ms > 0).then(|| now.after(margin_ms(connection.reauth_ms) / 3))
}

fn margin_ms(lifetime_ms: u64) -> u64 {
    (lifetime_ms / 10).clamp(REAUTH_MARGIN_MS_MIN, REAUTH_MARGIN_MS_MAX)
}
