//! Flows of one rate start in tunnels of one node. The leader must spread them without loss, and then leave them.

use std::collections::{BTreeMap, BTreeSet};

use crate::prelude::*;

scenarios! {
    /// six flows on one node are spread by load and then stay: 0 lost, 0 duplicated
    "load::balance" => balance,
}

/// Enough tunnels that one of three nodes has `FLOWS` of them in different segments.
const TUNNELS: usize = 24;
const FLOWS: usize = 6;

/// Together, the flows and their echoes are 1.8 times the load below which nothing moves.
const PROBE_INTERVAL: Duration = Duration::from_micros(1_500);
const PROBE_LEN: usize = 1_200;

/// Time after the start of the flows at which the loads are printed, and over which they are measured.
const FIGURE_AT: Duration = Duration::from_secs(20);
const FIGURE_OVER: Duration = Duration::from_secs(2);

const TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than the leader takes to decide on an exchange.
const HOLD: Duration = Duration::from_secs(15);

fn balance(env: &TestEnv) -> Result {
    let fixture = ClusterFixture::without_tunnel(env, ClusterSpec::relaxed())?;
    let cluster = &fixture.cluster;
    Tunnels::connect(&fixture.client, TUNNELS)?;
    cluster.wait_no_moves()?;
    let flows = flows_of_one_node(cluster)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let (epochs_before, losses) = (cluster.epochs()?, LossCheck::start(cluster)?);

    let started = Instant::now();
    let start = |&from: &IpAddr| EchoProbe::with_len(&cluster.client, from, PROBE_INTERVAL, PROBE_LEN);
    let probes: Vec<EchoProbe> = flows.values().map(start).collect::<Result<_>>()?;
    std::thread::sleep((FIGURE_AT - FIGURE_OVER).saturating_sub(started.elapsed()));
    env.note(format_args!(
        "busiest node after {} s: {:.2} times the mean",
        FIGURE_AT.as_secs(),
        ratio(cluster)?
    ));

    eventually(TIMEOUT, || {
        let placement = cluster.placement()?;
        let owners: Vec<_> = flows.keys().map(|&segment| placement[segment].owner).collect();
        let has_share = |edge| owners.iter().filter(|owner| **owner == Some(edge)).count() == FLOWS / 3;
        ensure!(cluster.edges().all(has_share), "the flows are not spread: {owners:?}");
        Ok(())
    })?;
    let spread = cluster.epochs()?;
    std::thread::sleep(HOLD);
    ensure!(cluster.epochs()? == spread, "segments moved after the flows were spread");
    check_shown_traffic(cluster, &flows)?;

    let moves: u64 = spread.iter().zip(&epochs_before).map(|(after, before)| after - before).sum();
    let exchanges = cluster.events()?.iter().filter(|(_, event)| event["kind"] == "balance").count();
    ensure!((exchanges, moves) == (4, 8), "{exchanges} exchanges and {moves} moves, instead of 4 and 8");

    losses.finish(env, cluster, probes)?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

/// Returns `FLOWS` segments of one node, each with the inner address of one of its tunnels.
fn flows_of_one_node(cluster: &Cluster) -> Result<BTreeMap<usize, IpAddr>> {
    let mut by_owner: BTreeMap<Edge, BTreeMap<usize, IpAddr>> = BTreeMap::new();
    for sa in cluster.any()?.sas()? {
        let owner = Edge::named(sa["owner"].as_str().context("owner")?)?;
        let segment = sa["segment"].as_u64().context("segment")? as usize;
        let inner = sa["inner_addresses"][0].as_str().context("inner address")?;
        by_owner.entry(owner).or_default().insert(segment, inner.parse().context(inner)?);
    }
    let most = by_owner.into_values().find(|segments| segments.len() >= FLOWS);
    Ok(most.context("no node has enough tunnels")?.into_iter().take(FLOWS).collect())
}

/// Measures the busiest node against the mean. Uses the nodes' packet totals, which balancing does not read.
fn ratio(cluster: &Cluster) -> Result<f64> {
    let packets = |edge| cluster.node(edge).metric("pontoon_esp_packets_total", "direction=\"in\"");
    let before: Vec<f64> = cluster.edges().map(packets).collect::<Result<_>>()?;
    std::thread::sleep(FIGURE_OVER);
    let increase = |(edge, before): (Edge, f64)| Ok(packets(edge)? - before);
    let loads: Vec<f64> = cluster.edges().zip(before).map(increase).collect::<Result<_>>()?;
    Ok(loads.iter().copied().fold(0.0, f64::max) * loads.len() as f64 / loads.iter().sum::<f64>())
}

/// Checks that `pontoon segments` shows traffic in exactly the segments of the flows.
fn check_shown_traffic(cluster: &Cluster, flows: &BTreeMap<usize, IpAddr>) -> Result {
    let document = cluster.any()?.json(&["segments"])?;
    let rows = document["segments"].as_array().context("no list of segments")?;
    let is_busy = |&segment: &usize| rows[segment]["bytes_per_s"] != 0 && rows[segment]["packets_per_s"] != 0;
    let busy: BTreeSet<usize> = (0..rows.len()).filter(is_busy).collect();
    ensure!(busy.iter().eq(flows.keys()), "traffic is shown in segments {busy:?}, but flows in {flows:?}");
    Ok(())
}
