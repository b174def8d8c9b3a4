//! The model's actions and their descriptions in a counterexample.

use std::fmt;

use super::super::log::Node;
use super::Bounds;
use super::state::Assign;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    Arrive(Node),
    ArriveAtAll,
    Start { from: Node, to: Node },
    Track(Node),
    Open(Node),
    Close(Node),
    DeliverState(Node),
    Abort(Node),
    Discard(Node),
    Commit(Assign),
    TakeOver(Node),
    Apply(Node),
    Crash(Node),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Action::Arrive(node) => write!(f, "the packet arrives at node {node}"),
            Action::ArriveAtAll => write!(f, "the packet arrives at all nodes"),
            Action::Start { from, to } => write!(f, "node {from} starts to move the segment to node {to}"),
            Action::Track(node) => write!(f, "node {node} starts to record the packets that it forwards"),
            Action::Open(node) => write!(f, "the target of node {node} opens, and holds arriving packets"),
            Action::Close(node) => write!(f, "node {node} closes"),
            Action::DeliverState(node) => write!(f, "the replay state from node {node} arrives"),
            Action::Abort(node) => write!(f, "node {node} aborts the move"),
            Action::Discard(node) => write!(f, "node {node} discards held packets and received state"),
            Action::Commit(Assign { to, expected }) => {
                write!(f, "commit: the segment to node {to}, epoch {}", expected + 1)
            }
            Action::TakeOver(node) => write!(f, "commit: node {node} takes over from an unresponsive owner"),
            Action::Apply(node) => write!(f, "node {node} applies the next command"),
            Action::Crash(node) => write!(f, "node {node} crashes"),
        }
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bounds { epochs, crashes, broadcast } = *self;
        let arrival = if broadcast { "once, at all nodes" } else { "repeatedly, at any node" };
        write!(f, "{epochs} epochs, crashes {crashes}, a packet that arrives {arrival}")
    }
}
