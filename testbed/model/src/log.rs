//! An abstraction of the replicated log: one committed sequence, which every node applies at its own pace.
//!
//! ```text
//!   base ── command ── command ── command          committed by a majority, in this order, permanently
//!                 ^ node 1      ^ nodes 0 and 2    each node sees the prefix that it has applied
//! ```
//!
//! Raft itself is not modelled, only this guarantee. The model includes what Raft does not guarantee: a node may lag by
//! any number of commands, and a proposal may be lost, delayed, duplicated, or come from a long-deposed leader. Such
//! proposals are not stored. Apply validates a proposal by the guards that it carries, so a late copy that is accepted
//! could equally have been proposed at that moment. The models therefore commit a command whenever its guards hold,
//! regardless of which node considers itself leader. A weaker guard lets more commands commit, which is how the
//! variants work.
//!
//! Refused commands change nothing and are omitted. Commands that all nodes have applied are folded into `base`, so
//! runs that differ only in their past reach the same state.

use std::fmt::Debug;
use std::hash::Hash;

/// Number of nodes in the models. All are voters.
pub const NODES: usize = 3;

pub type Node = usize;

/// A replicated state machine.
pub trait Replicated: Clone + Debug + Eq + Hash {
    type Command: Clone + Debug + Eq + Hash;

    fn apply(&mut self, command: &Self::Command);
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Log<R: Replicated> {
    base: R,
    tail: Vec<R::Command>,
    applied: [usize; NODES],
}

impl<R: Replicated> Log<R> {
    pub fn new(base: R) -> Self {
        Log { base, tail: Vec::new(), applied: [0; NODES] }
    }

    /// Returns the state as of the last committed command.
    pub fn committed(&self) -> R {
        self.prefix(self.tail.len())
    }

    /// Returns the state that `node` has applied.
    pub fn seen_by(&self, node: Node) -> R {
        self.prefix(self.applied[node])
    }

    pub fn commit(&mut self, command: R::Command) {
        self.tail.push(command);
    }

    /// Returns the command that `node` would apply next.
    pub fn next(&self, node: Node) -> Option<&R::Command> {
        self.tail.get(self.applied[node])
    }

    pub fn apply_next(&mut self, node: Node) {
        assert!(self.applied[node] < self.tail.len(), "only committed commands are applied");
        self.applied[node] += 1;
    }

    /// Marks all committed commands as applied on `node`.
    pub fn catch_up(&mut self, node: Node) {
        self.applied[node] = self.tail.len();
    }

    /// Returns whether `ahead` has applied the last command that `node` has applied and that `matters`.
    pub fn is_up_to_date(&self, ahead: Node, node: Node, matters: impl Fn(&R::Command) -> bool) -> bool {
        let last = self.tail[..self.applied[node]].iter().rposition(matters);
        last.is_none_or(|index| self.applied[ahead] > index)
    }

    /// Makes a restarted node replay its log.
    pub fn replay(&mut self, node: Node) {
        self.applied[node] = 0;
    }

    pub fn key(&self) -> (&R, &[R::Command], &[usize; NODES]) {
        (&self.base, &self.tail, &self.applied)
    }

    /// Folds the commands that all nodes have applied into `base`.
    pub fn fold(&mut self) {
        let all = self.applied.into_iter().min().unwrap_or(0);
        for command in self.tail.drain(..all) {
            self.base.apply(&command);
        }
        self.applied.iter_mut().for_each(|applied| *applied -= all);
    }

    /// Returns the log with the nodes permuted.
    pub fn renamed(
        &self,
        base: impl Fn(&R) -> R,
        command: impl Fn(&R::Command) -> R::Command,
        of: [Node; NODES],
    ) -> Self {
        Log {
            base: base(&self.base),
            tail: self.tail.iter().map(command).collect(),
            applied: of.map(|node| self.applied[node]),
        }
    }

    fn prefix(&self, length: usize) -> R {
        let mut state = self.base.clone();
        self.tail[..length].iter().for_each(|command| state.apply(command));
        state
    }
}
