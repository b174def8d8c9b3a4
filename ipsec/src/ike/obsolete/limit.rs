//! Limits the logins of one identity: `max_tunnels`, and the excess that concurrent logins leave with `unique = "replace"`.
//!
//! ```text
//!   login committed ─> too many? ─> Action::QuerySilence ~~~> Endpoint::silence_known ─┬─> Supersede
//!                                          ^──── wait ──── check the older tunnels <───┘ once, if there is a choice
//! ```
//!
//! The count follows the commit, because logins in different segments do not see each other before. Several may then find the
//! same excess, so each change requires the count from which it was decided. Only the owner of an IKE SA knows when its peer
//! was last heard, so the caller asks the owners.
//!
//! Silence does not tell a dead peer from a quiet one. A tunnel whose peer ignores the check is therefore closed first, and
//! otherwise the one that was silent longest before it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::networks::{has_same_networks, siblings_max};
use super::{has_overtaken, is_on_same_path};
use crate::ike::diagnosis::{Cause, Failure};
use crate::ike::terminate::closing_steps;
use crate::ike::{Action, Context, Endpoint, NoticeKind};
use crate::limits::login::{COMPARED_MAX, FIRST_CHILD_MS, RECOUNTED_MS, RIVAL_CHECK_MS};
use crate::limits::short_check::PER_LOGIN;
use crate::policy::Unique;
use crate::record::{CloseReason, IkeRecord, Phase, Step};
use crate::types::{MessageId, Millis, Spi};

/// Asks how long the peers of the IKE SAs `others` have been silent, on behalf of the new IKE SA `spi`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilenceQuery {
    pub spi: Spi,
    pub others: Vec<Spi>,
}

/// The progress of a new login in enforcing the limit.
pub(in crate::ike) enum Count {
    Done,
    /// Counted without a Child SA, and counted again when it gets one.
    Childless,
    /// From this time. A login without a Child SA (RFC 6023) first gets the time to request one.
    Due(Millis),
    Asked(Option<Box<Checks>>),
    /// The milliseconds of silence of the other IKE SAs, as far as their owners have answered.
    Known {
        silence_ms: BTreeMap<Spi, u64>,
        checks: Option<Box<Checks>>,
    },
    Checking(Box<Checks>),
}

/// The liveness checks that a login has requested.
#[derive(Clone)]
pub(in crate::ike) struct Checks {
    at: Millis,
    /// Each IKE SA with the request that serves as its check, the longest silent first.
    requests: Vec<(Spi, MessageId)>,
}

impl Checks {
    fn position(&self, record: &IkeRecord) -> Option<usize> {
        self.requests.iter().position(|(spi, _)| *spi == record.spi)
    }

    /// Returns `None` if `record` was not checked. Its owner knows of an answer first, but only the record outlasts a handover.
    fn is_unanswered(&self, record: &IkeRecord, silence_ms: Option<u64>, now: Millis) -> Option<bool> {
        let (_, request) = self.requests[self.position(record)?];
        Some(first_unanswered(record) == request && silence_ms.is_none_or(|ms| ms > now.since(self.at)))
    }
}

/// Returns the message ID of our outstanding request, or else of the next one.
fn first_unanswered(record: &IkeRecord) -> MessageId {
    record.outstanding.as_ref().map_or(record.next_request, |it| it.message_id)
}

/// The order in which logins are closed. The one that decides closes none after itself.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// A device whose Child SA is refused keeps trying, so its IKE SAs are less silent than an idle tunnel.
    NoTunnel,
    /// Most likely that of the same connection of the same device, before its restart.
    Predecessor,
    Older,
    Login,
    Newer,
}

impl Count {
    /// Returns the state of a login. `has_requested_child` is false for RFC 6023, and for one that is not new.
    pub fn of_new(record: &IkeRecord, has_requested_child: bool, ctx: &Context<'_>) -> Count {
        let is_due = has_requested_child && others_and_excess(record, ctx).1 > 0;
        let due_at = ctx.now.after(if is_due { 0 } else { FIRST_CHILD_MS });
        if is_due || record.children.is_empty() { Count::Due(due_at) } else { Count::Done }
    }

    fn checks(&self) -> Option<Box<Checks>> {
        match self {
            Count::Done | Count::Childless | Count::Due(_) => None,
            Count::Asked(checks) | Count::Known { checks, .. } => checks.clone(),
            Count::Checking(checks) => Some(checks.clone()),
        }
    }

