//! The outage of a tunnel when its owner fails, and the phases of that outage as the nodes report them.
//!
//! A probe goes through the tunnel to an echo server every millisecond; the gap is the longest time between two replies
//! around the fault. The phases come from the new owner's handover event: failure detected, assignment committed, ready
//! for the first packet. For strongSwan's HA plugin, Palomares et al. measured 1.63 to 1.66 s from the old owner's last
//! packet to the new owner's first, after a link went down.

use std::time::{Duration, Instant};

use serde_json::Value;
use testbed_net::client::Tunnel;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::{Cluster, Edge};
use testbed_net::world::fault::Fault;
use testbed_net::world::probe::EchoProbe;
use testbed_support::outcome::{Context, Result};

use super::baseline::{self, MEASURED};
use super::nodes::PLACEMENT_ATTEMPTS;
use super::options::{Options, names_of};
use super::plot::{self, Panel, Series};
use super::samples::Samples;
use super::site::gateway;
use super::table::{Cell, Table, quantile, sorted};

const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// Consecutive replies after which traffic counts as restored.
const ALIVE_REPLIES: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than every cluster timeout, as in the paper's test.
const SUSPEND_TIME: Duration = Duration::from_secs(5);

/// Runs of each fault after which the programs alternate.
const RUNS_PER_CLUSTER: u32 = 5;

/// The Raft role of the tunnel's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Follower,
    Leader,
}

const KINDS: [(&str, (&str, Owner, Fault)); 8] = [
    ("killed", ("owner (follower) killed", Owner::Follower, Fault::Killed)),
    ("leader-killed", ("owner (leader) killed", Owner::Leader, Fault::Killed)),
    ("all-links", ("all of the owner's links down", Owner::Follower, Fault::CutOff)),
    ("leader-all-links", ("all of the leader's links down", Owner::Leader, Fault::CutOff)),
    ("outer-link", ("owner's outside link down", Owner::Follower, Fault::OuterLinkDown)),
    ("stopped", ("owner's process stopped for 5 s", Owner::Follower, Fault::Stopped(SUSPEND_TIME))),
    ("leader-stopped", ("leader's process stopped for 5 s", Owner::Leader, Fault::Stopped(SUSPEND_TIME))),
    ("drained", ("owner drained", Owner::Follower, Fault::Drained)),
];

const GAP: &str = "longest time without a reply, ms";
const PHASES: [&str; 3] = ["detect, ms", "commit, ms", "resume, ms"];
const LOST: &str = "lost datagrams";
const PAPER_RESULT: &str = "strongSwan's HA plugin: at least 1,630 ms (Palomares et al., ARES 2013)";

pub fn cases() -> Vec<&'static str> {
    names_of(&KINDS)
}

/// Returns the text of a case in the table.
pub fn description(case: &str) -> Result<&'static str> {
    KINDS.iter().find(|(name, _)| *name == case).map(|(_, (text, ..))| *text).context(case)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let runs = options.rounds(2, 20);
    let samples = measure(env, options, runs)?;
    let title = format!("three nodes, one datagram per millisecond, {runs} runs each");
    let mut table = Table::new(
        &title,
        &[
            "what happens",
            "p50 ms",
            "p95 ms",
            "max ms",
            "runs",
            "detect p50",
            "commit p50",
            "resume p50",
            "lost p50",
        ],
    )
    .note(format!("ms: the longest outage at the client; {PAPER_RESULT}"))
    .note("phases: as reported by the new owner; the rest is packet transit and steering of the address");
    let mut compared = Table::new(GAP, &[&["what happens"][..], &baseline::COLUMNS[..]].concat());
    let mut series = Vec::new();
    for (_, (name, ..)) in options.select(&KINDS) {
        compared.row([Cell::from(name)].into_iter().chain(baseline::cells(&samples, &[name, GAP])).collect());
        let at = |figure, q| Cell::from(quantile(&sorted(&samples.values(&[MEASURED, name, figure])), q));
        let mut row =
            vec![name.into(), at(GAP, 0.5), at(GAP, 0.95), at(GAP, 1.0), Cell::Text(runs.to_string())];
        row.extend(PHASES.into_iter().chain([LOST]).map(|figure| at(figure, 0.5)));
        table.row(row);
        series.push(Series {
            label: name.to_owned(),
            colour: 0,
            values: samples.values(&[MEASURED, name, GAP]),
        });
    }
    let subtitle = format!("{title}; {PAPER_RESULT}");
    let svg = plot::boxes("Takeover time by fault", &subtitle, &[Panel { axis: GAP.to_owned(), series }])?;
    options.write("handover.csv", &samples.csv())?;
    options.write("handover.svg", &svg)?;
    Ok(if options.baseline.is_some() { vec![table, compared] } else { vec![table] })
}

