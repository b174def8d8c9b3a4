//! Dead peer detection (RFC 7296, 2.4): decides when a silent peer gets a liveness check.
//!
//! The check is an empty INFORMATIONAL request. Like any request, `timeout` retransmits it and removes the IKE SA if no
//! response arrives. The request and its response are one change each, so the pace depends on the `LogLoad`.
//!
//! A check is due after `dpd`. If we have sent the peer nothing, no traffic is being lost, and the check may wait for `dpd_idle`.
//! NAT keepalives then take the place of the omitted ones, and need no commit.
//!
//! The first of these policies that applies delays a check that is due:
//!
//! | policy | applies when | the check waits |
//! |---|---|---|
//! | idle peer | we have sent nothing, and no other login needs what the tunnel holds | until `dpd_idle` |
//! | fixed rate | the log is `Unbatched`, and the segment has used its burst | up to one interval, a limited number of times |
//! | recovery first | stale SAs of the segment wait for their commits | up to one interval |
//! | back-off | the log is `Congested` | longer each time, up to one interval |
//! | turns | the log is `Batched`, and the segment has used its burst | once, up to half an interval |

use std::sync::Arc;

use crate::limits;
use crate::record::IkeRecord;
use crate::types::Millis;
use crate::wire::{ExchangeType, Header, NotifyType, Payloads};

use super::keepalive::has_peer_mapping;
use super::obsolete::limit::logins_max;
use super::{Action, Context, Endpoint};

/// The capacity of the log for liveness checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogLoad {
    /// Each change takes an entry. Checks beyond a fixed rate are postponed.
    #[default]
    Unbatched,
    /// Changes share entries. Checks wait only if many of a segment are due at once.
    Batched,
    /// Changes arrive faster than they are committed. Checks are postponed.
    Congested,
}

impl LogLoad {
    /// Returns when to send a check that is due `at`. Checks share an entry only if they are sent together.
    pub(super) fn align(self, at: Millis) -> Millis {
        let tick_ms = if self == LogLoad::Unbatched { 1 } else { limits::LIVENESS_TICK_MS };
        at.0.checked_next_multiple_of(tick_ms).map_or(at, Millis)
    }
}

/// What delays the next liveness check of one IKE SA.
#[derive(Default)]
pub(super) struct CheckDelay {
    /// No check is sent before this time.
    pub not_before: Millis,
    turn: Turn,
    /// Until this time, checks were omitted and not overdue.
    omitted_until: Millis,
}

/// The progress of a due check through the segment's rate limit.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Turn {
    /// The rate limit has not delayed the check.
    #[default]
    NotDelayed,
    /// The fixed rate has postponed the check this many times.
    Postponed(u8),
    /// The check has booked its turn, and is sent when that comes.
    Booked,
}

/// The rate limit of a segment's liveness checks. Each check books its spacing, and a burst may be booked ahead.
#[derive(Default)]
pub(super) struct CheckRate {
    booked_until: Millis,
}

