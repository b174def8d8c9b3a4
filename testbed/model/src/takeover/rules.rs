//! The rules: when a voter acknowledges, which fence grants justify an `Assign`, and which commands a node may apply
//! late.
//!
//! Each condition that a variant disables is marked with its `Rule`.

use super::super::lease::Age;
use super::super::log::{NODES, Node};
use super::super::variants::Rule;
use super::Takeover;
use super::state::{Command, FenceGrant, FenceTarget, Members, OWNER, State, VOTERS};

impl Takeover {
    pub fn is_enabled(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Evaluates the four conditions under which a voter acknowledges a probe.
    pub fn acknowledges(&self, state: &State, voter: Node) -> bool {
        let (process, owner) = (&state.nodes[voter], &state.nodes[OWNER]);
        let seen = state.log.seen_by(voter);
        let own_start_committed =
            seen.running[voter] == process.incarnation || !self.is_enabled(Rule::CommittedFirst);
        let runs = seen.running[OWNER] == owner.incarnation;
        let up_to_date = state.log.is_up_to_date(OWNER, voter, |command| matches!(command, Command::Take(_)));
        let fenced = process.fence.is_some_and(|target| target.incarnation == owner.incarnation);
        own_start_committed && runs && (up_to_date || !self.is_enabled(Rule::OwnerAppliedLosses)) && !fenced
    }

    /// Returns whether apply accepts an `Assign` based on this fence grant, and the leader has waited long enough.
    pub fn is_usable(&self, fence: &FenceGrant, node: Node, members: &Members) -> bool {
        let FenceGrant { by, target, ago } = fence;
        (*by == members.running[node] || !self.is_enabled(Rule::GranterNamed))
            && (target.incarnation == members.running[OWNER] || !self.is_enabled(Rule::OwnerNamed))
            && (target.generation == members.fence_generation || !self.is_enabled(Rule::GenerationNamed))
            && (ago.is_past_margin() || !self.is_enabled(Rule::LeaderWaits))
    }

    /// Returns whether the fence grant can never be used again, because it names an outdated incarnation or generation.
    pub fn is_obsolete(&self, fence: &FenceGrant, node: Node, members: &Members) -> bool {
        (fence.by < members.running[node] && self.is_enabled(Rule::GranterNamed))
            || (fence.target.incarnation < members.running[OWNER] && self.is_enabled(Rule::OwnerNamed))
            || (fence.target.generation < members.fence_generation && self.is_enabled(Rule::GenerationNamed))
    }

    pub fn may_take_over(&self, state: &State, members: &Members) -> bool {
        let fenced = |node: Node| {
            let process = &state.nodes[node];
            let leads = process.leads || self.is_enabled(Rule::LeaseFromMajority);
            leads && process.fence_grants.iter().any(|fence| self.is_usable(fence, node, members))
        };
        let queried = if self.is_enabled(Rule::OwnFenceIgnored) { VOTERS[0]..NODES } else { OWNER..NODES };
        let count = queried.filter(|&node| fenced(node)).count();
        // If the leader alone grants leases, its own fence grant is enough.
        let enough = if self.is_enabled(Rule::LeaseFromMajority) { NODES / 2 + 1 } else { 1 };
        count >= enough
    }

    /// Returns whether the process named in the log has exited, which leaders detect by refused connections.
    pub fn has_exited(&self, state: &State, members: &Members) -> bool {
        let owner = &state.nodes[OWNER];
        let ended = !owner.up || owner.incarnation > members.running[OWNER];
        ended || (owner.incarnation > 1 && !self.is_enabled(Rule::ExitNamesIncarnation))
    }

    /// Applies the deterministic steps, then normalizes the state.
    pub fn settle(&self, mut state: State) -> State {
        let members = state.log.committed();
        for node in 0..NODES {
            self.apply_until_loss(&mut state, node);
            let seen = state.log.seen_by(node);
            let process = &mut state.nodes[node];
            let ended = |target: &FenceTarget| {
                target.generation < seen.fence_generation || target.incarnation < seen.running[OWNER]
            };
            process.fence = process.fence.filter(|target| !ended(target));
            let useless = |age: &Age| age.is_past_margin() && self.is_enabled(Rule::LeaseFromSending);
            process.answer = process.answer.filter(|age| !useless(age));
            process.fence_grants.retain(|fence| !self.is_obsolete(fence, node, &members));
            process.fence_grants.sort();
        }
        state.log.fold();
        for (segment, grant) in members.segments.iter().enumerate() {
            let served = state.serves(segment);
            state.closed[segment] =
                Some(state.closed[segment]).filter(|epoch| served == Some(*epoch)).unwrap_or(0);
            let offered = grant.owned && grant.epoch == state.offered[segment];
            state.offered[segment] = if offered { grant.epoch } else { 0 };
        }
        state.elected = state.elected.filter(|_| state.holds_lease());
        if self.named { state } else { state.canonical() }
    }

    /// Applies the commands that only extend what the node may do; it may apply losses arbitrarily late. A node that is
    /// down, or whose incarnation is not committed yet, does nothing that depends on its log.
    pub fn apply_until_loss(&self, state: &mut State, node: Node) {
        let waits = state.log.committed().running[node] != state.nodes[node].incarnation;
        if !state.nodes[node].up || (waits && self.is_enabled(Rule::CommittedFirst)) {
            state.log.catch_up(node);
        }
        while let Some(command) = state.log.next(node) {
            let loses = match *command {
                Command::Take(segment) => node != OWNER || state.serves(segment).is_some(),
                Command::Move(segment) => node == OWNER && state.serves(segment).is_some(),
                _ => false,
            };
            if loses {
                break;
            }
            state.log.apply_next(node);
        }
    }
}
