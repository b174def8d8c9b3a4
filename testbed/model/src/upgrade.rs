//! The model of a change of the first block's size: two replicas compute the blocks of one Child SA by themselves.
//!
//! Each replica applies the log at its own pace, and carries out an assignment's renewal only when it reads the record
//! (`raft_state::stored`). A replica that gets the other program replays the log. An owner sends its whole block.

use std::fmt;

use stateright::{Model, Property};

use super::log::Node;
use super::numbers::NUMBERS_ONCE;
use super::variants::Rule;

const ENTRIES_MAX: usize = 4;

#[derive(Clone, Copy, Debug)]
pub struct Upgrade {
    pub without: Option<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    has_new_program: bool,
    applied: usize,
    /// The number of entries whose renewals are included in `granted`.
    renewed: usize,
    granted: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The owner that each entry assigns, or `None` for the new cluster version.
    log: Vec<Option<Node>>,
    replicas: [Replica; 2],
    /// For each entry, the bits of the numbers that its owner has sent.
    sent: [u16; ENTRIES_MAX],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Commit(Option<Node>),
    Install(Node),
    Apply(Node),
    Read(Node),
}

impl Upgrade {
    /// Returns the size that `replica` computes now for the entry at `index`.
    fn size(&self, log: &[Option<Node>], replica: &Replica, index: usize) -> u8 {
        let is_large = match self.without {
            Some(Rule::SizeByVersion) => replica.has_new_program,
            Some(Rule::SizeFromEntry) => log[..replica.applied].contains(&None),
            _ => log[..index].contains(&None),
        };
        1 + u8::from(is_large)
    }
}

impl Model for Upgrade {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let (has_room, is_old) = (state.log.len() < ENTRIES_MAX, !state.log.contains(&None));
        let is_supported = state.replicas.iter().all(|it| it.has_new_program);
        actions.extend((has_room && is_old && is_supported).then_some(Action::Commit(None)));
        for (node, replica) in state.replicas.iter().enumerate() {
            actions.extend(has_room.then_some(Action::Commit(Some(node))));
            actions.extend(is_old.then_some(Action::Install(node)));
            actions.extend((replica.applied < state.log.len()).then_some(Action::Apply(node)));
            actions.extend((replica.renewed < replica.applied).then_some(Action::Read(node)));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let State { mut log, mut replicas, mut sent } = before.clone();
        match action {
            Action::Commit(entry) => log.push(entry),
            Action::Install(node) => {
                replicas[node] =
                    Replica { has_new_program: !replicas[node].has_new_program, ..Replica::default() };
            }
            Action::Apply(node) => replicas[node].applied += 1,
            Action::Read(node) => {
                let replica = &mut replicas[node];
                for index in (replica.renewed..replica.applied).filter(|&index| log[index].is_some()) {
                    let size = self.size(&log, replica, index);
                    // A later process does not use the grant of an earlier one; see `ownership`.
                    if log[index] == Some(node) && sent[index] == 0 {
                        sent[index] = ((1 << size) - 1) << replica.granted;
                    }
                    replica.granted += size;
                }
                replica.renewed = replica.applied;
            }
        }
        Some(State { log, replicas, sent })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NUMBERS_ONCE, |_, state: &State| {
                state.sent.iter().sum::<u16>() == state.sent.iter().fold(0, |all, block| all | block)
            }),
            Property::sometimes("blocks of both sizes are used", |_, state: &State| {
                [1, 2].iter().all(|size| state.sent.iter().any(|block| block.count_ones() == *size))
            }),
        ]
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Commit(Some(node)) => write!(f, "the segment is assigned to node {node}"),
            Action::Commit(None) => write!(f, "the new cluster version is committed"),
            Action::Install(node) => write!(f, "node {node} restarts with the other program"),
            Action::Apply(node) => write!(f, "node {node} applies the next entry"),
            Action::Read(node) => write!(f, "node {node} reads the record, and sends from its own blocks"),
        }
    }
}
