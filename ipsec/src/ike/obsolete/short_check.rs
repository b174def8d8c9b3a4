//! Removes an IKE SA within seconds unless its peer is heard. An ordinary liveness check takes minutes to fail.

use std::sync::Arc;

use super::{Facts, has_overtaken, is_recent, networks::siblings_max};
use crate::ike::{Context, Endpoint, SaCommand};
use crate::limits::RETRANSMIT_FIRST_MS;
use crate::limits::short_check::{PER_LOGIN, WAIT_MS};
use crate::record::IkeRecord;
use crate::types::{Millis, Spi};

/// Any authentic message of the peer ends the check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::ike) enum ShortCheck {
    /// Until then, a packet of the peer does too.
    Waiting(Millis),
    Requested,
}

impl Endpoint {
    pub(in crate::ike) fn begin_short_check(&mut self, spi: Spi, now: Millis) {
        if let Some(sa) = self.sas.get_mut(&spi).filter(|sa| !sa.stale) {
            sa.timers.short_check.get_or_insert(ShortCheck::Waiting(now.after(WAIT_MS)));
            sa.wake();
        }
    }

    /// Begins the checks again that the previous owner of `records` may have left unfinished: those of a site that has just logged in.
    /// The dead IKE SA of a client holds up no traffic.
    pub(in crate::ike) fn resume_short_checks(&mut self, records: &[Arc<IkeRecord>], ctx: &Context<'_>) {
        for old in records {
            let site = ctx.gateway.connection(&old.connection).filter(|it| it.pools.is_empty());
            let Some(site) = site.filter(|_| ctx.view.logins(old) > 1) else { continue };
            let mut logins = ctx.view.some_of_peer(old, None, PER_LOGIN.max(siblings_max(site) + 1));
            logins.retain(|new| has_overtaken(new, old, ctx) && is_recent(new, ctx));
            if logins.iter().any(|new| Facts::between(old, new, site, ctx).is_sibling) {
                self.begin_short_check(old.spi, ctx.now);
            }
        }
    }

    /// Queues the request once the wait is over.
    pub(in crate::ike) fn continue_short_check(&mut self, spi: Spi, ctx: &Context<'_>) {
        let is_due = |check| matches!(check, ShortCheck::Waiting(until) if until <= ctx.now);
        if !self.sas.get(&spi).is_some_and(|sa| sa.timers.short_check.is_some_and(is_due)) {
            return;
        }
        let is_silent = self.silence_ms(spi, ctx).is_none_or(|ms| ms >= WAIT_MS);
        if let Some(sa) = self.sas.get_mut(&spi) {
            sa.timers.short_check = is_silent.then_some(ShortCheck::Requested);
        }
        if is_silent {
            self.check_now(spi, ctx.now);
        }
    }

    /// Makes the peer of this IKE SA get a request at once.
    pub(in crate::ike) fn check_now(&mut self, spi: Spi, now: Millis) {
        let Some(sa) = self.sas.get_mut(&spi).filter(|sa| !sa.stale) else { return };
        match &mut sa.timers.retransmit {
            // The outstanding request serves as the check.
            Some(timer) => (timer.at, timer.wait_ms, timer.tries) = (now, RETRANSMIT_FIRST_MS, 0),
            None => sa.timers.enqueue(SaCommand::CheckLiveness(spi)),
        }
        sa.wake();
    }

    /// Returns the milliseconds since the peer of this IKE SA has sent an authentic message or packet, if this owner knows of one.
    pub fn silence_ms(&self, spi: Spi, ctx: &Context<'_>) -> Option<u64> {
        let (sa, record) = self.sas.get(&spi).zip(ctx.view.record(spi))?;
        let packets = record.children.iter().filter_map(|child| ctx.view.last_inbound(child.spi_in));
        packets.chain(sa.is_heard.then_some(sa.last_heard)).max().map(|at| ctx.now.since(at))
    }
}