impl Endpoint {
    /// Starts a liveness check if one is due and no policy delays it.
    //= IK-87
    pub(super) fn check_liveness(
        &mut self,
        record: &Arc<IkeRecord>,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let sa_count = self.sas.len() as u64;
        let timers = &mut self.sas.get_mut(&record.spi)?.timers;
        let delay = &mut timers.liveness;

        // Inbound traffic on any Child SA counts as liveness (RFC 7296, 2.4).
        let last_packet =
            record.children.iter().filter_map(|child| ctx.view.last_inbound(child.spi_in)).max();
        timers.last_activity = timers.last_activity.max(last_packet.unwrap_or_default());
        let dpd_ms = interval_ms(record, ctx);
        let due_at = timers.last_activity.after(dpd_ms);
        if dpd_ms == 0 || due_at > ctx.now {
            delay.turn = Turn::NotDelayed;
            // A tunnel that only receives has no exchanges at which it would be sampled.
            last_packet.filter(|at| at.after(dpd_ms) > ctx.now)?;
            let events = vec![self.check_one_way(record, ctx)?];
            return Some(Action::Send { datagrams: Vec::new(), events });
        }
        if delay.not_before > ctx.now {
            return None;
        }
        let idle_until = idle_until(record, timers.last_activity, ctx);
        if idle_until > ctx.now {
            // Keepalives are not retransmitted, so a mapping must outlast the loss of one.
            let again_at = ctx.now.after(dpd_ms.min(limits::KEEPALIVE_INTERVAL_MS));
            let not_before = idle_until.min(again_at);
            *delay = CheckDelay { not_before, turn: Turn::NotDelayed, omitted_until: not_before };
            self.keepalives.replace_check(record);
            return None;
        }

        let load = ctx.view.log_load();
        if load == LogLoad::Unbatched
            && self.liveness_rate.exceeds_fixed_rate(ctx.now)
            && let Some(turn) = delay.turn.postponed_again()
        {
            delay.turn = turn;
            delay.postpone(dpd_ms, ctx);
            return None;
        }
        // This wait has no end of its own, and must not cost the peer its NAT mapping.
        if self.recovery.has_queue() || load == LogLoad::Congested {
            self.keepalives.replace_check(record);
        }
        if self.recovery.has_queue() {
            delay.postpone(dpd_ms, ctx);
            return None;
        }
        match load {
            LogLoad::Congested => {
                delay.postpone(back_off_ms(ctx.now.since(due_at.max(delay.omitted_until)), dpd_ms), ctx);
                return None;
            }
            LogLoad::Unbatched => self.liveness_rate.book_at_fixed_rate(ctx.now),
            LogLoad::Batched if delay.turn == Turn::NotDelayed => {
                if let Some(turn_at) = self.liveness_rate.book_turn(dpd_ms, sa_count, ctx.now) {
                    delay.not_before = turn_at;
                    delay.turn = Turn::Booked;
                    return None;
                }
            }
            // The check has waited already.
            LogLoad::Batched => {}
        }

        // If the commit is refused, the peer is still unheard, and the check is due again.
        delay.turn = Turn::NotDelayed;
        delay.not_before = ctx.now.after(dpd_ms);
        let request = self.periodic_check(record.spi, ctx);
        self.request_with(record, Vec::new(), request, ctx)
    }

    /// Advances the first checks of a segment's newly loaded SAs by up to nine tenths of their interval. They would
    /// otherwise be due together, and most of them late.
    pub(super) fn spread_liveness(&mut self, records: &[Arc<IkeRecord>], ctx: &Context<'_>) {
        let count = records.len() as u64;
        if count <= limits::LIVENESS_BURST || ctx.view.log_load() == LogLoad::Unbatched {
            return;
        }
        for (position, record) in (0..).zip(records) {
            let Some(sa) = self.sas.get_mut(&record.spi) else { continue };
            let advance_ms = (interval_ms(record, ctx) / 10 * 9).saturating_mul(position) / count;
            sa.timers.last_activity = Millis(ctx.now.0.saturating_sub(advance_ms));
            sa.schedule(record, ctx);
        }
    }
}

impl CheckDelay {
    /// Ends the delay within `dpd_ms`, which may be shorter than the interval that it was computed from.
    pub fn limit(&mut self, dpd_ms: u64, now: Millis) {
        self.not_before = self.not_before.min(now.after(dpd_ms));
    }

    /// Waits for half of `pause_ms` to all of it. The random part spreads the checks that are due together.
    fn postpone(&mut self, pause_ms: u64, ctx: &mut Context<'_>) {
        let jitter_ms = ctx.rng.u64() % pause_ms.div_ceil(2);
        self.not_before = ctx.now.after(pause_ms - jitter_ms);
    }
}

impl Turn {
    /// Counts one more postponement. Returns `None` at the limit, so that the fixed rate hides no dead peer for good.
    fn postponed_again(self) -> Option<Turn> {
        let times = match self {
            // A turn is booked only in a batched log, which never has the fixed rate again.
            Turn::NotDelayed | Turn::Booked => 0,
            Turn::Postponed(times) => times,
        };
        (times < limits::LIVENESS_DEFERRALS_MAX).then(|| Turn::Postponed(times + 1))
    }
}

