//! Drains a node for maintenance or shutdown: commits the draining flag, then waits while the leader moves its
//! segments.
//!
//! ```text
//!   owns no segment ─> applied on all nodes ─> another node has announced the service addresses ─> drained
//!                                a stopping node then waits until it has no more packets to relay ─> quiet
//! ```

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use node_api::error::UserError;
use node_api::output::counted;
use node_datapath::DatapathHandle;
use node_observe::Metrics;
use raft::state::{Command, Draining, Member, NodeId};
use raft::{Cluster, Role};
use tokio::time::{Instant, timeout_at};

use crate::cluster::propose::propose_idempotent;
use crate::cluster::rpc::Rpc;
use crate::cluster::stats;
use crate::cluster::stats::{NodeStats, StatsRequest};

/// Interval between checks for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Interval between checks that some node can still take the segments.
const TARGET_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time allowed for the new owners to apply their assignments and announce the service addresses.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Time without relayed packets after which a node may stop, because its neighbours have switched to the new holder.
const QUIET_PERIOD: Duration = Duration::from_millis(100);

/// Maximum wait for that period. A router that balances over all nodes (`external`) must detect the stop itself.
const QUIET_TIMEOUT: Duration = Duration::from_secs(3);

/// Time that a stopping leader waits for the transfer target to be elected.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drained {
    /// Number of segments that the node owned before.
    pub segments: usize,
    /// Number of IKE SAs that were deleted, because their peers still used an own address of the node.
    pub disconnected: usize,
    pub took: Duration,
}

/// Drains `node`. Returns once it owns no segment, the new owners have applied that, and the service addresses are
/// announced. After `timeout` this fails, but the drain continues. A witness has nothing to drain.
pub async fn drain(
    cluster: &Cluster,
    rpc: &Rpc,
    node: NodeId,
    draining: Draining,
    timeout: Duration,
) -> Result<Drained, UserError> {
    let started = Instant::now();
    if cluster.state().members().is_witness(node) {
        return Ok(Drained { segments: 0, disconnected: 0, took: Duration::ZERO });
    }
    let segments = owned(cluster, node);
    if segments > 0 {
        check_target_available(cluster, rpc, node).await?;
    }
    propose_idempotent(cluster, Command::SetDraining { node, draining }).await?;
    let timeout_error = || {
        let left = owned(cluster, node);
        UserError::timed_out(format!(
            "{} still owns {left} of {}",
            name(cluster, node),
            counted(segments as u64, "segment")
        ))
        .why("the drain continues in the background")
        .hint("pontoon status   (on that node: segments do not move over a faulty link)")
        .hint("pontoon wait --for drained   (on that node)")
        .hint(format!("pontoon undrain {}", name(cluster, node)))
    };
    tokio::select! {
        done = timeout_at(started + timeout, until_drained(cluster, rpc, node)) => done.map_err(|_| timeout_error())?,
        fault = until_impossible(cluster, rpc, node) => return Err(fault),
    }
    let disconnected = super::stranded::clear(cluster, rpc, node, started + timeout).await?;
    check_not_cancelled(cluster, node)?;
    Ok(Drained { segments, disconnected, took: started.elapsed() })
}

/// Fails if an `undrain` has ended the drain of `node`, which is then not safe to stop.
pub fn check_not_cancelled(cluster: &Cluster, node: NodeId) -> Result<(), UserError> {
    if cluster.state().members().get(node).is_some_and(|it| it.draining == Draining::No && !it.witness) {
        return Err(UserError::failed(format!("the drain of {} was cancelled", name(cluster, node)))
            .why("`pontoon undrain` has run meanwhile"));
    }
    Ok(())
}

/// Waits until `node` owns no segment, every reachable node has applied that, and another node has announced the
/// service addresses.
pub async fn until_drained(cluster: &Cluster, rpc: &Rpc, node: NodeId) {
    loop {
        while owned(cluster, node) > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        until_announced(cluster, rpc, node).await;
        // A move that was planned before the drain may have brought segments meanwhile.
        if owned(cluster, node) == 0 {
            return;
        }
    }
}

