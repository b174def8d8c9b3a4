//! The cost of a three-node cluster against its number of tunnels. Each number gets a new cluster.
//!
//! ```text
//!   connect ─> history ─> census ─> idle ─> load ─> kill, return and drain of a follower ─> census ─> `sas`
//! ```
//!
//! That is the case `defaults`, which alone runs unless others are named. Its clients are behind a NAT and only answer. In
//! `checking`, they also send liveness checks. `history` is `defaults` with DPD off, and
//! `no-history` also turns the session history off. `dpd` and `peer-dpd` measure liveness checks instead (`liveness`), and `access` the
//! cost of access rules.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::time::{Duration, Instant};

use testbed_net::fixtures::peered::{build_with_workers, set_in_node_toml};
use testbed_net::fixtures::single_node::{Gateway, UNSET};
use testbed_net::population::{CONCURRENCY, Clients, Population, WATCH_INTERVAL, WATCHED};
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::{TestEnv, eventually};
use testbed_support::outcome::{Context, Result};
use testbed_support::{ensure, exec};

use super::baseline::{self, BASELINE, MEASURED};
use super::measure::measure_all;
use super::options::Options;
use super::plot::{self, Panel, Series};
use super::samples::Samples;
use super::site::gateway;
use super::table::{Table, quantile, short, sorted};
use super::{access, liveness, nodes, soak};

/// Has more addresses than `--tunnels` allows.
pub const POOL: &str = "10.96.0.0/11";
/// Set-ups between two progress lines.
const PROGRESS_STEP: usize = 20_000;
/// Echoes per second while the cost of a packet is measured.
pub const LOAD_RATE: u32 = 20_000;
/// A census ends when no further tunnel has answered for this long.
pub const PATIENCE: Duration = Duration::from_secs(15);
/// The pause after each phase, so that its work is not charged to the next.
const PAUSE: Duration = Duration::from_secs(1);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(600);
/// The history of a million set-ups can need over an hour beside the watched tunnels.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(7_200);
/// The tunnels are watched after the set-ups until the history is complete, and for at least 1 ms each, up to this time.
const AFTER_SETUPS: Duration = Duration::from_secs(60);

/// The default of `dpd_idle`.
const DPD_IDLE_S: u32 = 300;

const DEFAULTS: &str = "defaults";
pub const CHECKING: &str = "checking";
const HISTORY: &str = "history";
const NO_HISTORY: &str = "no-history";
const DPD: &str = "dpd";
const PEER_DPD: &str = "peer-dpd";
const ACCESS: &str = "access";

pub const SETUPS: &str = "set-ups per second";
pub const SETUP_CPU: &str = "CPU per set-up, all nodes, ms";
const SETUP_BATCH: &str = "set-ups per log entry";
const HISTORY_LAG: &str = "history without backlog after the set-ups, s";
const HISTORY_DROPS: &str = "updates dropped by the history";
pub const IDLE: &str = "idle CPU per node, % of a core";
pub const MEMORY: &str = "resident memory per node, MiB";
const TUNNEL_MEMORY: &str = "memory per tunnel and node, KB";
const SETUP_SILENCE: &str = "silence after the set-ups, ms";
const PACKET: &str = "CPU per packet, all nodes, µs";
const MACHINE_PACKET: &str = "CPU per packet, machine, µs";
const LOAD_LOSS: &str = "echoes lost under that load, %";
const SAS: &str = "pontoon sas, s";
/// Each output format, and the figure for its memory.
const SAS_MEMORY: [(&str, &str); 3] = [
    ("tsv", "memory of pontoon sas -o tsv, MiB"),
    ("json", "memory of pontoon sas -o json, MiB"),
    ("table", "memory of pontoon sas, MiB"),
];
const SAS_POLL_INTERVAL: Duration = Duration::from_millis(10);
pub const FALSE_TAKEOVERS: &str = "takeovers before any fault";
pub const SILENCES: [&str; 4] = [
    "silence at a kill, ms",
    "silence at a return, ms",
    "silence at a drain, ms",
    "silence without a fault, ms",
];
const FALSE_ALARMS: &str = "false alarms of a lost quorum";
const LOST_BEFORE: &str = "tunnels lost before any fault";
const RETRIED: &str = "tunnels that needed a retry afterwards";
pub const LOST: &str = "tunnels lost afterwards";

