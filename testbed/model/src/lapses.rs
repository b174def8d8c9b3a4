//! The model of a packet that waits at a node whose lease has lapsed, in mode `shared-mac`, where a second node has a copy.
//!
//! ```text
//!   packet ─┬─> this node's queue ── held during the lapse ──> forwarded, if the segment was this node's throughout
//!           └─> the other node ────> forwarded if it owns the segment, otherwise dropped
//! ```
//!
//! `takeover` shows that a deposed node regains its lease only after it has applied the loss. Its worker may learn of a
//! change later still. The other node has no lapses, and the packet arrives during the lapse.

use std::fmt;

use stateright::{Model, Property};

use super::moves::ONCE;
use super::variants::Rule;

const CHANGES_MAX: u8 = 2;

#[derive(Clone, Copy, Debug)]
pub struct Lapses {
    pub without: Option<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The log assigns the segment to this node.
    owns: bool,
    changes: u8,
    was_deposed: bool,
    /// The worker serves the segment.
    serves: bool,
    has_lease: bool,
    has_arrived: bool,
    is_queued: bool,
    forwarded: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Arrive,
    ChangeOwner,
    UpdateWorker,
    Regain,
    Process,
}

impl Model for Lapses {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        [false, true].map(|owns| State { owns, serves: owns, ..State::default() }).into()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.has_lease {
            actions.extend(state.is_queued.then_some(Action::Process));
        } else {
            actions.push(Action::Regain);
            actions.extend((!state.has_arrived).then_some(Action::Arrive));
            actions.extend((state.changes < CHANGES_MAX).then_some(Action::ChangeOwner));
        }
        actions.extend((state.serves != state.owns).then_some(Action::UpdateWorker));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let is_enabled = |rule| self.without != Some(rule);
        let mut state = before.clone();
        match action {
            Action::Arrive => {
                (state.has_arrived, state.is_queued) = (true, true);
                state.forwarded += u8::from(!state.owns);
            }
            Action::ChangeOwner => {
                state.was_deposed |= state.owns;
                state.owns = !state.owns;
                state.changes += 1;
            }
            Action::UpdateWorker => {
                // With a lease, the worker processes its queue first. Without one, it discards it.
                if is_enabled(Rule::OwnerChangeEmptiesQueue) && std::mem::take(&mut state.is_queued) {
                    state.forwarded += u8::from(state.has_lease && state.serves);
                }
                state.serves = state.owns;
            }
            Action::Regain => {
                state.has_lease = true;
                state.is_queued &= !(state.was_deposed && is_enabled(Rule::LossDiscardsQueue));
            }
            Action::Process => {
                state.is_queued = false;
                state.forwarded += u8::from(state.serves);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONCE, |_, state: &State| state.forwarded <= 1),
            Property::sometimes("a lapse only delays the packet", |_, state: &State| {
                state.owns && state.changes == 0 && state.forwarded == 1
            }),
        ]
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Action::Arrive => "the packet arrives at both nodes",
            Action::ChangeOwner => "the segment changes its owner",
            Action::UpdateWorker => "this node's worker learns the owner",
            Action::Regain => "this node regains its lease",
            Action::Process => "this node's worker processes its queue",
        })
    }
}
