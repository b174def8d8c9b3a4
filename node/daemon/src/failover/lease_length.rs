//! Chooses the length of the lease that this node asks for. The other nodes wait that long before they take over from it.
//!
//! ```text
//!   the profile's lease ──────────────────────────────────┬─> floor ─┐
//!   round trip to the nearest majority, plus lost probes ─┘          ├─> the longer one, up to `CEILING_MS`
//!   a gap beyond the floor that has recurred, times 1.5 ─────────────┘
//! ```
//!
//! A *gap* is a time in which no majority answers a probe, because this host has paused or the network has lost datagrams.
//! It ends a lease that is not longer. One gap is a fault, and must not slow the next takeover. Two within a minute are a
//! property of the machine.
//!
//! The requested expiry never decreases, so the newest probe covers all that voters have promised before (`fencing`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use ipsec::types::Millis;
use node_config::Timing;
use raft::state::NodeId;

use super::recent_max::RecentMax;

#[cfg(test)]
mod tests;

/// The longest lease. A restarted voter assumes that it has promised this, so it must never change.
pub const CEILING_MS: u64 = 2_000;

/// The longest round trip for which the heartbeat and Raft still await a response.
const ROUND_TRIP_MAX_MS: u64 = 900;

/// Gaps that end within this time of the first have one cause, and count once.
const EPISODE_MS: u64 = 1_000;

/// The time within which a gap must recur.
const RECURRENCE_MS: u64 = 60_000;

/// A gap or a pause is remembered for one to two of these periods.
const MEMORY_MS: u64 = 4 * 60_000;

/// More rounds than any profile has in `CEILING_MS`.
const UNANSWERED_MAX: usize = 256;

/// The round trip is the shortest of this many, so that one late response changes nothing.
const SAMPLES: usize = 4;

ipsec::labelled! {
    /// The reason why a lease exceeds the profile's.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Cause {
        Distance = "distance",
        /// Probes get no response although this host runs.
        Loss = "loss",
        Pauses = "pauses",
    }
    pub fn name;
}

/// The present lease and the measurements behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseReport {
    pub lease_ms: u64,
    /// The part of `lease_ms` beyond the profile's lease.
    pub growth_ms: u64,
    pub cause: Option<Cause>,
    /// The longest recent time for which the probes were late on this host.
    pub pause_ms: u64,
    /// The round trip to the nearest majority.
    pub distance_ms: u64,
    /// A majority responds now, so that `distance_ms` is current.
    pub has_majority: bool,
    /// The round trip to each peer that responds.
    pub round_trips: BTreeMap<NodeId, u64>,
    /// The longest round trip over which this node can keep a lease.
    pub reach_ms: u64,
}

#[derive(Debug)]
pub struct LeaseLength {
    timing: Timing,
    peers: BTreeMap<NodeId, RoundTrips>,
    /// The send time of the newest probe that a majority has answered.
    answered: Option<Millis>,
    /// The floor when that answer arrived. It rises during a gap if only distant voters respond, but too late for that gap.
    answered_floor_ms: u64,
    /// The send times of the first rounds after `answered`.
    unanswered: VecDeque<Millis>,
    /// Rounds that this host has missed explain most of the wait for `answered`, beyond the distance.
    was_paused: bool,
    /// The episodes of the last `RECURRENCE_MS`, newest last.
    episodes: VecDeque<Episode>,
    /// The gaps that have recurred, by their cause.
    pause_gap: RecentMax<MEMORY_MS>,
    loss_gap: RecentMax<MEMORY_MS>,
    pause: RecentMax<MEMORY_MS>,
    round_at: Option<Millis>,
    expiry: Millis,
    report: LeaseReport,
}

#[derive(Debug)]
struct RoundTrips {
    samples_ms: [u64; SAMPLES],
    heard_at: Millis,
}

#[derive(Debug)]
struct Episode {
    started: Millis,
    longest_gap_ms: u64,
}

impl LeaseLength {
    pub fn new(timing: Timing) -> LeaseLength {
        LeaseLength {
            timing,
            peers: BTreeMap::new(),
            answered: None,
            answered_floor_ms: timing.lease_ms,
            unanswered: VecDeque::new(),
            was_paused: false,
            episodes: VecDeque::new(),
            pause_gap: RecentMax::default(),
            loss_gap: RecentMax::default(),
            pause: RecentMax::default(),
            round_at: None,
            expiry: Millis(0),
            report: LeaseReport { lease_ms: timing.lease_ms, ..LeaseReport::default() },
        }
    }

    /// Returns the values of the last round.
    pub fn report(&self) -> &LeaseReport {
        &self.report
    }

    /// Returns the expiry that the last round has asked for.
    pub fn expiry(&self) -> Millis {
        self.expiry
    }

    /// Records a response to a probe that was in flight during `round_trip`.
    pub fn on_response(&mut self, from: NodeId, round_trip: Range<Millis>) {
        let sample_ms = round_trip.end.since(round_trip.start);
        let first = RoundTrips { samples_ms: [sample_ms; SAMPLES], heard_at: round_trip.end };
        let peer = self.peers.entry(from).or_insert(first);
        peer.samples_ms.rotate_left(1);
        peer.samples_ms[SAMPLES - 1] = sample_ms;
        peer.heard_at = round_trip.end;
    }

