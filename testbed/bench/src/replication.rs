//! The cost of replication, as part of `ha`: three nodes against one, otherwise identical and measured alternately.
//!
//! Measures tunnels per second, commit latency, and what ESP traffic writes to the log (only sequence number blocks).

use testbed_net::client::{ClientPool, Tunnel};
use testbed_net::fixtures::peered::build_with_workers;
use testbed_net::world::cluster::{Cluster, ClusterSpec};
use testbed_net::world::{SERVER, TestEnv};
use testbed_support::exec;
use testbed_support::outcome::{Context, Result};

use super::iperf::Iperf;
use super::measure::measure_setups;
use super::nodes;
use super::options::Options;
use super::setup::gateway;
use super::table::{Cell, Table, quantile, sorted};

/// A gateway of one node or of several, on the same networks.
struct Site {
    name: &'static str,
    cluster: Cluster,
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let mut sites = Vec::new();
    for (name, nodes) in [("one node", 1), ("three nodes", 3)] {
        let mut cluster =
            build_with_workers(env, ClusterSpec { nodes, ..ClusterSpec::default() }, options.workers)?;
        cluster.form(nodes, &gateway().toml())?;
        sites.push(Site { name, cluster });
    }
    Ok(vec![setups(&sites, options)?, log_growth(env, &sites, options)?])
}

/// Measures tunnel set-ups, and the commit latency that the nodes report for them.
fn setups(sites: &[Site], options: &Options) -> Result<Table> {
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
    let mut samples: Vec<[Vec<f64>; 4]> = vec![Default::default(); sites.len()];
    for _ in 0..rounds {
        for (site, samples) in sites.iter().zip(&mut samples) {
            let pids = nodes::pids(&site.cluster)?;
            let (connected, usage) = site
                .cluster
                .client
                .within(move || measure_setups(&pids, ClientPool::open()?, count, concurrency))??;
            let took_ms = sorted(&connected.took_ms);
            samples[0].push(count as f64 / connected.elapsed.as_secs_f64());
            samples[1].extend(quantile(&took_ms, 0.5));
            samples[2].extend(quantile(&took_ms, 0.99));
            samples[3].push(usage.threads_cpu_s * 1e3 / count as f64);
        }
    }
    for (site, samples) in sites.iter().zip(&samples) {
        let [rate, p50, p99, cpu] = samples.each_ref().map(|values| Cell::spread(values));
        let commits = Histogram::read(&site.cluster, "pontoon_raft_commit_seconds")?;
        let quantile_ms = |q| Cell::from(commits.quantile(q).map(|seconds| seconds * 1e3));
        table.row(vec![site.name.into(), rate, p50, p99, cpu, quantile_ms(0.5), quantile_ms(0.99)]);
    }
    Ok(table)
}

/// Measures how much an ESP stream writes to the log.
fn log_growth(env: &TestEnv, sites: &[Site], options: &Options) -> Result<Table> {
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
    for site in sites {
        let _tunnel = Tunnel::open(&site.cluster.client)?;
        let before = LogSample::take(&site.cluster)?;
        let iperf = Iperf { seconds, download: true, ..Iperf::default() };
        iperf.run(&site.cluster.client, &site.cluster.server, SERVER.into(), &env.path(""))?;
        let after = LogSample::take(&site.cluster)?;
        let packets = after.packets - before.packets;
        let per_million = |grown: f64| Cell::Number(grown * 1e6 / packets);
        table.row(vec![
            site.name.into(),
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
