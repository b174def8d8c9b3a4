//! Replaces a leader that keeps a voter from starting, if a majority needs that voter (I16).
//!
//! ```text
//!   follower ──╳── leader ──╳── starting voter
//!       └───── "is it silent?" ─────┘
//! ```
//!
//! A voter sends no probes until its start is committed, so the `judgement` finds no majority, and blames no node. Its `echo`
//! runs already. It confirms only a candidate that it reaches, so the leadership does not circle.

use std::time::Duration;

use raft::state::NodeId;
use raft::{Cluster, Role};

use super::confirm_silence;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::failover::judgement::Symptoms;
use crate::failover::liveness::PeerState;
use crate::failover::monitor::PeerMonitor;
use crate::proto::{SilenceRequest, SilenceResponse};

/// The interval of the checks. The link must be broken at two in a row.
const INTERVAL: Duration = Duration::from_millis(500);

/// Registers the handler that answers candidates until this node has started.
pub fn register_handler(rpc: &Rpc, monitor: PeerMonitor) {
    rpc.register(method::SILENCE, move |candidate, request: SilenceRequest| {
        let echoes = monitor.echoes();
        let reaches = |node: NodeId| echoes.get(&node).map(|symptoms| *symptoms == Symptoms::NONE);
        let silent = reaches(NodeId(request.node)) == Some(false) && reaches(candidate) == Some(true);
        std::future::ready(SilenceResponse { silent })
    });
}

/// Never returns.
pub(super) async fn replace_unreachable_leaders(cluster: &Cluster, rpc: &Rpc, monitor: &PeerMonitor) {
    let mut previous = None;
    loop {
        raft::timing::next_tick(INTERVAL).await;
        let leader = unreachable_leader(cluster, monitor);
        let is_lasting = std::mem::replace(&mut previous, leader) == leader;
        let Some(leader) = leader.filter(|_| is_lasting) else { continue };
        let can_confirm = |voter: &NodeId| ![leader, cluster.node()].contains(voter);
        if confirm_silence(cluster, rpc, monitor, leader, can_confirm).await
            && cluster.replace_leader(leader).await.is_ok()
        {
            tracing::warn!(%leader, "a majority does not reach the leader: replacing it");
        }
    }
}

/// Returns this follower's leader, if the link to it is broken and another voter may be starting.
fn unreachable_leader(cluster: &Cluster, monitor: &PeerMonitor) -> Option<NodeId> {
    let status = cluster.status();
    let leader = status.leader.filter(|_| status.role == Role::Follower)?;
    let is_silent = |voter: &NodeId| monitor.state(*voter).is_some_and(|state| state != PeerState::Alive);
    let is_broken = monitor.judgement().peers.get(&leader)?.any(Symptoms::BROKEN);
    (is_broken && status.voters.iter().filter(|voter| **voter != leader).any(is_silent)).then_some(leader)
}
