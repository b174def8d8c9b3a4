//! Extends Raft's timeouts to the distance and the pauses of the members, from cluster version 5 on.
//!
//! openraft's timeouts are fixed at its start, and suit the timing profile. These rules act on its requests instead. None
//! of them affects what is committed.
//!
//! | rule | without it, in profile `lan` |
//! |---|---|
//! | A late heartbeat counts as accepted if the follower has accepted a recent one. | With round trips of 125 ms, the leader's lease would never be valid, and it would refuse all writes. |
//! | A follower sends no pre-vote for a while if the probes show that its leader runs. | A pause of 250 ms, or a full queue on the link, would cause an election. |
//! | A node sends no pre-vote while a vote is under way. | With distant members or slow disks, each election would end the one before. |

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::acknowledgements::Acknowledgements;
use super::published::Published;
use crate::state::NodeId;
use crate::store::Vote;
use crate::timing::Timing;

/// The time for which a response to a heartbeat or a pre-vote is awaited.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which a follower waits for a leader that answers probes, but shows no new acceptance by a majority.
const LIVE_LEADER_WAIT: Duration = Duration::from_secs(1);

/// What the probes between the nodes show.
pub trait Probes: Send + Sync {
    /// Returns the time by which the lease of `node` or of this node exceeds the profile's, or `None` unless `node` is
    /// alive.
    fn lease_growth(&self, node: NodeId) -> Option<Duration>;

    /// Returns the round trip to the most distant member that responds.
    fn longest_round_trip(&self) -> Duration;

    /// Returns false if the disk of `node` or this node's link to it fails, so that it would not back a commit or a lease.
    fn is_working(&self, node: NodeId) -> bool;

    /// Returns whether TCP and UDP are proven to work in both directions between this node and the working voters.
    fn is_connected(&self) -> bool;

    /// Returns true for a few seconds at most, while a node that serves is about to be found faulty.
    fn awaits_takeover(&self) -> bool;
    /// Returns whether this node must not campaign. It would win by a fast vote while a healthy candidate waits for a slow one.
    fn abstains(&self) -> bool;
}

/// The start and the end of the last flush of this node's vote.
pub(super) type VoteFlush = Arc<Mutex<Option<Range<Instant>>>>;

pub(super) struct Tolerance {
    pub timing: Timing,
    pub published: Arc<Published>,
    pub vote_flush: VoteFlush,
    /// Unset until the node has started, which needs a leader.
    pub probes: OnceLock<Box<dyn Probes>>,
}

impl Tolerance {
    pub fn is_enabled(&self) -> bool {
        self.published.state().has_adaptive_timing()
    }

    /// Returns the timeout for a request that openraft limits to `fixed`.
    pub fn response_timeout(&self, fixed: Duration) -> Duration {
        if self.is_enabled() { fixed.max(RESPONSE_TIMEOUT) } else { fixed }
    }

    /// The same for a vote, which waits for the voter's disk as entries do.
    pub fn vote_timeout(&self, fixed: Duration) -> Duration {
        if self.is_enabled() { self.timing.proposal } else { fixed }
    }

    /// Returns whether a heartbeat that `follower` has not answered yet counts as accepted.
    pub fn assumes_heartbeat(&self, follower: NodeId, leader: Vote, responses: &Acknowledgements) -> bool {
        let peer = responses.of(follower, leader);
        let age_max =
            2 * peer.round_trip + self.timing.heartbeat + self.stall_max(follower).unwrap_or_default();
        !peer.has_refused && peer.accepted.is_some_and(|sent| sent.elapsed() <= age_max)
    }

    /// Returns whether a node that holds `vote`, and has seen no progress of a leader for `silence`, must not send pre-votes.
    pub fn defers_campaign(&self, vote: Vote, silence: Duration, responses: &Acknowledgements) -> bool {
        if !self.is_enabled() {
            return false;
        }
        let leader_stall = self.stall_max(NodeId(vote.node)).filter(|_| vote.committed);
        let awaits_leader = leader_stall.is_some_and(|stall| silence < LIVE_LEADER_WAIT + stall);
        awaits_leader
            || self.probes.get().is_some_and(|it| it.abstains())
            || self.is_vote_under_way(responses)
    }

    /// Returns how long the connection to a live `node` may stall without a lapse of either lease. TCP's backoff doubles
    /// an outage at most.
    fn stall_max(&self, node: NodeId) -> Option<Duration> {
        self.probes.get()?.lease_growth(node).map(|growth| 2 * growth)
    }

    /// After this node's vote, the winner's first append takes about one more flush and a round trip.
    fn is_vote_under_way(&self, responses: &Acknowledgements) -> bool {
        let Some(flush) = self.vote_flush.lock().clone() else { return false };
        let round_trip = match self.probes.get() {
            Some(probes) => probes.longest_round_trip(),
            None => responses.longest_round_trip(),
        };
        let expected = flush.end - flush.start + round_trip;
        flush.end.elapsed() < self.timing.proposal.min(2 * expected)
    }
}
