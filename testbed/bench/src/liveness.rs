//! The cost and the punctuality of liveness checks on idle tunnels: the cases `dpd` and `peer-dpd` of `scale`.
//!
//! In `dpd`, the clients send nothing themselves, so the time between two IKE messages from the gateway should be the interval.
//! In `peer-dpd`, they send the checks, a little more often than the gateway would.
//! The bytes written include snapshots only if `--seconds` spans one: with 30,000 tunnels they are six minutes apart.

use std::time::{Duration, Instant};

use testbed_net::population::Population;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::Cluster;
use testbed_support::outcome::Result;

use super::measure::measure_all;
use super::nodes;
use super::options::Options;
use super::scale::{self, FALSE_TAKEOVERS, IDLE, LOST, MEMORY, PATIENCE, SETUP_CPU, SETUPS};

/// A check that follows its time by more than this is late.
const TOLERANCE_MS: u64 = 1_000;

const CHECKS: &str = "liveness checks per second";
const CHECK_CPU: &str = "CPU per check, all nodes, µs";
const NET_CHECK_CPU: &str = "the same without the CPU of empty nodes, µs";
const WRITTEN: &str = "written to disk per node, kB/s";
const LATE: &str = "tunnels with a check over 1 s late";
const DELAY: &str = "longest delay of a check, s";

pub const FIGURES: [&str; 12] = [
    SETUPS,
    SETUP_CPU,
    IDLE,
    MEMORY,
    CHECKS,
    CHECK_CPU,
    NET_CHECK_CPU,
    WRITTEN,
    LATE,
    DELAY,
    FALSE_TAKEOVERS,
    LOST,
];

/// Returns the value of `dpd`, as text and in seconds.
pub fn interval(options: &Options) -> (&'static str, u32) {
    options.choose(("2s", 2), ("30s", 30))
}

pub fn measure(
    env: &TestEnv,
    options: &Options,
    cluster: &Cluster,
    count: usize,
    clients_check: bool,
    record: &mut dyn FnMut(&str, f64),
) -> Result {
    let (population, (_, interval_s)) = (Population::start(&cluster.client)?, interval(options));
    let empty_percent = scale::cpu_percent(cluster, options.choose(1, 10))?;
    let pids = nodes::pids(cluster)?;
    let usage = measure_all(&pids, || scale::connect(env, &population, count).map(|()| 0))?;
    record(SETUPS, count as f64 / usage.wall_s);
    record(SETUP_CPU, usage.process_cpu_s * 1e3 / count as f64);
    scale::wait_for_history(cluster)?;
    if clients_check {
        population.run(move |clients| {
            clients.check_every(Duration::from_secs(interval_s.into()).mul_f64(0.98));
            Ok(())
        })?;
    }
    // The first check of the last tunnel must have been due.
    std::thread::sleep(Duration::from_secs(interval_s.into()));
    let take = || population.run(|clients| Ok(clients.take_ike_activity()));
    take()?;
    let (started, written) = (Instant::now(), nodes::written(cluster)?);
    let percent = scale::cpu_percent(cluster, options.seconds.unwrap_or(3 * interval_s))?;
    let (exchanges, silences_ms) = take()?;
    let (seconds, node_count) = (started.elapsed().as_secs_f64(), pids.len() as f64);
    let rate = exchanges as f64 / seconds;
    record(IDLE, percent);
    record(CHECKS, rate);
    record(CHECK_CPU, percent * 1e4 * node_count / rate);
    record(NET_CHECK_CPU, (percent - empty_percent) * 1e4 * node_count / rate);
    record(WRITTEN, (nodes::written(cluster)? - written) / 1e3 / seconds / node_count);
    let delays_ms = silences_ms.iter().map(|silence| silence.saturating_sub(u64::from(interval_s) * 1_000));
    record(LATE, delays_ms.clone().filter(|&delay| delay > TOLERANCE_MS).count() as f64);
    record(DELAY, delays_ms.max().unwrap_or(0) as f64 / 1e3);
    record(MEMORY, scale::resident_kib(cluster)? / 1_024.0);
    record(FALSE_TAKEOVERS, nodes::takeovers(cluster)?);
    record(LOST, population.run(|clients| clients.census(PATIENCE))?.lost as f64);
    Ok(())
}