    /// Returns the time for the next step.
    pub fn due_at(&self) -> Millis {
        match self {
            Count::Done | Count::Childless | Count::Asked(_) => Millis(u64::MAX),
            Count::Due(at) => *at,
            Count::Checking(checks) => checks.at.after(RIVAL_CHECK_MS),
            Count::Known { .. } => Millis(0),
        }
    }
}

impl Endpoint {
    /// Counts the identities of a new owner's `records` again, because the previous owner may have committed a login without
    /// counting it. If the newest login is in a segment that has not moved, an excess stays until the identity's next login.
    pub(in crate::ike) fn resume_counts(&mut self, records: &[Arc<IkeRecord>], ctx: &Context<'_>) {
        let mut recent: Vec<_> = records.iter().filter(|it| !it.children.is_empty()).collect();
        recent.retain(|it| ctx.utc.since(it.established_at) < RECOUNTED_MS);
        recent.sort_by_key(|it| it.established_at);
        let newest: BTreeMap<_, _> =
            recent.into_iter().map(|it| ((&it.connection, it.peer_id.canonical()), it)).collect();
        for record in newest.into_values() {
            let (others, excess) = others_and_excess(record, ctx);
            let is_newest = others.iter().all(|it| it.children.is_empty() || !has_overtaken(it, record, ctx));
            // An IKE SA without children may be from a rekey collision that the takeover has left undecided.
            let has_excess = excess > others.iter().filter(|it| it.is_empty() && it.expected.0 == 0).count();
            if let Some(sa) = self.sas.get_mut(&record.spi).filter(|_| is_newest && has_excess) {
                sa.count = Count::Due(ctx.now);
                sa.wake();
            }
        }
    }

    /// Takes the results of `silence_ms` for a `SilenceQuery`. Those of unreachable owners may be missing.
    pub fn silence_known(&mut self, spi: Spi, silence_ms: BTreeMap<Spi, u64>) {
        if let Some(sa) = self.sas.get_mut(&spi) {
            sa.count = Count::Known { silence_ms, checks: sa.count.checks() };
            sa.wake();
        }
    }

    /// Takes the next step for a new login. It repeats until the state shows no excess, because a change can be refused.
    pub(in crate::ike) fn limit_tunnels(
        &mut self,
        record: &Arc<IkeRecord>,
        ctx: &Context<'_>,
    ) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi).filter(|sa| sa.count.due_at() <= ctx.now)?;
        let (mut all, mut excess) = others_and_excess(record, ctx);
        // A login that may still get its Child SA is counted then, or at its deadline.
        let is_new = |it: &IkeRecord| ctx.utc.since(it.established_at) < FIRST_CHILD_MS;
        let pending = all.extract_if(.., |it| it.is_login() && it.children.is_empty() && is_new(it));
        let spared = pending.take(logins_max(record, ctx).unwrap_or(0)).count();
        excess = excess.saturating_sub(if record.children.is_empty() { 0 } else { spared });
        let known = match &sa.count {
            _ if excess == 0 => {
                sa.count = if record.children.is_empty() { Count::Childless } else { Count::Done };
                return None;
            }
            // A login that does not work closes no tunnel.
            _ if record.children.is_empty() => None,
            Count::Known { silence_ms, .. } => Some(silence_ms),
            count => {
                sa.count = Count::Asked(count.checks());
                let others = all.iter().map(|other| other.spi).collect();
                return Some(Action::QuerySilence(SilenceQuery { spi: record.spi, others }));
            }
        };
        // Without an answer: the peer was there at its login, and would be gone if it had failed a liveness check.
        let connection = ctx.gateway.connection(&record.connection);
        let dpd_ms = connection.map(|it| it.dpd_ms).filter(|ms| *ms > 0).unwrap_or(u64::MAX);
        let known_ms = |spi: Spi| known?.get(&spi).copied();
        let silence_ms =
            |it: &IkeRecord| known_ms(it.spi).unwrap_or(dpd_ms).min(ctx.utc.since(it.established_at));
        let class = |it: &IkeRecord| match it.spi == record.spi {
            _ if it.phase != Phase::Established || it.children.is_empty() => Class::NoTunnel,
            true => Class::Login,
            false if has_overtaken(it, record, ctx) => Class::Newer,
            false if is_on_same_path(it, record) && has_same_networks(it, record) => Class::Predecessor,
            false => Class::Older,
        };
        all.push(record.clone());
        let checks = sa.count.checks();
        let doubt = |it: &IkeRecord| {
            let is_silent =
                match checks.as_ref().and_then(|all| all.is_unanswered(it, known_ms(it.spi), ctx.now)) {
                    Some(is_unanswered) => is_unanswered,
                    None => it.outstanding.is_some() && silence_ms(it) >= dpd_ms,
                };
            // Without an outstanding request, a handover has lost the check before it was sent.
            (is_silent, is_silent && it.outstanding.is_some())
        };
        // The answers have ended the silences, so those that were checked keep their earlier order.
        let position =
            |it: &IkeRecord| checks.as_ref().and_then(|all| all.position(it)).unwrap_or(usize::MAX);
        all.sort_by_key(|it| {
            (class(it), Reverse(doubt(it)), position(it), Reverse(silence_ms(it)), it.established_at)
        });
        let older = Vec::from_iter(all.iter().take_while(|it| class(it) == Class::Older).take(PER_LOGIN));
        // A greater excess is not tolerated for the time of a check, or logins in a row could hold any number of addresses.
        if checks.is_none() && excess == 1 && older.len() > 1 {
            older.iter().for_each(|it| self.starts.notify(it, NoticeKind::Check));
            let requests = older.iter().map(|it| (it.spi, first_unanswered(it))).collect();
            sa.count = Count::Checking(Box::new(Checks { at: ctx.now, requests }));
            return None;
        }
        all.truncate(excess);

        let guard = ctx.view.can_require_logins().then(|| Step::RequireLogins(ctx.view.logins(record)));
        let mut steps = Vec::from_iter(guard);
        if let Some(at) = all.iter().position(|it| it.spi == record.spi) {
            all.truncate(at + 1);
            steps.extend(closing_steps(record, CloseReason::Superseded));
        }
        let others = all.iter().filter(|it| it.spi != record.spi);
        steps.extend(others.map(|it| Step::Supersede { spi: it.spi, silently: false }));
        let reason = Cause::TunnelLimit.because("a newer login has replaced it: the identity has too many");
        all.retain(|it| it.phase == Phase::Established && class(it) != Class::Predecessor);
        let events = all.iter().map(|it| Failure::from(reason).of_sa(it).abandoned(it.path.peer)).collect();
        sa.busy = true;
        Some(self.commit(record, steps, Vec::new(), events, ctx))
    }
}

