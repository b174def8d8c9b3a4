//! Clocks, read once per batch: monotonic milliseconds, and UTC for display and certificate validation.
//!
//! Leases and timers use `Clock::now`. It keeps counting while the machine is suspended (CLOCK_BOOTTIME), so a lease
//! cannot outlast a suspend.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ipsec::types::Millis;
use nix::time::{ClockId, clock_gettime};

/// A worker's time source.
pub trait Clock {
    /// Returns monotonic milliseconds. The origin is shared by all threads and processes of the machine until it
    /// reboots.
    fn now(&self) -> Millis;

    /// Returns UTC in milliseconds since 1970. May step.
    fn utc(&self) -> Millis;
}

/// The system clocks. A read takes about 25 ns and makes no system call (vDSO).
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Millis {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the call writes one timespec through a valid pointer. It cannot fail: the clock exists since Linux
        // 2.6.39.
        unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
        Millis(time.tv_sec as u64 * 1_000 + time.tv_nsec as u64 / 1_000_000)
    }

    fn utc(&self) -> Millis {
        Millis(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64))
    }
}

/// Returns the CPU time of the calling thread, which excludes other threads and time spent waiting.
pub fn thread_time() -> Duration {
    // Cannot fail: per-thread CPU clocks exist since Linux 2.6.12.
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

/// A clock that tests advance manually. Clones share the same time.
#[cfg(any(test, feature = "test-util"))]
#[derive(Clone, Debug, Default)]
pub struct ManualClock {
    now: std::rc::Rc<std::cell::Cell<u64>>,
}

#[cfg(any(test, feature = "test-util"))]
impl ManualClock {
    /// The value of `utc` when `now` is zero: 2025-01-01.
    pub const UTC_START: u64 = 1_735_689_600_000;

    pub fn advance(&self, millis: u64) {
        self.now.set(self.now.get() + millis);
    }
}

#[cfg(any(test, feature = "test-util"))]
impl Clock for ManualClock {
    fn now(&self) -> Millis {
        Millis(self.now.get())
    }

    fn utc(&self) -> Millis {
        Millis(Self::UTC_START + self.now.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_clock_advances_and_reports_plausible_utc() {
        let first = SystemClock.now();
        std::thread::sleep(std::time::Duration::from_millis(3));
        let later = SystemClock.now().since(first);
        assert!((2..5_000).contains(&later), "{later} ms");
        assert!(SystemClock.utc() > Millis(ManualClock::UTC_START));
    }

    #[test]
    fn thread_time_excludes_sleep() {
        let (started, before) = (SystemClock.now(), thread_time());
        std::thread::sleep(Duration::from_millis(200));
        let (passed_ms, spent) = (SystemClock.now().since(started), thread_time() - before);
        assert!(passed_ms >= 199 && spent < Duration::from_millis(100), "{spent:?} of {passed_ms} ms");
    }

    #[test]
    fn manual_clock_clones_share_time() {
        let clock = ManualClock::default();
        let copy = clock.clone();
        clock.advance(5);
        assert_eq!((copy.now(), copy.utc()), (Millis(5), Millis(ManualClock::UTC_START + 5)));
    }
}
