//! Spaces the large probes of each link, in UDP and in TCP, so that they do not cause the loss that they measure.
//!
//! Each round that finds a queue on the link doubles the interval, and each `RECOVERY_ROUNDS` halve it. A few late responses
//! therefore leave it below the usual intervals, and a slow link settles at what it carries.

use std::collections::BTreeMap;

use raft::state::NodeId;

/// The rise of the round trip that shows a queue. A large probe takes as long at 512 kbit/s.
const QUEUEING_MS: u64 = 20;

/// The longest interval, in rounds.
const INTERVAL_MAX: u64 = 128;

/// The shortest round trip also rises by a millisecond in this many rounds, so that it follows a change of route.
const RECOVERY_ROUNDS: u64 = 128;

#[derive(Clone, Debug, Default)]
pub struct Pacing {
    round: u64,
    links: BTreeMap<NodeId, Link>,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    empty_queue_ms: u64,
    interval: u64,
}

impl Pacing {
    /// Counts a round. `round_trips` has those of the `peers` that respond, in milliseconds.
    pub fn on_round(&mut self, peers: &[NodeId], round_trips: &BTreeMap<NodeId, u64>) {
        self.round += 1;
        self.links.retain(|node, _| peers.contains(node));
        let recovers = self.round.is_multiple_of(RECOVERY_ROUNDS);
        for (&node, &round_trip_ms) in round_trips {
            let link = self.links.entry(node).or_insert(Link { empty_queue_ms: round_trip_ms, interval: 1 });
            link.empty_queue_ms = round_trip_ms.min(link.empty_queue_ms + u64::from(recovers));
            if round_trip_ms >= link.empty_queue_ms + QUEUEING_MS {
                link.interval = INTERVAL_MAX.min(link.interval * 2);
            } else if recovers {
                link.interval = link.interval.div_ceil(2);
            }
        }
    }

    /// Returns the shortest interval between large probes to `node`, in rounds. It is a power of two.
    pub fn interval(&self, node: NodeId) -> u64 {
        self.links.get(&node).map_or(1, |link| link.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_queue_makes_the_interval_long() {
        type RoundTripMs = fn(u64) -> u64;
        // The intervals after 120 and 520 rounds.
        let cases: [(&str, RoundTripMs, [u64; 2]); 5] = [
            ("near", |_| 1, [1, 1]),
            ("distant", |round| 80 + round % 15, [1, 1]),
            ("a busy host", |round| if (110..113).contains(&round) { 60 } else { 1 }, [8, 1]),
            ("a burst", |round| if (100..120).contains(&round) { 60 } else { 1 }, [128, 8]),
            ("a full link", |round| if round > 100 { 60 } else { 1 }, [128, 128]),
        ];
        let peer = NodeId(2);
        for (what, round_trip_ms, expected) in cases {
            let mut pacing = Pacing::default();
            let intervals = [1..=120, 121..=520].map(|rounds| {
                rounds.for_each(|round| pacing.on_round(&[peer], &[(peer, round_trip_ms(round))].into()));
                pacing.interval(peer)
            });
            assert_eq!(intervals, expected, "{what}");
        }
    }
}
