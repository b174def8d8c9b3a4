//! The state of the membership model: the membership entries, and each node's progress through them.

use super::super::lease::Age;
use super::super::log::Node;

/// The owner, two other voters, and a node that joins later.
pub const NODES: usize = 4;
pub const OWNER: Node = 0;
/// The voter that may leave or be replaced.
pub const LEAVER: Node = 2;
pub const NEW_NODE: Node = 3;

/// A set of nodes as a bit mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Set(pub u8);

/// A membership entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    pub old: Set,
    /// Equal to `old` except in a joint configuration.
    pub new: Set,
    /// Time since it was written, which bounds how long any node has used it.
    pub since: Age,
}

/// A change to the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    Join,
    Leave,
    /// A join and a leave in one change. The former voter remains a learner.
    Swap,
    /// The new node takes the name of a dead member, which is removed.
    Replace,
    /// The owner gives up its vote but keeps its segment.
    Demote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Process {
    /// The last membership entry in its log, which it uses whether or not it is committed.
    pub entry: usize,
    /// Send time of the owner's newest probe that it has acknowledged.
    pub acknowledged: Age,
    pub fence_granted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub entries: Vec<Entry>,
    pub nodes: [Process; NODES],
    /// The age of the owner's lease.
    pub lease: Age,
    pub replaced: bool,
    /// If the segment was taken over, the membership entry that precedes the takeover in the log.
    pub taken: Option<usize>,
}

impl Set {
    pub fn contains(self, node: Node) -> bool {
        self.0 & (1 << node) != 0
    }

    pub fn nodes(self) -> impl Iterator<Item = Node> {
        (0..NODES).filter(move |&node| self.contains(node))
    }

    pub fn majority(self) -> usize {
        self.0.count_ones() as usize / 2 + 1
    }
}

impl Change {
    pub const ALL: [Change; 5] = [Change::Join, Change::Leave, Change::Swap, Change::Replace, Change::Demote];

    pub fn apply_to(self, voters: Set) -> Set {
        let Set(bits) = voters;
        let (leaver, new_node) = (1 << LEAVER, 1 << NEW_NODE);
        Set(match self {
            Change::Join => bits | new_node,
            Change::Leave => bits & !leaver,
            Change::Swap | Change::Replace => (bits | new_node) & !leaver,
            Change::Demote => bits & !(1 << OWNER),
        })
    }
}

impl Entry {
    pub fn is_joint(&self) -> bool {
        self.old != self.new
    }

    pub fn sets(&self) -> [Set; 2] {
        [self.old, self.new]
    }
}

impl State {
    /// Returns the last entry that a majority of each of its own sets has stored.
    pub fn committed(&self) -> usize {
        let has = |set: Set, entry: usize| {
            set.nodes().filter(|&node| self.nodes[node].entry >= entry).count() >= set.majority()
        };
        let committed = |&entry: &usize| self.entries[entry].sets().into_iter().all(|set| has(set, entry));
        (0..self.entries.len()).rev().find(committed).unwrap_or(0)
    }

    pub fn tick(&mut self) {
        self.lease.tick();
        self.entries.iter_mut().for_each(|entry| entry.since.tick());
        self.nodes.iter_mut().for_each(|node| node.acknowledged.tick());
    }
}
