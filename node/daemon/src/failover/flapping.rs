//! Keeps a node that fails again and again from getting its segments back, and for twice as long after each repetition.
//!
//! Each takeover costs the node's tunnels an outage. The node says in its probes that it waits, and `placement` then gives
//! it no segments unless no other node can serve.

use ipsec::types::Millis;

/// The first and the longest wait, as after a failed network check in profile `lan`.
const WAIT_MIN_MS: u64 = 3_000;
const WAIT_MAX_MS: u64 = 5 * 60_000;

/// A takeover within this time after the end of a wait is a repetition.
const REPETITION_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub struct Flapping {
    wait_ms: u64,
    /// The end of the last wait. The wait after a single takeover is zero.
    until: Option<Millis>,
}

impl Flapping {
    /// Records that the lease, which ended at `lapsed`, was regained at `now`.
    pub fn on_return(&mut self, lapsed: Millis, has_lost_segments: bool, now: Millis) {
        if has_lost_segments {
            let doubled_ms = (2 * self.wait_ms).clamp(WAIT_MIN_MS, WAIT_MAX_MS);
            self.wait_ms = if self.is_repetition(lapsed) { doubled_ms } else { 0 };
        }
        let was_waiting = self.until.is_some_and(|until| lapsed < until);
        if has_lost_segments || was_waiting {
            self.until = Some(now.after(self.wait_ms));
        }
    }

    /// Returns whether the node declines segments. The first probes after a repeated takeover precede the lease, and so the
    /// start of the wait.
    pub fn declines_segments(&self, lease_end: Millis, now: Millis) -> bool {
        self.wait_ms(now) > 0 || lease_end <= now && self.is_repetition(lease_end)
    }

    /// Returns the time left of the wait.
    pub fn wait_ms(&self, now: Millis) -> u64 {
        self.until.map_or(0, |until| until.since(now))
    }

    fn is_repetition(&self, lapsed: Millis) -> bool {
        self.until.is_some_and(|until| lapsed.since(until) < REPETITION_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_repeated_takeover_doubles_the_wait() {
        let (mut flapping, mut now) = (Flapping::default(), Millis(1));
        for (what, served_ms, has_lost_segments, wait_ms) in [
            ("a lapse without a takeover", 1_000, false, 0),
            ("the first takeover", 1_000, true, 0),
            ("the second takeover", 10_000, true, 3_000),
            ("a lapse during the wait", 1_000, false, 3_000),
            ("the third takeover", 10_000, true, 6_000),
            ("a lapse in service", 10_000, false, 0),
            ("a takeover after a calm minute", 70_000, true, 0),
        ] {
            let lapsed = now.after(served_ms);
            now = lapsed.after(4_000);
            assert!(
                wait_ms == 0 || flapping.declines_segments(lapsed, now),
                "{what}: before the lease is back"
            );
            assert_eq!(flapping.wait_ms(now), 0, "{what}: no wait is reported in a lapse");
            flapping.on_return(lapsed, has_lost_segments, now);
            assert_eq!(flapping.wait_ms(now), wait_ms, "{what}");
        }
    }
}