impl CheckRate {
    const FIXED_BURST_MS: u64 = limits::LIVENESS_BURST * limits::LIVENESS_SPACING_MS;

    fn exceeds_fixed_rate(&self, now: Millis) -> bool {
        self.booked_until.since(now) >= Self::FIXED_BURST_MS
    }

    /// Books a check that is sent now. Checks beyond the burst do not add up, because they could not be postponed.
    fn book_at_fixed_rate(&mut self, now: Millis) {
        let booked_ms = self.booked_until.since(now).min(Self::FIXED_BURST_MS);
        self.booked_until = now.after(booked_ms + limits::LIVENESS_SPACING_MS);
    }

    /// Books the next turn in a segment of `sa_count` IKE SAs. Returns its time, or `None` if it is now.
    fn book_turn(&mut self, dpd_ms: u64, sa_count: u64, now: Millis) -> Option<Millis> {
        // Twice the rate that the segment needs if all of its SAs are idle.
        let spacing_ms = (dpd_ms / (2 * sa_count)).clamp(1, limits::LIVENESS_BATCHED_SPACING_MS);
        let booked_ms = self.booked_until.since(now);
        self.booked_until = now.after(booked_ms + spacing_ms);

        let beyond_burst_ms = booked_ms.saturating_sub(limits::LIVENESS_BURST * spacing_ms);
        // Connections with a longer interval may have booked far ahead.
        let wait_ms = beyond_burst_ms.min(dpd_ms.div_ceil(2));
        (wait_ms > 0).then(|| now.after(wait_ms))
    }
}

/// Returns whether a request is a liveness check. A peer behind a NAT adds NAT detection to it (RFC 4555, 3.8).
pub(super) fn is_check(header: &Header, payloads: &Payloads) -> bool {
    let kinds = [NotifyType::NAT_DETECTION_SOURCE_IP, NotifyType::NAT_DETECTION_DESTINATION_IP];
    let nat_detections = payloads.notifies().filter(|notify| kinds.contains(&notify.kind)).count();
    header.exchange == ExchangeType::INFORMATIONAL && nat_detections == payloads.len()
}

/// Returns until when the check of a peer that was last heard at `heard_at` can wait without harm.
fn idle_until(record: &IkeRecord, heard_at: Millis, ctx: &Context<'_>) -> Millis {
    let idle = ctx.gateway.connection(&record.connection).map(|it| it.dpd_idle).unwrap_or_default();
    let is_nat_client = has_peer_mapping(record) && !record.inner_addresses.is_empty();
    let until = heard_at.after(idle.ms);
    if until <= ctx.now || idle.is_for_nat_clients && !is_nat_client {
        return heard_at;
    }
    let has_sent = record.children.iter().any(|child| ctx.view.last_outbound(child.spi_in) >= Some(heard_at));
    // Without a Child SA, the check may carry a Delete (`recovery`).
    let is_urgent = has_sent
        || record.children.is_empty()
        || record.inner_addresses.iter().any(|address| ctx.view.has_few_free_addresses(*address))
        || has_rival(record, ctx);
    if is_urgent { heard_at } else { until }
}

/// Returns whether a further login may have to choose between this tunnel and another. Where it cannot wait for a check,
/// it goes by their silence, which `dpd` keeps short for a live peer.
fn has_rival(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    logins_max(record, ctx).is_some() && ctx.view.some_of_peer(record, None, 2).len() > 1
}

/// Returns the pause while the log is congested. One slow commit congests it only for a moment, so the pause starts
/// short and grows with the time that the check has waited.
fn back_off_ms(overdue_ms: u64, dpd_ms: u64) -> u64 {
    overdue_ms.saturating_mul(2).max(limits::LIVENESS_PAUSE_MIN_MS).min(dpd_ms)
}

fn interval_ms(record: &IkeRecord, ctx: &Context<'_>) -> u64 {
    ctx.gateway.connection(&record.connection).map_or(0, |connection| connection.dpd_ms)
}
