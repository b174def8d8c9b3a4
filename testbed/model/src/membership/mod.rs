//! The model of leases during voter changes: joins, leaves, and a node that returns under a new ID.
//!
//! ```text
//!   entry 0     entry 1          entry 2          in the log; each node uses the last one that it has, committed or not
//!   {0 1 2} ──> {0 1 2}{0 1 3} ─> {0 1 3}
//!      │              └ a majority of each        the next entry is written when this one is committed
//!      └ the owner may still be here: its lease rests on 0 and 2, while others count fence grants from 1 and 3
//! ```
//!
//! `takeover` has three fixed voters. Here they change, and its other aspects (restarts, unfencing, epochs) are
//! omitted. The model follows one node that owns a segment and delays applying its loss for as long as possible, which
//! is the worst case. For the same reason no voter has applied the loss: refusing a lagging owner would only help.
//!
//! Acknowledgements are instantaneous, because a late one only shortens the lease. Any node may consider itself leader
//! and count fence grants under any existing entry, however old, and its `Assign` may be committed at any later time.
//!
//! Raft itself is not modelled, only its guarantee: a membership entry is committed by majorities of its own sets
//! before the next is written. An entry that only a deposed leader has is older than those that others wrote since,
//! regardless of its index: `raft::state::VotersAt` orders them as Raft does.

mod action;
mod rules;
mod state;

use stateright::{Model, Property};

use self::action::Action;
use self::state::{Change, Entry, NODES, OWNER, Process, Set, State};
use super::lease::Age;
use super::takeover::SILENT;
use super::variants::Rule;

/// The bounds of the exploration.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Number of voter changes.
    pub changes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct Membership {
    pub without: Option<Rule>,
    pub bounds: Bounds,
}

impl Membership {
    fn changes(&self, state: &State, actions: &mut Vec<Action>) {
        let Some(last) = state.entries.last() else { return };
        if self.finished(state).is_some() {
            actions.push(Action::FinishChange);
        }
        let committed = state.committed() + 1 == state.entries.len();
        if last.is_joint() || !committed || state.entries.len() > 2 * self.bounds.changes {
            return;
        }
        let effective = Change::ALL.into_iter().filter(|change| change.apply_to(last.old) != last.old);
        actions.extend(effective.map(Action::BeginChange));
    }
}

impl Model for Membership {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let process = Process { entry: 0, acknowledged: Age::OLD, fence_granted: false };
        let voters = Set(0b0111);
        vec![State {
            entries: vec![Entry { old: voters, new: voters, since: Age::OLD }],
            nodes: [process; NODES],
            lease: Age::OLD,
            replaced: false,
            taken: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.push(Action::Tick);
        self.changes(state, actions);
        for (node, process) in state.nodes.iter().enumerate() {
            if process.entry + 1 < state.entries.len() {
                actions.push(Action::Store(node));
            }
            if node == OWNER || !self.participates(state, node) {
                continue;
            }
            if self.acknowledges(state, node) {
                actions.push(Action::Acknowledge(node));
            }
            if !process.fence_granted && state.taken.is_none() {
                actions.push(Action::GrantFence(node));
            }
        }
        if state.taken.is_none() {
            let entries = 0..state.entries.len();
            actions.extend(entries.filter(|&entry| self.may_take_over(state, entry)).map(Action::TakeOver));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => state.tick(),
            Action::Acknowledge(node) => state.nodes[node].acknowledged = Age::NOW,
            Action::GrantFence(node) => state.nodes[node].fence_granted = true,
            Action::BeginChange(change) => {
                let old = state.entries.last()?.new;
                state.entries.push(Entry { old, new: change.apply_to(old), since: Age::NOW });
                state.replaced |= change == Change::Replace;
            }
            Action::FinishChange => state.entries.push(self.finished(last)?),
            Action::Store(node) => state.nodes[node].entry += 1,
            Action::TakeOver(_) => state.taken = Some(state.committed()),
        }
        if self.renews(&state) {
            state.lease = state.lease.min(self.lease(&state));
        }
        self.normalize(&mut state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(SILENT, |_, state: &State| {
                state.taken.is_none() || !state.lease.is_within_lease()
            }),
            Property::sometimes("an owner keeps its lease under the new voters alone", |_, state: &State| {
                state.nodes[OWNER].entry == 2 && state.lease == Age::NOW && state.entries[2].since == Age::OLD
            }),
            Property::sometimes("a segment is taken over during a voter change", |_, state: &State| {
                state.taken == Some(1)
            }),
            Property::sometimes(
                "a segment is taken over with fence grants from new voters",
                |_, state: &State| state.taken == Some(2) && state.nodes[state::NEW_NODE].fence_granted,
            ),
        ]
    }
}
