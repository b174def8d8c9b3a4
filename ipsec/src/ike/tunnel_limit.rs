//! Limits the logins of one identity: `max_tunnels`, and the excess that concurrent logins leave with `unique = "replace"`.
//!
//! ```text
//!   login committed ─> too many? ─> Action::QuerySilence ~~~> Endpoint::silence_known ─> Supersede the longest silent
//! ```
//!
//! The count follows the commit, because logins in different segments do not see each other before. The last of them
//! sees all. Only the owner of an IKE SA knows when its peer was last heard, so the caller asks the owners.
//! Logins that have neither a Child SA nor an address are superseded first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::limits::REOPENED_MAX;
use crate::limits::login::ENDED_PER_IDENTITY;
use crate::policy::{Connection, Identity, Unique};
use crate::record::{IkeRecord, Phase, Step};
use crate::types::{MessageId, Spi};

use super::diagnosis::{Cause, Failure};
use super::informational::colliding_ike_sa;
use super::initiator::coexistence::coexisting_max;
use super::{Action, Context, Endpoint};

/// The duplicates that `unique = "replace"` can leave on purpose: those of a site that reopens its IKE SAs, and ours.
const DUPLICATES_MAX: usize = REOPENED_MAX + 1;

/// The age up to which a new owner counts a login again. It exceeds the longest login, and spares a takeover the others.
const RECOUNTED_MS: u64 = 10 * 60_000;

/// Asks how long the peers of the IKE SAs `others` have been silent, on behalf of the new IKE SA `spi`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilenceQuery {
    pub spi: Spi,
    pub others: Vec<Spi>,
}

/// The progress of a new login in enforcing the limit.
pub(super) enum Count {
    Done,
    Due,
    Asked,
    /// The milliseconds of silence of the other IKE SAs, as far as their owners have answered.
    Known(BTreeMap<Spi, u64>),
}

impl Count {
    /// Returns the state of a login that has just been committed.
    pub fn of_new(record: &IkeRecord, ctx: &Context<'_>) -> Count {
        if others_in_excess(record, ctx).is_some() { Count::Due } else { Count::Done }
    }

    pub fn is_done(&self) -> bool {
        matches!(self, Count::Done)
    }

    pub fn is_due(&self) -> bool {
        matches!(self, Count::Due | Count::Known(_))
    }
}

impl Endpoint {
    /// Counts the identities of a new owner's `records` again, because the previous owner may have committed a login without
    /// counting it. Only an identity's newest login counts: several would each choose other tunnels to close. If that
    /// login is in a segment that has not moved, an excess stays until the identity's next login.
    pub(super) fn resume_counts(&mut self, records: &[Arc<IkeRecord>], ctx: &Context<'_>) {
        let order = |record: &IkeRecord| (record.established_at, record.spi);
        let is_candidate = |record: &&Arc<IkeRecord>| {
            record.phase == Phase::Established
                && ctx.utc.since(record.established_at) < RECOUNTED_MS
                && !self.is_provisional(record.spi)
                && !may_have_lost_collision(record)
        };
        let mut recent: Vec<_> = records.iter().filter(is_candidate).collect();
        recent.sort_by_key(|record| order(record));
        let newest: BTreeMap<_, _> =
            recent.into_iter().map(|it| ((&it.connection, it.peer_id.canonical()), it)).collect();

        for record in newest.into_values() {
            let Some((others, excess)) = others_in_excess(record, ctx) else { continue };
            let (losers, logins): (Vec<_>, Vec<_>) =
                others.iter().partition(|it| may_have_lost_collision(it));
            let is_newest =
                logins.iter().all(|it| it.phase != Phase::Established || order(it) < order(record));
            if let Some(sa) = self.sas.get_mut(&record.spi).filter(|_| is_newest && excess > losers.len()) {
                sa.count = Count::Due;
                sa.wake();
            }
        }
    }

    /// Returns the milliseconds since the peer of this IKE SA has sent an authentic message or packet.
    pub fn silence_ms(&self, spi: Spi, ctx: &Context<'_>) -> Option<u64> {
        let (sa, record) = self.sas.get(&spi).zip(ctx.view.record(spi))?;
        let packets = record.children.iter().filter_map(|child| ctx.view.last_inbound(child.spi_in));
        Some(ctx.now.since(packets.fold(sa.last_heard, Ord::max)))
    }

    /// Takes the results of `silence_ms` for a `SilenceQuery`. Those of unreachable owners may be missing.
    pub fn silence_known(&mut self, spi: Spi, silence_ms: BTreeMap<Spi, u64>) {
        if let Some(sa) = self.sas.get_mut(&spi) {
            sa.count = Count::Known(silence_ms);
            sa.wake();
        }
    }

