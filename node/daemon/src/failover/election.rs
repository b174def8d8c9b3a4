//! Starts an election as soon as followers detect a failed leader, without waiting for Raft's timeout.
//!
//! ```text
//!   leader gone    ──> the lowest live voter campaigns immediately as its successor: the leader's lease is moot
//!   leader silent  ──> the same if a majority confirms the silence; otherwise it waits until the leader's lease has expired
//!                      the next voter follows 15 ms and a round trip later, and so on; no gateway waits for a distant voter
//! ```
//!
//! A leader counts as silent too if the `judgement` finds it faulty, and this node's link to it is one of those that fail.
//!
//! Without the confirmation, two nodes with a broken link between them would depose each other in turn. Before cluster
//! version 5, only witnesses give it. Witnesses campaign after all gateways.
//!
//! Raft's own timeouts remain as a fallback, so a wrong decision here only costs time. Nothing in pontoon relies on the
//! Raft leader's lease: owners have their own (`lease`), and all leader decisions go through the log.

pub mod starting;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use raft::state::{Members, NodeId};
use raft::{Cluster, Probes, Role};
use tokio::time::Instant;

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::failover::judgement::Symptoms;
use crate::failover::lease_length::LeaseReport;
use crate::failover::liveness::{Liveness, PeerState};
use crate::failover::monitor::PeerMonitor;
use crate::proto::{SilenceRequest, SilenceResponse};

/// Campaign delay for each successive voter.
const RANK_DELAY: Duration = Duration::from_millis(15);

/// The ranks by which a witness follows the gateways: enough for a gateway's election over a 25 ms round trip.
const WITNESS_RANKS: u32 = 6;

/// Interval between campaign attempts while a silent leader's lease may still be valid.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The time that a voter waits for its own detector before it denies a silence. The last probe of a failed node may have
/// reached it one probe interval later than the candidate.
const SILENCE_WAIT: Duration = Duration::from_millis(20);

/// The time beyond a round trip for which the confirmation delays an ordinary campaign.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(50);

/// The time for which a voter waits for a candidate that it would elect. The candidate first flushes its own vote, and a second
/// candidate would cost another flush.
const CANDIDATE_WAIT: Duration = Duration::from_millis(100);

/// When a candidate with a complete log last asked this node to confirm a silence.
type CandidateSeen = Arc<Mutex<Option<Instant>>>;

/// Registers the handler that tells a candidate whether a node is silent here too.
fn register_handler(cluster: Cluster, rpc: &Rpc, monitor: PeerMonitor, candidate_seen: CandidateSeen) {
    rpc.register(method::SILENCE, move |_, request: SilenceRequest| {
        if Some(request.last_log) >= cluster.status().last_log {
            *candidate_seen.lock() = Some(Instant::now());
        }
        let silence = until_silent(monitor.clone(), NodeId(request.node));
        async move { SilenceResponse { silent: tokio::time::timeout(SILENCE_WAIT, silence).await.is_ok() } }
    });
}

async fn until_silent(monitor: PeerMonitor, node: NodeId) {
    let mut changes = monitor.subscribe();
    while monitor.is_isolated() || failure_of(&monitor, node).is_none() {
        // The sender lives as long as `monitor`.
        let _ = changes.changed().await;
    }
}

/// Runs until the peer monitor stops.
pub async fn run(cluster: Cluster, rpc: Rpc, monitor: PeerMonitor) {
    let candidate_seen = CandidateSeen::default();
    register_handler(cluster.clone(), &rpc, monitor.clone(), candidate_seen.clone());
    tokio::select! {
        () = replace_failed_leaders(&cluster, &rpc, &monitor, candidate_seen) => {}
        () = starting::replace_unreachable_leaders(&cluster, &rpc, &monitor) => {}
    }
}

