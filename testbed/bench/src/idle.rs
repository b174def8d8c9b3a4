//! The CPU time, wake-ups and resident memory of three nodes with one idle tunnel.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use testbed_net::client::Tunnel;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::{Cluster, ClusterSpec};
use testbed_support::exec::status_kib;
use testbed_support::outcome::{Context, Result};

use super::baseline;
use super::options::Options;
use super::samples::Samples;
use super::site::gateway;
use super::table::{Cell, Table};

/// The prefixes of the thread names that get rows, and their labels.
const THREADS: [(&str, &str); 5] = [
    ("", "all threads"),
    ("mesh", "probes"),
    ("raft", "Raft"),
    ("control", "control"),
    ("forwarding", "forwarding"),
];

/// Longer than the repeated announcements and the delayed flushes that follow the start.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub fn run(env: &TestEnv, options: &Options) -> Result<Table> {
    let time = Duration::from_secs(options.seconds(1, 6).into());
    let (mut samples, mut names) = (Samples::new(&["program", "figure"]), Vec::new());
    baseline::alternate(options, options.rounds(1, 3), |program| {
        names.clear();
        for (name, value) in measure(env, options.cluster(), time)? {
            samples.add(&[program, name.as_str()], value);
            names.push(name);
        }
        Ok(())
    })?;
    let columns = [&["mean of the nodes"][..], &baseline::COLUMNS[..]].concat();
    let mut table = Table::new("three nodes with one idle tunnel", &columns);
    for name in names {
        let cells = baseline::cells(&samples, &[name.as_str()]);
        table.row([Cell::Text(name)].into_iter().chain(cells).collect());
    }
    options.write("idle.csv", &samples.csv())?;
    Ok(table)
}

fn measure(env: &TestEnv, spec: ClusterSpec, time: Duration) -> Result<Vec<(String, f64)>> {
    let cluster = Cluster::start(env, spec, &gateway().toml())?;
    let _tunnel = Tunnel::open(&cluster.client)?;
    cluster.wait_rebalanced()?;
    let pids = cluster.edges().map(|edge| cluster.node(edge).pid().context("a node is not running"));
    let pids = pids.collect::<Result<Vec<u32>>>()?;
    std::thread::sleep(SETTLE_TIME);
    let applied = || cluster.digest(cluster.leader()?).map(|(_, index, _)| index);
    let first = applied()?;
    let (before, started) = (read_threads(&pids)?, Instant::now());
    std::thread::sleep(time);
    let (after, node_seconds) = (read_threads(&pids)?, started.elapsed().as_secs_f64() * pids.len() as f64);
    let mut figures = Vec::new();
    for (figure, field, unit) in [("% of a core", 0, 1e7), ("wake-ups/s", 2, 1.0)] {
        for (prefix, label) in THREADS {
            let threads = after.iter().filter(|((name, _), _)| name.starts_with(prefix));
            let sum: f64 =
                threads.map(|(id, now)| now[field] - before.get(id).map_or(0.0, |then| then[field])).sum();
            figures.push((format!("{figure}, {label}"), sum / unit / node_seconds));
        }
    }
    for (figure, field) in [("MiB resident", "VmRSS"), ("MiB without mapped files", "RssAnon")] {
        let kib = pids.iter().map(|&pid| status_kib(pid, field)).sum::<Result<u64>>()?;
        figures.push((figure.to_owned(), kib as f64 / 1_024.0 / pids.len() as f64));
    }
    figures.push(("log entries; 0 if the run was idle".to_owned(), applied()?.saturating_sub(first) as f64));
    Ok(figures)
}

/// The `schedstat` of threads by name and ID: nanoseconds on a CPU, nanoseconds waiting for one, and times scheduled.
type Threads = BTreeMap<(String, std::ffi::OsString), Vec<f64>>;

fn read_threads(pids: &[u32]) -> Result<Threads> {
    let mut threads = Threads::new();
    for pid in pids {
        for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
            let read = |file: &str| fs::read_to_string(thread.path().join(file));
            // A thread may exit at any time.
            if let (Ok(name), Ok(stat)) = (read("comm"), read("schedstat")) {
                let fields = stat.split_whitespace().filter_map(|field| field.parse().ok()).collect();
                threads.insert((name, thread.file_name()), fields);
            }
        }
    }
    Ok(threads)
}
