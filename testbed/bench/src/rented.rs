//! Loss and outages on rented machines: distance, pauses, bursts of loss, a CPU quota, slow disks and a thin link, with
//! the default timing.
//!
//! Six strongSwan tunnels each send a datagram every 10 ms. A condition counts from `ADAPTED_AFTER`, a repeated event from
//! the third, and a fault from its start. An event or a quota hits the node that owns the first tunnel. A single node is the
//! control for the conditions that apply to one. Distance comes from the userspace switch, so those packets are relayed.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use testbed_net::charon::Settings;
use testbed_net::fixtures::cluster::ClusterFixture;
use testbed_net::fixtures::tunnels::Tunnels;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::disk::DiskFault;
use testbed_net::world::probe::{EchoProbe, ProbeCounts};
use testbed_net::world::{SERVER, TestEnv};
use testbed_support::outcome::{Context, Result, Stop};

use super::alarms::Alarms;
use super::iperf::Iperf;
use super::options::{Options, names_of};
use super::plot::{self, Panel, Series};
use super::site::gateway;
use super::table::{Cell, Table};

const TUNNELS: usize = 6;
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const ADAPTED_AFTER: Duration = Duration::from_secs(5);
const PERIOD: Duration = Duration::from_secs(3);

/// The time after a fault in which its outage is measured.
const FAULT_TIME: Duration = Duration::from_secs(4);

/// The users that a node receives when it joins through a thin link, and the length of that link's queue.
const USERS: usize = 50_000;
const THIN_LINK_QUEUE: Duration = Duration::from_secs(1);

/// The limit of `pontoon user import`.
const USERS_PER_IMPORT: usize = 10_000;

/// The times are in milliseconds.
#[derive(Clone, Copy, Debug)]
enum Condition {
    RoundTrip(u64),
    Pauses(u64),
    Bursts(u64),
    CpuPercent(u64),
    DistantVoter(u64),
    SlowFlushes(u64),
    /// The rate at which each node sends to the others, in tc's notation.
    ThinLink(&'static str),
}

const CASES: [(&str, (&str, Condition)); 10] = [
    ("distance-42", ("round trips of 42 ms", Condition::RoundTrip(42))),
    ("distance-71", ("round trips of 71 ms", Condition::RoundTrip(71))),
    ("distance-150", ("round trips of 150 ms", Condition::RoundTrip(150))),
    ("pauses-150", ("pauses of 150 ms", Condition::Pauses(150))),
    ("pauses-400", ("pauses of 400 ms", Condition::Pauses(400))),
    ("bursts", ("bursts of loss for 200 ms", Condition::Bursts(200))),
    ("quota", ("CPU quota of 10 %", Condition::CpuPercent(10))),
    ("thin-link", ("join through 5 Mbit/s", Condition::ThinLink("5mbit"))),
    ("distant-voter", ("distant voter, leader killed", Condition::DistantVoter(70))),
    ("slow-flushes", ("slow disks, leader cut off", Condition::SlowFlushes(50))),
];

/// What happened under one condition.
struct Observed {
    /// The lost share of each tunnel's datagrams, in percent.
    losses: Vec<f64>,
    /// The longest time without a reply of each tunnel, in milliseconds.
    silences: Vec<f64>,
    takeovers: usize,
    elections: usize,
}

pub fn cases() -> Vec<&'static str> {
    names_of(&CASES)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let time = Duration::from_secs(options.seconds(6, 30).into());
    let columns = ["condition", "nodes", "lost %", "longest silence ms", "takeovers", "elections"];
    let mut table = Table::new(format!("{TUNNELS} tunnels, {} s each", time.as_secs()), &columns);
    let mut panels = ["lost datagrams, %", "longest time without a reply, ms"]
        .map(|axis| Panel { axis: axis.into(), series: Vec::new() });
    for (_, (text, condition)) in options.select(&CASES) {
        let has_control = matches!(condition, Condition::Pauses(_) | Condition::CpuPercent(_));
        for nodes in [3, 1].into_iter().filter(|nodes| *nodes > 1 || has_control) {
            let Observed { losses, silences, takeovers, elections } =
                measure(env, ClusterSpec { nodes, ..options.cluster() }, condition, time).context(text)?;
            let (label, colour) = if nodes == 1 { ("the same with one node", 3) } else { (text, 0) };
            let lost = losses.iter().sum::<f64>() / TUNNELS as f64;
            let silence = silences.iter().copied().fold(0.0, f64::max);
            env.note(format_args!("{label}: {lost:.2} % lost, longest silence {silence:.0} ms"));
            table.row(vec![
                text.into(),
                Cell::Text(nodes.to_string()),
                Cell::Number(lost),
                Cell::Number(silence),
                Cell::Text(takeovers.to_string()),
                Cell::Text(elections.to_string()),
            ]);
            for (panel, values) in panels.iter_mut().zip([losses, silences]) {
                panel.series.push(Series { label: label.into(), colour, values });
            }
        }
    }
    let subtitle = format!(
        "three nodes, profile {}; each box has the {TUNNELS} tunnels of one run",
        options.cluster().profile
    );
    options.write("rented.svg", &plot::boxes("Loss and silence on rented machines", &subtitle, &panels)?)?;
    Ok(vec![table])
}

