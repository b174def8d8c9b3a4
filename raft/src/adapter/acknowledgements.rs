//! Records when each peer last accepted this node as its leader or candidate.
//!
//! openraft's own record is too optimistic to prove leadership, because `voter_logs` and `tolerance` answer some requests
//! locally. This one has only real responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::state::NodeId;
use crate::store::Vote;

#[derive(Debug, Default)]
pub(super) struct Acknowledgements(Mutex<BTreeMap<NodeId, PeerRecord>>);

/// A peer's responses in one term.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerRecord {
    term: u64,
    /// The send time of the newest append or heartbeat that the peer accepted.
    appended: Option<Instant>,
    /// The same, including the request for its vote.
    pub accepted: Option<Instant>,
    /// The duration of the last heartbeat or vote request.
    pub round_trip: Duration,
    /// The last response to a heartbeat was a conflict or a higher vote.
    pub has_refused: bool,
}

/// A response, by what it proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    VoteGranted,
    VoteDenied,
    HeartbeatAccepted,
    HeartbeatRefused,
    EntriesAccepted,
}

impl Acknowledgements {
    /// Records the response to a request that was sent at `sent` under `vote`.
    pub fn record(&self, from: NodeId, vote: Vote, sent: Instant, response: Response) {
        let mut peers = self.0.lock();
        let peer = peers.entry(from).or_default();
        if vote.term < peer.term {
            return;
        }
        if vote.term > peer.term {
            *peer = PeerRecord { term: vote.term, round_trip: peer.round_trip, ..PeerRecord::default() };
        }
        // Entries also wait for the peer's disk.
        if response != Response::EntriesAccepted {
            peer.round_trip = sent.elapsed();
            peer.has_refused = response == Response::HeartbeatRefused;
        }
        if matches!(response, Response::HeartbeatAccepted | Response::EntriesAccepted) {
            peer.appended = peer.appended.max(Some(sent));
        }
        if !matches!(response, Response::VoteDenied | Response::HeartbeatRefused) {
            peer.accepted = peer.accepted.max(Some(sent));
        }
    }

    /// Returns the responses of `node` under `vote`.
    pub fn of(&self, node: NodeId, vote: Vote) -> PeerRecord {
        self.0.lock().get(&node).copied().filter(|peer| peer.term == vote.term).unwrap_or_default()
    }

    pub fn longest_round_trip(&self) -> Duration {
        self.0.lock().values().map(|peer| peer.round_trip).max().unwrap_or_default()
    }

    /// Returns the latest time at which a majority of each voter set is known to have followed `leader`, this node.
    pub fn confirmed_at(&self, leader: Vote, sets: &[BTreeSet<u64>], now: Instant) -> Option<Instant> {
        let peers = self.0.lock();
        let appended = |voter: &u64| {
            if *voter == leader.node {
                return Some(now);
            }
            peers.get(&NodeId(*voter)).filter(|peer| peer.term == leader.term)?.appended
        };
        let has_majority = |set: &BTreeSet<u64>, at: Instant| {
            set.iter().filter(|voter| appended(voter) >= Some(at)).count() > set.len() / 2
        };
        let times = sets.iter().flatten().filter_map(appended);
        times.filter(|at| sets.iter().all(|set| has_majority(set, *at))).max()
    }
}

#[cfg(test)]
mod tests {
    use super::Response::{EntriesAccepted, HeartbeatAccepted, HeartbeatRefused, VoteGranted};
    use super::*;

    #[test]
    fn only_accepted_appends_of_this_term_confirm_a_leader() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let vote = |term| Vote { term, node: 1, committed: true };
        for (sets, responses, confirmed) in [
            (&[&[1][..]][..], &[][..], Some(99)),
            (&[&[1, 2, 3]], &[], None),
            (&[&[1, 2, 3]], &[(2, 5, 10, VoteGranted), (3, 5, 20, HeartbeatRefused)], None),
            (&[&[1, 2, 3]], &[(2, 4, 10, HeartbeatAccepted)], None),
            (&[&[1, 2, 3]], &[(2, 5, 10, HeartbeatAccepted), (3, 5, 20, EntriesAccepted)], Some(20)),
            (&[&[1, 2, 3]], &[(2, 5, 10, HeartbeatAccepted), (2, 4, 20, HeartbeatAccepted)], Some(10)),
            (&[&[2, 3, 4]], &[(2, 5, 10, HeartbeatAccepted)], None),
            (&[&[1, 2, 3], &[1, 4, 5]], &[(2, 5, 30, HeartbeatAccepted)], None),
            (
                &[&[1, 2, 3], &[1, 4, 5]],
                &[(2, 5, 30, EntriesAccepted), (4, 5, 10, EntriesAccepted)],
                Some(10),
            ),
        ] {
            let acknowledgements = Acknowledgements::default();
            for &(from, term, sent, response) in responses {
                acknowledgements.record(NodeId(from), vote(term), at(sent), response);
            }
            let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
            let found = acknowledgements.confirmed_at(vote(5), &sets, at(99));
            assert_eq!(found, confirmed.map(at), "{sets:?} {responses:?}");
        }
    }
}
