//! What three nodes hold while short sessions come and go, with drains and key rotations between them.
//!
//! Every session has a new identity and one translated flow. A few clients vanish without a Delete, and are left to DPD.
//! The number of tunnels is the same at each reading, so every figure should level off. `--tunnels` is the number of
//! sessions, which are spread over `--seconds`.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use testbed_net::fixtures::peered::{build_with_workers, set_in_node_toml};
use testbed_net::fixtures::single_node::Gateway;
use testbed_net::population::Population;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::{INSIDE, TestEnv};
use testbed_support::outcome::{Context, Result};
use testbed_support::{ensure, exec};

use super::options::Options;
use super::scale::PATIENCE;
use super::site::gateway;
use super::table::{Cell, Table, short};

/// The clients that are connected together.
const GROUP: usize = 200;
/// One client vanishes in this many groups.
const GROUPS_PER_VANISHED: usize = 4;
/// A run has this many readings, each after a key rotation.
const READINGS: usize = 12;
const DRAINS_PER_READING: usize = 3;
/// The ended sessions that the history keeps.
const RETAINED_SESSIONS: &str = "5000";

const COLUMNS: [&str; 10] = [
    "sessions",
    "minutes",
    "heap MiB",
    "log and snapshots MiB",
    "history MiB",
    "descriptors",
    "threads",
    "nftables lines",
    "routes, rules, neighbours",
    "tracked flows",
];

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let spec = ClusterSpec::default();
    let mut cluster = build_with_workers(env, spec, options.workers)?;
    set_in_node_toml(&mut cluster, "history.max_sessions", RETAINED_SESSIONS)?;
    let toml = Gateway { pools: vec!["10.96.0.0/23".to_owned()], dpd: "30s", ..gateway() }.toml();
    cluster.form(spec.nodes, &toml.replacen("\naddresses", &format!("\nsnat = '{INSIDE}'\naddresses"), 1))?;
    cluster.wait_no_moves()?;

    let readings = options.choose(1, READINGS);
    let sessions = options.tunnels(&[GROUP as u32], &[216_000]).pop().context("no sessions")?;
    let groups_per_drain = sessions.div_ceil(readings * DRAINS_PER_READING * GROUP);
    let groups = readings * DRAINS_PER_READING * groups_per_drain;
    let pace = Duration::from_secs(options.seconds(1, 3_600).into()) / groups as u32;
    let mut table = Table::new("three nodes under short sessions, drains and key rotations", &COLUMNS)
        .note(format!("the highest value among the nodes; the history keeps {RETAINED_SESSIONS} sessions"));
    let (started, edges) = (Instant::now(), cluster.present());
    for group in 0..groups {
        std::thread::sleep((pace * group as u32).saturating_sub(started.elapsed()));
        let drains = (group + 1).is_multiple_of(groups_per_drain).then_some((group + 1) / groups_per_drain);
        serve_group(&cluster, group, drains.map(|count| edges[count % edges.len()]))
            .context(format!("after {} sessions", group * GROUP))?;
        if drains.is_some_and(|count| count.is_multiple_of(DRAINS_PER_READING)) {
            cluster.any()?.cli_ok(&["rotate"])?;
            let mut row = vec![((group + 1) * GROUP) as f64, started.elapsed().as_secs_f64() / 60.0];
            let held = edges.iter().map(|&edge| held_by(&cluster, edge)).collect::<Result<Vec<_>>>()?;
            row.extend((0..held[0].len()).map(|at| held.iter().map(|node| node[at]).fold(0.0, f64::max)));
            let shown = COLUMNS.iter().zip(&row).map(|(name, &value)| format!("{} {name}", short(value)));
            env.note(format_args!("{}", shown.collect::<Vec<_>>().join("; ")));
            table.row(row.into_iter().map(Cell::Number).collect());
        }
    }
    Ok(vec![table])
}

/// Connects a group of clients, drains a node under them if one is given, and disconnects them.
fn serve_group(cluster: &Cluster, group: usize, drained: Option<Edge>) -> Result {
    let population = Population::start(&cluster.client)?;
    population.run(move |clients| {
        clients.number_from(group * GROUP);
        clients.connect(GROUP)
    })?;
    let expect_traffic = || -> Result {
        let lost = population.run(|clients| clients.census(PATIENCE))?.lost;
        ensure!(lost == 0, "{lost} tunnels carry no traffic");
        Ok(())
    };
    expect_traffic()?;
    if let Some(edge) = drained {
        cluster.drain(edge)?;
        expect_traffic()?;
        cluster.undrain(edge)?;
    }
    population.run(move |clients| clients.disconnect(group.is_multiple_of(GROUPS_PER_VANISHED).into()))
}

/// Returns a node's values for the `COLUMNS` from the heap on.
fn held_by(cluster: &Cluster, edge: Edge) -> Result<[f64; 8]> {
    let (node, machine) = (cluster.node(edge), cluster.machine(edge));
    let pid = node.pid().context(format!("{edge} is not running"))?;
    let entries = |name| std::fs::read_dir(format!("/proc/{pid}/{name}")).map(|all| all.count() as f64);
    let listed = |object| Ok(machine.ip(object)?.lines().count() as f64);
    let history = disk_mib(&node.data_dir().join("history"))?;
    Ok([
        exec::status_kib(pid, "RssAnon")? as f64 / 1_024.0,
        disk_mib(&node.data_dir())? - history,
        history,
        entries("fd")?,
        entries("task")?,
        machine.run("nft", &["list ruleset"])?.lines().count() as f64,
        ["route show table all", "rule", "neighbour"].into_iter().map(listed).sum::<Result<f64>>()?,
        machine.run("conntrack", &["--count"])?.trim().parse().context("conntrack --count")?,
    ])
}

/// Returns the size of the files below `dir`, without preallocated room.
fn disk_mib(dir: &Path) -> Result<f64> {
    // The status is ignored, because a file may be deleted while `du` runs.
    let output = Command::new("du").args(["--summarize", "--bytes"]).arg(dir).output().context("du")?;
    let bytes =
        String::from_utf8_lossy(&output.stdout).split('\t').next().and_then(|it| it.parse::<f64>().ok());
    Ok(bytes.context(dir.display())? / f64::from(1 << 20))
}
