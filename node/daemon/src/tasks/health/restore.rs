//! The health codes of a log that may have gone back (`docs/internals/discontinuities.md`).

use node_api::output::agreeing;
use node_observe::{HealthCode, Observe};
use raft::Cluster;
use raft::continuity::Integrity;
use raft::transport::Peers;

pub fn check_health(observe: &Observe, cluster: &Cluster, peers: &Peers) {
    let state = cluster.state();
    let reverted = state.members().iter().filter(|it| peers.get(&it.id).is_some_and(|link| link.is_reverted));
    let reverted: Vec<&str> = reverted.map(|member| member.name.as_str()).collect();
    observe.check(HealthCode::NodeReverted, !reverted.is_empty(), || {
        format!(
            "{} ran as a second cluster, on a copy of data_dir from before this node joined",
            reverted.join(", ")
        )
    });
    match cluster.integrity() {
        Integrity::Intact { .. } => observe.clear(HealthCode::LogUnverified),
        Integrity::Behind { mark, .. } => observe.raise(
            HealthCode::LogUnverified,
            format!("the log ends before entry {}, which this node may have acknowledged", mark.index),
        ),
        Integrity::Unverified => observe.raise(
            HealthCode::LogUnverified,
            "no leader has verified the log since the reboot, so this node does not vote",
        ),
    }
    let stale = state.stale().len();
    observe.check(HealthCode::StaleSas, stale > 0, || {
        format!(
            "{} a restore or a cold start, and cannot carry traffic until rekeyed",
            agreeing(stale, "SA predates", "SAs predate")
        )
    });
}
