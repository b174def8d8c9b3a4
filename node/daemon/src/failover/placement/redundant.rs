//! Keeps tunnels that have learned the same prefix on different nodes. A handover restarts a tunnel's BGP session, and a
//! peer that then flushes our routes needs the other session.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ipsec::types::Segment;
use raft::state::{Cause, ChildName, NodeId, State};

use super::{MoveReason, Nodes, Planner};

impl Planner {
    /// Moves each such segment to the node with the fewest of its partners. Every move lowers the number of partners
    /// that share a node, so placement does not flap. With `keeps_holder`, segment 0 is the last to move.
    pub(super) fn separate(&mut self, state: &State, nodes: &Nodes, keeps_holder: bool) {
        let segment = |name: &ChildName| Some(state.tunnel_of(name)?.segment());
        let groups: BTreeSet<BTreeSet<Segment>> = state
            .learned()
            .redundant()
            .iter()
            .map(|group| group.iter().filter_map(segment).collect())
            .collect();
        let mut order = Vec::from_iter(groups.iter().flatten().copied().collect::<BTreeSet<_>>());
        // The session that has restarted last restarts again, and the others stay up.
        order.sort_by_key(|segment| (keeps_holder && segment.0 == 0, Reverse(state.segment(*segment).since)));
        for segment in order {
            let at = usize::from(segment.0);
            let Some(owner) = self.entries[at].owner.filter(|_| self.entries[at].to.is_none()) else {
                continue;
            };
            let partners = || {
                let all = groups.iter().filter(|group| group.contains(&segment)).flatten();
                all.filter(|other| **other != segment).map(|other| &self.entries[usize::from(other.0)])
            };
            // With own addresses, a tunnel is bound to the node that its peer has contacted.
            if state.members().has_own_addresses(owner) || partners().any(|partner| partner.to.is_some()) {
                continue;
            }
            let shared = |node: NodeId| partners().filter(|partner| partner.owner == Some(node)).count();
            let best =
                nodes.targets_of(owner).into_iter().min_by_key(|node| (shared(*node), self.load[node]));
            // A draining owner loses the segment in any case.
            let (is_staying, now) = (nodes.eligible.contains(&owner), shared(owner));
            if let Some(to) = best.filter(|to| !is_staying || shared(*to) < now) {
                self.put(
                    at,
                    to,
                    MoveReason::Planned,
                    if is_staying { Cause::Rebalanced } else { Cause::Drained },
                );
            }
        }
    }
}
