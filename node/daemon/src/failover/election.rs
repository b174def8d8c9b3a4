//! Starts an election as soon as followers detect a failed leader, without waiting for Raft's timeout.
//!
//! ```text
//!   leader gone    ──> the lowest live voter campaigns immediately as its successor: the leader's lease is moot
//!   leader silent  ──> the lowest live voter campaigns as soon as the leader's lease has expired
//!                      the next voter 15 ms later, and so on
//! ```
//!
//! Witnesses campaign after all gateways. If witnesses confirm the silence, a gateway does not wait for the lease.
//!
//! Raft's own timeouts remain as a fallback, so a wrong decision here only costs time. Nothing in pontoon relies on the
//! Raft leader's lease: owners have their own (`lease`), and all leader decisions go through the log.

use std::time::Duration;

use raft::state::{Members, NodeId};
use raft::{Cluster, Role};

use crate::cluster::rpc::Rpc;
use crate::failover::liveness::{Liveness, PeerState};
use crate::failover::monitor::PeerMonitor;
use crate::failover::witness;

/// Campaign delay for each successive voter.
const RANK_DELAY: Duration = Duration::from_millis(15);

/// The ranks by which a witness follows the gateways: enough for a gateway's election over a 25 ms round trip.
const WITNESS_RANKS: u32 = 6;

/// Interval between campaign attempts while a silent leader's lease may still be valid.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Runs until the peer monitor stops.
pub async fn run(cluster: Cluster, rpc: Rpc, monitor: PeerMonitor) {
    let mut changes = monitor.subscribe();
    while changes.changed().await.is_ok() {
        while let Some((leader, peer_state)) = dead_leader(&cluster, &monitor) {
            let (state, liveness) = (cluster.state(), monitor.liveness(&cluster));
            let Some(rank) =
                campaign_rank(state.members(), &cluster.status().voters, &liveness, cluster.node())
            else {
                break;
            };
            if rank > 0 {
                tokio::time::sleep(RANK_DELAY * rank).await;
            }
            let is_certain = peer_state == PeerState::Gone
                || rank == 0 && witness::confirm_silence(&cluster, &rpc, &liveness, leader).await;
            if dead_leader(&cluster, &monitor) != Some((leader, peer_state)) {
                continue;
            }
            let campaign =
                if is_certain { cluster.replace_leader(leader).await } else { cluster.campaign().await };
            if let Err(error) = campaign {
                tracing::debug!(%leader, error, "cannot start election");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns this follower's leader and its state, if the leader is considered dead.
fn dead_leader(cluster: &Cluster, monitor: &PeerMonitor) -> Option<(NodeId, PeerState)> {
    let status = cluster.status();
    let leader = status.leader.filter(|_| status.role == Role::Follower && !monitor.is_isolated())?;
    let peer_state = monitor.state(leader)?;
    (peer_state != PeerState::Alive).then_some((leader, peer_state))
}

/// Returns the number of delays before `me` campaigns, or `None` if `me` is not a voter.
pub(super) fn campaign_rank(
    members: &Members,
    voters: &[NodeId],
    liveness: &Liveness,
    me: NodeId,
) -> Option<u32> {
    let order = |node: NodeId| (members.is_witness(node), node);
    let before =
        voters.iter().filter(|&&voter| order(voter) < order(me) && !liveness.is_silent(voter)).count();
    let behind_gateways = if members.is_witness(me) { WITNESS_RANKS } else { 0 };
    voters.contains(&me).then_some(before as u32 + behind_gateways)
}

#[cfg(test)]
mod tests {
    use ipsec::types::Incarnation;

    use super::*;
    use crate::failover::liveness::MemberStatus;

    #[test]
    fn lowest_live_voter_campaigns_first() {
        let signs = |peer_state| MemberStatus { state: peer_state, incarnation: Incarnation(1), applied: 0 };
        let nodes =
            [(1, PeerState::Silent), (4, PeerState::Alive), (6, PeerState::Alive), (9, PeerState::Alive)];
        let nodes = nodes.map(|(id, peer_state)| (NodeId(id), signs(peer_state))).into();
        let liveness = Liveness { nodes, ..Liveness::default() };
        let voters = [1, 4, 6].map(NodeId);
        for (me, expected) in [(4, Some(0)), (6, Some(1)), (9, None)] {
            assert_eq!(
                campaign_rank(&Members::default(), &voters, &liveness, NodeId(me)),
                expected,
                "node {me}"
            );
        }
    }
}
