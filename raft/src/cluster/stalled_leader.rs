//! Ignores a leader whose heartbeats arrive but whose entries do not, while it cannot commit without them (I16).
//!
//! ```text
//!   heartbeats, no entries, no commit ── `lag_max` ──> its heartbeats and vote requests are refused ──> the others elect
//! ```
//!
//! The probes usually replace such a leader earlier. A node sends none until its start is committed, though, so with a wrong
//! MTU on the leader, a majority that is starting would follow it forever. Refusing a request is always safe in Raft.

use std::sync::Weak;

use crate::cluster::Inner;
use crate::state::NodeId;
use crate::store::{LogId, Vote};

/// A leader is ignored for this many times the wait. That covers the start of a new era by a node of low rank.
const IGNORED_WAITS: u32 = 4;

/// The pings of an idle connection add up to this only after many seconds.
const PROGRESS_BYTES: u64 = 1_024;

/// What a follower knows at one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Observation {
    /// The sender of the appends since the last check, and its last entry.
    leader: Option<(Vote, Option<LogId>)>,
    /// The leader has neither committed an entry nor searched for the end of this node's log, and this node's disk is idle.
    is_quiet: bool,
    last: Option<LogId>,
    received_bytes: u64,
}

#[derive(Debug, Default)]
struct Watch {
    /// The leader for whose entries this node waits, the end of its own log, and the bytes that it has received.
    waiting: Option<(Vote, Option<LogId>, u64)>,
    checks: u32,
}

/// Runs until the node is closed.
pub async fn run(node: Weak<Inner>) {
    let Some(timing) = node.upgrade().map(|node| node.timing) else { return };
    let limit = timing.lag_max().div_duration_f32(timing.idle_check()) as u32;
    let mut watch = Watch::default();
    loop {
        crate::timing::next_tick(timing.idle_check()).await;
        let Some(node) = node.upgrade() else { return };
        let appends = node.raft.take_appends();
        let seen = Observation {
            leader: appends.map(|it| (it.leader, it.last)),
            is_quiet: appends.is_none_or(|it| !it.has_changed) && node.raft.writes.waiting().is_none(),
            last: node.raft.continuity().last(),
            received_bytes: node.received_bytes(),
        };
        let ignored = watch.check(seen, limit);
        if let Some(leader) = ignored.filter(|_| watch.checks == limit) {
            tracing::warn!(%leader, "the leader cannot commit, and its entries do not arrive: ignoring it");
        }
        node.raft.ignore_leader(ignored);
    }
}

impl Watch {
    /// Returns the node to ignore. `limit` is the length of the wait, in checks.
    fn check(&mut self, seen: Observation, limit: u32) -> Option<NodeId> {
        let received = seen.received_bytes / PROGRESS_BYTES;
        if let Some((leader, last, _)) = self.waiting.filter(|_| self.checks >= limit) {
            self.checks += 1;
            let is_same = seen.last == last && seen.leader.is_none_or(|(vote, _)| vote == leader);
            if is_same && self.checks < limit * (1 + IGNORED_WAITS) {
                return Some(NodeId(leader.node));
            }
            *self = Watch::default();
        }
        // Raft's own timeout replaces a silent leader.
        let (leader, leader_last) = seen.leader?;
        let waiting = (seen.is_quiet && leader_last > seen.last).then_some((leader, seen.last, received));
        self.checks = if waiting.is_some() && waiting == self.waiting { self.checks + 1 } else { 0 };
        self.waiting = waiting;
        (self.checks >= limit).then_some(NodeId(leader.node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_ignored_only_while_nothing_advances_and_not_for_long() {
        const LIMIT: u32 = 5;
        fn entry(index: u64) -> Option<LogId> {
            Some(LogId { term: 1, node: 1, index })
        }
        fn leader(node: u64) -> Option<(Vote, Option<LogId>)> {
            Some((Vote { term: node, node, committed: true }, entry(99)))
        }
        type Change = fn(&mut Observation, u64);
        // The number of checks, among 28, at which the leader is ignored.
        let cases: [(&str, Change, u32); 9] = [
            ("nothing arrives", |_, _| {}, IGNORED_WAITS * LIMIT),
            (
                "it falls silent later",
                |it, at| it.leader = it.leader.filter(|_| at < 8),
                IGNORED_WAITS * LIMIT,
            ),
            ("it falls silent at once", |it, at| it.leader = it.leader.filter(|_| at < 2), 0),
            ("the log is complete", |it, _| it.last = entry(99), 0),
            ("a commit or a slow disk", |it, at| it.is_quiet = at % 4 != 0, 0),
            ("a slow link", |it, at| it.received_bytes = at * 300, 0),
            ("a catch-up", |it, at| it.last = entry(at / 4), 0),
            ("the entries arrive late", |it, at| it.last = entry(if at < 8 { 7 } else { 99 }), 3),
            ("another leader", |it, at| it.leader = leader(at.max(7)), 3),
        ];
        for (what, change, expected) in cases {
            let mut watch = Watch::default();
            let is_ignored = |at: &u64| {
                let mut seen =
                    Observation { leader: leader(1), is_quiet: true, last: entry(7), received_bytes: 0 };
                change(&mut seen, *at);
                watch.check(seen, LIMIT).is_some()
            };
            assert_eq!((0..28).filter(is_ignored).count(), expected as usize, "{what}");
        }
    }
}
