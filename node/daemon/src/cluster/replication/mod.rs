//! Decides which members replicate the log, and so which voters count as spare.
//!
//! Responding to a request proves only that a process runs. The monitor gives each member a target, the head of the log
//! at one moment, and replaces it when the member reaches it. A member that misses its target for `Timing::lag_max` lags.
//! Lag is measured in time, not in entries, so the result does not depend on the commit rate.
//!
//! Every node runs its own monitor on the statistics that it gathers. The result affects reports and the safety checks
//! of `leave`, `drain` and `members remove`; Raft does not use it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use node_api::SnapshotProgress;
use node_api::output::agreeing;
use node_config::units::grouped;
use parking_lot::Mutex;
use raft::continuity::Integrity;
use raft::state::NodeId;
use raft::{Cluster, Role};
use tokio::time::Instant;

use crate::cluster::stats::NodeStats;
pub use crate::proto::ReplicaStats;

/// The reason why a responsive member does not count as a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    Snapshot(SnapshotProgress),
    /// It has missed its target and is this many entries behind.
    Behind(u64),
    /// Its log may lack entries that it has acknowledged, which restricts its vote.
    Unverified,
    /// Its actors are not running yet.
    Starting,
    /// The leader has no link to it.
    Unreachable,
    /// Its disk or its links are worse than the others' (`failover::judgement`).
    Faulty,
}

/// Remembers each member's target between observations. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ReplicationMonitor(Arc<Mutex<History>>);

#[derive(Debug, Default)]
struct History {
    /// The commit index at the last observation.
    committed: u64,
    /// When it last rose.
    committed_at: Option<Instant>,
    targets: BTreeMap<NodeId, Target>,
    voters: Vec<NodeId>,
}

#[derive(Debug)]
struct Target {
    position: Position,
    set_at: Instant,
    lagging: bool,
}

/// Both indexes matter: a follower applies entries before it flushes them, and without a majority only the leader's log
/// grows.
#[derive(Clone, Copy, Debug)]
struct Position {
    logged: u64,
    applied: u64,
}

impl ReplicaStats {
    pub fn of(cluster: &Cluster) -> ReplicaStats {
        let (raft, snapshot) = (cluster.status(), cluster.snapshot_progress());
        let matched = cluster.matched().into_iter().map(|(node, index)| (node.0, index.unwrap_or(0)));
        ReplicaStats {
            starting: !cluster.is_started(),
            applied: raft.applied.unwrap_or(0),
            last_log: raft.last_log.unwrap_or(0),
            matched: matched.collect(),
            snapshot_received: snapshot.map(|snapshot| snapshot.received),
            snapshot_total: snapshot.and_then(|snapshot| snapshot.total),
            unverified: !matches!(cluster.integrity(), Integrity::Intact { .. }),
        }
    }

    fn snapshot(&self) -> Option<SnapshotProgress> {
        Some(SnapshotProgress { received_bytes: self.snapshot_received?, total_bytes: self.snapshot_total })
    }
}

impl ReplicationMonitor {
    /// Forgets the target of each new voter. The leader promotes only a learner that has caught up, so the time that
    /// its join took is no lag.
    pub fn follow_voters(&self, voters: &[NodeId]) {
        let mut history = self.0.lock();
        let before = std::mem::replace(&mut history.voters, voters.to_vec());
        history.targets.retain(|node, _| before.contains(node) || !voters.contains(node));
    }

    /// Returns whether the commit index has risen within `lag_max`. On slow disks it does although all voters lag.
    pub fn is_committing(&self, now: Instant, lag_max: Duration) -> bool {
        self.0.lock().committed_at.is_some_and(|at| now.saturating_duration_since(at) <= lag_max)
    }

    /// Records one round of responses from `members` and returns those that responded but lag.
    pub fn observe(
        &self,
        members: &[NodeId],
        stats: &BTreeMap<NodeId, NodeStats>,
        now: Instant,
        lag_max: Duration,
    ) -> BTreeMap<NodeId, Lag> {
        // A deposed leader may still report itself as leader.
        let term = stats.values().map(|it| it.term).max();
        let leader = stats.values().find(|it| it.role() == Some(Role::Leader) && Some(it.term) == term);
        let mut history = self.0.lock();
        // Without the leader's response, the head must not fall to the position of a lagging node.
        let known = if leader.is_some() { 0 } else { history.committed };
        let committed = stats.values().filter_map(|it| it.committed).fold(known, u64::max);
        if committed > std::mem::replace(&mut history.committed, committed) {
            history.committed_at = Some(now);
        }
        let unlinked = leader.map_or(&[][..], |leader| &leader.unlinked);
        let faulty = leader.map_or(&[][..], |leader| &leader.faulty);
        let leader = leader.and_then(|leader| leader.replica.as_ref());
        let head = Position { logged: leader.map_or(committed, |it| it.last_log), applied: committed };

        let targets = &mut history.targets;
        targets.retain(|node, _| members.contains(node));
        let mut lagging = BTreeMap::new();
        for &node in members {
            let target =
                targets.entry(node).or_insert(Target { position: head, set_at: now, lagging: false });
            // A member that is down keeps its target, so it does not count on its return until it has caught up.
            let Some(stats) = stats.get(&node) else { continue };
            let replica = stats.replica.as_ref();
            let applied = replica.map_or(stats.committed.unwrap_or(0), |it| it.applied);
            let logged = leader.and_then(|it| it.matched.get(&node.0).copied()).unwrap_or(applied);
            let position = Position { logged, applied };
            target.update(position, head, now, lag_max);
            let lag = match replica.and_then(ReplicaStats::snapshot) {
                Some(snapshot) => Some(Lag::Snapshot(snapshot)),
                None if target.lagging => Some(Lag::Behind(position.behind(head))),
                None if replica.is_some_and(|it| it.unverified) => Some(Lag::Unverified),
                None if replica.is_some_and(|it| it.starting) => Some(Lag::Starting),
                None if faulty.contains(&node.0) => Some(Lag::Faulty),
                None => unlinked.contains(&node.0).then_some(Lag::Unreachable),
            };
            lagging.extend(lag.map(|lag| (node, lag)));
        }
        lagging
    }
}

impl Target {
    fn update(&mut self, position: Position, head: Position, now: Instant, lag_max: Duration) {
        // Half the limit to recover, so that a member near the limit does not flap.
        let limit = if self.lagging { lag_max / 2 } else { lag_max };
        let late = now.saturating_duration_since(self.set_at) > limit;
        // The head can be below the target: a new leader discards uncommitted entries.
        if position.behind(head) == 0 {
            *self = Target { position: head, set_at: now, lagging: false };
        } else if position.behind(self.position) == 0 {
            *self = Target { position: head, set_at: now, lagging: late };
        } else {
            self.lagging |= late;
        }
    }
}

impl Position {
    fn behind(self, other: Position) -> u64 {
        other.logged.saturating_sub(self.logged).max(other.applied.saturating_sub(self.applied))
    }
}

/// Completes a sentence whose subject is the node.
impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lag::Snapshot(snapshot) => write!(f, "is receiving a snapshot: {snapshot}"),
            Lag::Behind(1) => f.write_str("is 1 entry behind"),
            Lag::Behind(entries) => {
                write!(f, "is {} behind", agreeing(grouped(*entries), "entry", "entries"))
            }
            Lag::Unverified => f.write_str("has an unverified log"),
            Lag::Unreachable => f.write_str("is unreachable for the leader"),
            Lag::Faulty => f.write_str("has a faulty disk or link"),
            Lag::Starting => f.write_str("has not finished starting"),
        }
    }
}

#[cfg(test)]
mod tests;
