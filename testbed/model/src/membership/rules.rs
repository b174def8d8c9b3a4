//! The rules: which acknowledgements form a lease, and which fence grants justify an `Assign`.
//!
//! Each condition that a variant disables is marked with its `Rule`.

use super::super::lease::Age;
use super::super::log::Node;
use super::super::variants::Rule;
use super::Membership;
use super::state::{Entry, LEAVER, NEW_NODE, OWNER, Set, State};

impl Membership {
    fn is_enabled(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// A voter that has not granted a fence acknowledges an owner whose membership entry is at least as new as its own.
    pub fn acknowledges(&self, state: &State, node: Node) -> bool {
        let process = &state.nodes[node];
        let up_to_date = state.nodes[OWNER].entry >= process.entry || !self.is_enabled(Rule::VotersInClaim);
        !process.fence_granted && up_to_date
    }

    /// Returns the age of the owner's lease, which needs a majority in each voter set of the owner's entry.
    pub fn lease(&self, state: &State) -> Age {
        let entry = state.entries[state.nodes[OWNER].entry];
        let since = |set: Set| {
            let counts = |node: Node| set.contains(node) || !self.is_enabled(Rule::VotersAcknowledge);
            let sent = |node: Node| if node == OWNER { Age::NOW } else { state.nodes[node].acknowledged };
            let mut sent: Vec<Age> = (0..super::state::NODES).filter(|&it| counts(it)).map(sent).collect();
            sent.sort_unstable();
            sent.get(set.majority() - 1).copied().unwrap_or(Age::OLD)
        };
        match self.is_enabled(Rule::LeaseFromEachSet) {
            true => since(entry.old).max(since(entry.new)),
            false => since(entry.old),
        }
    }

    /// Returns whether the owner renews its lease. It may store entries committed after its loss before it applies the
    /// loss.
    pub fn renews(&self, state: &State) -> bool {
        let up_to_date = |taken: usize| state.nodes[OWNER].entry > taken + 1;
        !(state.taken.is_some_and(up_to_date) && self.is_enabled(Rule::AppliedBeforeVoters))
    }

    /// Returns whether an `Assign` counted under entry `at`, after the wait, is accepted now, whether it is fresh or
    /// delayed.
    pub fn may_take_over(&self, state: &State, at: usize) -> bool {
        let entry = &state.entries[at];
        let settled = entry.since.is_past_margin() || !self.is_enabled(Rule::VotersSettled);
        let named = at == state.committed() || !self.is_enabled(Rule::VotersNamed);
        let both = if self.is_enabled(Rule::FencesFromEachSet) { entry.sets() } else { [entry.old; 2] };
        settled && named && both.into_iter().all(|set| self.released(state, set))
    }

    fn released(&self, state: &State, set: Set) -> bool {
        let granted = |node: Node| {
            let process = &state.nodes[node];
            node != OWNER && process.fence_granted && process.acknowledged.is_past_margin()
        };
        let counts = |node: Node| match node {
            // The state machine no longer knows this node.
            LEAVER if state.replaced => false,
            NEW_NODE if state.replaced && !self.is_enabled(Rule::FreshId) => granted(node) || granted(LEAVER),
            _ => granted(node),
        };
        let is_queried = |node: &Node| set.contains(*node) || !self.is_enabled(Rule::VotersGrantFence);
        (0..super::state::NODES).filter(is_queried).filter(|&node| counts(node)).count() >= set.majority()
    }

    /// Returns whether `node` takes part. A node that is a voter in no entry is never asked.
    pub fn participates(&self, state: &State, node: Node) -> bool {
        let votes = |entry: &Entry| entry.sets().into_iter().any(|set| set.contains(node));
        let only_voters = self.is_enabled(Rule::VotersAcknowledge) && self.is_enabled(Rule::VotersGrantFence);
        state.entries.iter().any(votes) || !only_voters
    }

    /// Merges equivalent states: entries before the last committed one, and all entries after the takeover, are
    /// irrelevant.
    pub fn normalize(&self, state: &mut State) {
        let void = match state.taken {
            Some(_) => state.entries.len(),
            None if self.is_enabled(Rule::VotersNamed) => state.committed(),
            None => 0,
        };
        state.entries[..void].iter_mut().for_each(|entry| entry.since = Age::OLD);
    }

    /// Returns the final entry of a change whose joint entry is committed.
    pub fn finished(&self, state: &State) -> Option<Entry> {
        let last = state.entries.last()?;
        let committed = state.committed() + 1 == state.entries.len();
        (committed && last.is_joint()).then_some(Entry { old: last.new, new: last.new, since: Age::NOW })
    }
}
