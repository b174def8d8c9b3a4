//! Placement with `steering = "own"`, where a segment's move changes the address of its tunnels.
//!
//! New tunnels use only the lowest `INTAKE_SEGMENTS` segments of a node, so the others stay empty. A node that joins or
//! returns gets empty ones, from the highest down. Tunnels move only if it could otherwise not serve its peers itself.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ipsec::types::Segment;
use raft::state::{Cause, State};

use super::{MoveReason, Nodes, Planner};

/// The segments of a node that take new tunnels: several for each worker.
pub const INTAKE_SEGMENTS: usize = 32;

/// A node gets this many segments even if none is empty: those with the fewest tunnels.
const SEGMENTS_MIN: usize = 4;

impl Planner {
    /// Like `rebalance`, with empty segments.
    pub(super) fn share_empty_segments(&mut self, state: &State, nodes: &Nodes, pinned: &BTreeSet<Segment>) {
        let quota = self.quotas();
        let unplanned = self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| entry.to.is_none() && !pinned.contains(&entry.segment));
        let mut order: Vec<_> = unplanned
            .map(|(at, it)| {
                (state.sas().count([it.segment]).ike, it.grant.cause == Cause::Moved, Reverse(at))
            })
            .collect();
        order.sort_unstable();
        for (tunnels, _, Reverse(at)) in order {
            let Some(owner) = self.entries[at].owner else { continue };
            let short = nodes.reachable_from(owner).filter(|node| self.load[node] < quota[node]);
            let Some(to) = short.min_by_key(|node| self.load[node]) else { continue };
            let may_move = tunnels == 0 || self.load[&to] < SEGMENTS_MIN;
            if may_move && self.load.get(&owner).is_some_and(|load| *load > quota[&owner]) {
                self.put(at, to, MoveReason::Planned, Cause::Rebalanced);
            }
        }
    }
}
