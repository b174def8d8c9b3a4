//! Measures the datagrams between this node and one peer: which directions work, their loss, and whether large ones pass.
//!
//! Only probes count, never relayed packets, so no sender of user traffic can make a link look faulty (I13). Time is counted in
//! this node's rounds or in the peer's probes, so a pause of either is no symptom.

use ipsec::types::Incarnation;
use raft::state::addresses::PATHS_MAX;

use super::{SYMPTOM_ROUNDS, Symptoms};

/// The newest probes are not judged, because they may still arrive out of order.
const REORDERED: u32 = 8;

/// A link with this many losses among its last probes is lossy. That is one in seven.
const LOSSY: (u32, u32) = (8, 56);

/// A link with more losses than one burst counts for, among all the probes that are remembered, is not clean.
const BURST_LOSSES: u32 = 2;

#[derive(Debug, Default)]
pub struct Link {
    /// The process that has sent the newest probe, and that probe's number.
    newest: Option<(Incarnation, u64)>,
    /// For each path, a bit for each probe up to the newest, which is the lowest one. It is set if the probe is missing.
    missing: [u128; PATHS_MAX],
    /// The rounds in which the last probe and the last response arrived.
    heard_at: Option<u64>,
    answered_at: Option<u64>,
    /// The probes since the last large one, while the peer should send those.
    probes_without_large: u64,
}

impl Link {
    /// Records the probe with this sender and number, which has arrived on `path`.
    pub fn on_probe(&mut self, path: usize, probe: (Incarnation, u64), expects_large: bool, round: u64) {
        self.heard_at = Some(round);
        let (incarnation, sequence) = probe;
        let Some((_, newest)) = self.newest.filter(|(known, _)| *known == incarnation) else {
            (self.newest, self.missing) = (Some(probe), Default::default());
            return;
        };
        let distance = u32::try_from(sequence.abs_diff(newest)).unwrap_or(u32::MAX);
        if sequence > newest {
            let skipped = !u128::MAX.unbounded_shl(distance);
            self.missing = self.missing.map(|missing| missing.unbounded_shl(distance) | skipped);
            self.newest = Some(probe);
            self.probes_without_large = if expects_large { self.probes_without_large + 1 } else { 0 };
        }
        let age = if sequence > newest { 0 } else { distance };
        self.missing[path % PATHS_MAX] &= !1u128.unbounded_shl(age);
    }

    pub fn on_large_probe(&mut self) {
        self.probes_without_large = 0;
    }

    pub fn on_response(&mut self, round: u64) {
        self.answered_at = Some(round);
    }

    pub fn is_heard(&self, round: u64) -> bool {
        is_recent(self.heard_at, round)
    }

    pub fn symptoms(&self, round: u64) -> Symptoms {
        // Without a datagram from the peer, nothing is known of the other direction.
        if !self.is_heard(round) {
            return Symptoms::UDP_IN;
        }
        // Everything but the probes takes one path, so the best one counts.
        let missing = self.missing.into_iter().min_by_key(|it| it.count_ones()).unwrap_or(0) >> REORDERED;
        // A run of missing probes counts twice at most: a burst is the lease's concern.
        let losses = missing & !(missing >> 1 & missing >> 2);
        let recent_losses = (losses & !(u128::MAX << LOSSY.1)).count_ones();
        Symptoms::UDP_OUT.when(!is_recent(self.answered_at, round))
            | Symptoms::LARGE_UDP_IN.when(self.probes_without_large >= SYMPTOM_ROUNDS)
            | Symptoms::LOSS_IN.when(recent_losses >= LOSSY.0)
            | Symptoms::SOME_LOSS_IN.when(losses.count_ones() > BURST_LOSSES)
    }
}

fn is_recent(at: Option<u64>, round: u64) -> bool {
    at.is_some_and(|at| round - at < SYMPTOM_ROUNDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scattered_loss_and_missing_large_probes_are_symptoms() {
        type Arrives = fn(u64) -> Option<u64>;
        let lossy = Symptoms::LOSS_IN | Symptoms::SOME_LOSS_IN;
        let cases: [(&str, Arrives, bool, Symptoms); 7] = [
            ("all arrive", Some, true, Symptoms::NONE),
            ("out of order", |round| Some(round ^ 3), true, Symptoms::NONE),
            ("a burst", |round| (!(160..185).contains(&round)).then_some(round), true, Symptoms::NONE),
            ("one in 20", |round| (round % 20 != 0).then_some(round), true, Symptoms::SOME_LOSS_IN),
            ("one in 4", |round| (round % 4 != 0).then_some(round), true, lossy),
            ("no large ones", Some, false, Symptoms::LARGE_UDP_IN),
            ("none any more", |round| (round < 150).then_some(round), true, Symptoms::UDP_IN),
        ];
        for (what, arrives, has_large, expected) in cases {
            let mut link = Link::default();
            for round in 0..200 {
                if let Some(sequence) = arrives(round) {
                    link.on_probe(0, (Incarnation(1), sequence), true, round);
                    link.on_response(round);
                }
                if has_large && round % 16 == 0 {
                    link.on_large_probe();
                }
            }
            assert_eq!(link.symptoms(200), expected, "{what}");
        }
    }

    #[test]
    fn link_is_as_lossy_as_its_best_path() {
        for (second_loses, is_lossy) in [(true, true), (false, false)] {
            let mut link = Link::default();
            for round in 0..200 {
                let arrivals = [round % 4 != 0, round % 4 != 1 || !second_loses];
                for path in (0..2).filter(|path| arrivals[*path]) {
                    link.on_probe(path, (Incarnation(1), round), false, round);
                }
            }
            assert_eq!(link.symptoms(200).any(Symptoms::LOSS_IN), is_lossy);
        }
    }
}
