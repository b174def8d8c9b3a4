//! Dead peer detection (RFC 7296, 2.4): decides when a silent peer gets a liveness check.
//!
//! The check is an empty INFORMATIONAL request. Like any request, `timeout` retransmits it and removes the IKE SA if no
//! response arrives. The request and its response are one change each, so the pace depends on the `LogLoad`.

use std::sync::Arc;

use crate::limits;
use crate::record::IkeRecord;
use crate::types::Millis;

use super::informational::liveness_request;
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

impl Endpoint {
    /// Starts a liveness check if one is due. Inbound traffic on any Child SA counts as liveness (RFC 7296, 2.4).
    /// Postpones the check if the segment has exceeded its rate of checks, or needs its commits for stale SAs.
    //= IK-87
    pub(super) fn check_liveness(
        &mut self,
        record: &Arc<IkeRecord>,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let (dpd_ms, load, sas) = (interval_ms(record, ctx), ctx.view.log_load(), self.sas.len() as u64);
        let timers = &mut self.sas.get_mut(&record.spi)?.timers;
        let packets = record.children.iter().filter_map(|child| ctx.view.last_inbound(child.spi_in)).max();
        timers.last_activity = timers.last_activity.max(packets.unwrap_or_default());
        if dpd_ms == 0 || timers.last_activity.after(dpd_ms) > ctx.now {
            timers.liveness_deferrals = 0;
            return None;
        }
        if timers.liveness_not_before > ctx.now {
            return None;
        }
        let spacing_ms = match load {
            LogLoad::Unbatched => limits::LIVENESS_SPACING_MS,
            // Twice the rate that the segment needs if all of its SAs are idle.
            _ => (dpd_ms / (2 * sas)).clamp(1, limits::LIVENESS_BATCHED_SPACING_MS),
        };
        let burst_ms = limits::LIVENESS_BURST * spacing_ms;
        let booked_ms = self.liveness_booked_until.since(ctx.now);
        let is_limited = load == LogLoad::Unbatched
            && booked_ms >= burst_ms
            && timers.liveness_deferrals < limits::LIVENESS_DEFERRALS_MAX;
        let overdue_ms = ctx.now.since(timers.last_activity.after(dpd_ms));
        let pause_ms = match is_limited || self.recovery.has_queue() {
            true => Some(dpd_ms),
            // One slow commit congests the log for a moment, so the pause grows with the time that the check has waited.
            false => (load == LogLoad::Congested)
                .then(|| overdue_ms.saturating_mul(2).max(limits::LIVENESS_PAUSE_MIN_MS).min(dpd_ms)),
        };
        if let Some(pause_ms) = pause_ms {
            // The random part spreads the checks that are due together.
            timers.liveness_not_before = ctx.now.after(pause_ms - ctx.rng.u64() % pause_ms.div_ceil(2));
            timers.liveness_deferrals += u8::from(is_limited);
            return None;
        }
        if load == LogLoad::Unbatched {
            self.liveness_booked_until = ctx.now.after(booked_ms.min(burst_ms) + spacing_ms);
        } else if timers.liveness_deferrals == 0 {
            // The check books its turn, so it waits only once. Connections with a longer interval may have booked far ahead.
            self.liveness_booked_until = ctx.now.after(booked_ms + spacing_ms);
            if booked_ms > burst_ms {
                (timers.liveness_not_before, timers.liveness_deferrals) =
                    (ctx.now.after((booked_ms - burst_ms).min(dpd_ms.div_ceil(2))), 1);
                return None;
            }
        }
        (timers.last_activity, timers.liveness_deferrals) = (ctx.now, 0);
        self.request_with(record, Vec::new(), liveness_request(), ctx)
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

fn interval_ms(record: &IkeRecord, ctx: &Context<'_>) -> u64 {
    ctx.gateway.connection(&record.connection).map_or(0, |connection| connection.dpd_ms)
}
