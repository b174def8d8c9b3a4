//! What nodes have: what is committed on disk, the same state at the same index, and no term of their own making.

use std::collections::{BTreeMap, VecDeque};

use ipsec::types::Spi;
use raft::state::{NodeId, Outcome, State, Touched};
use raft::store::{Entry, LogId};

use super::{Invariant, Judge};
use crate::profile::stretched;

/// The newest ends of IKE SAs that each node is asked about.
const ENDS_KEPT: usize = 8;

/// After so long a node has dealt with all that was on its way to it, on the worst network and the slowest disk.
const DEALT_WITH_MS: u64 = 1_000;

#[derive(Default)]
pub struct Book {
    /// On how many disks an entry is.
    copies: BTreeMap<LogId, usize>,
    ended: VecDeque<Spi>,
    /// Who hears nobody: since when, and in which term.
    deaf: BTreeMap<NodeId, (u64, u64)>,
}

impl Judge {
    /// These are on one more disk, and would survive a loss of power.
    pub fn flushed(&mut self, entries: &[Entry]) {
        entries.iter().for_each(|entry| *self.nodes.copies.entry(entry.id).or_default() += 1);
    }

    /// An entry is committed: then it is on as many disks as make a majority.
    pub(super) fn is_durable(&mut self, entry: &Entry) {
        let majority = self.current.voters.iter().map(|set| set.len() / 2 + 1).min().unwrap_or(0);
        let copies = self.nodes.copies.remove(&entry.id).unwrap_or(0);
        if copies < majority {
            let what = format!("{} is committed, and on {copies} disks of the {majority} needed", entry.id);
            self.object(Invariant::Durable, what);
        }
    }

    /// Takes in which IKE SAs an entry has ended.
    pub(super) fn ends(&mut self, outcome: &Outcome) {
        for touched in &outcome.touched {
            if let Touched::Ike(spi) = *touched
                && self.current.state.record(spi).is_none()
            {
                self.nodes.ended.push_front(spi);
                self.nodes.ended.truncate(ENDS_KEPT);
            }
        }
    }

    /// A node's state as it is now (I10). A digest is made as a snapshot is, and would forget what that forgets (I5).
    pub fn compare(&mut self, node: NodeId, state: &State) {
        let mut digest = state.digest();
        if self.is_planted(Invariant::I10) {
            digest[0] ^= 1;
        }
        // The digest leaves out which SAs are stale.
        let is_equal = |ours: &State| ours.digest() == digest && ours.stale() == state.stale();
        let closest =
            self.history.states_like(state).map(|ours| (is_equal(ours), ours)).max_by_key(|it| it.0);
        let Some((is_equal, ours)) = closest.map(|(is_equal, ours)| (is_equal, ours.clone())) else { return };
        if !is_equal {
            self.object(Invariant::I10, format!("node {node} differs at entry {}", state.applied()));
        }
        let forgotten = |spi: &Spi| ours.farewell(*spi).is_some() && state.farewell(*spi).is_none();
        if let Some(spi) = self.nodes.ended.iter().copied().find(forgotten) {
            self.object(Invariant::I5, format!("node {node} does not know that {spi} has ended"));
        }
    }

    /// All nodes that run and hear nobody now, with their terms.
    pub fn are_deaf(&mut self, terms: impl Iterator<Item = (NodeId, u64)>) {
        let before = std::mem::take(&mut self.nodes.deaf);
        for (node, term) in terms {
            let (since, was) = before.get(&node).copied().unwrap_or((self.now, term));
            if term > was && self.now > since + stretched(DEALT_WITH_MS) {
                self.object(Invariant::PreVote, format!("node {node} hears nobody, and begins term {term}"));
            }
            self.nodes.deaf.insert(node, (since, term));
        }
    }
}