pub fn cases() -> Vec<&'static str> {
    vec![DEFAULTS, CHECKING, HISTORY, NO_HISTORY, DPD, PEER_DPD, ACCESS]
}

/// Returns the numbers of tunnels in ascending order.
pub fn counts(options: &Options) -> Vec<usize> {
    options.tunnels(&[100, 1_000], &[1_000, 10_000, 100_000])
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let counts = counts(options);
    let named: Vec<&str> = cases().into_iter().filter(|case| options.names(case)).collect();
    let mut cases = if named.is_empty() { vec![DEFAULTS] } else { named };
    let mut tables = Vec::new();
    if cases.pop_if(|case| *case == ACCESS).is_some() {
        for count in options.tunnels(&[100], &[10_000]) {
            tables.push(access::run(env, options, count)?);
        }
        if cases.is_empty() {
            return Ok(tables);
        }
    }
    let mut samples = Samples::new(&["program", "case", "tunnels", "figure"]);
    for &count in &counts {
        for &case in &cases {
            baseline::alternate(options, 1, |program| {
                let name = format!("{program}, {count} tunnels, {case}");
                let mut record = |figure: &str, value: f64| {
                    env.note(format_args!("{name}, {figure}: {}", short(value)));
                    samples.add(&[program, case, &count.to_string(), figure], value);
                };
                let checks = Checks::of(options, case);
                let cluster = start_cluster(env, options, checks.dpd, case != NO_HISTORY)?;
                match case {
                    DPD | PEER_DPD => {
                        liveness::measure(env, options, &cluster, count, case == PEER_DPD, &mut record)
                            .context(&name)
                    }
                    _ => measure(env, options, cluster, count, checks, &mut record).context(&name),
                }
            })?;
        }
    }
    options.write("scale.csv", &samples.csv())?;
    if let Some(case) = cases.iter().find(|case| ![DPD, PEER_DPD].contains(case)) {
        options.write("scale.svg", &draw(&samples, &counts, case, Checks::of(options, case).dpd)?)?;
    }
    Ok(cases.iter().map(|case| table(options, &samples, &counts, case)).chain(tables).collect())
}

/// The liveness checks of a case.
#[derive(Clone, Copy)]
struct Checks {
    dpd: &'static str,
    /// The silence before the first check after traffic, and between the later ones.
    first_s: u32,
    period_s: u32,
    are_by_clients: bool,
}

impl Checks {
    fn of(options: &Options, case: &str) -> Checks {
        let (dpd, interval_s) = liveness::interval(options);
        let set = Checks { dpd, first_s: interval_s, period_s: interval_s, are_by_clients: case == CHECKING };
        match case {
            DEFAULTS => options.choose(set, Checks { dpd: UNSET, period_s: DPD_IDLE_S, ..set }),
            CHECKING => options.choose(set, Checks { dpd: UNSET, ..set }),
            DPD | PEER_DPD => set,
            _ => Checks { dpd: "0s", first_s: 0, period_s: 0, are_by_clients: false },
        }
    }
}

/// Starts three nodes with this DPD interval and a pool for any number of tunnels.
pub fn start_cluster(
    env: &TestEnv,
    options: &Options,
    dpd: &'static str,
    has_history: bool,
) -> Result<Cluster> {
    let spec = ClusterSpec::default();
    let mut cluster = build_with_workers(env, spec, options.workers)?;
    if !has_history {
        set_in_node_toml(&mut cluster, "history.enabled", "false")?;
    }
    cluster.form(spec.nodes, &Gateway { pools: vec![POOL.to_owned()], dpd, ..gateway() }.toml())?;
    cluster.wait_no_moves()?;
    Ok(cluster)
}

/// Connects `count` clients and prints the progress.
pub fn connect(env: &TestEnv, population: &Population, count: usize) -> Result {
    let started = Instant::now();
    for total in (PROGRESS_STEP..count).step_by(PROGRESS_STEP).chain([count]) {
        population.run(move |clients| clients.connect(total))?;
        env.note(format_args!("{total} of {count} tunnels after {:.1} s", started.elapsed().as_secs_f64()));
    }
    Ok(())
}

