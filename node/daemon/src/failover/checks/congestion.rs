//! Distinguishes a saturated link from a faulty one. Both lose probes, but a move would only take the overload along.
//!
//! A fault delays no probe, and lowers the rate that the device receives. A saturated link delays the probes in its queue. If
//! that queue is short, the device still receives about as much as it ever did without loss, or sends much more.

/// Rounds between samples while no probe is lost, and the rounds for which a sign of saturation counts.
pub(super) const SAMPLE_ROUNDS: u64 = 5;
/// Bytes per round below which the rate is no sign of saturation: 4 Mbit/s in profile `lan`.
pub(super) const RATE_MIN: u64 = 100_000;
/// The shares of the highest rates without loss, received and sent, from which the link counts as saturated.
const PEAK_PERCENT: [u64; 2] = [90, 150];
/// Each sample without loss lowers the highest rates by one part in this many.
const DECAY: u64 = 50;

#[derive(Debug, Default)]
pub struct Congestion {
    counters: Option<[u64; 2]>,
    rounds: u64,
    peaks: [u64; 2],
    congested_for: u64,
}

impl Congestion {
    /// Records that all replies of a round were delayed.
    pub fn on_queueing(&mut self) {
        self.congested_for = SAMPLE_ROUNDS + 1;
    }

    /// Returns whether the link is saturated. `is_measuring` says that an earlier round had a loss, so that the rate since
    /// the last sample is that after its onset. `traffic` reads the counters of received and sent bytes.
    pub fn round(
        &mut self,
        has_loss: bool,
        is_measuring: bool,
        traffic: impl FnOnce() -> Option<[u64; 2]>,
    ) -> bool {
        self.rounds += 1;
        self.congested_for = self.congested_for.saturating_sub(1);
        if has_loss || is_measuring || self.rounds >= SAMPLE_ROUNDS {
            let (before, rounds) =
                (std::mem::replace(&mut self.counters, traffic()), std::mem::take(&mut self.rounds));
            let Some((before, now)) = before.zip(self.counters) else { return self.congested_for > 0 };
            for (at, peak) in self.peaks.iter_mut().enumerate() {
                let rate = now[at].saturating_sub(before[at]) / rounds;
                if !has_loss && !is_measuring {
                    *peak = rate.max(*peak - *peak / DECAY);
                } else if has_loss && is_measuring && rate >= RATE_MIN.max(*peak / 100 * PEAK_PERCENT[at]) {
                    self.congested_for = SAMPLE_ROUNDS;
                }
            }
        }
        self.congested_for > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_traffic_that_varies_a_little_does_not_hide_loss() {
        for (percent, expected) in [([75, 120], false), ([100, 100], true), ([50, 200], true)] {
            let (mut congestion, mut counters) = (Congestion::default(), [0; 2]);
            for round in 0..30 {
                let rates = if round < 20 { [100; 2] } else { percent };
                counters = [0, 1].map(|at| counters[at] + rates[at] * RATE_MIN);
                let is_congested = congestion.round(round >= 20, round > 20, || Some(counters));
                assert_eq!(is_congested, expected && round > 20, "{percent:?} in round {round}");
            }
        }
    }
}
