//! Delays the restart of a segment actor that keeps failing. Each restart costs a commit and one of the segment's 2^24 epochs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ipsec::types::Segment;
use parking_lot::Mutex;
use raft::timing::Backoff;

/// The delay from the second failure on. With the longest, the epochs last for 30 years.
const DELAY: Backoff = Backoff { first: Duration::from_millis(100), longest: Duration::from_secs(60) };

/// The time after which a failure is forgotten.
const MEMORY: Duration = DELAY.longest.saturating_mul(2);

/// The last failure of each segment's actor, and the delay that followed it.
#[derive(Debug, Default)]
pub struct Restarts(Mutex<BTreeMap<Segment, (Instant, Duration)>>);

impl Restarts {
    /// Records a failure, and returns the delay before the restart.
    pub fn record_failure(&self, segment: Segment, now: Instant) -> Duration {
        let mut failures = self.0.lock();
        let recent = failures.get(&segment).filter(|(at, _)| now - *at < MEMORY);
        let delay = recent.map_or(Duration::ZERO, |(_, delay)| DELAY.after(*delay));
        failures.insert(segment, (now, delay));
        delay
    }

    /// Returns the segments whose actors have failed repeatedly and recently.
    pub fn failing(&self, now: Instant) -> Vec<Segment> {
        let failures = self.0.lock();
        let repeated = failures.iter().filter(|(_, (at, delay))| now - *at < MEMORY && !delay.is_zero());
        repeated.map(|(segment, _)| *segment).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_for_one_segment_and_is_forgotten() {
        let (restarts, mut now) = (Restarts::default(), Instant::now());
        for expected_ms in
            [0, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 60_000, 60_000]
        {
            let delay = restarts.record_failure(Segment(7), now);
            assert_eq!(delay.as_millis(), expected_ms);
            now += delay;
        }
        assert!(restarts.record_failure(Segment(8), now).is_zero());
        assert_eq!(restarts.failing(now), [Segment(7)]);
        assert!(restarts.failing(now + MEMORY).is_empty());
        assert!(restarts.record_failure(Segment(7), now + MEMORY).is_zero());
    }
}
