//! The CPU time and the half-open IKE SAs that unauthenticated peers get on one node (I13).
//!
//! ```text
//!   IKE_SA_INIT ─┬─ valid cookie ──> the share of its address ─── used up ─> dropped
//!                └─ none ──────────> the share of all unproven ── used up ─> COOKIE
//!   an authentic request moves the attempt to its address; a login refunds its work
//! ```
//!
//! Only failed and unfinished attempts count, so many users behind one address do not limit each other. An unproven
//! attempt is never charged to the address that it claims, or a spoofed flood could lock that address out.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::limits::unauthenticated::{
    CONTINUATION_FACTOR, HALF_OPEN, HALF_OPEN_ASSURED, UNPROVEN_HALF_OPEN_RESERVE, UNPROVEN_WORK_RESERVE,
    WORK_US,
};
use crate::rate::{RecentUse, Shares, source_prefix};
use crate::types::Millis;

/// The quotas of one node, which all its segments share. Clones share their state.
#[derive(Clone, Debug)]
pub struct Quotas(Arc<Mutex<Tables>>);

#[derive(Debug)]
struct Tables {
    work_us: RecentUse<Source>,
    half_open: Shares<Source>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    #[default]
    Unproven,
    Proven(IpAddr),
}

/// One attempt's use of the quotas. It holds a half-open SA until it is dropped. The default is not limited.
#[derive(Default)]
pub(super) struct Permit {
    quotas: Option<Quotas>,
    source: Source,
    charged_us: u64,
    admitted_at: Millis,
}

impl Default for Quotas {
    fn default() -> Quotas {
        let tables = Tables { work_us: RecentUse::new(WORK_US), half_open: Shares::new(HALF_OPEN) };
        Quotas(Arc::new(Mutex::new(tables)))
    }
}

impl Quotas {
    /// Admits a new attempt, unless `source` has its share.
    pub(super) fn admit(&self, source: Source, now: Millis) -> Option<Permit> {
        let Tables { work_us, half_open } = &mut *self.lock();
        let work_us = work_us.at(now);
        let has_room = match source {
            Source::Unproven => {
                work_us.held(source) * UNPROVEN_WORK_RESERVE < work_us.free()
                    && half_open.held(source) * UNPROVEN_HALF_OPEN_RESERVE < half_open.free()
            }
            Source::Proven(_) => {
                work_us.held(source) < work_us.free()
                    && half_open.held(source) < half_open.free().max(HALF_OPEN_ASSURED)
            }
        };
        if !has_room {
            return None;
        }
        half_open.add(source, 1);
        Some(Permit { quotas: Some(self.clone()), source, charged_us: 0, admitted_at: now })
    }

    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Source {
    pub fn proven(address: IpAddr) -> Source {
        Source::Proven(source_prefix(address))
    }
}

impl Permit {
    /// Charges work that the latest admitted request has caused.
    pub fn charge(&mut self, work_us: u64) {
        if let Some(quotas) = &self.quotas {
            quotas.lock().work_us.at(self.admitted_at).add(self.source, work_us);
            self.charged_us += work_us;
        }
    }

    /// Admits and charges an authentic request of the attempt. It proves `address`, to which the keys were sent.
    pub fn continue_with(&mut self, address: IpAddr, work_us: u64, now: Millis) -> bool {
        let Some(quotas) = &self.quotas else { return true };
        let mut tables = quotas.lock();
        let proven = Source::proven(address);
        self.admitted_at = now;
        if std::mem::replace(&mut self.source, proven) == Source::Unproven {
            tables.half_open.release(Source::Unproven, 1);
            tables.half_open.add(proven, 1);
            let shares = tables.work_us.at(now);
            self.charged_us = shares.release(Source::Unproven, self.charged_us);
            shares.add(proven, self.charged_us);
        }
        let shares = tables.work_us.at(now);
        let has_room = shares.held(proven) < CONTINUATION_FACTOR * shares.free();
        if has_room {
            shares.add(proven, work_us);
            self.charged_us += work_us;
        }
        has_room
    }

    /// Ends an attempt that has succeeded.
    pub fn refund(self, now: Millis) {
        if let Some(quotas) = &self.quotas {
            quotas.lock().work_us.at(now).release(self.source, self.charged_us);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(quotas) = &self.quotas {
            quotas.lock().half_open.release(self.source, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(last: u8) -> IpAddr {
        [203, 0, 113, last].into()
    }

    /// Starts attempts of this cost until one is refused.
    fn flood(quotas: &Quotas, source: Source, work_us: u64) -> Vec<Permit> {
        let attempt = |_| {
            let mut permit = quotas.admit(source, Millis(0))?;
            permit.charge(work_us);
            Some(permit)
        };
        (0..100_000).map_while(attempt).collect()
    }

    #[test]
    fn unproven_sources_yield_first_and_then_the_heaviest() {
        for (work_us, unproven, proven) in [(18_000, 13, 50), (100, 1_024, 1_536)] {
            let quotas = Quotas::default();
            let spoofed = flood(&quotas, Source::Unproven, work_us);
            let heavy = flood(&quotas, Source::proven(host(1)), work_us);
            assert_eq!((spoofed.len(), heavy.len()), (unproven, proven), "{work_us} µs each");
            assert!(quotas.admit(Source::Unproven, Millis(0)).is_none());
            assert!(quotas.admit(Source::proven(host(2)), Millis(0)).is_some());
        }
    }

    #[test]
    fn successful_logins_from_one_address_are_not_limited() {
        let quotas = Quotas::default();
        for _ in 0..10_000 {
            let mut permit = quotas.admit(Source::Unproven, Millis(0)).unwrap();
            permit.charge(18_000);
            assert!(permit.continue_with(host(1), 5_000, Millis(0)));
            permit.refund(Millis(0));
        }
        assert_eq!(quotas.lock().half_open.free(), HALF_OPEN);
    }

    #[test]
    fn collected_attempts_cannot_spend_more_than_their_share_later() {
        let quotas = Quotas::default();
        let mut collected = flood(&quotas, Source::proven(host(1)), 100);
        let continued = collected.iter_mut().map(|it| it.continue_with(host(1), 10_000, Millis(0)));
        assert_eq!(continued.filter(|is_admitted| *is_admitted).count(), 130);
        assert!(quotas.admit(Source::proven(host(2)), Millis(0)).is_some());
    }
}
