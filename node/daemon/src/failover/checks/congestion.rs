//! Distinguishes a saturated link from a faulty one. Both lose probes, but a move would only take the overload along.
//!
//! A fault delays no probe, and lowers the rate that the device receives. A saturated link delays the probes in its queue. If
//! that queue is short, the device still receives about as much as it ever did without loss, or sends much more.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::Duration;

use raft::state::NodeId;

use super::onset::Onset;

/// Rounds between samples while no probe is lost, and the rounds for which a sign of saturation counts.
pub(super) const SAMPLE_ROUNDS: u64 = 5;
/// Bytes per round below which the rate is no sign of saturation: 4 Mbit/s in profile `lan`.
pub(super) const RATE_MIN: u64 = 100_000;
/// The shares of the highest rates without loss, received and sent, from which the link counts as saturated.
const PEAK_PERCENT: [u64; 2] = [90, 150];
/// Each sample without loss lowers the highest rates by one part in this many.
const DECAY: u64 = 50;

/// The delay that shows a full queue, and the rate from which none may show: 80 Mbit/s, at which 20 packets take as long.
const QUEUEING_US: u64 = 3_000;
const FAST_RATE: u64 = 20 * RATE_MIN;
/// A queue holds at least four frames. If the device carries less during the delay, the route has become longer.
const QUEUE_BYTES_MIN: u64 = 6_000;
/// This delay counts at any rate: a link that the probes alone fill delays the fastest of them by less than four frames.
const SLOW_QUEUE_US: u64 = 25_000;
/// A node that starts on a full link has not seen the empty queue. For these rounds, its whole round trip counts as delay.
const FIRST_ROUNDS: u64 = 20;
/// The rise of the shortest round trip in a round without loss.
const RISE_US: u64 = 10;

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

/// The same for the device between the nodes, whose probes show the direction of a loss: inbound, and outbound.
///
/// Traffic that a fault does not touch can keep the rate up. So a steady rate counts only if it is so high that a full queue
/// would not delay the probes. Below that, a link without a queue shows by its `Onset`.
#[derive(Debug, Default)]
pub struct ClusterCongestion {
    directions: [Congestion; 2],
    had_loss: [bool; 2],
    onsets: [Onset; 2],
    /// The shortest round trip to each peer. It rises slowly, so that it follows a change of the network.
    empty_queue_us: BTreeMap<NodeId, u64>,
    rounds: u64,
    /// The last counters, and the rounds since they were read.
    counters: Option<([u64; 2], u64)>,
    /// The bytes per round in the busier direction.
    rate: Option<u64>,
    round_us: u64,
}

impl ClusterCongestion {
    pub fn new(round: Duration) -> ClusterCongestion {
        ClusterCongestion { round_us: round.as_micros() as u64, ..ClusterCongestion::default() }
    }

