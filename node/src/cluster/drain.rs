//! Takes all segments off a node, for its rest or its end: the log says that it drains, the leader moves, we wait.
//!
//! ```text
//!   owns nothing ─> all have applied that ─> another node has announced the service addresses ─> drained
//!                              a node that ends then stays until nothing comes to it any more ─> quiet
//! ```

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raft::state::{Command, Draining, NodeId};
use raft::{Cluster, Role};
use tokio::time::{Instant, timeout_at};

use crate::cluster::propose::propose;
use crate::cluster::rpc::Asks;
use crate::cluster::stats;
use crate::cluster::stats::{Figures, Wanted};
use crate::datapath::Handle;
use crate::error::Fault;

/// How often it is looked whether it is done.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// How often it is looked whether anybody is left to take them.
const HOPE_AGAIN: Duration = Duration::from_millis(500);

/// How long the successors may take to apply what they own already, and to tell the neighbours.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// A node to which nothing has come for so long may go: its neighbours have heard who is next.
const QUIET_FOR: Duration = Duration::from_millis(100);

/// How long it stays at most: a router that sprays packets over all nodes (`external`) has to see for itself.
const QUIET_WITHIN: Duration = Duration::from_secs(3);

/// How long a leader that stops stays for the election of its heir.
const SUCCEEDED_WITHIN: Duration = Duration::from_secs(2);

/// What a drain has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drained {
    /// Segments that it owned before.
    pub segments: usize,
    pub took: Duration,
}

/// Drains `node` and returns when it owns nothing, its successors have applied that, and the neighbours know. After
/// `within` the drain goes on by itself.
pub async fn drain(
    cluster: &Cluster,
    asks: &Asks,
    node: NodeId,
    draining: Draining,
    within: Duration,
) -> Result<Drained, Fault> {
    let begun = Instant::now();
    let segments = owned(cluster, node);
    if segments > 0 {
        somebody_can_take_them(cluster, asks, node).await?;
    }
    propose(cluster, Command::SetDraining { node, draining }).await?;
    let late = || {
        let left = owned(cluster, node);
        Fault::timed_out(format!("{} still owns {left} of {segments} segments", name(cluster, node)))
            .why("the drain goes on")
            .attempt("pontoon wait --for drained   (on that node)")
            .attempt(format!("pontoon undrain {}", name(cluster, node)))
    };
    tokio::select! {
        done = timeout_at(begun + within, until_drained(cluster, asks, node)) => done.map_err(|_| late())?,
        fault = until_hopeless(cluster, asks, node) => return Err(fault),
    }
    Ok(Drained { segments, took: begun.elapsed() })
}

