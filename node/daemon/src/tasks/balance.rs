//! Balances the nodes by load. Every node measures and reports its traffic (`failover::load`); the leader makes the
//! exchanges that `failover::balance` decides on.
//!
//! An exchange is two planned moves. The light segment moves first, so an interrupted exchange never leaves placement a
//! reason to take the busy segment back: it then moves a segment off the overloaded node.

use std::time::Duration;

use node_datapath::{DatapathHandle, traffic};
use node_io::clock::{Clock, SystemClock};
use node_observe::Event;
use raft::Role;
use raft::state::{Cause, NodeId};
use tokio::sync::watch;

use crate::cluster::method;
use crate::cluster::stats::bitmap;
use crate::failover::balance::{self, Balancer, Candidate, Exchange};
use crate::failover::load::{ClusterLoad, LoadReport, Meter, SegmentRate};
use crate::failover::placement::{self, LeaderView};
use crate::proto::LoadRequest;
use crate::runtime::{actor, ticker};
use crate::segment::NodeContext;
use crate::segment::mailboxes::Mailboxes;
use crate::segment::migration::{self, CountLock};

/// Interval between samples of the counters, and between the leader's checks. Ticks that a stall misses are not made
/// up for, since windows and observation times are counted in ticks.
const INTERVAL: Duration = Duration::from_secs(1);

/// Starts measuring and reporting. If `balances`, this node also balances while it is the leader.
pub fn start(
    ctx: &NodeContext,
    mailboxes: Mailboxes,
    counts: CountLock,
    balances: bool,
    stop: &watch::Receiver<bool>,
) {
    let (publish, rates) = watch::channel(Vec::new());
    ctx.rpc.register(method::LOAD, move |_, _: LoadRequest| {
        let served = bitmap(|segment| mailboxes.get(segment).is_some());
        std::future::ready(LoadReport { rates: rates.borrow().clone(), served, balances })
    });
    actor::spawn_critical("load-meter", stop.clone(), measure(ctx.worker.clone(), publish));
    if balances {
        actor::spawn_critical("balance", stop.clone(), run(ctx.clone(), counts));
    }
}

async fn measure(datapath: DatapathHandle, rates: watch::Sender<Vec<SegmentRate>>) {
    let (mut meter, mut ticker) = (Meter::default(), ticker(INTERVAL));
    loop {
        ticker.tick().await;
        rates.send_replace(meter.sample(SystemClock.now(), traffic::totals(&datapath)));
    }
}

async fn run(ctx: NodeContext, counts: CountLock) {
    let (mut balancer, mut ticker) = (Balancer::default(), ticker(INTERVAL));
    loop {
        ticker.tick().await;
        let Some(candidates) = gather_candidates(&ctx).await else {
            balancer.pause();
            continue;
        };
        for exchange in balancer.check(&candidates, SystemClock.now()) {
            let _counts = counts.lock().await;
            balancer.record(&exchange, SystemClock.now());
            if let Err(why) = make_exchange(&ctx, &exchange).await {
                let (segment, other) = (exchange.busy.segment, exchange.light.segment);
                tracing::info!(%segment, %other, why, "exchange of segments not completed");
                break;
            }
        }
    }
}

async fn gather_candidates(ctx: &NodeContext) -> Option<Vec<Candidate>> {
    as_leader(ctx, |_| ())?;
    let load = ClusterLoad::gather(&ctx.cluster, &ctx.rpc).await;
    as_leader(ctx, |view| balance::candidates(&ctx.cluster.state(), view, &load, ctx.cluster_clock.utc()))?
}

async fn make_exchange(ctx: &NodeContext, exchange: &Exchange) -> Result<(), String> {
    let Exchange { busy, light, from_percent, to_percent } = *exchange;
    let state = ctx.cluster.state();
    let is_settled =
        |view: LeaderView<'_>| !placement::plan(&state, view, ctx.cluster_clock.utc()).changes_owners();
    let is_current = |candidate: &Candidate| state.segment(candidate.segment).epoch == candidate.epoch;
    if as_leader(ctx, is_settled) != Some(true) || !is_current(&busy) || !is_current(&light) {
        return Err("the leader or the placement has changed".into());
    }
    move_segment(ctx, light, busy.owner).await?;
    move_segment(ctx, busy, light.owner).await?;
    let name = |node: NodeId| state.members().get(node).map(|member| member.name.clone()).unwrap_or_default();
    ctx.observe.emit(Event::Exchanged {
        segment: busy.segment.0,
        from: name(busy.owner),
        to: name(light.owner),
        returned: light.segment.0,
        from_percent,
        to_percent,
    });
    Ok(())
}

/// Moves one segment, and returns once this node has applied the assignment.
async fn move_segment(ctx: &NodeContext, candidate: Candidate, to: NodeId) -> Result<(), String> {
    let Candidate { segment, epoch, owner, .. } = candidate;
    if as_leader(ctx, |view| placement::targets(&ctx.cluster.state(), view).contains(&to)) != Some(true) {
        return Err("the leader has changed, or the target no longer accepts segments".into());
    }
    migration::request_move(&ctx.rpc, owner, to, &[(segment, epoch)], Cause::Rebalanced).await?;
    ctx.cluster.barrier().await.map_err(|error| error.to_string())?;
    match ctx.cluster.state().segment(segment).owner {
        Some(owner) if owner.node == to => Ok(()),
        _ => Err("the segment was concurrently moved to another node".into()),
    }
}

/// Calls `decide` with the current view. Returns `None` unless this node is the leader and hears a majority.
fn as_leader<T>(ctx: &NodeContext, decide: impl FnOnce(LeaderView<'_>) -> T) -> Option<T> {
    let status = ctx.cluster.status();
    let is_leader = status.role == Role::Leader && !ctx.monitor.is_isolated();
    is_leader
        .then(|| decide(LeaderView { voters: &status.voters, liveness: &ctx.monitor.liveness(&ctx.cluster) }))
}
