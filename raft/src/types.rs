//! Plain types that the transport, the openraft adapter and `Cluster` have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::state::{NodeId, Refusal, VotersAt};
use crate::store::{LogId, Peer};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The command was committed, but the state machine refused it. This is final.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// Not proposed: this node is not the leader, or has lost its quorum. Contains the leader, if known.
    #[error("{}", not_leader(.0))]
    NotLeader(Option<(NodeId, Peer)>),
    /// The command may or may not be committed later. This must not be treated as a failure.
    #[error("the outcome is not known yet")]
    Unknown,
    /// This node has stopped permanently; see `Cluster::fatal`. The outcome is unknown.
    #[error("this node has stopped: {0}")]
    Fatal(String),
}

fn not_leader(leader: &Option<(NodeId, Peer)>) -> String {
    match leader {
        Some((node, peer)) => format!("not proposed: the leader is node {node} ({peer})"),
        None => "not proposed: no leader is in contact with a majority".into(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    Learner,
    Follower,
    Candidate,
    Leader,
    /// Shutting down.
    Shutdown,
}

/// This node's role, log position and view of the membership.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftStatus {
    pub node: NodeId,
    pub role: Role,
    pub term: u64,
    /// The leader according to this node. Not usable for fencing: an isolated leader still reports itself.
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
    /// The sets of voters. A joint configuration has two and needs a majority of each.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The entry that defines the voters, committed or not.
    pub voters_at: VotersAt,
    /// On the leader, the time since a majority last acknowledged it.
    pub quorum_acked: Option<Duration>,
}

/// This node's position in the log, and what it waits for. An observer compares successive values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogActivity {
    pub term: u64,
    pub leader: Option<NodeId>,
    /// The node's log is verified, so it may be elected.
    pub may_campaign: bool,
    pub last_log: u64,
    pub committed: u64,
    pub applied: u64,
    /// Changes while entries or a snapshot arrive, even within a long frame.
    pub received_bytes: u64,
    /// While a write is not flushed, the number of those that are.
    pub writes: Option<u64>,
    /// While a forwarded proposal is not answered, the number of those that are. `None` during a long transfer.
    pub proposals: Option<u64>,
}

/// Raft's own membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftMembership {
    /// One set, or two in a joint configuration.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members, voters included.
    pub nodes: BTreeMap<NodeId, Peer>,
}

/// One change of Raft's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner(NodeId, Peer),
    /// With `retain`, demoted voters remain learners.
    SetVoters {
        voters: BTreeSet<NodeId>,
        retain: bool,
    },
    Remove(BTreeSet<NodeId>),
    /// Updates addresses or names.
    SetNodes(BTreeMap<NodeId, Peer>),
}

/// Whether a node's log still contains the entries that the node has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// The log contains everything that the node acknowledged in `era`.
    Intact { era: u64 },
    /// The log ends before `mark`, which the node may have acknowledged in `era`.
    Behind { era: u64, mark: LogId },
    /// The log may be a restored copy.
    Unverified,
}
