//! Balancing by load: TCP streams start on the tunnels of one node only, and each node's traffic is followed over time.

use std::time::{Duration, Instant};

use testbed_net::fixtures::peered::{Peered, PeeredSpec};
use testbed_net::streams::Streams;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::Cluster;
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::options::Options;
use super::samples::Samples;
use super::table::{Cell, Table};

/// About a third of these carry traffic.
const TUNNELS: u16 = 96;
/// A node exports its counters every 500 ms, so its share of one step can be off by a tenth.
const STEP_SECONDS: u32 = 5;

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let spec = PeeredSpec { nodes: 3, workers: options.workers, tunnels: TUNNELS, ..PeeredSpec::LONE };
    let peered = Peered::connect(env, spec)?;
    let gateway = &peered.gateway;
    let loaded = gateway.edges().last().context("the cluster has no node")?;
    let sources = peered.sources_of(loaded)?;
    ensure!(!sources.is_empty(), "{loaded} owns no tunnel");
    let mut table = Table::new(
        format!("three nodes; downloads start on the {} tunnels of {loaded}, of {TUNNELS}", sources.len()),
        &["seconds", "Gbit/s", "shares %", "busiest / mean", "segment moves"],
    )
    .note("shares: of the inner bytes, by node; segment moves: since the start");
    let mut samples = Samples::new(&["second", "node", "figure"]);
    let first_epochs = epochs(gateway)?;
    let streams = Streams::start(peered.host(), &gateway.server, &sources, true)?;
    let (started, mut before) = (Instant::now(), bytes_by_node(gateway)?);
    for step in 1..=options.seconds(5, 40).div_ceil(STEP_SECONDS) {
        let end = step * STEP_SECONDS;
        let time = Duration::from_secs(end.into()).saturating_sub(started.elapsed());
        let delivered = streams.bytes_during(time);
        let after = bytes_by_node(gateway)?;
        let carried: Vec<f64> = after.iter().zip(&before).map(|(after, before)| after - before).collect();
        let (all, busiest) = (carried.iter().sum::<f64>(), carried.iter().copied().fold(0.0, f64::max));
        for (edge, &bytes) in gateway.edges().zip(&carried) {
            samples.add(&[&end.to_string(), &edge.to_string(), "bytes"], bytes);
        }
        let shares: Vec<String> = carried.iter().map(|bytes| format!("{:.0}", 100.0 * bytes / all)).collect();
        table.row(vec![
            Cell::Text(format!("{} to {end}", end - STEP_SECONDS)),
            Cell::Number(delivered as f64 * 8.0 / 1e9 / time.as_secs_f64()),
            Cell::Text(shares.join(", ")),
            Cell::Number(busiest * carried.len() as f64 / all),
            Cell::Text((epochs(gateway)? - first_epochs).to_string()),
        ]);
        before = after;
    }
    options.write("balance.csv", &samples.csv())?;
    Ok(vec![table])
}

fn bytes_by_node(cluster: &Cluster) -> Result<Vec<f64>> {
    cluster.edges().map(|edge| cluster.node(edge).metric("pontoon_esp_bytes_total", "")).collect()
}

/// Returns the sum of all epochs, which rises by one with each move of a segment.
fn epochs(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.epochs()?.iter().sum())
}
