//! The steps of the restore model, and their text in a trace.

use std::fmt;

use super::super::log::Node;
use super::Bounds;
use super::state::Era;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    Propose(Node),
    Replicate { leader: Node, to: Node },
    Join { leader: Node, node: Node },
    Campaign(Node),
    Found(Node, Era),
    Grant { voter: Node, candidate: Node },
    GrantLate(Node),
    LearnVote { node: Node, from: Node },
    Copy(Node),
    Restore { node: Node, reboot: bool },
    Reboot(Node),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Action::Propose(node) => write!(f, "leader {node} appends a grant"),
            Action::Replicate { leader, to } => {
                write!(f, "node {to} acknowledges the log of leader {leader}")
            }
            Action::Join { leader, node } => write!(f, "node {node} joins the era of leader {leader}"),
            Action::Campaign(node) => write!(f, "node {node} campaigns in the next term"),
            Action::Found(node, era) => write!(f, "node {node} campaigns in the new era {era}"),
            Action::Grant { voter, candidate } => write!(f, "node {voter} elects node {candidate}"),
            Action::GrantLate(node) => {
                write!(f, "node {node} grants a founding vote request that arrives late")
            }
            Action::LearnVote { node, from } => {
                write!(f, "node {node} learns the higher vote of node {from}")
            }
            Action::Copy(node) => write!(f, "the disk of node {node} is copied"),
            Action::Restore { node, reboot: false } => {
                write!(f, "node {node} is restored and keeps its mark")
            }
            Action::Restore { node, reboot: true } => write!(f, "node {node} is restored and reboots"),
            Action::Reboot(node) => write!(f, "node {node} reboots"),
        }
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bounds { entries, elections, eras, faults, copies } = *self;
        write!(
            f,
            "3 voters; grants {entries}, elections {elections}, new eras {eras}, restores and reboots {faults}, \
             later copies {copies}"
        )
    }
}
