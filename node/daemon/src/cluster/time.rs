//! Cluster time, which every node uses for log timestamps, ages and lifetimes (CL-53).
//!
//! ```text
//!   clocks of all members ──> median ──┬──────> ClusterClock::certificate_time ──> certificates, CRLs
//!                                      │ slewed
//!   local monotonic clock ─────────────┴──────> ClusterClock::utc ──> proposals, ages
//! ```
//!
//! A new owner computes an SA's age from a timestamp that another node wrote. With local clocks, a node that is hours
//! off would expire the tunnels that it takes over, and make others expire those that it stamped. Cluster time
//! therefore depends on no single clock: it advances with the monotonic clock and slews towards the median of all
//! clocks (`tasks::time_sync`), by at most 10% of real time. Changes to a minority of the clocks do not affect
//! it. If a majority is stepped, nothing expires before 90% of its lifetime. Only an error of a day or more is
//! corrected in one step.
//!
//! The dates in certificates come from other clocks, so they are compared with the median itself.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use ipsec::types::Millis;
use node_io::clock::{Clock, SystemClock};

/// UTC minus `Clock::now`, in milliseconds. Offsets are comparable whenever they were read.
pub type Offset = i64;

/// Cluster time slews by at most the elapsed time divided by this.
const SLEW_DIVISOR: i64 = 10;

/// An error of at least this size is stepped rather than slewed: the time was never correct.
const STEP_THRESHOLD_MS: i64 = 24 * 3_600 * 1_000;

/// Marks an unknown offset. No real offset is zero, since no machine booted in 1970.
const UNKNOWN: Offset = 0;

/// The cluster time. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ClusterClock(Arc<Offsets>);

#[derive(Debug, Default)]
struct Offsets {
    slewed: AtomicI64,
    median: AtomicI64,
}

impl ClusterClock {
    /// Returns milliseconds since the Unix epoch. Uses the local clock until the cluster's offset is known.
    //= CL-53
    pub fn utc(&self) -> Millis {
        let offset = self.offset().unwrap_or_else(local_offset);
        Millis(SystemClock.now().0.saturating_add_signed(offset))
    }

    /// Returns the median of the members' clocks, or `utc` until a majority of them is known.
    pub fn certificate_time(&self) -> Millis {
        self.median()
            .map_or_else(|| self.utc(), |offset| Millis(SystemClock.now().0.saturating_add_signed(offset)))
    }

    /// Returns `certificate_time` in seconds, the unit of certificates and CRLs.
    pub fn certificate_time_s(&self) -> i64 {
        i64::try_from(self.certificate_time().0 / 1_000).unwrap_or(i64::MAX)
    }

    /// Returns the offset of the median, or `None` until a majority of the clocks is known.
    pub fn median(&self) -> Option<Offset> {
        Some(self.0.median.load(Relaxed)).filter(|offset| *offset != UNKNOWN)
    }

    pub fn set_median(&self, offset: Offset) {
        self.0.median.store(offset, Relaxed);
    }

    /// Returns `None` until the offset is known.
    pub fn offset(&self) -> Option<Offset> {
        Some(self.0.slewed.load(Relaxed)).filter(|offset| *offset != UNKNOWN)
    }

    pub fn set(&self, offset: Offset) {
        self.0.slewed.store(offset, Relaxed);
    }
}

/// Returns the offset of the local wall clock, which may step.
pub fn local_offset() -> Offset {
    SystemClock.utc().0 as Offset - SystemClock.now().0 as Offset
}

/// Returns the median of `clocks`. With an even count, any value between the two middle ones qualifies, and the one
/// nearest to `now` is chosen. A new cluster takes the earlier one, so that nothing expires early.
pub fn median(clocks: impl Iterator<Item = Offset>, now: Option<Offset>) -> Option<Offset> {
    let mut clocks: Vec<Offset> = clocks.collect();
    clocks.sort_unstable();
    let last = clocks.len().checked_sub(1)?;
    let (earlier, later) = (clocks[last / 2], clocks[last.div_ceil(2)]);
    Some(now.map_or(earlier, |now| now.clamp(earlier, later)))
}

/// Returns the offset after slewing from `now` towards `target` for `passed_ms`.
pub fn slew(now: Offset, target: Offset, passed_ms: u64) -> Offset {
    let (off, limit) = (target - now, passed_ms as i64 / SLEW_DIVISOR);
    now + if off.abs() < STEP_THRESHOLD_MS { off.clamp(-limit, limit) } else { off }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    //= test CL-53
    #[test]
    fn no_single_clock_moves_the_median() {
        for (clocks, now, found) in [
            (&[][..], None, None),
            (&[7], None, Some(7)),
            (&[7], Some(0), Some(7)),
            (&[0, 5, HOUR], Some(3), Some(5)),
            (&[-HOUR, 0, 5], Some(3), Some(0)),
            // With two clocks, either could be the correct one.
            (&[0, HOUR], Some(2), Some(2)),
            (&[0, HOUR], Some(-9), Some(0)),
            (&[0, HOUR], None, Some(0)),
            (&[-HOUR, -1, 3, HOUR], Some(1), Some(1)),
            (&[-2 * HOUR, -HOUR, 0, HOUR, 2 * HOUR], Some(50), Some(0)),
        ] {
            assert_eq!(median(clocks.iter().copied(), now), found, "{clocks:?} {now:?}");
        }
    }

    #[test]
    fn cluster_time_slews_unless_off_by_a_day() {
        for (target, passed_ms, then) in [
            (3, 1_000, 3),
            (-3, 1_000, -3),
            (HOUR, 1_000, 100),
            (-HOUR, 1_000, -100),
            (HOUR, 20 * 3_600_000, HOUR),
            (24 * HOUR, 1_000, 24 * HOUR),
            (-30 * 24 * HOUR, 1_000, -30 * 24 * HOUR),
        ] {
            assert_eq!(slew(0, target, passed_ms), then, "{target} after {passed_ms} ms");
        }
    }

    #[test]
    fn local_clock_is_used_until_offset_is_set() {
        let clock = ClusterClock::default();
        assert!(SystemClock.utc().0.abs_diff(clock.utc().0) < 5_000 && clock.offset().is_none());
        clock.set(local_offset() - HOUR);
        let behind = SystemClock.utc().0 - clock.utc().0;
        assert!(behind.abs_diff(HOUR as u64) < 5_000, "{behind} ms");
    }
}
