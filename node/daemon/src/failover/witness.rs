//! Failover with a witness, which may be a long round trip away from the gateways.
//!
//! | rule | without it, in profile `lan` with a round trip of 25 ms |
//! |---|---|
//! | A lease from a witness starts when its acknowledgement arrives, at most half a lease after the probe was sent. A takeover waits that much longer for a witness's grant. | The survivor's lease of 60 ms would lapse after 20 ms of jitter, not 45 ms. |
//! | A witness that was elected transfers leadership to a gateway. | Every commit of a gateway would take two round trips. |

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use ipsec::types::Millis;
use raft::state::{Draining, Member, Members, NodeId, State, Suffrage};
use raft::{Cluster, Probes, Role};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::stats::{self, NodeStats, StatsRequest};
use crate::failover::judgement::Symptoms;
use crate::failover::liveness::Liveness;
use crate::failover::monitor::PeerMonitor;
use crate::failover::placement::LAG_ENTRIES_MAX;
use crate::failover::takeover;
use crate::runtime::actor;

#[cfg(test)]
mod tests;

/// Interval at which a witness checks whether it leads.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The most requests for the checks of a gateway that wait at a witness.
const RELAYED_MAX: usize = 8;

/// Returns the longest time by which an acknowledgement of a witness counts as later than its probe.
pub fn allowance_ms(lease_ms: u64) -> u64 {
    lease_ms / 2
}

/// Returns the allowance that an owner may have applied to the acknowledgements of `voter`. A voter that is no longer a
/// member may have been a witness.
pub fn allowance_of(members: &Members, voter: NodeId, lease_ms: u64) -> u64 {
    if members.get(voter).is_none_or(|member| member.witness) { allowance_ms(lease_ms) } else { 0 }
}

/// Returns the start of the lease from a probe between `ends` that was in flight during `round_trip`. A witness's own
/// lease permits nothing, and only tells whether it is isolated.
pub fn lease_start(members: &Members, ends: [NodeId; 2], round_trip: Range<Millis>, lease_ms: u64) -> Millis {
    let Range { start: sent, end: answered } = round_trip;
    let has_witness = ends.into_iter().any(|node| members.is_witness(node));
    if has_witness { answered.min(sent.after(allowance_ms(lease_ms))) } else { sent }
}

/// Starts the tasks of a witness.
pub fn start(cluster: Cluster, rpc: Rpc, monitor: PeerMonitor, stop: &watch::Receiver<bool>) {
    actor::spawn_critical("relay-checks", stop.clone(), relay_checks(rpc.clone(), monitor.clone()));
    actor::spawn_critical("yield-leadership", stop.clone(), yield_leadership(cluster, rpc, monitor));
}

/// Gets the results of a gateway's network checks for another one, whose link to it has failed. Never returns.
async fn relay_checks(rpc: Rpc, monitor: PeerMonitor) {
    // The handler must not own `rpc`, which owns the handler.
    let (sender, mut requests) = mpsc::channel(RELAYED_MAX);
    rpc.register(method::CHECKS_OF, move |_, node: u64| {
        let (reply, report) = oneshot::channel();
        // A request that is dropped gets an empty report.
        let _ = sender.try_send((NodeId(node), reply));
        async move { report.await.unwrap_or_default() }
    });
    while let Some((node, reply)) = requests.recv().await {
        let is_faulty = monitor.judgement().peers.get(&node).is_some_and(|it| it.any(Symptoms::SEVERE));
        if !is_faulty && !reply.is_closed() {
            let report = rpc.call(node, method::CHECKS_OF, &node.0, stats::RPC_TIMEOUT).await;
            let _ = reply.send(report.unwrap_or_default());
        }
    }
    std::future::pending().await
}

/// Transfers leadership to a gateway whenever this witness leads and one is ready. Never returns.
async fn yield_leadership(cluster: Cluster, rpc: Rpc, monitor: PeerMonitor) {
    let mut ticker = crate::runtime::ticker(LEADER_CHECK_INTERVAL);
    loop {
        ticker.tick().await;
        let status = cluster.status();
        if status.role != Role::Leader {
            continue;
        }
        let state = cluster.state();
        let mut candidates = successors(&state, &status.voters, &monitor.liveness(&cluster));
        // The only gateway that runs is no suspect, but it could not commit without its link to this witness.
        candidates.retain(|node| monitor.is_working(*node));
        let wanted = StatsRequest::default();
        let responses = stats::gather_from(candidates.into_iter(), &rpc, &wanted, stats::RPC_TIMEOUT).await;
        let ready = responses.iter().filter(|(_, stats)| can_lead(stats));
        let Some((&to, _)) = ready.max_by_key(|(_, stats)| stats.applied) else { continue };
        match cluster.transfer_leader(to).await {
            Ok(()) => tracing::info!(%to, "leadership transferred to a gateway"),
            Err(error) => tracing::warn!(%to, %error, "leadership transfer is not confirmed"),
        }
    }
}

/// Returns the gateways that are alive, caught up, and neither cut off nor about to stop. Returns none while a takeover is
/// due, because an election would delay it.
fn successors(state: &State, voters: &[NodeId], liveness: &Liveness) -> BTreeSet<NodeId> {
    let gateways = || state.members().gateways();
    if gateways().any(|member| liveness.is_silent(member.id) && takeover::serves(state, member.id)) {
        return BTreeSet::new();
    }
    let is_suitable = |member: &&Member| {
        voters.contains(&member.id)
            && member.suffrage == Suffrage::Voter
            && member.draining != Draining::UntilStart
            && !member.cut_off
            && liveness.is_available(state, member.id, LAG_ENTRIES_MAX)
    };
    gateways().filter(is_suitable).map(|member| member.id).collect()
}

/// A failed transfer costs an election, so the target must be started, connected and allowed to campaign.
fn can_lead(stats: &NodeStats) -> bool {
    !stats.isolated && stats.replica.as_ref().is_some_and(|replica| !replica.starting && !replica.unverified)
}
