//! The model of planned moves: a segment moves from a live owner to another node, and no packet is delivered twice.
//!
//! ```text
//!   source    track ──> . . . . . ──> close ──> send state ──> Assign        abort: Assign to itself, one epoch later
//!   target          └> open: hold ───────────> store ───────> serves: forwards held packets that are not duplicates
//! ```
//!
//! The model follows one packet, because packets do not interact. In one exploration it arrives repeatedly, at any node
//! and any time, which covers delay, relaying and replay; its sequence number is checked against a window. In the other
//! it arrives once at all nodes, like a packet from the protected network that every node sees: it has no sequence
//! number, and must not be lost either.
//!
//! Messages are lost, delayed and duplicated. An owner may abort a move or crash after any step. An unresponsive owner
//! loses its segment to a takeover, and has stopped writing by then (`takeover`). A node that takes over without exact
//! replay state treats every packet as received, as `replay = "strict"` does; the duplicates that `bounded` admits are
//! outside this model.

mod action;
mod rules;
mod state;

use stateright::{Model, Property};

use self::action::Action;
use self::state::{Grant, MigratedState, OutgoingMove, Process, State};
use super::log::{Log, NODES, Node};
use super::variants::Rule;

pub const ONCE: &str = "I7  no packet is delivered twice";
pub const NOT_LOST: &str = "no packet is lost by a planned move";

/// The bounds of the exploration.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub epochs: u8,
    pub crashes: usize,
    /// The packet arrives once, at all nodes simultaneously, and no move is aborted.
    pub broadcast: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Moves {
    pub without: Option<Rule>,
    pub bounds: Bounds,
}

impl Moves {
    /// Adds the actions with which an owner moves its segment.
    fn source_actions(&self, state: &State, node: Node, actions: &mut Vec<Action>) {
        let process = &state.nodes[node];
        let Some(outgoing) = process.outgoing else {
            if process.serves.is_some_and(|epoch| epoch < self.bounds.epochs) {
                let others = (0..NODES).filter(|&to| to != node);
                actions.extend(others.map(|to| Action::Start { from: node, to }));
            }
            return;
        };
        let next = &state.nodes[outgoing.to];
        let applied_epoch = state.log.seen_by(outgoing.to).epoch;
        if !outgoing.tracking {
            actions.push(Action::Track(node));
        }
        if self.may_open(&outgoing) && next.up && process.serves.is_some_and(|epoch| applied_epoch <= epoch) {
            actions.push(Action::Open(node));
        }
        if self.may_close(&outgoing) {
            actions.push(Action::Close(node));
        }
        if !self.bounds.broadcast {
            actions.push(Action::Abort(node));
        }
    }

    fn commits(&self, state: &State, actions: &mut Vec<Action>) {
        let Grant { owner, epoch } = state.log.committed();
        if epoch >= self.bounds.epochs {
            return;
        }
        actions.extend(state.proposed.iter().copied().map(Action::Commit));
        if !self.bounds.broadcast {
            let others = (0..NODES).filter(|&node| node != owner && state.nodes[node].up);
            actions.extend(others.map(Action::TakeOver));
        }
    }
}

