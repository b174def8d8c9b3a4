//! Notices a tunnel whose peer takes part in liveness checks, but sends no ESP although we do.
//!
//! The traffic is sampled only at INFORMATIONAL exchanges. A few unanswered packets are normal, so a report needs new
//! outbound packets at each of several samples in a row.

use super::{Cause, Failure};
use crate::ike::{Context, Endpoint, Event};
use crate::limits::one_way::{DURATION_MS, SAMPLES};
use crate::record::IkeRecord;
use crate::types::Millis;

/// A period in which one IKE SA has sent ESP and received none.
#[derive(Clone, Copy)]
pub struct OneWay {
    /// The latest outbound packets at its first and its last sample.
    first: Millis,
    last: Millis,
    samples: u32,
    is_reported: bool,
}

impl Endpoint {
    /// Samples the traffic of `record`, whose peer is alive. Returns the failure once for each period without inbound ESP.
    pub(in crate::ike) fn check_inbound_esp(
        &mut self,
        record: &IkeRecord,
        ctx: &Context<'_>,
    ) -> Option<Event> {
        let state = &mut self.sas.get_mut(&record.spi)?.one_way;
        let children = || record.children.iter().map(|child| child.spi_in);
        let inbound = children().filter_map(|child| ctx.view.last_inbound(child)).max();
        let outbound = children().filter_map(|child| ctx.view.last_outbound(child)).max();
        let dpd_ms = ctx.gateway.connection(&record.connection)?.dpd_ms;
        let has_paused = outbound.is_none_or(|at| ctx.now.since(at) > dpd_ms.max(DURATION_MS));
        state.take_if(|period| inbound >= Some(period.first) || has_paused && !period.is_reported);
        let sent = outbound.filter(|_| outbound > inbound && !has_paused)?;
        let period = state.get_or_insert(OneWay { first: sent, last: sent, samples: 1, is_reported: false });
        period.samples = period.samples.saturating_add((sent > period.last).into());
        period.last = sent;
        if period.is_reported || period.samples < SAMPLES || sent.since(period.first) < DURATION_MS {
            return None;
        }
        period.is_reported = true;
        let text = if record.path.encapsulates() {
            "the peer is alive, but no ESP in UDP arrives although the gateway sends"
        } else {
            "the peer is alive, but no ESP (IP protocol 50) arrives although the gateway sends"
        };
        Some(Failure::from(Cause::NoEsp.because(text)).of_sa(record).abandoned(record.path.peer))
    }
}
