//! The model of leases and takeovers: when a segment may be taken from an unresponsive owner.
//!
//! ```text
//!   node 0, the owner                  nodes 1 and 2, the voters             any would-be leader
//!   probe, sent at t ───────────────>  acknowledge, unless fenced
//!   writes until t + LEASE  <────────
//!                                      grant a fence <─────────────────────  suspects the owner
//!                                      age of the last acknowledgement ───>  waits until LEASE + MARGIN after that
//!   stops writing                                                            commits Assign (here: `Take`)
//!                                                                            at once if the owner's process has exited
//! ```
//!
//! The model follows one node and two of its segments. What other nodes do with a segment between two of its epochs is
//! omitted: a node that is given a segment is assumed to write at the moment of the commit, which is the worst case. By
//! symmetry, the results for this node hold for every node. Records and sequence numbers do not matter here, and leases
//! do not matter to them (`ownership`), so splitting the two models loses nothing.
//!
//! Messages are lost, delayed and duplicated: an acknowledgement stays in flight after it is received; a probe may be
//! late, which only shortens the lease; a fence grant is known to every would-be leader forever, as if each had
//! requested it; a fence request carries whatever state its sender had applied, however old. A partition is the loss of
//! all of them.

mod action;
mod rules;
mod state;

use stateright::{Model, Property};

use self::action::Action;
use self::state::{Command, FenceTarget, Grant, Members, OWNER, Process, SEGMENTS, State, VOTERS};
use super::lease::Age;
use super::log::{Log, NODES, Node};
use super::variants::Rule;

pub const SILENT: &str = "I6  no older owner may write once a newer one is committed";
pub const NOT_SILENCED: &str = "an unfenced owner that reaches a majority holds its lease";

/// The bounds of the exploration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bounds {
    pub epochs: u8,
    pub restarts: u8,
    pub unfences: u8,
    pub moves: bool,
    pub elections: u8,
    /// The owner may pause between the check of its lease and the write.
    pub pauses: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Takeover {
    pub without: Option<Rule>,
    pub bounds: Bounds,
    /// Disables symmetry reduction, so that a counterexample can be printed.
    pub named: bool,
}

impl Takeover {
    fn commits(&self, state: &State, members: &Members, commits: &mut Vec<Command>) {
        for (segment, grant) in members.segments.iter().enumerate() {
            if grant.epoch >= self.bounds.epochs {
                continue;
            }
            match grant.owned {
                true if self.may_take_over(state, members) || self.has_exited(state, members) => {
                    commits.push(Command::Take(segment))
                }
                true => {}
                false => commits.push(Command::Give(segment)),
            }
            if state.offered[segment] != 0 {
                commits.push(Command::Move(segment));
            }
        }
        if members.fence_generation < self.bounds.unfences {
            commits.push(Command::Unfence);
        }
        for (node, process) in state.nodes.iter().enumerate() {
            let fresh = members.running[node] + 1..=process.incarnation;
            commits.extend(fresh.map(|incarnation| Command::Incarnate(node, incarnation)));
        }
    }

    fn voter_actions(&self, state: &State, voter: Node, actions: &mut Vec<Action>) {
        let (process, owner) = (&state.nodes[voter], &state.nodes[OWNER]);
        if process.up && owner.up && self.acknowledges(state, voter) {
            let grants = process.leads || self.is_enabled(Rule::LeaseFromMajority);
            actions.push(if grants { Action::Acknowledge(voter) } else { Action::Refuse(voter) });
        }
        if process.answer.is_some() && owner.up {
            actions.push(Action::Receive(voter));
        }
        if process.up && !process.leads && state.elections < self.bounds.elections {
            actions.push(Action::Elect(voter));
        }
        if process.leads && state.elections > 0 {
            actions.push(Action::StepDown(voter));
        }
    }

    /// Adds fence requests from leaders that have applied at least as much as this node, which refuses all others.
    fn fence_actions(&self, state: &State, node: Node, members: &Members, actions: &mut Vec<Action>) {
        let (process, seen) = (&state.nodes[node], state.log.seen_by(node));
        if !process.up || (node == OWNER && self.is_enabled(Rule::OwnFenceIgnored)) {
            return;
        }
        for generation in seen.fence_generation..=members.fence_generation {
            for incarnation in seen.running[OWNER]..=members.running[OWNER] {
                let target = FenceTarget { incarnation, generation };
                let newer = process.fence.is_none_or(|before| before < target);
                if newer || (!self.is_enabled(Rule::NewestFenceStays) && process.fence != Some(target)) {
                    actions.push(Action::GrantFence(node, target));
                }
            }
        }
    }

    fn owner_actions(&self, state: &State, actions: &mut Vec<Action>) {
        for segment in 0..SEGMENTS {
            let Some(epoch) = state.serves(segment) else { continue };
            let closed = state.closed[segment] == epoch;
            if closed && !self.is_enabled(Rule::ClosedStaysClosed) {
                actions.push(Action::Reopen(segment));
            }
            if !closed && self.bounds.moves {
                actions.push(Action::Close(segment));
            }
        }
        if self.bounds.pauses && state.checked.is_some() {
            actions.push(Action::Write);
        } else if self.bounds.pauses && state.writes(0).is_some() {
            actions.push(Action::Check(0));
        }
    }
}

