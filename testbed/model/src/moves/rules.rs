//! The rules: how a node handles a packet, when it starts to serve, and which packets it then treats as received.
//!
//! Each condition that a variant disables is marked with its `Rule`.

use super::super::log::{NODES, Node};
use super::super::variants::Rule;
use super::Moves;
use super::state::{MigratedState, OutgoingMove, State};

impl Moves {
    pub fn is_enabled(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Handles the packet at `node`. Returns false if the node neither serves nor holds packets for the segment.
    pub fn receive(&self, state: &mut State, node: Node) -> bool {
        let process = &mut state.nodes[node];
        let early = process.opened && !self.is_enabled(Rule::HeldUntilOwned);
        if process.serves.is_some() || early {
            // A broadcast packet has no sequence number, so it is not checked for replay.
            if !process.seen || self.bounds.broadcast {
                process.seen = true;
                state.forward();
            }
            return true;
        }
        process.held |= process.opened;
        process.opened
    }

    /// Returns whether the source may ask the target to open.
    pub fn may_open(&self, outgoing: &OutgoingMove) -> bool {
        !outgoing.opened && (outgoing.tracking || !self.is_enabled(Rule::TrackedBeforeOpened))
    }

    pub fn may_close(&self, outgoing: &OutgoingMove) -> bool {
        !outgoing.closed
            && outgoing.tracking
            && (outgoing.opened || !self.is_enabled(Rule::OpenedBeforeClosed))
    }

    /// Starts and stops serving according to the node's applied log.
    pub fn follow(&self, state: &mut State, node: Node) {
        let grant = state.log.seen_by(node);
        let process = &mut state.nodes[node];
        if process.serves.is_some_and(|epoch| epoch < grant.epoch) {
            process.ended_epoch = grant.epoch - 1;
            (process.serves, process.outgoing) = (None, None);
        }
        let starts = process.up && grant.owner == node && grant.epoch > process.ended_epoch;
        if !starts || process.serves == Some(grant.epoch) {
            return;
        }
        let fits = |epoch: u8| epoch == grant.epoch || !self.is_enabled(Rule::StateBoundToEpoch);
        process.seen = match process.migrated.take().filter(|migrated| fits(migrated.epoch)) {
            Some(migrated) => migrated.seen,
            // No other node has served the segment in between.
            None if process.ended_epoch + 1 == grant.epoch => process.seen,
            None => true,
        };
        process.serves = Some(grant.epoch);
        process.outgoing = None;
        process.opened = false;
        if std::mem::take(&mut process.held) && !process.seen {
            process.seen = true;
            state.forward();
        }
    }

    /// Clears state that can no longer affect the run.
    fn clear_irrelevant(&self, state: &mut State, node: Node) {
        let grant = state.log.seen_by(node);
        let arrives = |(to, migrated): &(Node, MigratedState)| {
            state.nodes[*to].up && state.log.seen_by(*to).epoch < migrated.epoch
        };
        let in_flight = state.nodes[node].in_flight.filter(arrives);
        let process = &mut state.nodes[node];
        process.in_flight = in_flight;
        if self.is_enabled(Rule::StateBoundToEpoch) {
            process.migrated = process.migrated.filter(|migrated| migrated.epoch > grant.epoch);
        }
        if process.serves.is_none() && grant.owner != node {
            (process.ended_epoch, process.seen, process.outgoing) = (grant.epoch - 1, false, None);
        }
    }

    /// Applies the deterministic steps, then normalizes the state.
    pub fn settle(&self, mut state: State) -> State {
        for node in 0..NODES {
            if state.nodes[node].up {
                self.follow(&mut state, node);
                self.clear_irrelevant(&mut state, node);
            } else {
                state.log.catch_up(node);
            }
        }
        state.log.fold();
        let epoch = state.log.committed().epoch;
        state.proposed.retain(|assign| assign.expected == epoch);
        state.proposed.sort_by_key(|assign| assign.to);
        state
    }
}