/// Returns the CPU time of the mean node over `seconds`, as a percentage of one core.
pub fn cpu_percent(cluster: &Cluster, seconds: u32) -> Result<f64> {
    let pids = nodes::pids(cluster)?;
    let usage = measure_all(&pids, || {
        std::thread::sleep(Duration::from_secs(seconds.into()));
        Ok(0)
    })?;
    Ok(100.0 * usage.process_cpu_s / usage.wall_s / pids.len() as f64)
}

/// Returns the resident memory of the mean node.
pub fn resident_kib(cluster: &Cluster) -> Result<f64> {
    let sum: Result<f64> = cluster.edges().map(|edge| Ok(cluster.node(edge).resident_kib()? as f64)).sum();
    Ok(sum? / cluster.edges().count() as f64)
}

fn measure(
    env: &TestEnv,
    options: &Options,
    mut cluster: Cluster,
    count: usize,
    checks: Checks,
    record: &mut dyn FnMut(&str, f64),
) -> Result {
    let (seconds, empty_kib) = (options.seconds(1, 5), resident_kib(&cluster)?);
    let (pids, population) = (nodes::pids(&cluster)?, Population::start(&cluster.client)?);
    let entries = || nodes::total(&cluster, "pontoon_raft_commit_seconds_count");
    let entries_before = entries()?;
    if checks.are_by_clients {
        population.run(move |clients| {
            clients.check_every(Duration::from_secs(checks.period_s.into()).mul_f64(0.98));
            Ok(())
        })?;
    }
    let usage = measure_all(&pids, || connect(env, &population, count).map(|()| 0))?;
    let connected = Instant::now();
    record(SETUPS, count as f64 / usage.wall_s);
    record(SETUP_CPU, usage.process_cpu_s * 1e3 / count as f64);
    watch(&population)?;
    record(SETUP_BATCH, count as f64 / (entries()? - entries_before));
    wait_for_history(&cluster)?;
    record(HISTORY_LAG, connected.elapsed().as_secs_f64());
    record(HISTORY_DROPS, nodes::total(&cluster, "pontoon_history_dropped_total")?);
    std::thread::sleep(
        Duration::from_millis(count as u64).min(AFTER_SETUPS).saturating_sub(connected.elapsed()),
    );
    record(SETUP_SILENCE, population.run(Clients::longest_silence)?.as_secs_f64() * 1e3);
    record(LOST_BEFORE, population.run(|clients| clients.census(PATIENCE))?.lost as f64);

    // After traffic, all tunnels get their first check together. Their regular ones begin after that.
    let until_checks = Duration::from_secs(checks.first_s.into()) * 2;
    std::thread::sleep(PAUSE.max(until_checks));
    record(IDLE, cpu_percent(&cluster, seconds.max(checks.period_s))?);
    let kib = resident_kib(&cluster)?;
    record(MEMORY, kib / 1_024.0);
    record(TUNNEL_MEMORY, (kib - empty_kib) * 1.024 / count as f64);

    let mut replies = 0.0;
    let usage = measure_all(&pids, || {
        replies = population.run(move |clients| clients.load(LOAD_RATE, seconds))? as f64;
        Ok(0)
    })?;
    record(PACKET, usage.process_cpu_s * 1e6 / (2.0 * replies));
    record(MACHINE_PACKET, usage.machine_cpu_s * 1e6 / (2.0 * replies));
    record(LOAD_LOSS, 100.0 - 100.0 * replies / (f64::from(LOAD_RATE) * f64::from(seconds)));
    record(FALSE_TAKEOVERS, nodes::takeovers(&cluster)?);

    std::thread::sleep(until_checks);
    for _ in 0..options.rounds(1, 3) {
        measure_silences(&mut cluster, &population, record)?;
    }
    let census = population.run(|clients| clients.census(PATIENCE))?;
    record(RETRIED, census.retried as f64);
    record(LOST, census.lost as f64);
    soak::explain_losses(env, &cluster, &census.lost_examples)?;
    // Of the first node, which is never restarted.
    let alarms = cluster.any()?.log().matches("raised code=no-quorum").count();
    record(FALSE_ALARMS, alarms as f64);
    // Last, because the baseline's listing of a million tunnels may exhaust the machine's memory.
    for (format, figure) in SAS_MEMORY {
        match list_sas(&cluster, format, count) {
            Ok((time, peak_kib)) => {
                record(figure, peak_kib as f64 / 1_024.0);
                if format == "table" {
                    record(SAS, time.as_secs_f64());
                }
            }
            Err(stop) => env.note(format_args!("{count} tunnels, `pontoon sas -o {format}` failed: {stop}")),
        }
    }
    Ok(())
}