/// Returns the most logins that the identity of `record` may have, if they are limited.
pub(in crate::ike) fn logins_max(record: &IkeRecord, ctx: &Context<'_>) -> Option<usize> {
    let connection = ctx.gateway.connection(&record.connection)?;
    let configured = (connection.max_tunnels > 0).then_some(connection.max_tunnels);
    let implied = (connection.unique == Unique::Replace).then(|| siblings_max(connection));
    configured.into_iter().chain(implied).min().filter(|_| !connection.is_unverified(&record.peer_id))
}

/// Returns other logins of the identity of `record`, and how many must end. Of very many, it returns enough to choose from.
fn others_and_excess(record: &IkeRecord, ctx: &Context<'_>) -> (Vec<Arc<IkeRecord>>, usize) {
    let limit = logins_max(record, ctx).filter(|_| record.phase == Phase::Established);
    let Some(limit) = limit else { return Default::default() };
    let counted = ctx.view.logins(record) as usize + usize::from(ctx.view.record(record.spi).is_none());
    let wanted = COMPARED_MAX + counted.saturating_sub(limit);
    let mut others = ctx.view.some_of_peer(record, None, wanted);
    // The state counts each spelling by itself.
    let is_sample = others.len() == wanted && others.iter().all(|it| it.peer_id == record.peer_id);
    if others.len() == wanted && !is_sample {
        others = ctx.view.of_peer(&record.connection, &record.peer_id);
    } else if is_sample {
        others.retain(|it| !it.has_peer_at(record.path.peer));
        others.extend(ctx.view.some_of_peer(record, Some(record.path.peer), wanted));
    }
    // During a rekey collision, one login has two established IKE SAs. The new one is not counted, and closes nothing.
    let provisional: BTreeSet<Spi> = others.iter().filter_map(|other| other.colliding_ike_sa()).collect();
    // An IKE SA that began to close while the new login was being committed has kept its addresses.
    let counts = |it: &IkeRecord| it.phase == Phase::Established || !it.inner_addresses.is_empty();
    others.retain(|it| counts(it) && it.spi != record.spi && !provisional.contains(&it.spi));
    others.retain(|it| ctx.is_of_peer(it, &record.peer_id));
    let logins = if is_sample { counted } else { others.len() + 1 };
    (others, if provisional.contains(&record.spi) { 0 } else { logins.saturating_sub(limit) })
}