    /// Takes the next step for a new login. It repeats until the state shows no excess, because a change can be refused.
    pub(super) fn limit_tunnels(&mut self, record: &IkeRecord, ctx: &Context<'_>) -> Option<Action> {
        let sa = self.sas.get_mut(&record.spi).filter(|sa| sa.count.is_due())?;
        let Some((mut others, excess)) = others_in_excess(record, ctx) else {
            sa.count = Count::Done;
            return None;
        };
        let Count::Known(known) = &sa.count else {
            sa.count = Count::Asked;
            let others = others.iter().map(|other| other.spi).collect();
            return Some(Action::QuerySilence(SilenceQuery { spi: record.spi, others }));
        };
        // Without an answer: the peer was there at its login, and would be gone if it had failed a liveness check.
        let dpd_ms = ctx.gateway.connection(&record.connection).map(|it| it.dpd_ms).filter(|ms| *ms > 0);
        let assumed_ms = |it: &IkeRecord| ctx.utc.since(it.established_at).min(dpd_ms.unwrap_or(u64::MAX));
        let silence_ms = |it: &IkeRecord| known.get(&it.spi).copied().unwrap_or_else(|| assumed_ms(it));
        let is_live = |it: &IkeRecord| it.phase == Phase::Established;
        let is_tunnel = |it: &IkeRecord| is_live(it) && !may_have_lost_collision(it);
        // A device whose Child SA is refused keeps trying, so its IKE SAs are less silent than an idle tunnel.
        let rank = |it: &IkeRecord| (is_tunnel(it), !is_empty(it), Reverse(silence_ms(it)));
        others.sort_by_key(|other| (rank(other), other.established_at));
        others.truncate(excess);
        let reason =
            Cause::TunnelLimit.because("replaced by a newer login, because the identity has too many");
        let steps = others.iter().map(|old| Step::Supersede { spi: old.spi, silently: false }).collect();
        let replaced = others.iter().filter(|old| is_live(old));
        let events = replaced.map(|old| Failure::from(reason).of_sa(old).abandoned(old.path.peer)).collect();
        sa.busy = true;
        Some(self.commit(record, steps, Vec::new(), events, ctx))
    }
}

/// The IKE SAs of an identity that have ended but are not removed yet. They would accumulate with repeated logins.
#[derive(Default)]
pub(super) struct Ended {
    /// Those that still hold inner addresses. The new login takes or frees these.
    pub holders: Vec<Arc<IkeRecord>>,
    /// The steps that free the addresses, and remove the oldest IKE SAs beyond the limit.
    pub steps: Vec<Step>,
}

impl Ended {
    /// Returns what a new login of `peer` cleans up: nothing if its logins are not limited.
    pub fn of(connection: &Connection, peer: &Identity, ctx: &Context<'_>) -> Ended {
        let Some(limit) = logins_max(connection, peer) else { return Ended::default() };
        let mut ended = ctx.sas_of_peer(&connection.name, peer);
        ended.retain(|record| matches!(record.phase, Phase::Closing { .. } | Phase::Replaced { .. }));
        ended.sort_by_key(|record| Reverse(record.established_at));
        let step = |(position, record): (usize, &Arc<IkeRecord>)| {
            let silently = position >= limit + ENDED_PER_IDENTITY;
            (silently || !record.inner_addresses.is_empty())
                .then_some(Step::Supersede { spi: record.spi, silently })
        };
        let steps = ended.iter().enumerate().filter_map(step).collect();
        ended.retain(|record| !record.inner_addresses.is_empty());
        Ended { holders: ended, steps }
    }
}

/// Returns the identity of `record` and the most logins that it may have, if they are limited.
pub(super) fn limited_identity<'a>(
    record: &'a IkeRecord,
    ctx: &Context<'_>,
) -> Option<(&'a Identity, usize)> {
    Some((&record.peer_id, logins_max(ctx.gateway.connection(&record.connection)?, &record.peer_id)?))
}

/// Returns true for an IKE SA from a rekey that has inherited nothing. A takeover can leave the loser of a collision so.
fn may_have_lost_collision(record: &IkeRecord) -> bool {
    record.expected == MessageId(0) && is_empty(record)
}

/// Returns true for an IKE SA with neither a Child SA nor an inner address.
fn is_empty(record: &IkeRecord) -> bool {
    record.children.is_empty() && record.inner_addresses.is_empty()
}

fn logins_max(connection: &Connection, peer: &Identity) -> Option<usize> {
    let configured = (connection.max_tunnels > 0).then_some(connection.max_tunnels);
    let implied = (connection.unique == Unique::Replace).then(|| coexisting_max(connection) + DUPLICATES_MAX);
    configured.into_iter().chain(implied).min().filter(|_| !connection.is_unverified(peer))
}

/// Returns the other logins of the identity of `record`, and how many of them must end. Returns `None` if none must.
fn others_in_excess(record: &IkeRecord, ctx: &Context<'_>) -> Option<(Vec<Arc<IkeRecord>>, usize)> {
    let connection =
        ctx.gateway.connection(&record.connection).filter(|_| record.phase == Phase::Established)?;
    let limit = logins_max(connection, &record.peer_id)?;
    let mut others = ctx.sas_of_peer(&record.connection, &record.peer_id);
    // During a rekey collision, one login has two established IKE SAs.
    let provisional: BTreeSet<Spi> = others.iter().filter_map(|other| colliding_ike_sa(other)).collect();
    // An IKE SA that began to close while the new login was being committed has kept its addresses.
    let counts = |it: &IkeRecord| it.phase == Phase::Established || !it.inner_addresses.is_empty();
    others.retain(|it| counts(it) && it.spi != record.spi && !provisional.contains(&it.spi));
    let excess = (others.len() + 1).checked_sub(limit).filter(|excess| *excess > 0)?;
    Some((others, excess))
}
