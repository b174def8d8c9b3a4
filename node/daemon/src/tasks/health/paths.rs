//! Raises the health codes for failed paths between nodes, and for members that cannot reach this node.

use node_observe::{HealthCode, Observe};
use raft::state::{Member, NodeId};

use crate::cluster::stats::NodeStats;
use crate::overview::Overview;

/// Updates the health codes from one overview.
pub fn check_health(observe: &Observe, overview: &Overview) {
    let failed: Vec<String> =
        overview.state.members().iter().flat_map(|member| failed_paths(overview, member)).collect();
    observe.check(HealthCode::PathDown, !failed.is_empty(), || failed.join("; "));

    let complaints: Vec<String> =
        overview.stats.iter().filter_map(|(node, stats)| complaint(overview, *node, stats)).collect();
    observe.check(HealthCode::Unreachable, !complaints.is_empty(), || complaints.join("; "));
}

fn failed_paths(overview: &Overview, member: &Member) -> Vec<String> {
    let paths =
        overview.paths(member.id, &member.address).into_iter().filter(|path| !path.down_for.is_empty());
    paths
        .map(|path| format!("{} cannot reach {} at {}", path.down_for.join(", "), member.name, path.address))
        .collect()
}

/// Describes why `node`, which responded with `stats`, considers this node down.
fn complaint(overview: &Overview, node: NodeId, stats: &NodeStats) -> Option<String> {
    let (me, name) = (overview.raft.node.0, overview.name(node)?);
    if stats.unlinked.contains(&me) {
        return Some(format!("{name} cannot connect to this node"));
    }
    // Heartbeats that get a response are only late, which `no-lease` reports once leases adapt.
    let responds = overview.state.has_adaptive_timing()
        && overview.lease(overview.raft.node).is_some_and(|it| it.round_trips_ms.contains_key(&node.0));
    // A node sends no heartbeats while it reports `starting`.
    (overview.started && !responds && stats.unheard.contains(&me))
        .then(|| format!("heartbeats between {name} and this node fail"))
}
