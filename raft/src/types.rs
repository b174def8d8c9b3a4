//! Plain types that the transport, the openraft adapter and `Cluster` have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::state::{NodeId, Refusal, VotersAt};
use crate::store::{LogId, Peer};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Committed, applied, and refused there. Final.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// Not proposed: this node does not lead, or has lost touch with the majority. The leader, when it is known.
    #[error("{}", not_leader(.0))]
    NotLeader(Option<(NodeId, Peer)>),
    /// It may be committed later, or never. Not to be taken for a failure.
    #[error("the outcome is not known yet")]
    Unknown,
    /// This node has stopped for good; see `Cluster::fatal`. The outcome is unknown.
    #[error("this node has stopped: {0}")]
    Fatal(String),
}

fn not_leader(leader: &Option<(NodeId, Peer)>) -> String {
    match leader {
        Some((node, peer)) => format!("not proposed: node {node} ({peer}) leads"),
        None => "not proposed: no leader is known".into(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    Learner,
    Follower,
    Candidate,
    Leader,
    /// Being stopped.
    Shutdown,
}

/// Where this node is in the log and among the members.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftStatus {
    pub node: NodeId,
    pub role: Role,
    pub term: u64,
    /// As far as this node knows. Not a fence: an isolated leader goes on calling itself one.
    pub leader: Option<NodeId>,
    pub last_log: Option<u64>,
    pub committed: Option<u64>,
    /// The commit index that the leader last announced. Exceeds `committed` while this node catches up.
    pub cluster_committed: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot: Option<u64>,
    pub purged: Option<u64>,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// The voters by set: two while they are being changed, and then a majority of each is needed.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The entry that names them, committed or not.
    pub voters_at: VotersAt,
    /// For a leader: how long ago a majority confirmed it.
    pub quorum_acked: Option<Duration>,
}

/// What Raft's own membership is now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ballots {
    /// One set; two while a change is under way.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members, voters included.
    pub nodes: BTreeMap<NodeId, Peer>,
}

/// One change of Raft's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    AddLearner(NodeId, Peer),
    /// `retain`: who votes no more stays a learner.
    SetVoters {
        voters: BTreeSet<NodeId>,
        retain: bool,
    },
    Remove(BTreeSet<NodeId>),
    /// Another address or name.
    SetNodes(BTreeMap<NodeId, Peer>),
}

/// What a node knows of the entries that it has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// Its log has all that it acknowledged in `era`.
    Intact { era: u64 },
    /// Its log ends before `mark`, which it may have acknowledged in `era`.
    Behind { era: u64, mark: LogId },
    /// Its log may be a restored copy.
    Unverified,
}