fn measure(env: &TestEnv, shape: ClusterSpec, condition: Condition, time: Duration) -> Result<Observed> {
    let nodes = shape.nodes;
    let has_delay = matches!(condition, Condition::RoundTrip(_) | Condition::DistantVoter(_));
    let members = matches!(condition, Condition::ThinLink(_)).then(|| nodes - 1);
    let spec = ClusterSpec { members, impairment_seed: has_delay.then_some(1), ..shape };
    let mut fixture = ClusterFixture::loaded(env, spec, &gateway(), &Settings::default())?;
    let tunnels = Tunnels::connect(&fixture.client, TUNNELS)?;
    let cluster = &mut fixture.cluster;
    cluster.wait_rebalanced()?;
    let (first, leader) = (fixture.client.only_sa("client0")?, cluster.leader()?);
    if matches!(condition, Condition::DistantVoter(_) | Condition::SlowFlushes(_)) {
        // A leader without a tunnel would fail unnoticed.
        cluster.move_segment(cluster.segment_of(&first)?, leader)?;
        cluster.wait_no_moves()?;
    }
    let owner = cluster.owner_of(&first)?;
    let ms = Duration::from_millis;
    let events = time.div_duration_f64(PERIOD) as usize;
    match condition {
        Condition::RoundTrip(round_trip) => {
            cluster.set_round_trips(ms(round_trip), |_, _| true)?;
            sleep(ADAPTED_AFTER);
            observe(cluster, &tunnels, |_| Ok(time))
        }
        Condition::Pauses(_) | Condition::Bursts(_) => {
            repeat(cluster, owner, condition, 2)?;
            observe(cluster, &tunnels, |cluster| {
                repeat(cluster, owner, condition, events).map(|()| Duration::ZERO)
            })
        }
        Condition::CpuPercent(percent) => {
            let _quota =
                CpuQuota::impose(cluster.node(owner).pid().context("the node is not running")?, percent)?;
            // Through another tunnel, the download could bypass the throttled node.
            let client_address = Some(first.inner()?);
            let download = |cluster: &Cluster, time: Duration| {
                let iperf =
                    Iperf { seconds: time.as_secs() as u32, streams: 1, download: true, client_address };
                iperf
                    .run(&cluster.client, &cluster.server, SERVER.into(), cluster.dir())
                    .map(|_| Duration::ZERO)
            };
            download(cluster, ADAPTED_AFTER)?;
            observe(cluster, &tunnels, |cluster| download(cluster, time))
        }
        Condition::DistantVoter(round_trip) => {
            let far = cluster.follower()?;
            cluster.set_round_trips(ms(round_trip), |from, to| from == far || to == far)?;
            sleep(ADAPTED_AFTER);
            observe(cluster, &tunnels, |cluster| cluster.kill(leader).map(|()| FAULT_TIME))
        }
        Condition::SlowFlushes(flush) => {
            let slow = |edge| cluster.inject_disk_fault(edge, DiskFault::Slow(ms(flush)));
            let _faults = cluster.edges().map(slow).collect::<Result<Vec<_>>>()?;
            sleep(ADAPTED_AFTER);
            observe(cluster, &tunnels, |cluster| cluster.unplug(leader).map(|()| FAULT_TIME))
        }
        Condition::ThinLink(rate) => {
            let file = cluster.path("users.csv");
            for first in (0..USERS).step_by(USERS_PER_IMPORT) {
                let rows: String =
                    (first..first + USERS_PER_IMPORT).map(|at| format!("user{at}\n")).collect();
                fs::write(&file, format!("name\n{rows}"))?;
                cluster.node(leader).cli_ok(&["user", "import", &file.to_string_lossy(), "--generate"])?;
            }
            let joiner = cluster.edges().last().context("no third node")?;
            cluster.edges().try_for_each(|edge| cluster.throttle_uplink(edge, rate, THIN_LINK_QUEUE))?;
            observe(cluster, &tunnels, |cluster| {
                let (started, sent) = (Instant::now(), cluster.link_bytes()?);
                cluster.join(joiner)?;
                let megabytes = (cluster.link_bytes()? - sent) as f64 / 1e6;
                env.note(format_args!(
                    "joined after {:.1?}, in which the nodes sent {megabytes:.1} MB",
                    started.elapsed()
                ));
                cluster.wait_rebalanced().map(|()| FAULT_TIME)
            })
        }
    }
}