impl Model for Moves {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let process = Process { up: true, ..Process::default() };
        let owner = Process { serves: Some(1), ..process };
        vec![State {
            log: Log::new(Grant { owner: 0, epoch: 1 }),
            nodes: [owner, process, process],
            proposed: Vec::new(),
            arrived: false,
            forwarded: false,
            twice: false,
            lost: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if self.bounds.broadcast && !state.arrived {
            actions.push(Action::ArriveAtAll);
        }
        self.commits(state, actions);
        for (node, process) in state.nodes.iter().enumerate().filter(|(_, process)| process.up) {
            self.source_actions(state, node, actions);
            if process.in_flight.is_some_and(|(to, _)| state.nodes[to].up) {
                actions.push(Action::DeliverState(node));
            }
            if state.log.next(node).is_some() {
                actions.push(Action::Apply(node));
            }
            if self.bounds.broadcast {
                continue;
            }
            actions.push(Action::Arrive(node));
            if process.opened || process.migrated.is_some() {
                actions.push(Action::Discard(node));
            }
            if state.crashes() < self.bounds.crashes {
                actions.push(Action::Crash(node));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Arrive(node) => {
                self.receive(&mut state, node);
            }
            Action::ArriveAtAll => {
                let taken = (0..NODES).filter(|&node| self.receive(&mut state, node)).count();
                (state.arrived, state.lost) = (true, taken == 0);
            }
            Action::Start { from, to } => {
                // Packets with a sequence number are always tracked by the replay window.
                let outgoing =
                    OutgoingMove { to, tracking: !self.bounds.broadcast, opened: false, closed: false };
                state.nodes[from].outgoing = Some(outgoing);
            }
            Action::Track(node) => {
                state.nodes[node].outgoing.as_mut()?.tracking = true;
                // Packets without a sequence number are recorded only from now on.
                state.nodes[node].seen = false;
            }
            Action::Open(node) => {
                let outgoing = state.nodes[node].outgoing.as_mut()?;
                outgoing.opened = true;
                state.nodes[outgoing.to].opened = true;
            }
            Action::Close(node) => {
                let process = &mut state.nodes[node];
                let epoch = process.serves.take()?;
                let outgoing = process.outgoing.as_mut()?;
                outgoing.closed = true;
                process.ended_epoch = epoch;
                process.in_flight =
                    Some((outgoing.to, MigratedState { epoch: epoch + 1, seen: process.seen }));
            }
            Action::DeliverState(node) => {
                let (to, migrated) = state.nodes[node].in_flight?;
                if state.log.seen_by(to).epoch >= migrated.epoch {
                    return None;
                }
                state.nodes[to].migrated = Some(migrated);
                if state.nodes[node].outgoing.is_some_and(|outgoing| outgoing.closed) {
                    state.propose(to, migrated.epoch - 1);
                }
            }
            Action::Abort(node) => {
                let process = &mut state.nodes[node];
                let outgoing = process.outgoing.take()?;
                if outgoing.closed && self.is_enabled(Rule::CloseEndsEpoch) {
                    let over = process.ended_epoch;
                    state.propose(node, over);
                } else if outgoing.closed {
                    process.serves = Some(process.ended_epoch);
                }
            }
            Action::Discard(node) => {
                let process = &mut state.nodes[node];
                (process.opened, process.held, process.migrated) = (false, false, None);
            }
            Action::Commit(assign) => state.log.commit(assign),
            Action::TakeOver(to) => {
                let Grant { owner, epoch } = state.log.committed();
                let process = &mut state.nodes[owner];
                (process.serves, process.ended_epoch) = (None, epoch);
                state.log.commit(state::Assign { to, expected: epoch });
            }
            Action::Apply(node) => state.log.apply_next(node),
            Action::Crash(node) => state.nodes[node] = Process::default(),
        }
        let state = self.settle(state);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(ONCE, |_, state: &State| !state.twice),
            Property::sometimes("a move completes, and the packet is forwarded", |_, state: &State| {
                state.forwarded && state.nodes[0].ended_epoch == 1 && state.nodes[1].serves == Some(2)
            }),
        ];
        if self.bounds.broadcast {
            properties.push(Property::always(NOT_LOST, |_, state: &State| !state.lost));
            return properties;
        }
        properties.push(Property::sometimes(
            "an owner resumes a segment that it had closed",
            |_, state: &State| state.nodes[0].in_flight.is_some() && state.nodes[0].serves == Some(2),
        ));
        properties.push(Property::sometimes(
            "an owner crashes during a move, and the target resumes with exact replay state",
            |_, state: &State| !state.nodes[0].up && state.nodes[1].serves == Some(2) && !state.nodes[1].seen,
        ));
        properties
    }
}
