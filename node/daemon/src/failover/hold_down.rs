//! Keeps a node without segments after its fault has ended, and for longer after each relapse.
//!
//! Each loss of its segments costs the node's tunnels an outage. `placement` gives a node that is held down no segments,
//! unless no other node can serve.

use ipsec::types::Millis;

/// The first and the longest hold-down.
const SHORTEST_MS: u64 = 3_000;
const LONGEST_MS: u64 = 5 * 60_000;

/// A fault within this time after the end of a hold-down is a relapse.
const RELAPSE_MS: u64 = 10 * 60_000;

/// The way in which the node has lost its segments.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    /// It was silent.
    TakenOver,
    /// It failed network checks.
    Evacuated,
    /// It was faulty (`judgement`).
    TakenOut,
}

#[derive(Debug, Default)]
pub struct HoldDown {
    length_ms: u64,
    /// The end of the last hold-down.
    until: Option<Millis>,
}

impl HoldDown {
    /// Records a fault that began at `since` and has lasted until `now`.
    pub fn fail(&mut self, since: Millis, now: Millis, loss: Loss) {
        let (min_ms, factor) = match loss {
            Loss::TakenOver => (0, 2),
            Loss::Evacuated => (SHORTEST_MS, 2),
            // Each relapse costs seconds, and a slow disk shows only when the node gets segments.
            Loss::TakenOut => (SHORTEST_MS, 10),
        };
        if !self.is_held(since) {
            let longer_ms = (factor * self.length_ms).clamp(SHORTEST_MS, LONGEST_MS);
            self.length_ms = if self.is_relapse(since) { longer_ms } else { 0 };
        }
        self.length_ms = self.length_ms.max(min_ms);
        self.until = Some(now.after(self.length_ms));
    }

    /// Ends the hold-down if the last fault is at least `ms` ago.
    pub fn shorten(&mut self, ms: u64, now: Millis) {
        if self.is_held(now) && self.length_ms - self.left_ms(now) >= ms {
            self.until = Some(now);
        }
    }

    pub fn is_held(&self, now: Millis) -> bool {
        self.left_ms(now) > 0
    }

    pub fn left_ms(&self, now: Millis) -> u64 {
        self.until.map_or(0, |until| until.since(now))
    }

    /// Returns whether a fault that begins at `since` holds the node down in any case.
    pub fn is_relapse(&self, since: Millis) -> bool {
        self.until.is_some_and(|until| since.since(until) < RELAPSE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_relapse_lengthens_the_time() {
        let (mut hold, mut now) = (HoldDown::default(), Millis(1));
        for (what, calm_ms, loss, expected_ms) in [
            ("the first takeover", 1_000, Loss::TakenOver, 0),
            ("the second takeover", 10_000, Loss::TakenOver, 3_000),
            ("a fault during the hold-down", 1_000, Loss::TakenOver, 3_000),
            ("a failed check", 10_000, Loss::Evacuated, 6_000),
            ("a faulty link", 10_000, Loss::TakenOut, 60_000),
            ("a takeover after a calm time", 60_000 + RELAPSE_MS, Loss::TakenOver, 0),
            ("a failed check after a calm time", RELAPSE_MS, Loss::Evacuated, 3_000),
        ] {
            let since = now.after(calm_ms);
            now = since.after(4_000);
            hold.fail(since, now, loss);
            assert_eq!(hold.left_ms(now), expected_ms, "{what}");
        }
        hold.shorten(1_000, now.after(999));
        assert!(hold.is_held(now.after(999)));
        hold.shorten(1_000, now.after(1_000));
        assert!(!hold.is_held(now.after(1_000)));
    }
}