fn measure(env: &TestEnv, options: &Options, runs: u32) -> Result<Samples> {
    let mut samples = Samples::new(&["program", "fault", "figure"]);
    baseline::alternate(options, runs.div_ceil(RUNS_PER_CLUSTER), |program| {
        let mut cluster = Cluster::start(env, options.cluster(), &gateway().toml())?;
        for (_, (name, owner, fault)) in options.select(&KINDS) {
            let done = samples.values(&[program, name, GAP]).len() as u32;
            for number in done + 1..=runs.min(done + RUNS_PER_CLUSTER) {
                let what = format!("{program}: {name}, run {number} of {runs}");
                let sample = measure_handover(&mut cluster, owner, fault).context(&what)?;
                env.note(format_args!("{what}: {:.1} ms", sample.gap_ms));
                let phases = PHASES.into_iter().zip(sample.phases);
                for (figure, value) in [(GAP, sample.gap_ms), (LOST, sample.lost)].into_iter().chain(phases) {
                    samples.add(&[program, name, figure], value);
                }
            }
        }
        Ok(())
    })?;
    Ok(samples)
}

struct Sample {
    gap_ms: f64,
    /// Detect, commit and resume times in ms; NaN if no event reports them.
    phases: [f64; 3],
    lost: f64,
}

fn measure_handover(cluster: &mut Cluster, wanted: Owner, fault: Fault) -> Result<Sample> {
    let (tunnel, owner) = tunnel_of(cluster, wanted)?;
    let probe = EchoProbe::start(&cluster.client, tunnel.inner, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let injected_at = Instant::now();
    fault.inject(cluster, owner)?;
    if let Fault::Stopped(time) = fault {
        std::thread::sleep(time);
    }
    // Replies from before the fault took effect must not count as the recovery.
    probe
        .wait_for(Instant::now() + Duration::from_millis(5), ALIVE_REPLIES, TIMEOUT)
        .context("after the fault")?;
    let gap = probe.longest_silence(injected_at);
    let phases = handover_phases(cluster, owner)?;
    let lost = probe.count().lost as f64;
    fault.repair(cluster, owner)?;
    cluster.wait_ready()?;
    cluster.reset_hold_down(owner)?;
    cluster.wait_balanced()?;
    Ok(Sample { gap_ms: gap.as_secs_f64() * 1e3, phases, lost })
}

/// Opens tunnels until one is owned by a node with the wanted role.
fn tunnel_of(cluster: &Cluster, wanted: Owner) -> Result<(Tunnel, Edge)> {
    for _ in 0..PLACEMENT_ATTEMPTS {
        let tunnel = Tunnel::open(&cluster.client)?;
        let sas = cluster.any()?.sas()?;
        let inner = tunnel.inner.to_string();
        let own = |sa: &&Value| {
            sa["inner_addresses"].as_array().is_some_and(|list| list.iter().any(|ip| *ip == *inner))
        };
        let sa = sas.iter().find(own).context("the gateway does not know the tunnel")?;
        let owner = Edge::named(sa["owner"].as_str().context("the tunnel has no owner")?)?;
        if (cluster.leader()? == owner) == (wanted == Owner::Leader) {
            return Ok((tunnel, owner));
        }
    }
    Err(format!("no {wanted:?} owned the tunnel in {PLACEMENT_ATTEMPTS} attempts").into())
}

/// Returns the phases that the new owner reports for the latest handover from `victim`.
fn handover_phases(cluster: &Cluster, victim: Edge) -> Result<[f64; 3]> {
    let from = victim.to_string();
    let newest = cluster
        .events()?
        .into_iter()
        .map(|(_, event)| event)
        .filter(|event| event["kind"] == "handover" && event["from"] == *from)
        .max_by(|a, b| a["at"].as_str().cmp(&b["at"].as_str()));
    let part = |key: &str| newest.as_ref().and_then(|event| event[key].as_f64()).unwrap_or(f64::NAN);
    Ok(["detect_ms", "commit_ms", "resume_ms"].map(part))
}