/// Measures during `act`, and then for the time that it returns.
fn observe(
    cluster: &mut Cluster,
    tunnels: &Tunnels,
    act: impl FnOnce(&mut Cluster) -> Result<Duration>,
) -> Result<Observed> {
    let before = Alarms::count(cluster)?;
    let probes = EchoProbe::start_all(&cluster.client, tunnels.addresses(), PROBE_INTERVAL)?;
    sleep(10 * PROBE_INTERVAL);
    let started = Instant::now();
    sleep(act(cluster)?);
    let silences = probes.iter().map(|probe| probe.longest_silence(started).as_secs_f64() * 1e3).collect();
    let percent = |ProbeCounts { sent, lost, .. }| 100.0 * lost as f64 / sent as f64;
    let losses = ProbeCounts::each(&probes).into_iter().map(percent).collect();
    let after = Alarms::count(cluster)?;
    let takeovers = after.handovers.saturating_sub(before.handovers);
    Ok(Observed { losses, silences, takeovers, elections: after.elections.saturating_sub(before.elections) })
}

/// Pauses `edge`, or cuts it off from the other nodes, in each of `count` periods.
fn repeat(cluster: &mut Cluster, edge: Edge, condition: Condition, count: usize) -> Result {
    for _ in 0..count {
        let started = Instant::now();
        match condition {
            Condition::Pauses(ms) => {
                cluster.pause(edge)?;
                sleep(Duration::from_millis(ms));
                cluster.resume(edge)?;
            }
            Condition::Bursts(ms) => {
                cluster.partition(&[edge])?;
                sleep(Duration::from_millis(ms));
                cluster.heal()?;
            }
            _ => return Err(format!("{condition:?} is no event").into()),
        }
        sleep(PERIOD.saturating_sub(started.elapsed()));
    }
    Ok(())
}

/// A control group that limits the CPU time of one process until it is dropped.
struct CpuQuota {
    group: PathBuf,
    pid: u32,
}

impl CpuQuota {
    /// Limits the process to a share of one processor in each period of 100 ms, as container runtimes do.
    fn impose(pid: u32, percent: u64) -> Result<CpuQuota> {
        let is_v1 = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let (root, limit) =
            if is_v1 { ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us") } else { ("/sys/fs/cgroup", "cpu.max") };
        let quota = CpuQuota { group: Path::new(root).join(format!("pontoon-figures-{pid}")), pid };
        fs::create_dir(&quota.group)
            .and_then(|()| fs::write(quota.group.join(limit), (percent * 1_000).to_string()))
            .and_then(|()| fs::write(quota.group.join("cgroup.procs"), pid.to_string()))
            .map_err(|error| {
                Stop::Skipped(format!("cannot create a control group with a CPU quota: {error}"))
            })?;
        Ok(quota)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        // Both fail if the group was never created.
        let _ = fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
