//! NAT keepalives (RFC 3948, 4): while the gateway is behind a NAT, they keep the mapping of each IKE SA open.
//!
//! Only such SAs are scheduled. A new owner does not know when the last keepalive was sent, so it sends one at once.
//! A peer behind a NAT gets one from a new owner too, and more while `dpd` omits or postpones its liveness checks.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::limits::KEEPALIVE_INTERVAL_MS;
use crate::record::{IkeRecord, Path, Phase};
use crate::types::{Millis, Spi};

use super::{Action, Context};

/// Deadlines are multiples of this, so that the keepalives of a segment are sent in batches.
const TICK_MS: u64 = 1_000;

/// A new owner spreads its keepalives to peers behind a NAT over this many ticks, because it may have very many.
const SPREAD_TICKS: u64 = 10;

#[derive(Default)]
pub(super) struct Keepalives {
    deadlines: BTreeSet<(Millis, Spi)>,
    scheduled: BTreeSet<Spi>,
    instead_of_checks: Vec<Path>,
}

impl Keepalives {
    /// Schedules the first keepalive of a new or changed IKE SA, if it needs any.
    pub fn track(&mut self, record: &IkeRecord, now: Millis) {
        if needs_keepalives(record) && self.scheduled.insert(record.spi) {
            self.deadlines.insert((Millis((now.0 + 1).next_multiple_of(TICK_MS)), record.spi));
        }
    }

    /// Schedules one keepalive for each loaded peer behind a NAT. Its liveness timer starts again, but its mapping ages.
    pub fn resume(&mut self, records: &[Arc<IkeRecord>], now: Millis) {
        for (position, record) in (0..).zip(records).filter(|(_, record)| has_peer_mapping(record)) {
            if self.scheduled.insert(record.spi) {
                let at = (now.0 + 1).next_multiple_of(TICK_MS) + position % SPREAD_TICKS * TICK_MS;
                self.deadlines.insert((Millis(at), record.spi));
            }
        }
    }

    /// Queues a keepalive in place of a liveness check, if that would have held the peer's NAT mapping open.
    pub fn replace_check(&mut self, record: &IkeRecord) {
        if has_peer_mapping(record) {
            self.instead_of_checks.push(record.path);
        }
    }

    /// Returns the keepalives that `replace_check` has queued.
    pub fn take_queued(&mut self) -> Option<Action> {
        let paths = std::mem::take(&mut self.instead_of_checks);
        (!paths.is_empty()).then_some(Action::Keepalive(paths))
    }

    pub fn next(&self) -> Option<Millis> {
        let queued = (!self.instead_of_checks.is_empty()).then_some(Millis(0));
        queued.or_else(|| self.deadlines.first().map(|&(at, _)| at))
    }

    /// Returns the keepalives that are due, and forgets the SAs that no longer need them.
    //= ES-29
    pub fn poll(&mut self, ctx: &Context<'_>) -> Option<Action> {
        let again = Millis(ctx.now.0 - ctx.now.0 % TICK_MS + KEEPALIVE_INTERVAL_MS);
        let mut paths = Vec::new();
        while let Some(&(at, spi)) = self.deadlines.first().filter(|(at, _)| *at <= ctx.now) {
            self.deadlines.remove(&(at, spi));
            let record = ctx.view.record(spi).filter(|it| needs_keepalives(it) || has_peer_mapping(it));
            paths.extend(record.as_ref().map(|it| it.path));
            if record.is_some_and(|it| needs_keepalives(&it)) {
                self.deadlines.insert((again, spi));
            } else {
                self.scheduled.remove(&spi);
            }
        }
        (!paths.is_empty()).then_some(Action::Keepalive(paths))
    }
}

fn needs_keepalives(record: &IkeRecord) -> bool {
    record.phase == Phase::Established && record.path.we_behind_nat && record.path.encapsulates()
}

/// Returns whether a keepalive can hold the mapping of the peer's NAT open.
pub(super) fn has_peer_mapping(record: &IkeRecord) -> bool {
    record.phase == Phase::Established && record.path.peer_behind_nat && record.path.encapsulates()
}
