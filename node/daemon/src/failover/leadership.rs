//! Transfers the leadership when the `judgement` finds that another node would serve more of the cluster.
//!
//! If the leader has no working link to such a node, its followers replace it (`election`).

use raft::{Cluster, Role};

use crate::failover::monitor::PeerMonitor;

/// Runs until the peer monitor stops.
pub async fn run(cluster: Cluster, monitor: PeerMonitor) {
    let (mut changes, mut previous) = (monitor.subscribe(), None);
    while changes.changed().await.is_ok() {
        let next_leader = monitor.judgement().next_leader;
        let is_new = std::mem::replace(&mut previous, next_leader) != next_leader;
        // The judgement can still name a node that has just been elected.
        let Some(to) = next_leader.filter(|to| *to != cluster.node()) else { continue };
        if cluster.status().role != Role::Leader {
            continue;
        }
        let name = cluster.state().members().get(to).map(|member| member.name.clone());
        if is_new {
            tracing::warn!(
                to = name,
                "transferring the leadership to a node whose links reach more gateways"
            );
        }
        if let Err(error) = cluster.transfer_leader_after_catch_up(to).await {
            tracing::warn!(to = name, %error, "leadership transfer is not confirmed");
        }
    }
}
