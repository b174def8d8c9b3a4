//! Dead peer detection (RFC 7296, 2.4): decides when a silent peer gets a liveness check.
//!
//! The check is an empty INFORMATIONAL request. Like any request, `timeout` retransmits it and removes the IKE SA if no
//! response arrives.

use std::sync::Arc;

use crate::limits;
use crate::record::IkeRecord;

use super::informational::liveness_request;
use super::{Action, Context, Endpoint};

impl Endpoint {
    /// Starts a liveness check if one is due. Inbound traffic on any Child SA counts as liveness (RFC 7296, 2.4).
    /// Postpones the check if the segment has exceeded its rate of checks, or needs its commits for stale SAs.
    //= IK-87
    pub(super) fn check_liveness(
        &mut self,
        record: &Arc<IkeRecord>,
        ctx: &mut Context<'_>,
    ) -> Option<Action> {
        let dpd_ms = ctx.gateway.connection(&record.connection).map_or(0, |connection| connection.dpd_ms);
        let sa = self.sas.get_mut(&record.spi)?;
        let packets = record.children.iter().filter_map(|child| ctx.view.last_inbound(child.spi_in)).max();
        sa.timers.last_activity = sa.timers.last_activity.max(packets.unwrap_or_default());
        if dpd_ms == 0 || sa.timers.last_activity.after(dpd_ms) > ctx.now {
            sa.timers.liveness_deferrals = 0;
            return None;
        }
        if sa.timers.liveness_not_before > ctx.now {
            return None;
        }
        let burst_ms = limits::LIVENESS_BURST * limits::LIVENESS_SPACING_MS;
        let booked_ms = self.liveness_booked_until.since(ctx.now);
        let is_limited =
            booked_ms >= burst_ms && sa.timers.liveness_deferrals < limits::LIVENESS_DEFERRALS_MAX;
        if is_limited || self.recovery.has_queue() {
            // The random part spreads the checks that a takeover has made due together.
            sa.timers.liveness_not_before = ctx.now.after(dpd_ms - ctx.rng.u64() % dpd_ms.div_ceil(2));
            sa.timers.liveness_deferrals += u8::from(is_limited);
            return None;
        }
        self.liveness_booked_until = ctx.now.after(booked_ms.min(burst_ms) + limits::LIVENESS_SPACING_MS);
        (sa.timers.last_activity, sa.timers.liveness_deferrals) = (ctx.now, 0);
        self.request_with(record, Vec::new(), liveness_request(), ctx)
    }
}