impl Model for Takeover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let process = Process {
            up: true,
            incarnation: 1,
            fence: None,
            acknowledged: Age::OLD,
            answer: None,
            lease_from: Age::OLD,
            answered: Age::OLD,
            leads: false,
            fence_grants: Vec::new(),
        };
        let leader = Process { leads: self.bounds.elections > 0, ..process.clone() };
        let segments = [Grant { epoch: 1, owned: true }; SEGMENTS];
        vec![State {
            log: Log::new(Members { segments, running: [1; NODES], fence_generation: 0 }),
            nodes: [process.clone(), leader, process],
            closed: [0; SEGMENTS],
            offered: [0; SEGMENTS],
            elections: 0,
            elected: None,
            checked: None,
            sent_late: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let members = state.log.committed();
        let mut commits = Vec::new();
        self.commits(state, &members, &mut commits);
        actions.push(Action::Tick);
        actions.extend(commits.into_iter().map(Action::Commit));
        VOTERS.into_iter().for_each(|voter| self.voter_actions(state, voter, actions));
        self.owner_actions(state, actions);
        for (node, process) in state.nodes.iter().enumerate() {
            self.fence_actions(state, node, &members, actions);
            if !process.up {
                actions.push(Action::Start(node));
                continue;
            }
            if state.log.next(node).is_some() {
                actions.push(Action::Apply(node));
            }
            if state.restarts() < self.bounds.restarts {
                actions.push(Action::Crash(node));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => state.tick(),
            Action::Acknowledge(voter) => {
                state.nodes[voter].acknowledged = Age::NOW;
                state.nodes[voter].answer = Some(Age::NOW);
            }
            Action::Refuse(voter) => state.nodes[voter].answered = Age::NOW,
            Action::Receive(voter) => {
                let process = &mut state.nodes[voter];
                let sent = process.answer?;
                let from = if self.is_enabled(Rule::LeaseFromSending) { sent } else { Age::NOW };
                process.lease_from = process.lease_from.min(from);
                process.answered = process.answered.min(sent);
            }
            Action::GrantFence(node, target) => state.nodes[node].grant_fence(target, node == OWNER),
            Action::Commit(command) => state.log.commit(command),
            Action::Apply(node) => {
                state.log.apply_next(node);
                if !self.is_enabled(Rule::FenceOutlivesAssign) {
                    state.nodes[node].fence = None;
                }
            }
            Action::Crash(node) => state.crash(node),
            Action::Start(node) => {
                let process = &mut state.nodes[node];
                process.up = true;
                process.incarnation += 1;
                process.acknowledged =
                    if self.is_enabled(Rule::UptimeBoundsAckAge) { Age::NOW } else { Age::OLD };
                state.log.replay(node);
            }
            Action::Close(segment) => {
                let epoch = state.serves(segment)?;
                (state.closed[segment], state.offered[segment]) = (epoch, epoch);
            }
            Action::Reopen(segment) => state.closed[segment] = 0,
            Action::Elect(voter) => {
                state.nodes[voter].leads = true;
                state.elections += 1;
                state.elected = Some(Age::NOW);
            }
            Action::StepDown(voter) => state.nodes[voter].leads = false,
            Action::Check(segment) => state.checked = state.writes(segment).map(|epoch| (segment, epoch)),
            Action::Write => {
                let (segment, epoch) = state.checked.take()?;
                state.sent_late |= epoch < state.log.committed().segments[segment].epoch;
            }
        }
        let state = self.settle(state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(SILENT, |_, state: &State| state.writes_only_in_current_epochs()),
            Property::sometimes("a running owner loses a segment to another", |_, state: &State| {
                let members = state.log.committed();
                state.nodes[OWNER].up && members.running[OWNER] == 1 && !members.segments[0].owned
            }),
        ];
        if self.bounds.unfences > 0 {
            properties
                .push(Property::sometimes("an unfenced owner continues in its epoch", |_, state: &State| {
                    state.log.committed().fence_generation > 0 && state.writes(0) == Some(1)
                }));
        }
        if self.bounds.unfences > 0 && self.bounds.epochs > 2 {
            properties.push(Property::sometimes(
                "a segment that was taken over returns to the same process",
                |_, state: &State| state.nodes[OWNER].incarnation == 1 && state.writes(0) == Some(3),
            ));
        }
        if self.bounds.restarts > 0 {
            properties
                .push(Property::sometimes("a restarted node regains its segment", |_, state: &State| {
                    state.nodes[OWNER].incarnation > 1 && state.writes(0).is_some()
                }));
        }
        if self.bounds.elections > 0 {
            properties.push(Property::always(NOT_SILENCED, |_, state: &State| {
                let answered = VOTERS.iter().any(|&voter| state.nodes[voter].answered.is_within_lease());
                let fenced = state.nodes.iter().any(|process| !process.fence_grants.is_empty());
                !answered || fenced || state.holds_lease()
            }));
            properties.push(Property::sometimes(
                "an owner keeps its lease through an election",
                |_, state: &State| state.elected == Some(Age::OLD) && state.holds_lease(),
            ));
        }
        if self.bounds.pauses {
            properties.push(Property::sometimes(
                "a write is sent late, after a pause that follows its check",
                |_, state: &State| state.sent_late,
            ));
        }
        properties
    }
}
