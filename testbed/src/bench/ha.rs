//! The cost of high availability: three nodes against one, otherwise identical and measured alternately.
//!
//! Measures throughput, the CPU time of all nodes together, tunnels per second, commit latency, and what ESP traffic
//! writes to the log (only sequence number blocks).

use super::Extent;
use super::iperf::Iperf;
use super::measure::{CpuUsage, measure_all};
use super::setup::gateway;
use super::table::{Cell, Table, quantile, sorted};
use crate::net::client::{ClientPool, ESP, Tunnel};
use crate::net::world::cluster::{Cluster, ClusterSpec};
use crate::net::world::{SERVER, TestEnv};
use crate::support::exec;
use crate::support::outcome::{Context, Result};

/// A gateway of one node or of several, on the same networks.
struct Site {
    name: &'static str,
    cluster: Cluster,
}

pub fn run(env: &TestEnv, extent: Extent) -> Result<Vec<Table>> {
    let mut sites = Vec::new();
    for (name, nodes) in [("one node", 1), ("three nodes", 3)] {
        let cluster =
            Cluster::start(env, ClusterSpec { nodes, ..ClusterSpec::default() }, &gateway().toml())?;
        sites.push(Site { name, cluster });
    }
    Ok(vec![traffic(env, &sites, extent)?, setups(&sites, extent)?, log_growth(env, &sites, extent)?])
}

impl Site {
    fn pids(&self) -> Result<Vec<u32>> {
        self.cluster
            .edges()
            .map(|edge| self.cluster.node(edge).pid().context("a node is not running"))
            .collect()
    }
}

/// Measures one TCP stream in each direction. If the tunnel's owner does not hold the service address, its packets are
/// relayed, as most are in a cluster; that is part of the cost.
fn traffic(env: &TestEnv, sites: &[Site], extent: Extent) -> Result<Table> {
    exec::require("iperf3")?;
    let (rounds, seconds) = extent.choose((1, 2), (7, 4));
    let tunnels: Vec<Tunnel> =
        sites.iter().map(|site| Tunnel::open(&site.cluster.client)).collect::<Result<_>>()?;
    let mut table = Table::new(
        format!("{ESP}, built-in client, one TCP stream, {rounds} alternating rounds of {seconds} s"),
        &["gateway", "direction", "Gbit/s", "gateway CPU-s/GB", "machine CPU-s/GB"],
    )
    .note("gateway CPU: sum over all nodes");
    for download in [false, true] {
        let mut samples: Vec<Vec<(f64, CpuUsage)>> = vec![Vec::new(); sites.len()];
        for _ in 0..rounds {
            for (site, samples) in sites.iter().zip(&mut samples) {
                let iperf = Iperf { seconds, download, ..Iperf::default() };
                let mut gbit_per_s = f64::NAN;
                let usage = measure_all(&site.pids()?, || {
                    let Cluster { client, server, .. } = &site.cluster;
                    let seen = iperf.run(client, server, SERVER.into(), &env.path(""))?;
                    gbit_per_s = seen.gbit_per_s();
                    Ok(seen.bytes)
                })?;
                samples.push((gbit_per_s, usage));
            }
        }
        for (site, samples) in sites.iter().zip(&samples) {
            let column = |value: fn(&(f64, CpuUsage)) -> f64| {
                Cell::spread(&samples.iter().map(value).collect::<Vec<_>>())
            };
            table.row(vec![
                site.name.into(),
                if download { "server to client" } else { "client to server" }.into(),
                column(|one| one.0),
                column(|one| one.1.cpu_s_per_gb()),
                column(|one| one.1.machine_cpu_s_per_gb()),
            ]);
        }
    }
    drop(tunnels);
    Ok(table)
}

/// Measures tunnel set-ups, and the commit latency that the nodes report for them.
fn setups(sites: &[Site], extent: Extent) -> Result<Table> {
    let (rounds, count, concurrency) = extent.choose((1, 100, 16), (5, 500, 64));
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
            let pids = site.pids()?;
            let (connected, usage) = site.cluster.client.within(move || -> Result<_> {
                let mut pool = ClientPool::open()?;
                let mut connected = None;
                let usage = measure_all(&pids, || {
                    connected = Some(pool.connect(count, concurrency)?);
                    Ok(0)
                })?;
                pool.disconnect()?;
                Ok((connected.context("nothing was measured")?, usage))
            })??;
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
fn log_growth(env: &TestEnv, sites: &[Site], extent: Extent) -> Result<Table> {
    let seconds = extent.choose(3, 20);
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
        let mut packets = 0.0;
        for edge in cluster.edges() {
            packets += cluster.node(edge).metric("pontoon_esp_packets_total", "").unwrap_or(0.0);
        }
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
