//! Time for the lease models: the age of a timestamp, in whole ticks.
//!
//! ```text
//!   tick      0          1          2 and later
//!   lease     |== valid ==|== valid ==|  expired                the owner writes while its stamp is not older than LEASE
//!   wait      |           |           |== takeover allowed ==   the leader waits for LEASE + MARGIN
//! ```
//!
//! A state holds ages instead of a clock, and all ages beyond the last relevant one are merged, so time can run forever
//! in a finite model. Whole ticks lose no generality: every comparison is "at most" or "at least" a whole number, so a
//! real-time run exists only if a run with rounded timestamps does (Henzinger, Manna, Pnueli: What good are digital
//! clocks?, 1992). All clocks run at the same rate here; the margin covers their real drift.
//!
//! A pause needs no special handling: it is any number of ticks in which a node takes no step.

/// How long an acknowledged probe lets the owner write, counted from when the probe was sent.
const LEASE: u8 = 1;
/// The leader's additional wait.
const MARGIN: u8 = 1;

/// Ticks since an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Age(u8);

impl Age {
    pub const NOW: Age = Age(0);
    /// The maximum age, also used for events that never happened.
    pub const OLD: Age = Age(LEASE + MARGIN);

    pub fn tick(&mut self) {
        self.0 = (self.0 + 1).min(Self::OLD.0);
    }

    /// Returns whether a lease counted from this timestamp is valid.
    pub fn is_within_lease(self) -> bool {
        self.0 <= LEASE
    }

    /// Returns whether a lease counted from this timestamp has expired on every clock.
    pub fn is_past_margin(self) -> bool {
        self.0 >= LEASE + MARGIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_never_both_within_lease_and_past_margin() {
        let mut age = Age::NOW;
        for (valid, waited) in [(true, false), (true, false), (false, true), (false, true)] {
            assert_eq!((age.is_within_lease(), age.is_past_margin()), (valid, waited), "{age:?}");
            age.tick();
        }
    }
}
