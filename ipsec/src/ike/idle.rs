//! The idle timeout of an IKE SA: `idle` of its connection or the RADIUS Idle-Timeout (RFC 2865, 5.28), whichever is
//! shorter.
//!
//! ESP packets in either direction count as traffic; IKE messages and NAT keepalives do not. The datapath is asked only
//! at the deadline, and before and after the record changes. The idle time continues across rekeys, and starts again at a new owner.

use crate::record::{IkeRecord, Phase};
use crate::types::Millis;

use super::Context;

#[derive(Clone, Copy, Default)]
pub(super) struct IdleTimer {
    /// 0 means never.
    limit_ms: u64,
    last_traffic: Millis,
}

impl IdleTimer {
    /// Reads the limit. A change starts the idle time again.
    pub fn configure(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        let configured = ctx.gateway.connection(&record.connection).map(|connection| connection.idle_ms);
        let granted = record.session.as_ref().and_then(|session| session.idle_ms);
        let shortest = configured.into_iter().chain(granted).filter(|&ms| ms > 0).min();
        let limit_ms = shortest.filter(|_| record.phase == Phase::Established).unwrap_or(0);
        if limit_ms != self.limit_ms {
            *self = IdleTimer { limit_ms, last_traffic: ctx.now };
        }
    }

    /// Takes the latest traffic of the Child SAs into account.
    pub fn sample(&mut self, record: &IkeRecord, ctx: &Context<'_>) {
        if self.limit_ms > 0 {
            let children = record.children.iter().map(|child| child.spi_in);
            let times = children.flat_map(|it| [ctx.view.last_inbound(it), ctx.view.last_outbound(it)]);
            self.last_traffic = times.flatten().fold(self.last_traffic, Millis::max);
        }
    }

    /// Takes over the idle time of the IKE SA that was rekeyed.
    pub fn continue_from(&mut self, old: IdleTimer) {
        if old.limit_ms > 0 {
            *self = old;
        }
    }

    pub fn deadline(&self) -> Option<Millis> {
        (self.limit_ms > 0).then(|| self.last_traffic.after(self.limit_ms))
    }
}
