//! Raises the health codes for quorum, spare voters and catch-up.

use node_api::Quorum;
use node_api::output::agreeing;
use node_observe::{HealthCode, Observe};

use crate::cluster::replication::Lag;
use crate::overview::Overview;

/// Entries that this node may lag behind another before it reports `catching-up`, even within `Timing::lag_max`.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// Updates the health codes from one overview.
pub fn check_health(observe: &Observe, overview: &Overview, is_outside: bool) {
    check_quorum(observe, overview, is_outside);
    check_this_node(observe, overview);
}

fn check_quorum(observe: &Observe, overview: &Overview, is_outside: bool) {
    let Quorum { voters, up, spare, has_quorum, lagging } = overview.quorum();
    let lags = || overview.lagging.iter().filter(|(node, _)| overview.raft.voters.contains(node));
    let all = agreeing(voters, "voter", "voters");
    let responding = agreeing(up, &format!("of {all} responds"), &format!("of {all} respond"));
    let count = || match lagging {
        0 => responding.clone(),
        _ => {
            format!("{responding} and {}", agreeing(up - lagging, "of them replicates", "of them replicate"))
        }
    };
    // A voter that is only starting or unverified has not failed to store an entry yet.
    let is_stalled = |node| matches!(overview.lagging.get(&node), Some(Lag::Snapshot(_) | Lag::Behind(_)));
    let stores_entries = |node| overview.is_up(node) && (overview.is_committing || !is_stalled(node));
    let can_commit = has_quorum && overview.has_majority(stores_entries);
    observe.check(HealthCode::NoQuorum, !is_outside && voters > 0 && !can_commit, count);
    // A cluster of one node is a deliberate choice.
    let lone = overview.state.members().len() == 1;
    observe.check(HealthCode::Lone, lone, || "the cluster has one node and tolerates no failure");
    observe.check(HealthCode::NoSpare, can_commit && spare == 0 && !lone, || {
        match overview.gateways(overview.raft.voters.iter()) {
            0 | 1 if let Some(name) = too_distant(overview) => {
                format!("no gateway is spare: {name} is too distant for its lease; see timing.adapt in its node.toml")
            }
            0 | 1 if up - lagging > voters / 2 + 1 => {
                "no gateway is spare: the other voters are witnesses or cannot carry traffic".to_owned()
            }
            _ if overview.spare_within_reach() == Some(0) => {
                "no voter is spare: the distant ones cannot back a lease of fixed length".to_owned()
            }
            _ if let Some(ends) = overview.broken_links().next() => {
                let [one, other] = ends.map(|end| overview.name(end).unwrap_or_default());
                format!("no voter is spare: the link between {one} and {other} fails")
            }
            _ if voters == 2 => format!("{}: the cluster tolerates no failure", count()),
            _ => format!("{}: the cluster tolerates no further failure", count()),
        }
    });
    observe.check(HealthCode::VoterLagging, lagging > 0, || {
        let name = |node| overview.name(node).unwrap_or_else(|| format!("node {node}"));
        lags().map(|(node, lag)| format!("{} {lag}", name(*node))).collect::<Vec<_>>().join("; ")
    });
}

/// Returns the name of a gateway that has no lease because of its distance.
fn too_distant(overview: &Overview) -> Option<&str> {
    let mut gateways = overview.state.members().gateways();
    gateways
        .find(|it| overview.stats.get(&it.id).is_some_and(|stats| stats.is_too_distant()))
        .map(|it| it.name.as_str())
}

fn check_this_node(observe: &Observe, overview: &Overview) {
    let newest = overview.stats.values().map(|stats| stats.applied).max().unwrap_or(0);
    let behind = newest.saturating_sub(overview.state.applied());
    let lag = match overview.lagging.get(&overview.raft.node) {
        Some(Lag::Unverified | Lag::Starting | Lag::Unreachable | Lag::Faulty) | None => {
            (behind > LAG_ENTRIES_MAX).then_some(Lag::Behind(behind))
        }
        Some(lag) => Some(*lag),
    };
    match lag {
        Some(lag) => observe.raise(HealthCode::CatchingUp, format!("this node {lag}")),
        None => observe.clear(HealthCode::CatchingUp),
    }
    observe.check(HealthCode::Starting, !overview.started, || match overview.raft.leader {
        None => "this node is waiting for a majority of the voters and serves nothing until then",
        Some(_) => "this node is waiting for the leader's log and serves nothing until then",
    });
}
