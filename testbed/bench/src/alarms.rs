//! False alarms: how often a healthy cluster moves segments or elects a leader without a failure.
//! In the last case, TCP streams through the tunnel also fill the queues of the nodes' switch ports, which are
//! limited to `LINK_RATE`: first a download, then an upload.

use std::time::{Duration, Instant};

use testbed_net::client::Tunnel;
use testbed_net::world::cluster::Cluster;
use testbed_net::world::fabric::Net;
use testbed_net::world::probe::EchoProbe;
use testbed_net::world::{SERVER, TestEnv};
use testbed_support::netns::Repeater;
use testbed_support::outcome::Result;

use super::iperf::Iperf;
use super::options::{Options, names_of};
use super::site::gateway;
use super::table::{Cell, Table};

const PROBE_INTERVAL: Duration = Duration::from_millis(5);

/// The rate and the queue of a saturated switch port.
const LINK_RATE: &str = "100mbit";
const LINK_QUEUE: Duration = Duration::from_millis(20);

/// The traffic beside the probe.
#[derive(Clone, Copy)]
enum Load {
    None,
    Download,
    FullLinks,
}

/// The title of each case, whether it saturates the processors, and its traffic.
const CASES: [(&str, (&str, bool, Load)); 4] = [
    ("busy", ("all busy", true, Load::None)),
    ("idle", ("otherwise idle", false, Load::None)),
    ("download", ("a download at full speed", false, Load::Download)),
    ("links-full", ("all busy, links full", true, Load::FullLinks)),
];

pub fn cases() -> Vec<&'static str> {
    names_of(&CASES)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let seconds = options.seconds(15, 600);
    let time = Duration::from_secs(seconds.into());
    let cluster = Cluster::start(env, options.cluster(), &gateway().toml())?;
    let tunnel = Tunnel::open(&cluster.client)?;
    cluster.wait_rebalanced()?;
    let mut table = Table::new(
        format!("three nodes with a tunnel, {} s each, no failures", time.as_secs()),
        &[
            "processors",
            "segments moved",
            "handovers",
            "handovers/h",
            "elections",
            "elections/h",
            "longest silence ms",
        ],
    );
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    for (_, (name, is_busy, load)) in options.select(&CASES) {
        let threads = if is_busy { threads } else { 0 };
        let spin = |_| Repeater::start(&cluster.client, std::hint::spin_loop);
        let busy: Vec<Repeater> = (0..threads).map(spin).collect::<Result<_>>()?;
        let before = Alarms::count(&cluster)?;
        let probe = EchoProbe::start(&cluster.client, tunnel.inner, PROBE_INTERVAL)?;
        let started = Instant::now();
        match load {
            Load::None => std::thread::sleep(time),
            Load::Download => {
                let iperf = Iperf { seconds, download: true, ..Iperf::default() };
                iperf.run(&cluster.client, &cluster.server, SERVER.into(), cluster.dir())?;
            }
            Load::FullLinks => fill_links(&cluster, seconds)?,
        }
        let outage = probe.longest_silence(started);
        let after = Alarms::count(&cluster)?;
        drop(busy);
        let per_hour = |count: usize| Cell::Number(count as f64 * 3600.0 / time.as_secs_f64());
        let (handovers, elections) = (after.handovers - before.handovers, after.elections - before.elections);
        let moved = after.epochs.iter().zip(&before.epochs).filter(|(after, before)| after != before).count();
        // Report progress, because each case takes minutes.
        env.note(format_args!(
            "{name}: {moved} segments moved, {handovers} handovers, {elections} elections, longest outage {} ms",
            outage.as_millis()
        ));
        table.row(vec![
            name.into(),
            Cell::Text(moved.to_string()),
            Cell::Text(handovers.to_string()),
            per_hour(handovers),
            Cell::Text(elections.to_string()),
            per_hour(elections),
            Cell::Number(outage.as_secs_f64() * 1e3),
        ]);
    }
    Ok(vec![table])
}

/// Limits the nodes' outside and inside ports for the rest of the run, and saturates them for `seconds`.
fn fill_links(cluster: &Cluster, seconds: u32) -> Result {
    for port in cluster.edges().flat_map(|edge| [edge.port(Net::Outside), edge.port(Net::Inside)]) {
        cluster.fabric.throttle(&port, LINK_RATE, LINK_QUEUE)?;
    }
    for download in [true, false] {
        let iperf = Iperf { seconds: seconds.div_ceil(2), streams: 8, download, ..Iperf::default() };
        iperf.run(&cluster.client, &cluster.server, SERVER.into(), cluster.dir())?;
    }
    Ok(())
}

/// Event counts over all nodes.
pub struct Alarms {
    pub handovers: usize,
    pub elections: usize,
    /// The epoch of each segment, which planned moves raise too.
    epochs: Vec<u64>,
}

impl Alarms {
    pub fn count(cluster: &Cluster) -> Result<Alarms> {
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
        Ok(Alarms { handovers, elections: terms.len(), epochs: cluster.epochs()? })
    }
}