    /// Returns whether the device is saturated. `round_trips_ms` has the shortest one of the round to each peer that has
    /// responded: a full queue delays every probe, and a busy host only some.
    pub fn round(
        &mut self,
        (has_loss, has_more_loss): ([bool; 2], [bool; 2]),
        round_trips_ms: &BTreeMap<NodeId, u64>,
        traffic: impl Fn() -> Option<[u64; 2]>,
    ) -> bool {
        self.rounds += 1;
        let rise_us = if has_loss == [false; 2] { RISE_US } else { 0 };
        let delay_us = |(&node, &ms): (&NodeId, &u64)| {
            let round_trip_us = ms * 1_000;
            // During a loss, the first round trip to a new peer may include the queue.
            if has_loss == [false; 2] || self.empty_queue_us.is_empty() {
                self.empty_queue_us.entry(node).or_insert(round_trip_us);
            }
            let empty_queue_us = self.empty_queue_us.get_mut(&node)?;
            *empty_queue_us = round_trip_us.min(*empty_queue_us + rise_us);
            Some(round_trip_us - *empty_queue_us)
        };
        let least_delay_us = round_trips_ms.iter().filter_map(delay_us).min();

        let had_loss = std::mem::replace(&mut self.had_loss, has_loss);
        let read = OnceCell::new();
        let has_full_rate = [0, 1].map(|at| {
            let one_way = |bytes: [u64; 2]| [0, 1].map(|other| if other == at { bytes[at] } else { 0 });
            self.directions[at].round(has_loss[at], had_loss[at], || read.get_or_init(&traffic).map(one_way))
        });
        let read = read.into_inner().flatten();
        self.measure_rate(read);
        let has_risen =
            [0, 1].map(|at| self.onsets[at].round(has_more_loss[at], read.map(|bytes| bytes[at])));
        let is_queue = |us: u64| {
            let is_too_short = |rate: u64| rate.saturating_mul(us) < QUEUE_BYTES_MIN * self.round_us;
            let is_route = self.rate.is_some_and(is_too_short);
            us >= if is_route { SLOW_QUEUE_US } else { QUEUEING_US }
        };
        let may_start_in_queue = self.rounds <= FIRST_ROUNDS
            && round_trips_ms.values().min().is_some_and(|ms| ms * 1_000 >= SLOW_QUEUE_US);
        let has_queue = may_start_in_queue || least_delay_us.is_some_and(is_queue);
        let is_fast_and_full = self.rate >= Some(FAST_RATE) && has_full_rate.contains(&true);
        has_loss.contains(&true) && has_queue || has_risen.contains(&true) || is_fast_and_full
    }

    fn measure_rate(&mut self, read: Option<[u64; 2]>) {
        self.counters.iter_mut().for_each(|(_, rounds)| *rounds += 1);
        let Some(now) = read else { return };
        if let Some((before, rounds)) = self.counters.replace((now, 0)) {
            self.rate = (0..2).map(|at| now[at].saturating_sub(before[at]) / rounds).max();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_between_nodes_is_saturation_only_with_a_queue_or_at_a_high_rate() {
        let (near, far) = (NodeId(1), NodeId(2));
        for (what, has_loss, received, round_trip, expected) in [
            ("a full queue", [true, true], RATE_MIN, (near, 20), true),
            ("a link that the probes fill", [true, true], 10_000, (near, 40), true),
            ("a longer route, and only probes", [true, true], 40_000, (near, 17), false),
            ("no queue", [true, true], RATE_MIN, (near, 1), false),
            ("only a distant peer responds", [true, true], RATE_MIN, (far, 25), false),
            ("a high rate", [true, true], FAST_RATE, (near, 1), true),
            ("loss in the other direction", [false, true], FAST_RATE, (near, 1), false),
        ] {
            let mut congestion = ClusterCongestion::new(Duration::from_millis(200));
            for _ in 0..FIRST_ROUNDS {
                congestion.round(([false; 2], [false; 2]), &[(near, 1), (far, 25)].into(), || None);
            }
            let rounds = (0..5).map(|round| {
                congestion.round((has_loss, [false; 2]), &[round_trip].into(), || Some([round * received, 0]))
            });
            assert_eq!(Vec::from_iter(rounds)[4], expected, "{what}");
        }
    }

    #[test]
    fn long_round_trip_of_a_starting_node_is_a_queue_only_at_first() {
        for (ms, expected) in [(140, FIRST_ROUNDS), (1, 0)] {
            let mut congestion = ClusterCongestion::default();
            let is_saturated =
                |_: &u64| congestion.round(([true, false], [false; 2]), &[(NodeId(1), ms)].into(), || None);
            assert_eq!((0..100).filter(is_saturated).count() as u64, expected, "{ms} ms");
        }
    }

    #[test]
    fn peer_that_joins_hides_no_full_queue() {
        let mut congestion = ClusterCongestion::default();
        congestion.round(([false; 2], [false; 2]), &[(NodeId(1), 1)].into(), || None);
        assert!(congestion.round(
            ([true; 2], [false; 2]),
            &[(NodeId(1), 20), (NodeId(2), 20)].into(),
            || None
        ));
    }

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
