//! Checks the nodes: committed entries are on disk, states are equal at equal indexes, and isolated nodes start no
//! term.

use std::collections::{BTreeMap, VecDeque};

use ipsec::types::Spi;
use raft::state::{NodeId, Outcome, State, Touched};
use raft::store::{Entry, LogId};

use super::{Checker, Invariant};
use crate::profile::scaled;

/// Number of recently deleted IKE SAs whose tombstones are checked on each node.
const DELETED_KEPT: usize = 8;

/// Time for a node to process all messages in flight to it, on the worst network and the slowest disk.
const IN_FLIGHT_MS: u64 = 1_000;

#[derive(Default)]
pub struct NodesState {
    /// The number of disks that hold each entry.
    copies: BTreeMap<LogId, usize>,
    deleted: VecDeque<Spi>,
    /// For each isolated node, the start of its isolation and its term.
    isolated: BTreeMap<NodeId, (u64, u64)>,
}

impl Checker {
    /// Records that `entries` are durable on one more disk.
    pub fn on_flush(&mut self, entries: &[Entry]) {
        entries.iter().for_each(|entry| *self.nodes.copies.entry(entry.id).or_default() += 1);
    }

    /// Checks that a committed entry is on the disks of a majority.
    pub(super) fn check_durable(&mut self, entry: &Entry) {
        let majority = self.current.voters.iter().map(|set| set.len() / 2 + 1).min().unwrap_or(0);
        let copies = self.nodes.copies.remove(&entry.id).unwrap_or(0);
        if copies < majority {
            let what =
                format!("{} is committed, but is on only {copies} of the {majority} disks needed", entry.id);
            self.report(Invariant::Durable, what);
        }
    }

    /// Records the IKE SAs that an entry has deleted.
    pub(super) fn track_deleted(&mut self, outcome: &Outcome) {
        for touched in &outcome.touched {
            if let Touched::Ike(spi) = *touched
                && self.current.state.record(spi).is_none()
            {
                self.nodes.deleted.push_front(spi);
                self.nodes.deleted.truncate(DELETED_KEPT);
            }
        }
    }

    /// Checks a node's current state (I10). Also checks its tombstones (I5), because a digest omits whatever a snapshot
    /// omits.
    pub fn check_state(&mut self, node: NodeId, state: &State) {
        let mut digest = state.digest();
        if self.is_injected(Invariant::I10) {
            digest[0] ^= 1;
        }
        // The digest leaves out which SAs are stale.
        let is_equal = |reference: &State| reference.digest() == digest && reference.stale() == state.stale();
        let closest = self
            .history
            .states_like(state)
            .map(|reference| (is_equal(reference), reference))
            .max_by_key(|it| it.0);
        let Some((is_equal, reference)) = closest.map(|(is_equal, reference)| (is_equal, reference.clone()))
        else {
            return;
        };
        if !is_equal {
            self.report(Invariant::I10, format!("node {node} differs at entry {}", state.applied()));
        }
        let forgotten = |spi: &Spi| reference.tombstone(*spi).is_some() && state.tombstone(*spi).is_none();
        if let Some(spi) = self.nodes.deleted.iter().copied().find(forgotten) {
            self.report(Invariant::I5, format!("node {node} has no tombstone for {spi}"));
        }
    }

    /// Checks that no isolated node starts a term. `terms` lists all running nodes that currently receive nothing.
    pub fn check_isolated_terms(&mut self, terms: impl Iterator<Item = (NodeId, u64)>) {
        let before = std::mem::take(&mut self.nodes.isolated);
        for (node, term) in terms {
            let (since, was) = before.get(&node).copied().unwrap_or((self.now, term));
            if term > was && self.now > since + scaled(IN_FLIGHT_MS) {
                self.report(Invariant::PreVote, format!("node {node} is isolated, but starts term {term}"));
            }
            self.nodes.isolated.insert(node, (since, term));
        }
    }
}
