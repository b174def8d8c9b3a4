//! The cost of replication, as part of `ha`: three nodes against one, otherwise identical and measured alternately.
//!
//! Measures tunnels per second, commit latency, and what ESP traffic writes to the log (only sequence number blocks).

use testbed_net::client::{ClientCredentials, Tunnel};
use testbed_net::fixtures::peered::build_with_workers;
use testbed_net::world::cluster::{Cluster, ClusterSpec};
use testbed_net::world::{SERVER, TestEnv};
use testbed_support::exec;
use testbed_support::outcome::{Context, Result};

use super::iperf::Iperf;
use super::nodes;
use super::options::Options;
use super::site::{Setups, Target, gateway};
use super::table::{Cell, Table};

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let sites = one_and_three_nodes(env, options.workers)?;
    Ok(vec![setups(&sites, options)?, log_growth(env, &sites, options)?])
}

/// Starts two gateways that differ only in their number of nodes. Returns them with their names.
pub fn one_and_three_nodes(env: &TestEnv, workers: Option<u32>) -> Result<[(&'static str, Cluster); 2]> {
    let start = |nodes| {
        let mut cluster = build_with_workers(env, ClusterSpec { nodes, ..ClusterSpec::default() }, workers)?;
        cluster.form(nodes, &gateway().toml()).map(|()| cluster)
    };
    Ok([("one node", start(1)?), ("three nodes", start(3)?)])
}

/// Measures tunnel set-ups, and the commit latency that the nodes report for them.
fn setups(sites: &[(&'static str, Cluster)], options: &Options) -> Result<Table> {
    let (rounds, (count, concurrency)) = (options.rounds(1, 5), options.choose((100, 16), (500, 64)));
    let mut table = Table::new(
        format!("{count} tunnels by built-in clients, {concurrency} at once, {rounds} alternating rounds"),
        &[
            "gateway",
            "set-ups/s",
            "p50 ms",
            "p99 ms",
            "gateway CPU ms each",
            "commit p50 ms",
            "commit p99 ms",
        ],
    )
    .note("commit: from proposal to apply, over all commands of the run; bucket upper bounds");
    let (targets, loads) = (Target::of_clusters(sites)?, [(concurrency, count)]);
    let rows = Setups::measure(&targets, &ClientCredentials::default(), &loads, rounds)?;
    for ((name, cluster), row) in sites.iter().zip(rows) {
        let [rate, p50, p99, cpu] = row.cells();
        let commits = Histogram::read(cluster, "pontoon_raft_commit_seconds")?;
        let quantile_ms = |q| Cell::from(commits.quantile(q).map(|seconds| seconds * 1e3));
        table.row(vec![(*name).into(), rate, p50, p99, cpu, quantile_ms(0.5), quantile_ms(0.99)]);
    }
    Ok(table)
}

/// Measures how much an ESP stream writes to the log.
fn log_growth(env: &TestEnv, sites: &[(&'static str, Cluster)], options: &Options) -> Result<Table> {
    let seconds = options.seconds(3, 20);
    let mut table = Table::new(
        format!("the log under {seconds} s of one TCP download"),
        &[
            "gateway",
            "ESP packets",
            "log entries",
            "entries per million packets",
            "octets per million packets",
        ],
    )
    .note("octets: growth of the leader's data directory on disk, including compaction");
    for (name, cluster) in sites {
        let _tunnel = Tunnel::open(&cluster.client)?;
        let before = LogSample::take(cluster)?;
        let iperf = Iperf { seconds, download: true, ..Iperf::default() };
        iperf.run(&cluster.client, &cluster.server, SERVER.into(), &env.path(""))?;
        let after = LogSample::take(cluster)?;
        let packets = after.packets - before.packets;
        let per_million = |grown: f64| Cell::Number(grown * 1e6 / packets);
        table.row(vec![
            (*name).into(),
            Cell::Number(packets),
            Cell::Number(after.entries - before.entries),
            per_million(after.entries - before.entries),
            per_million(after.bytes - before.bytes),
        ]);
    }
    Ok(table)
}

struct LogSample {
    packets: f64,
    entries: f64,
    bytes: f64,
}

impl LogSample {
    fn take(cluster: &Cluster) -> Result<LogSample> {
        let packets = nodes::total(cluster, "pontoon_esp_packets_total")?;
        let leader = cluster.leader()?;
        let mut command = std::process::Command::new("du");
        let text = exec::run(command.arg("-sb").arg(cluster.node(leader).data_dir()))?;
        let bytes =
            text.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).context(text.clone())?;
        Ok(LogSample { packets, entries: cluster.digest(leader)?.1 as f64, bytes })
    }
}

/// A histogram from `/metrics`, summed over all nodes: upper bounds with their cumulative counts.
struct Histogram(Vec<(f64, f64)>);

impl Histogram {
    fn read(cluster: &Cluster, name: &str) -> Result<Histogram> {
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for edge in cluster.edges() {
            let text = cluster.node(edge).metrics()?;
            for line in text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix("_bucket{le=\""))
            {
                let (bound, count) = line.split_once("\"} ").context("a bucket without a count")?;
                let bound = bound.replace("+Inf", "inf").parse().context("bound")?;
                let count: f64 = count.trim().parse().context("count")?;
                match buckets.iter_mut().find(|known| known.0 == bound) {
                    Some(known) => known.1 += count,
                    None => buckets.push((bound, count)),
                }
            }
        }
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        Ok(Histogram(buckets))
    }

    fn quantile(&self, q: f64) -> Option<f64> {
        let all = self.0.last()?.1;
        self.0.iter().find(|bucket| bucket.1 >= q * all && all > 0.0).map(|bucket| bucket.0)
    }
}
