//! The state of the moves model: the grant, the processes, and the packet's progress.

use super::super::log::{Log, NODES, Node, Replicated};

/// The segment's owner and epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Grant {
    pub owner: Node,
    pub epoch: u8,
}

/// Assigns the segment to a node, in the epoch after the one that the proposer saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Assign {
    pub to: Node,
    pub expected: u8,
}

/// The replay state that moves with a segment: whether the packet was received before `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct MigratedState {
    pub epoch: u8,
    pub seen: bool,
}

/// The source's progress in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OutgoingMove {
    pub to: Node,
    pub tracking: bool,
    pub opened: bool,
    pub closed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Process {
    pub up: bool,
    /// The epoch in which it sends and receives for the segment.
    pub serves: Option<u8>,
    /// The last epoch that has ended on this node.
    pub ended_epoch: u8,
    /// The packet counts as received here.
    pub seen: bool,
    /// The replay state sent to the target of a move. It may stay in flight indefinitely.
    pub in_flight: Option<(Node, MigratedState)>,
    pub outgoing: Option<OutgoingMove>,
    /// The node holds arriving packets.
    pub opened: bool,
    pub held: bool,
    pub migrated: Option<MigratedState>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub log: Log<Grant>,
    pub nodes: [Process; NODES],
    /// Proposals that may still be committed.
    pub proposed: Vec<Assign>,
    /// The broadcast packet has arrived at all nodes.
    pub arrived: bool,
    pub forwarded: bool,
    pub twice: bool,
    pub lost: bool,
}

impl Replicated for Grant {
    type Command = Assign;

    fn apply(&mut self, &Assign { to, expected }: &Assign) {
        *self = Grant { owner: to, epoch: expected + 1 };
    }
}

impl State {
    pub fn forward(&mut self) {
        self.twice |= self.forwarded;
        self.forwarded = true;
    }

    pub fn crashes(&self) -> usize {
        self.nodes.iter().filter(|process| !process.up).count()
    }

    pub fn propose(&mut self, to: Node, expected: u8) {
        let assign = Assign { to, expected };
        if !self.proposed.contains(&assign) {
            self.proposed.push(assign);
        }
    }
}