/// Returns when `node` owns nothing, every node that is up has applied that, and another one has told the neighbours that
/// the service addresses are there.
pub async fn until_drained(cluster: &Cluster, asks: &Asks, node: NodeId) {
    while owned(cluster, node) > 0 {
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    let wanted = Wanted { applied: cluster.state().applied(), ..Wanted::default() };
    let deadline = Instant::now() + APPLIED_WITHIN;
    // Who hangs would take all of that time.
    let up = stats::gather(cluster, asks, &Wanted::default(), stats::WITHIN).await;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let figures = stats::gather_from(up.keys().copied(), asks, &wanted, left).await;
        let told = figures.iter().any(|(other, figures)| *other != node && figures.holds_addresses);
        if told || Instant::now() >= deadline {
            return;
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// For this node, once it is drained and before it ends: returns when it has had nothing to pass on for a while. Whoever
/// has not heard yet where the service addresses are now still sends to us.
pub async fn until_quiet(worker: &Handle) {
    let passed_on = || worker.counters().map(|counters| counters.relayed.load(Relaxed)).sum::<u64>();
    let deadline = Instant::now() + QUIET_WITHIN;
    let (mut before, mut since) = (passed_on(), Instant::now());
    while since.elapsed() < QUIET_FOR && Instant::now() < deadline {
        tokio::time::sleep(LOOK_AGAIN).await;
        let now = passed_on();
        if now != before {
            (before, since) = (now, Instant::now());
        }
    }
}

/// Returns when the others have gone too, or drain too: as when all nodes are stopped together.
async fn until_hopeless(cluster: &Cluster, asks: &Asks, node: NodeId) -> Fault {
    loop {
        tokio::time::sleep(HOPE_AGAIN).await;
        if owned(cluster, node) > 0
            && let Err(fault) = somebody_can_take_them(cluster, asks, node).await
        {
            return fault;
        }
    }
}

async fn somebody_can_take_them(cluster: &Cluster, asks: &Asks, node: NodeId) -> Result<(), Fault> {
    let up = stats::gather(cluster, asks, &Wanted::default(), stats::WITHIN).await;
    let (state, voters) = (cluster.state(), cluster.status().voters);
    let takes = |member: &raft::state::Member| {
        member.id != node
            && member.draining == Draining::No
            && voters.contains(&member.id)
            && up.contains_key(&member.id)
    };
    if state.members().iter().any(takes) {
        return Ok(());
    }
    Err(Fault::failed(format!("nobody can take the segments of {}", name(cluster, node)))
        .why("no other voter is up and takes segments")
        .attempt("pontoon members   (which are down, or drain too?)")
        .attempt("add a node:  pontoon token create, then pontoon join on it"))
}

/// The leadership goes to the voter that has applied most, when this node has it and another is up. Gives who was asked
/// to take it; he is not elected yet.
pub async fn hand_over_lead(cluster: &Cluster, asks: &Asks) -> Option<NodeId> {
    let node = cluster.node();
    if cluster.status().role != Role::Leader {
        return None;
    }
    let figures = stats::gather(cluster, asks, &Wanted::default(), stats::WITHIN).await;
    let voters = cluster.status().voters;
    let fit = |other: &NodeId, figures: &Figures| *other != node && voters.contains(other) && !figures.deaf;
    let others = figures.iter().filter(|(other, figures)| fit(other, figures));
    let (&heir, _) = others.max_by_key(|(_, figures)| figures.applied)?;
    let asked = cluster.transfer_leader(heir).await;
    asked.inspect_err(|error| tracing::warn!(%heir, %error, "the leadership is left behind")).ok()?;
    Some(heir)
}

/// Returns when another node leads: until then the heir may need this one's entries, and its vote.
pub async fn until_succeeded(cluster: &Cluster) {
    let begun = Instant::now();
    while begun.elapsed() < SUCCEEDED_WITHIN {
        if let Some(leader) = cluster.status().leader.filter(|leader| *leader != cluster.node()) {
            return tracing::info!(to = name(cluster, leader), took = ?begun.elapsed(), "the lead has moved");
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    tracing::warn!("stopping all the same: no other node has taken the lead");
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
    use super::*;
    use crate::cluster::rpc::Topic;
    use crate::cluster::rpc::tests::Wire;
    use crate::segment::Shared;
    use crate::segment::migration::tests::join;
    use crate::test_support::{end, member_with, until};

    /// A node that hung kept each stop and each `leave` of the others waiting for two seconds.
    #[tokio::test(flavor = "multi_thread")]
    async fn who_hangs_is_not_waited_for() {
        let (dir, wire) = (tempfile::tempdir().unwrap(), Wire::default());
        let (shared, routes, stop) = member_with(dir.path(), wire.plug(NodeId(1))).await;
        until(|| routes.to(ipsec::types::Segment(0)).is_some()).await;
        let Shared { cluster, worker, gateway, lookout, .. } = shared.clone();
        crate::daemon::tasks::stats::answer(&shared.asks, cluster, worker, gateway, lookout, routes.clone());
        routes.set_holds_addresses(true);
        let other = join(&shared.cluster).await;
        wire.plug(other).on(Topic::Figures, |_, _: Wanted| std::future::pending::<Figures>());
        let begun = Instant::now();
        until_drained(&shared.cluster, &shared.asks, other).await;
        assert!(begun.elapsed() < APPLIED_WITHIN, "{:?}", begun.elapsed());
        end(&shared, &stop).await;
    }
}
