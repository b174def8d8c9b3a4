//! Finds the nodes that are cut off but do not hand their segments over. The leader fences them as if they were silent.

use std::collections::BTreeMap;

use ipsec::types::Millis;
use raft::state::{NodeId, State};

use crate::failover::placement::{self, LeaderView};

/// Lease times without a moved segment after which a move has stalled: about a second in profile `lan`.
const LEASES: u64 = 16;

/// For each node that should be moving segments: how many it has, and since when.
#[derive(Debug, Default)]
pub struct StalledMoves(BTreeMap<NodeId, (usize, Millis)>);

impl StalledMoves {
    /// Returns the nodes whose move has stalled. Their time starts again.
    pub fn poll(&mut self, state: &State, view: LeaderView<'_>, now: Millis, lease_ms: u64) -> Vec<NodeId> {
        let (before, mut stalled) = (std::mem::take(&mut self.0), Vec::new());
        for node in
            state.members().iter().map(|member| member.id).filter(|node| may_fence(state, view, *node))
        {
            let owned = state.segments().owned_by(node).count();
            let since =
                before.get(&node).filter(|(count, _)| *count <= owned).map_or(now, |(_, since)| *since);
            if now.since(since) >= LEASES * lease_ms {
                stalled.push(node);
            } else {
                self.0.insert(node, (owned, since));
            }
        }
        stalled
    }
}

/// Returns whether `node` is cut off with segments, and the others can both fence and replace it.
pub fn may_fence(state: &State, view: LeaderView<'_>, node: NodeId) -> bool {
    let grantors = view.voters.iter().filter(|voter| **voter != node && !view.liveness.is_silent(**voter));
    state.members().get(node).is_some_and(|member| member.cut_off)
        && state.segments().owned_by(node).next().is_some()
        && grantors.count() > view.voters.len() / 2
        && !placement::targets(state, view).is_empty()
}
