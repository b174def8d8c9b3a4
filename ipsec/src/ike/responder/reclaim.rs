//! Frees the addresses of a user's abandoned IKE SAs when the pool is full.
//!
//! A phone that changes its network logs in again without a Delete, and a liveness check with MOBIKE takes minutes to fail.
//! The login that finds no address is refused as usual. It has the user's other IKE SAs checked with a short timeout, so
//! that the next attempt succeeds.

use std::net::IpAddr;

use super::lease::requested_addresses;
use crate::ike::{Context, Endpoint, NoticeKind, SaCommand};
use crate::limits::RETRANSMIT_FIRST_MS;
use crate::limits::reclaim::{CHECKS_MAX, SILENCE_MIN_MS};
use crate::policy::Connection;
use crate::record::{IkeRecord, Phase};
use crate::types::Spi;
use crate::wire::Config;

impl Endpoint {
    /// Has the IKE SAs of this peer checked that hold an address of a family which `request` asked for in vain.
    pub(super) fn reclaim_addresses(
        &mut self,
        connection: &Connection,
        record: &IkeRecord,
        (request, leased): (Option<&Config>, &[IpAddr]),
        ctx: &Context<'_>,
    ) {
        let is_lacking = |v4: bool| {
            request.is_some_and(|request| !requested_addresses(request, v4).is_empty())
                && leased.iter().all(|ip| ip.is_ipv4() != v4)
                && ctx.gateway.pools_of(connection).any(|pool| pool.leasable(v4).next().is_some())
        };
        let (lacks_v4, lacks_v6) = (is_lacking(true), is_lacking(false));
        if !lacks_v4 && !lacks_v6 || connection.is_unverified(&record.peer_id) {
            return;
        }
        let is_needed = |ip: &IpAddr| if ip.is_ipv4() { lacks_v4 } else { lacks_v6 };
        let mut holders = ctx.sas_of_peer(&connection.name, &record.peer_id);
        holders.retain(|it| it.phase == Phase::Established && it.inner_addresses.iter().any(is_needed));
        // An unanswered request is the best sign of a silent peer that the records have.
        holders.sort_by_key(|it| (it.outstanding.is_none(), it.established_at));
        for holder in holders.iter().take(CHECKS_MAX) {
            self.starts.notify(holder, NoticeKind::Reclaim);
        }
    }

    /// Removes this IKE SA soon unless its peer is heard.
    pub(in crate::ike) fn reclaim(&mut self, spi: Spi, ctx: &Context<'_>) {
        let is_silent = self.silence_ms(spi, ctx).is_some_and(|ms| ms >= SILENCE_MIN_MS);
        let Some(sa) = self.sas.get_mut(&spi).filter(|sa| is_silent && !sa.stale && !sa.timers.is_reclaimed)
        else {
            return;
        };
        sa.timers.is_reclaimed = true;
        match &mut sa.timers.retransmit {
            // The outstanding request serves as the check.
            Some(timer) => (timer.at, timer.wait_ms, timer.tries) = (ctx.now, RETRANSMIT_FIRST_MS, 0),
            None => sa.timers.enqueue(SaCommand::CheckLiveness(spi)),
        }
        sa.wake();
    }
}