    /// Records that a majority has answered the probe of the time `sent`.
    pub fn on_majority(&mut self, sent: Millis, now: Millis) {
        if self.answered >= Some(sent) {
            return;
        }
        let running_ms = self.unanswered.len() as u64 * self.timing.probe_ms;
        self.unanswered.retain(|round| *round > sent);
        let floor_ms = self.floor_ms();
        let covered_ms = std::mem::replace(&mut self.answered_floor_ms, floor_ms).min(floor_ms);
        let Some(before) = self.answered.replace(sent) else { return };
        let gap_ms = now.since(before);
        let missed_ms = gap_ms.saturating_sub(running_ms);
        let beyond_distance_ms = gap_ms.saturating_sub(self.report.distance_ms);
        self.was_paused = missed_ms > (beyond_distance_ms / 2).max(2 * self.timing.probe_ms);
        if (covered_ms..CEILING_MS).contains(&gap_ms) {
            self.record_gap(gap_ms, now);
        }
    }

    /// Returns whether a majority has yet to answer a round that it should have answered by `now`. A local pause sends no
    /// round, and so makes none overdue.
    pub fn is_majority_overdue(&self, now: Millis) -> bool {
        let expected_ms = self.report.distance_ms + self.timing.probe_ms / 2;
        self.answered.is_some() && self.unanswered.front().is_some_and(|sent| now.since(*sent) > expected_ms)
    }

    /// Chooses the length for the round at `now`. It is the profile's unless the cluster `is_adaptive`.
    pub fn start_round(&mut self, now: Millis, is_adaptive: bool, me: NodeId, voters: &[BTreeSet<NodeId>]) {
        let interval_ms = self.round_at.replace(now).map_or(0, |before| now.since(before));
        self.report.pause_ms = self.pause.record(interval_ms.saturating_sub(self.timing.probe_ms), now.0);
        self.measure_distance(now, interval_ms, me, voters);
        if self.unanswered.len() < UNANSWERED_MAX {
            self.unanswered.push_back(now);
        }

        let longest_ms = if is_adaptive && self.timing.adapts { CEILING_MS } else { self.timing.lease_ms };
        let pause_gap_ms = self.pause_gap.record(0, now.0);
        let loss_gap_ms = self.loss_gap.record(0, now.0);
        let for_gaps_ms = pause_gap_ms.max(loss_gap_ms) * 3 / 2;
        let wanted_ms = self.floor_ms().max(for_gaps_ms).min(longest_ms);
        self.expiry = self.expiry.max(now.after(wanted_ms));

        let cause = if for_gaps_ms <= self.floor_ms() {
            // A host that hardly runs measures long round trips to near voters.
            if self.was_paused { Cause::Pauses } else { Cause::Distance }
        } else if pause_gap_ms > loss_gap_ms {
            Cause::Pauses
        } else {
            Cause::Loss
        };
        self.report.cause = (wanted_ms > self.timing.lease_ms).then_some(cause);
        self.report.lease_ms = self.expiry.since(now);
        self.report.growth_ms = self.report.lease_ms - self.timing.lease_ms;
        self.report.reach_ms = (longest_ms - self.timing.probe_ms).min(ROUND_TRIP_MAX_MS);
    }

    /// Returns the lease that covers the distance, with a quarter for its variation, and as many lost probes as the profile.
    fn floor_ms(&self) -> u64 {
        let for_distance_ms = self.report.distance_ms * 5 / 4 + self.timing.suspect_ms;
        self.timing.lease_ms.max(for_distance_ms)
    }

    /// Updates the round trips. The distance stays as it is while no majority responds.
    fn measure_distance(&mut self, now: Millis, interval_ms: u64, me: NodeId, voters: &[BTreeSet<NodeId>]) {
        // No response was due during a local pause.
        let silence_max_ms = self.timing.suspect_ms.max(interval_ms + self.timing.probe_ms);
        self.peers.retain(|_, peer| now.since(peer.heard_at) < silence_max_ms);
        let round_trips = &mut self.report.round_trips;
        round_trips.retain(|node, _| self.peers.contains_key(node));
        for (&node, peer) in &self.peers {
            round_trips.insert(node, peer.samples_ms.into_iter().min().unwrap_or_default());
        }
        let of_voter = |voter: &NodeId| if *voter == me { Some(0) } else { round_trips.get(voter).copied() };
        let covers_majority = |set: &BTreeSet<NodeId>, distance_ms: u64| {
            set.iter().filter_map(of_voter).filter(|ms| *ms <= distance_ms).count() > set.len() / 2
        };
        let candidates = voters.iter().flatten().filter_map(of_voter);
        let nearest = candidates.filter(|ms| voters.iter().all(|set| covers_majority(set, *ms))).min();
        self.report.has_majority = nearest.is_some();
        self.report.distance_ms = nearest.unwrap_or(self.report.distance_ms);
    }

    fn record_gap(&mut self, gap_ms: u64, now: Millis) {
        self.episodes.retain(|episode| now.since(episode.started) <= RECURRENCE_MS);
        let current = self.episodes.pop_back_if(|episode| now.since(episode.started) < EPISODE_MS);
        let mut current = current.unwrap_or(Episode { started: now, longest_gap_ms: 0 });
        current.longest_gap_ms = current.longest_gap_ms.max(gap_ms);
        // A length counts only if an earlier episode has reached it too.
        let earlier_ms = self.episodes.iter().map(|episode| episode.longest_gap_ms).max().unwrap_or(0);
        let recurring = if self.was_paused { &mut self.pause_gap } else { &mut self.loss_gap };
        recurring.record(gap_ms.min(earlier_ms), now.0);
        self.episodes.push_back(current);
    }
}
