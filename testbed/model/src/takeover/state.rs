//! The state of the takeover model: the nodes, their knowledge, and the messages in flight.

use super::super::lease::Age;
use super::super::log::{Log, NODES, Node, Replicated};

/// The node that the model follows.
pub const OWNER: Node = 0;
/// The other nodes. Either of them forms a majority with the owner.
pub const VOTERS: [Node; 2] = [1, 2];
pub const SEGMENTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Grant {
    pub epoch: u8,
    /// The owner's running process owns the segment. Otherwise another node does, or none.
    pub owned: bool,
}

/// The replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Members {
    pub segments: [Grant; SEGMENTS],
    pub running: [u8; NODES],
    /// The owner's fence generation: the number of unfences so far.
    pub fence_generation: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Command {
    /// An `Assign` that takes the segment from the owner, based on fence grants.
    Take(usize),
    /// A planned `Assign`, after the owner has closed the segment.
    Move(usize),
    /// An `Assign` to the owner.
    Give(usize),
    Unfence,
    Incarnate(Node, u8),
}

/// The subject of a fence: this incarnation of the owner gets no acknowledgements until it is unfenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FenceTarget {
    pub incarnation: u8,
    pub generation: u8,
}

/// A fence grant as the would-be leaders record it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FenceGrant {
    /// The granting voter's incarnation.
    pub by: u8,
    pub target: FenceTarget,
    /// Time since the voter last acknowledged the owner, as it reports.
    pub ago: Age,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Process {
    pub up: bool,
    pub incarnation: u8,
    /// The active fence, which is lost in a crash.
    pub fence: Option<FenceTarget>,
    pub acknowledged: Age,
    /// An acknowledgement in flight to the owner, with the age of the probe that it answers.
    pub answer: Option<Age>,
    /// Send time of the newest probe that the owner knows this node has acknowledged.
    pub lease_from: Age,
    /// Send time of the newest probe that this node answered in any way.
    pub answered: Age,
    pub leads: bool,
    pub fence_grants: Vec<FenceGrant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub log: Log<Members>,
    pub nodes: [Process; NODES],
    /// The epoch in which the owner has closed a segment for a planned move; 0 for none.
    pub closed: [u8; SEGMENTS],
    /// The epoch that the proposal of that move expects.
    pub offered: [u8; SEGMENTS],
    pub elections: u8,
    /// Time since the last election, if the owner has held its lease throughout.
    pub elected: Option<Age>,
    /// Segment and epoch of a write that was checked but not yet sent.
    pub checked: Option<(usize, u8)>,
    pub sent_late: bool,
}

impl Replicated for Members {
    type Command = Command;

    fn apply(&mut self, command: &Command) {
        match *command {
            Command::Take(segment) | Command::Move(segment) => self.segments[segment].next(false),
            Command::Give(segment) => self.segments[segment].next(true),
            Command::Unfence => self.fence_generation += 1,
            Command::Incarnate(node, incarnation) => {
                self.running[node] = incarnation;
                if node == OWNER {
                    self.segments.iter_mut().for_each(|grant| grant.owned = false);
                }
            }
        }
    }
}

impl Grant {
    pub fn next(&mut self, owned: bool) {
        *self = Grant { epoch: self.epoch + 1, owned };
    }
}

impl State {
    /// The owner's check before each write. Its own vote is always current, so one more forms a majority.
    pub fn holds_lease(&self) -> bool {
        VOTERS.iter().any(|&voter| self.nodes[voter].lease_from.is_within_lease())
    }

    /// Returns the epoch in which the owner serves the segment, according to its applied log.
    pub fn serves(&self, segment: usize) -> Option<u8> {
        let (process, seen) = (&self.nodes[OWNER], self.log.seen_by(OWNER));
        let Grant { epoch, owned } = seen.segments[segment];
        (process.up && owned && seen.running[OWNER] == process.incarnation).then_some(epoch)
    }

    /// Returns the epoch in which the owner would write for the segment now.
    pub fn writes(&self, segment: usize) -> Option<u8> {
        self.serves(segment).filter(|&epoch| self.holds_lease() && self.closed[segment] != epoch)
    }

    pub fn writes_only_in_current_epochs(&self) -> bool {
        let committed = self.log.committed();
        (0..SEGMENTS).all(|at| self.writes(at).is_none_or(|epoch| epoch == committed.segments[at].epoch))
    }

    pub fn restarts(&self) -> u8 {
        self.nodes.iter().map(|process| process.incarnation - 1 + u8::from(!process.up)).sum()
    }

    /// Returns the smaller of this state and the one with the two symmetric voters swapped.
    pub fn canonical(self) -> State {
        const SWAPPED: [Node; NODES] = [0, 2, 1];
        let members = |members: &Members| Members {
            running: SWAPPED.map(|node| members.running[node]),
            ..members.clone()
        };
        let command = |command: &Command| match *command {
            Command::Incarnate(node, incarnation) => Command::Incarnate(SWAPPED[node], incarnation),
            command => command,
        };
        let mut swapped = State { log: self.log.renamed(members, command, SWAPPED), ..self.clone() };
        swapped.nodes.swap(VOTERS[0], VOTERS[1]);
        if (&swapped.nodes, swapped.log.key()) < (&self.nodes, self.log.key()) { swapped } else { self }
    }
}

impl State {
    pub fn tick(&mut self) {
        for process in &mut self.nodes {
            let stamps = [&mut process.acknowledged, &mut process.lease_from, &mut process.answered];
            stamps.into_iter().chain(&mut process.answer).for_each(Age::tick);
            process.fence_grants.iter_mut().for_each(|fence| fence.ago.tick());
        }
        self.elected.iter_mut().for_each(Age::tick);
    }

    pub fn crash(&mut self, node: Node) {
        let process = &mut self.nodes[node];
        (process.up, process.fence, process.leads) = (false, None, false);
        if node == OWNER {
            self.checked = None;
            for voter in &mut self.nodes {
                (voter.answer, voter.lease_from, voter.answered) = (None, Age::OLD, Age::OLD);
            }
        }
    }
}

impl Process {
    pub fn grant_fence(&mut self, target: FenceTarget, own: bool) {
        self.fence = Some(target);
        let ago = if own { Age::NOW } else { self.acknowledged };
        let same = |fence: &FenceGrant| fence.by == self.incarnation && fence.target == target;
        if !self.fence_grants.iter().any(same) {
            self.fence_grants.push(FenceGrant { by: self.incarnation, target, ago });
        }
    }
}