/// Waits until no node's history has a backlog, without which the nodes are not idle.
pub fn wait_for_history(cluster: &Cluster) -> Result {
    let started = Instant::now();
    while nodes::total(cluster, "pontoon_history_backlog")? > 0.0 {
        ensure!(started.elapsed() < HISTORY_TIMEOUT, "the history does not catch up");
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Returns the time and the peak memory in KiB of `pontoon sas`.
fn list_sas(cluster: &Cluster, format: &str, count: usize) -> Result<(Duration, u64)> {
    let (started, output, mut peak_kib) = (Instant::now(), cluster.path(&format!("sas.{format}")), 0);
    let mut command = cluster.any()?.spawn_cli_to(&["-o", format, "sas"], &output)?;
    while !command.has_exited() && started.elapsed() < REBALANCE_TIMEOUT {
        // The process may have exited meanwhile.
        peak_kib = exec::status_kib(command.pid(), "VmHWM").unwrap_or(peak_kib);
        std::thread::sleep(SAS_POLL_INTERVAL);
    }
    let time = started.elapsed();
    let status = command.wait_exit(PAUSE)?;
    let lines = BufReader::new(File::open(&output)?).lines().count();
    std::fs::remove_file(output)?;
    ensure!(status.success() && lines >= count, "it printed {lines} lines and ended with {status}");
    Ok((time, peak_kib))
}

fn watch(population: &Population) -> Result {
    population.run(|clients| {
        clients.watch();
        Ok(())
    })
}

fn measure_silences(
    cluster: &mut Cluster,
    population: &Population,
    record: &mut dyn FnMut(&str, f64),
) -> Result {
    let [kill, back, drain, baseline] = SILENCES;
    // Not the first node, which answers the queries.
    let leader = cluster.leader()?;
    let follower = cluster.edges().filter(|&edge| edge != leader).last().context("no follower")?;
    let mut record_silence = |figure| -> Result {
        std::thread::sleep(PAUSE);
        record(figure, population.run(Clients::longest_silence)?.as_secs_f64() * 1e3);
        Ok(())
    };
    watch(population)?;
    record_silence(baseline)?;
    cluster.kill(follower)?;
    record_silence(kill)?;
    cluster.restart(follower)?;
    wait_rebalanced(cluster, follower)?;
    record_silence(back)?;
    cluster.drain(follower)?;
    record_silence(drain)?;
    cluster.undrain(follower)?;
    wait_rebalanced(cluster, follower)
}

/// Waits until `edge` owns segments and none moves. Polls about once a second, because each query costs CPU time.
fn wait_rebalanced(cluster: &Cluster, edge: Edge) -> Result {
    let owns_segments = || -> Result {
        let owns = cluster.placement()?.iter().any(|place| place.owner == Some(edge));
        ensure!(owns, "{edge} owns no segments");
        Ok(())
    };
    eventually(REBALANCE_TIMEOUT, || {
        std::thread::sleep(PAUSE);
        owns_segments()?;
        cluster.wait_no_moves()
    })
}

fn table(options: &Options, samples: &Samples, counts: &[usize], case: &str) -> Table {
    let programs = if options.baseline.is_some() { &[MEASURED, BASELINE][..] } else { &[MEASURED] };
    let runs: Vec<(&str, String)> = counts
        .iter()
        .flat_map(|count| programs.iter().map(move |&program| (program, count.to_string())))
        .collect();
    let name = |(program, count): &(&str, String)| {
        if *program == MEASURED { count.clone() } else { format!("{count}, {program}") }
    };
    let names: Vec<String> = runs.iter().map(name).collect();
    let mut columns = vec!["tunnels"];
    columns.extend(names.iter().map(String::as_str));
    columns.push("last / first");
    columns.extend(options.baseline.is_some().then_some("last / its baseline"));
    let (mut table, figures) = match case {
        DPD | PEER_DPD => {
            let checker = if case == DPD { "the gateway checks" } else { "check the gateway" };
            let title =
                format!("three nodes, idle tunnels that {checker}, dpd = {}", liveness::interval(options).0);
            (Table::new(title, &columns), liveness::FIGURES.to_vec())
        }
        _ => layout(case, Checks::of(options, case).dpd, &columns),
    };
    for figure in figures {
        let mut row = vec![figure.into()];
        row.extend(
            runs.iter().map(|(program, count)| samples.cell(&[*program, case, count.as_str(), figure])),
        );
        let medians = medians(samples, counts, case, figure);
        let growth = medians.last().zip(medians.first()).map(|(last, first)| last / first);
        row.push(growth.filter(|growth| growth.is_finite()).into());
        if let (Some(_), Some(last)) = (&options.baseline, counts.last().map(usize::to_string)) {
            row.push(samples.ratio(&[MEASURED, case, &last, figure], &[BASELINE, case, &last, figure]));
        }
        table.row(row);
    }
    table
}

/// Returns the empty table of a case of `measure`, and the figures of its rows.
fn layout(case: &str, dpd: &str, columns: &[&str]) -> (Table, Vec<&'static str>) {
    let table = Table::new(format!("three nodes, dpd = {dpd}, {case}, {CONCURRENCY} set-ups at once"), columns)
        .note(format!(
            "per packet: {LOAD_RATE} echoes per second through all tunnels in turn, two packets each; includes idle CPU"
        ))
        .note(format!(
            "silence: the longest on {WATCHED} tunnels with an echo every {} ms; the faults are a follower's",
            WATCH_INTERVAL.as_millis()
        ))
        .note(format!("lost: no reply to repeated echoes for {} s", PATIENCE.as_secs()));
    let setups = [SETUPS, SETUP_CPU, SETUP_BATCH, HISTORY_LAG, HISTORY_DROPS, SETUP_SILENCE];
    let costs = [IDLE, MEMORY, TUNNEL_MEMORY, PACKET, MACHINE_PACKET, LOAD_LOSS, SAS];
    (
        table,
        [
            &setups[..],
            &costs,
            &SAS_MEMORY.map(|(_, figure)| figure),
            &SILENCES,
            &[FALSE_TAKEOVERS, FALSE_ALARMS, LOST_BEFORE, RETRIED, LOST],
        ]
        .concat(),
    )
}

fn draw(samples: &Samples, counts: &[usize], case: &str, dpd: &str) -> Result<String> {
    let series = |label: &str, colour, figure| Series {
        label: label.to_owned(),
        colour,
        values: medians(samples, counts, case, figure),
    };
    let single = |figure| Panel { axis: String::from(figure), series: vec![series(figure, 0, figure)] };
    let mut panels = Vec::from([SETUPS, IDLE, MEMORY, PACKET, SAS].map(single));
    let faults = ["kill", "return", "drain", "no fault"].into_iter().zip(SILENCES).enumerate();
    panels.push(Panel {
        axis: "longest silence, ms".into(),
        series: faults.map(|(colour, (label, figure))| series(label, colour, figure)).collect(),
    });
    let subtitle = format!("three nodes and the load generator on one machine, dpd = {dpd}; medians");
    plot::lines("Cost against the number of tunnels", &subtitle, "tunnels", counts, &panels)
}

/// Returns the median of a figure for each number of tunnels, or NaN where it was not measured.
fn medians(samples: &Samples, counts: &[usize], case: &str, figure: &str) -> Vec<f64> {
    let median = |count: &usize| {
        quantile(&sorted(&samples.values(&[MEASURED, case, &count.to_string(), figure])), 0.5)
    };
    counts.iter().map(|count| median(count).unwrap_or(f64::NAN)).collect()
}
