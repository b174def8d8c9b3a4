//! The time of the cluster: stamps in the log, ages and lifetimes go by it on every node (CL-53).
//!
//! ```text
//!   the clocks of all members ──> the middle of them ──┐ slowly
//!   the monotonic clock of this machine ───────────────┴──────> Calendar::utc ──> proposals, ages, certificates
//! ```
//!
//! How old an SA is, its next owner finds by what another node has written down. By its own clock alone, one that is hours off
//! would end tunnels that it takes over, and have others ended that it has stamped. So no single clock moves this time: the
//! monotonic clock carries it on, and it follows the middle of all clocks (`clocks`), a tenth faster or slower than real
//! time at most. Whatever NTP or an administrator does to a minority of the clocks, it stays right; where most are set anew,
//! nothing ends before nine tenths of its time. Only what is off by more than a day is put right at once.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use ipsec::types::Millis;

use crate::io::clock::{Clock, SystemClock};

/// UTC less `Clock::now`, in milliseconds: what two clocks have in common, whenever they are read.
pub type Offset = i64;

/// The calendar moves by at most one part in so many of the time that passes.
const SLOWNESS: i64 = 10;

/// Clocks that are so far off were never right.
const STEP_FROM_MS: i64 = 24 * 3_600 * 1_000;

/// Before it is known. No machine was started in 1970.
const UNKNOWN: Offset = 0;

/// Clones are one.
#[derive(Clone, Debug, Default)]
pub struct Calendar(Arc<AtomicI64>);

impl Calendar {
    /// Milliseconds of UTC since 1970. Before anything is known of the others, by the clock of this machine.
    //= CL-53
    pub fn utc(&self) -> Millis {
        let offset = self.offset().unwrap_or_else(own_clock);
        Millis(SystemClock.now().0.saturating_add_signed(offset))
    }

    /// `None` until it is known.
    pub fn offset(&self) -> Option<Offset> {
        Some(self.0.load(Relaxed)).filter(|offset| *offset != UNKNOWN)
    }

    pub fn set(&self, offset: Offset) {
        self.0.store(offset, Relaxed);
    }
}

/// Of the clock of this machine, which may step.
pub fn own_clock() -> Offset {
    SystemClock.utc().0 as Offset - SystemClock.now().0 as Offset
}

/// The middle of some clocks. Where there are two, all that is between them is as good: then `now` moves least. A cluster that
/// begins takes the earlier one, by which nothing is too old.
pub fn middle(clocks: impl Iterator<Item = Offset>, now: Option<Offset>) -> Option<Offset> {
    let mut clocks: Vec<Offset> = clocks.collect();
    clocks.sort_unstable();
    let last = clocks.len().checked_sub(1)?;
    let (earlier, later) = (clocks[last / 2], clocks[last.div_ceil(2)]);
    Some(now.map_or(earlier, |now| now.clamp(earlier, later)))
}

/// Where the calendar is `passed_ms` later, on its way to `middle`.
pub fn approach(now: Offset, middle: Offset, passed_ms: u64) -> Offset {
    let (off, most) = (middle - now, passed_ms as i64 / SLOWNESS);
    now + if off.abs() < STEP_FROM_MS { off.clamp(-most, most) } else { off }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    //= test CL-53
    #[test]
    fn no_single_clock_moves_the_middle() {
        for (clocks, now, found) in [
            (&[][..], None, None),
            (&[7], None, Some(7)),
            (&[7], Some(0), Some(7)),
            (&[0, 5, HOUR], Some(3), Some(5)),
            (&[-HOUR, 0, 5], Some(3), Some(0)),
            // Nobody knows which of two is right.
            (&[0, HOUR], Some(2), Some(2)),
            (&[0, HOUR], Some(-9), Some(0)),
            (&[0, HOUR], None, Some(0)),
            (&[-HOUR, -1, 3, HOUR], Some(1), Some(1)),
            (&[-2 * HOUR, -HOUR, 0, HOUR, 2 * HOUR], Some(50), Some(0)),
        ] {
            assert_eq!(middle(clocks.iter().copied(), now), found, "{clocks:?} {now:?}");
        }
    }

    #[test]
    fn the_calendar_goes_slowly_where_most_clocks_are_set_anew() {
        for (middle, passed_ms, then) in [
            (3, 1_000, 3),
            (-3, 1_000, -3),
            (HOUR, 1_000, 100),
            (-HOUR, 1_000, -100),
            (HOUR, 20 * 3_600_000, HOUR),
            (24 * HOUR, 1_000, 24 * HOUR),
            (-30 * 24 * HOUR, 1_000, -30 * 24 * HOUR),
        ] {
            assert_eq!(approach(0, middle, passed_ms), then, "{middle} after {passed_ms} ms");
        }
    }

    #[test]
    fn this_machine_alone_goes_by_its_own_clock() {
        let calendar = Calendar::default();
        assert!(SystemClock.utc().0.abs_diff(calendar.utc().0) < 5_000 && calendar.offset().is_none());
        calendar.set(own_clock() - HOUR);
        let behind = SystemClock.utc().0 - calendar.utc().0;
        assert!(behind.abs_diff(HOUR as u64) < 5_000, "{behind} ms");
    }
}