async fn replace_failed_leaders(
    cluster: &Cluster,
    rpc: &Rpc,
    monitor: &PeerMonitor,
    candidate_seen: CandidateSeen,
) {
    let mut changes = monitor.subscribe();
    while changes.changed().await.is_ok() {
        while let Some((leader, peer_state)) = dead_leader(cluster, monitor) {
            let (state, liveness) = (cluster.state(), monitor.liveness(cluster));
            let is_adaptive = state.has_adaptive_timing();
            let mut rivals = cluster.status().voters;
            let vote_arrival = if !is_adaptive {
                Duration::ZERO
            } else if state.members().is_witness(cluster.node()) {
                monitor.longest_round_trip()
            } else {
                retain_near(&mut rivals, &monitor.own_status().lease)
            };
            let Some(rank) = campaign_rank(state.members(), &rivals, &liveness, cluster.node()) else {
                break;
            };
            if rank > 0 {
                tokio::time::sleep(RANK_DELAY * rank + vote_arrival).await;
                let seen_at = *candidate_seen.lock();
                if let Some(seen_at) = seen_at {
                    tokio::time::sleep_until(seen_at + CANDIDATE_WAIT).await;
                }
            }
            let can_confirm = |voter: &NodeId| {
                monitor.state(*voter) == Some(PeerState::Alive)
                    && (is_adaptive || state.members().is_witness(*voter))
            };
            let is_certain = peer_state == PeerState::Gone
                || ((is_adaptive || rank == 0)
                    && confirm_silence(cluster, rpc, monitor, leader, can_confirm).await);
            if dead_leader(cluster, monitor) != Some((leader, peer_state)) {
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

/// Returns whether a majority of the voters, including this node, finds `leader` silent. Asks those that `can_confirm`.
async fn confirm_silence(
    cluster: &Cluster,
    rpc: &Rpc,
    monitor: &PeerMonitor,
    leader: NodeId,
    can_confirm: impl Fn(&NodeId) -> bool,
) -> bool {
    let status = cluster.status();
    let is_majority = |nodes: &BTreeSet<NodeId>| {
        status.voter_sets.iter().all(|set| set.intersection(nodes).count() > set.len() / 2)
    };
    let request = &SilenceRequest { node: leader.0, last_log: status.last_log.unwrap_or(0) };
    let timeout = SILENCE_TIMEOUT + monitor.longest_round_trip();
    let ask = |voter: NodeId| async move {
        let response = rpc.call(voter, method::SILENCE, request, timeout).await;
        response.is_ok_and(|response| response.silent).then_some(voter)
    };
    let mut responses: FuturesUnordered<_> =
        status.voters.iter().copied().filter(can_confirm).map(ask).collect();
    let mut confirmed = BTreeSet::from([status.node]);
    while let Some(response) = responses.next().await {
        confirmed.extend(response);
        if is_majority(&confirmed) {
            return true;
        }
    }
    false
}

/// Returns this follower's leader and its state, if the leader is considered dead.
fn dead_leader(cluster: &Cluster, monitor: &PeerMonitor) -> Option<(NodeId, PeerState)> {
    let status = cluster.status();
    let leader = status.leader.filter(|_| status.role == Role::Follower && !monitor.is_isolated())?;
    Some((leader, failure_of(monitor, leader)?))
}

/// Returns the state of a leader that this node would replace.
fn failure_of(monitor: &PeerMonitor, leader: NodeId) -> Option<PeerState> {
    let judgement = monitor.judgement();
    let is_cut = judgement.peers.get(&leader).is_some_and(|it| it.any(Symptoms::LINK | Symptoms::NO_VOTE));
    match monitor.state(leader)? {
        PeerState::Alive => (is_cut && judgement.faulty.contains_key(&leader)).then_some(PeerState::Silent),
        state => Some(state),
    }
}

/// Removes the voters that are much farther away than the nearest majority, and returns the longest round trip to the rest. A
/// distant voter campaigns no earlier than this node. If both do, this one wins with its higher ID.
fn retain_near(voters: &mut Vec<NodeId>, lease: &LeaseReport) -> Duration {
    let round_trip =
        |voter: &NodeId| Duration::from_millis(lease.round_trips.get(voter).copied().unwrap_or(0));
    let near = 2 * Duration::from_millis(lease.distance_ms) + RANK_DELAY;
    voters.retain(|voter| round_trip(voter) <= near);
    voters.iter().map(round_trip).max().unwrap_or_default()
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
    fn distant_voter_delays_no_campaign_unless_the_majority_needs_it() {
        for (distance_ms, rivals, arrival_ms) in [(2, &[2, 3, 4][..], 2), (150, &[1, 2, 3, 4], 150)] {
            let round_trips = [(NodeId(1), 150), (NodeId(3), 1), (NodeId(4), 2)].into();
            let mut voters = (1..=4).map(NodeId).collect();
            let lease = LeaseReport { distance_ms, round_trips, ..LeaseReport::default() };
            assert_eq!(retain_near(&mut voters, &lease), Duration::from_millis(arrival_ms));
            assert!(voters.iter().map(|voter| &voter.0).eq(rivals), "{voters:?}");
        }
    }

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
