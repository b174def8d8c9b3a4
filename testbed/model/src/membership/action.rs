//! The model's actions and their descriptions in a counterexample.

use std::fmt;

use super::super::log::Node;
use super::Bounds;
use super::state::Change;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    Tick,
    Acknowledge(Node),
    GrantFence(Node),
    BeginChange(Change),
    FinishChange,
    Store(Node),
    TakeOver(usize),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: Node| ["the owner", "voter 1", "voter 2", "the new node"][node];
        match *self {
            Action::Tick => write!(f, "time passes"),
            Action::Acknowledge(node) => write!(f, "{} acknowledges a probe of the owner", name(node)),
            Action::GrantFence(node) => write!(f, "{} grants a fence against the owner", name(node)),
            Action::BeginChange(Change::Join) => write!(f, "a change begins: add the new node as a voter"),
            Action::BeginChange(Change::Leave) => write!(f, "a change begins: remove voter 2"),
            Action::BeginChange(Change::Swap) => {
                write!(f, "a change begins: add the new node as a voter, remove voter 2")
            }
            Action::BeginChange(Change::Replace) => {
                write!(f, "a change begins: the new node replaces voter 2 under its name")
            }
            Action::BeginChange(Change::Demote) => write!(f, "a change begins: demote the owner"),
            Action::FinishChange => {
                write!(f, "the joint configuration is committed: only the new voters remain")
            }
            Action::Store(node) => write!(f, "{} adopts the next membership entry", name(node)),
            Action::TakeOver(entry) => {
                write!(f, "commit: the segment is taken over, with fence grants counted under entry {entry}")
            }
        }
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bounds { changes } = *self;
        let plural = if changes == 1 { "" } else { "s" };
        write!(f, "3 voters, 1 new node, {changes} voter change{plural}")
    }
}
