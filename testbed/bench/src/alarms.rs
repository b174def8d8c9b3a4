//! False alarms: how often a healthy cluster moves segments or elects a leader without a failure, with all CPUs busy
//! and the default timing.

use std::time::{Duration, Instant};

use testbed_net::client::Tunnel;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::{Cluster, ClusterSpec};
use testbed_net::world::probe::EchoProbe;
use testbed_support::netns::Repeater;
use testbed_support::outcome::Result;

use super::options::Options;
use super::site::gateway;
use super::table::{Cell, Table};

const PROBE_INTERVAL: Duration = Duration::from_millis(5);

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let time = Duration::from_secs(options.seconds(15, 600).into());
    let cluster = Cluster::start(env, ClusterSpec::default(), &gateway().toml())?;
    let tunnel = Tunnel::open(&cluster.client)?;
    let mut table = Table::new(
        format!("three nodes with a tunnel, {} s each, no failures", time.as_secs()),
        &["processors", "handovers", "handovers/h", "elections", "elections/h", "longest silence ms"],
    );
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    for (name, threads) in [("all busy", threads), ("otherwise idle", 0)] {
        let spin = |_| Repeater::start(&cluster.client, std::hint::spin_loop);
        let busy: Vec<Repeater> = (0..threads).map(spin).collect::<Result<_>>()?;
        let before = Alarms::count(&cluster)?;
        let probe = EchoProbe::start(&cluster.client, tunnel.inner, PROBE_INTERVAL)?;
        let started = Instant::now();
        std::thread::sleep(time);
        let outage = probe.longest_silence(started);
        let after = Alarms::count(&cluster)?;
        drop(busy);
        let per_hour = |count: usize| Cell::Number(count as f64 * 3600.0 / time.as_secs_f64());
        let (handovers, elections) = (after.handovers - before.handovers, after.elections - before.elections);
        // Report progress, because the second half takes as long again.
        env.note(format_args!(
            "{name}: {handovers} handovers, {elections} elections, longest outage {} ms",
            outage.as_millis()
        ));
        table.row(vec![
            name.into(),
            Cell::Text(handovers.to_string()),
            per_hour(handovers),
            Cell::Text(elections.to_string()),
            per_hour(elections),
            Cell::Number(outage.as_secs_f64() * 1e3),
        ]);
    }
    Ok(vec![table])
}

/// Event counts over all nodes.
struct Alarms {
    handovers: usize,
    elections: usize,
}

impl Alarms {
    fn count(cluster: &Cluster) -> Result<Alarms> {
        let events = cluster.events()?;
        let handovers = events
            .iter()
            .filter(|(_, event)| event["kind"] == "handover" && event["cause"] == "failure")
            .count();
        // Every node reports each new leader, so count distinct terms.
        let leaders = events.iter().filter(|(_, event)| event["what"] == "leader");
        let mut terms: Vec<u64> = leaders.filter_map(|(_, event)| event["term"].as_u64()).collect();
        terms.sort_unstable();
        terms.dedup();
        Ok(Alarms { handovers, elections: terms.len() })
    }
}