async fn until_announced(cluster: &Cluster, rpc: &Rpc, node: NodeId) {
    let wanted = StatsRequest { applied: cluster.state().applied(), ..StatsRequest::default() };
    let deadline = Instant::now() + APPLY_TIMEOUT;
    // Query only the nodes that respond, because a hung one would use up the whole timeout.
    let up = stats::gather(cluster, rpc, &StatsRequest::default(), stats::RPC_TIMEOUT).await;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let responses = stats::gather_from(up.keys().copied(), rpc, &wanted, left).await;
        let announced =
            responses.iter().any(|(other, node_stats)| *other != node && node_stats.holds_addresses);
        if announced || Instant::now() >= deadline {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until this drained node has had no packet to relay or forward for `QUIET_PERIOD`. Neighbours that missed the
/// announcement still send to it.
pub async fn until_quiet(worker: &DatapathHandle, metrics: &Metrics) {
    let relayed = || worker.counters().map(|counters| counters.relayed.load(Relaxed)).sum::<u64>();
    let relayed = || relayed() + metrics.kernel_forwarded_packets();
    let deadline = Instant::now() + QUIET_TIMEOUT;
    let (mut before, mut since) = (relayed(), Instant::now());
    while since.elapsed() < QUIET_PERIOD && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = relayed();
        if now != before {
            (before, since) = (now, Instant::now());
        }
    }
}

/// Returns an error once the drain is cancelled, or all other nodes are down or draining, as when all are stopped together.
async fn until_impossible(cluster: &Cluster, rpc: &Rpc, node: NodeId) -> UserError {
    loop {
        tokio::time::sleep(TARGET_CHECK_INTERVAL).await;
        if let Err(fault) = check_not_cancelled(cluster, node) {
            return fault;
        }
        if owned(cluster, node) > 0
            && let Err(fault) = check_target_available(cluster, rpc, node).await
        {
            return fault.hint(format!(
                "the drain continues once one can; to end it:  pontoon undrain {}",
                name(cluster, node)
            ));
        }
    }
}

async fn check_target_available(cluster: &Cluster, rpc: &Rpc, node: NodeId) -> Result<(), UserError> {
    let up = stats::gather(cluster, rpc, &StatsRequest::default(), stats::RPC_TIMEOUT).await;
    let (state, voters) = (cluster.state(), cluster.status().voters);
    // The leader moves no segment to a node with a worse fault than its owner's.
    let faults = |member: &Member| (member.cut_off, up.get(&member.id).is_some_and(|stats| stats.unfit));
    let own_faults = state.members().get(node).map(faults).unwrap_or_default();
    let faulty = up.get(&cluster.node()).map_or(&[][..], |stats| &stats.faulty);
    let is_eligible = |member: &Member| {
        member.id != node
            && !faulty.contains(&member.id.0)
            && faults(member) <= own_faults
            && member.draining == Draining::No
            && voters.contains(&member.id)
            && up.get(&member.id).is_some_and(|stats| !stats.is_too_distant())
    };
    if state.members().gateways().any(is_eligible) {
        return Ok(());
    }
    Err(UserError::failed(format!("no node can take the segments of {}", name(cluster, node)))
        .why("all other voters are down, faulty, draining or witnesses, cannot carry traffic, or are too distant for their fixed leases")
        .hint("pontoon status   (shows which)")
        .hint("add a node:  pontoon token create, then pontoon join on it"))
}

/// If this node leads, transfers leadership to the reachable voter with the fewest failed links that has flushed the most entries, and to a witness
/// or a suspect only if no other is reachable. Returns the transfer target, which is not yet elected.
pub async fn transfer_leadership(cluster: &Cluster, rpc: &Rpc) -> Option<NodeId> {
    let node = cluster.node();
    if cluster.status().role != Role::Leader {
        return None;
    }
    let responses = stats::gather(cluster, rpc, &StatsRequest::default(), stats::RPC_TIMEOUT).await;
    let (state, voters) = (cluster.state(), cluster.status().voters);
    let is_eligible = |other: &NodeId, node_stats: &NodeStats| {
        *other != node && voters.contains(other) && !node_stats.isolated
    };
    let others = responses.iter().filter(|(other, node_stats)| is_eligible(other, node_stats));
    let suspects = responses.get(&node).map_or(&[][..], |own| &own.suspects);
    let flushed = cluster.matched();
    let (&transfer_target, _) = others.max_by_key(|(other, node_stats)| {
        let has_failed = |peer: &&NodeId| node_stats.failed_links().any(|end| end == **peer);
        let failed_links = responses.keys().filter(has_failed).count();
        let is_gateway = !state.members().is_witness(**other);
        (!suspects.contains(&other.0), is_gateway, Reverse(failed_links), flushed.get(*other).copied())
    })?;
    let requested = cluster.transfer_leader(transfer_target).await;
    requested
        .inspect_err(|error| tracing::warn!(%transfer_target, %error, "leadership transfer is not confirmed"))
        .ok()?;
    Some(transfer_target)
}

/// Waits until another node leads. Until then the transfer target may need this node's entries and vote.
pub async fn until_new_leader(cluster: &Cluster) {
    let started = Instant::now();
    while started.elapsed() < TRANSFER_TIMEOUT {
        if let Some(leader) = cluster.status().leader.filter(|leader| *leader != cluster.node()) {
            return tracing::info!(to = name(cluster, leader), took = ?started.elapsed(), "leadership transferred");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tracing::warn!("stopping anyway: no other node became leader");
}

pub fn owned(cluster: &Cluster, node: NodeId) -> usize {
    cluster.state().segments().owned_by(node).count()
}

fn name(cluster: &Cluster, node: NodeId) -> String {
    let state = cluster.state();
    state.members().get(node).map_or_else(|| node.to_string(), |member| member.name.clone())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use ipsec::types::{Millis, Segment};
    use raft::state::Cause;

    use super::*;
    use crate::cluster::method;
    use crate::segment::migration::tests::join;
    use crate::test_support::commands::assign;
    use crate::test_support::{TestMember, until};

    #[tokio::test(flavor = "multi_thread")]
    async fn undrain_fails_a_waiting_drain() {
        let member = TestMember::serving().await;
        let (cluster, node) = (&member.cluster, join(&member.cluster).await);
        let draining = drain(cluster, &member.rpc, node, Draining::UntilUndrain, Duration::from_secs(30));
        let mut draining = Box::pin(draining);
        tokio::select! {
            biased;
            () = until(|| cluster.state().members().get(node).unwrap().draining != Draining::No) => {}
            early = &mut draining => panic!("no node has announced the addresses: {early:?}"),
        }
        cluster.propose(Command::SetDraining { node, draining: Draining::No }).await.unwrap();
        member.mailboxes.set_holds_addresses(true);
        assert!(draining.await.unwrap_err().what.ends_with("was cancelled"));
        member.end().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn drain_waits_for_a_segment_that_arrives_after_its_start() {
        let member = TestMember::serving().await;
        let (cluster, node) = (&member.cluster, join(&member.cluster).await);
        let move_to = |to| cluster.propose(assign(&cluster.state(), Segment(7), to, Cause::Moved, Millis(1)));
        let mut drained = Box::pin(until_drained(cluster, &member.rpc, node));
        assert!((&mut drained).now_or_never().is_none(), "no node has announced the addresses");
        move_to(node).await.unwrap();
        member.mailboxes.set_holds_addresses(true);
        assert!(tokio::time::timeout(20 * POLL_INTERVAL, &mut drained).await.is_err());
        move_to(cluster.node()).await.unwrap();
        drained.await;
        member.end().await;
    }

    /// A hung node must not delay another node's stop or `leave` by `APPLY_TIMEOUT`.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs an idle machine"]
    async fn drain_skips_unresponsive_nodes() {
        let member = TestMember::serving().await;
        member.mailboxes.set_holds_addresses(true);
        let other = join(&member.cluster).await;
        member
            .network
            .connect(other)
            .register(method::STATS, |_, _: StatsRequest| std::future::pending::<NodeStats>());
        let started = Instant::now();
        until_drained(&member.cluster, &member.rpc, other).await;
        assert!(started.elapsed() < APPLY_TIMEOUT, "{:?}", started.elapsed());
        member.end().await;
    }
}
