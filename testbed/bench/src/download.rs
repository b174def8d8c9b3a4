//! The paper's third test, extended to every kind of fault: an unmodified strongSwan downloads 500 MB over HTTP, and
//! the owning node fails after five seconds. Measures how much longer the download takes.
//!
//! Downloads with and without a fault alternate, so that both see the same machine load. If a download takes less than
//! ten seconds, the fault is injected halfway.

use std::time::Duration;

use testbed_net::charon::{Connection, Settings};
use testbed_net::client::{ESP, IKE};
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::fault::Fault;
use testbed_net::world::http::{self, Job};
use testbed_net::world::{SERVER, TestEnv};
use testbed_support::ensure;
use testbed_support::host_stall::StallMonitor;
use testbed_support::outcome::{Context, Result};

use super::options::{Options, names_of};
use super::site::gateway;
use super::table::{Cell, Table, quantile, sorted};

const ALICE: &str = "alice";
const PAPER_FAULT_DELAY: Duration = Duration::from_secs(5);
const SUSPEND_TIME: Duration = Duration::from_secs(5);

/// The node that the fault targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Owner,
    Leader,
}

const KINDS: [(&str, (&str, Victim, Fault)); 6] = [
    ("outer-link", ("owner's outside link down", Victim::Owner, Fault::OuterLinkDown)),
    ("all-links", ("all of the owner's links down", Victim::Owner, Fault::CutOff)),
    ("killed", ("owner killed", Victim::Owner, Fault::Killed)),
    ("leader-killed", ("leader killed, owner or not", Victim::Leader, Fault::Killed)),
    ("stopped", ("owner's process stopped for 5 s", Victim::Owner, Fault::Stopped(SUSPEND_TIME))),
    ("drained", ("owner drained", Victim::Owner, Fault::Drained)),
];

pub fn cases() -> Vec<&'static str> {
    names_of(&KINDS)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let bytes = 5_000_000 * u64::from(options.percent.unwrap_or(options.choose(10, 100)));
    let runs = options.rounds(1, 20);
    let mut cluster = Cluster::start(env, ClusterSpec::default(), &gateway().toml())?;
    let client = cluster.start_client(&Settings::default())?;
    client.connect(&Connection::client(ALICE).suites(IKE, ESP))?;
    cluster.ping(SERVER.into(), 3)?;
    let mut table = Table::new(
        format!("{} MB over HTTP through strongSwan, three nodes, {runs} pairs each", bytes / 1_000_000),
        &[
            "what happens",
            "extra s p50",
            "extra s p95",
            "extra s max",
            "undisturbed s",
            "stood still ms p50",
            "runs",
            "not counted",
        ],
    )
    .note("extra: compared with the undisturbed download of the same pair; the paper: 3 to 4 s (interface down)")
    .note("not counted: the disk that all nodes share stalled during the run, which blocked commits");
    for (_, (name, victim, fault)) in options.select(&KINDS) {
        let (mut extra_s, mut plain_s, mut outage_ms) = (Vec::new(), Vec::new(), Vec::new());
        let mut disturbances = 0;
        for number in 0..runs {
            let watch = StallMonitor::start(&env.path("."))?;
            let job = Job::new(SERVER.into(), bytes, number.into());
            let plain = http::download(&cluster.client, job)?;
            let edge = match victim {
                Victim::Owner => cluster.owner_of(&client.only_sa(ALICE)?)?,
                Victim::Leader => cluster.leader()?,
            };
            let disturbed = download_with_fault(&mut cluster, job, &plain, fault, edge)
                .context(format!("{name}, run {number}, {edge}"))?;
            let stall = watch.finish();
            if stall.is_disk_stall() {
                env.note(format_args!("{name}, run {number}: {stall}"));
                disturbances += 1;
                continue;
            }
            plain_s.push(plain.elapsed.as_secs_f64());
            extra_s.push(disturbed.elapsed.as_secs_f64() - plain.elapsed.as_secs_f64());
            outage_ms.push(disturbed.longest_silence.as_secs_f64() * 1e3);
        }
        let extra = sorted(&extra_s);
        // Report progress, because all kinds together take most of an hour.
        let of = |q| quantile(&extra, q).unwrap_or(f64::NAN);
        env.note(format_args!(
            "{name}: extra s p50 {:.2}, p95 {:.2}, max {:.2} in {} pairs",
            of(0.5),
            of(0.95),
            of(1.0),
            extra.len()
        ));
        table.row(vec![
            name.into(),
            quantile(&extra, 0.5).into(),
            quantile(&extra, 0.95).into(),
            quantile(&extra, 1.0).into(),
            Cell::spread(&plain_s),
            quantile(&sorted(&outage_ms), 0.5).into(),
            Cell::Text(extra.len().to_string()),
            Cell::Text(disturbances.to_string()),
        ]);
    }
    Ok(vec![table])
}

/// Repeats the download `plain` with a fault on `edge`, and repairs the fault afterwards.
pub fn download_with_fault(
    cluster: &mut Cluster,
    job: Job,
    plain: &http::Transfer,
    fault: Fault,
    edge: Edge,
) -> Result<http::Transfer> {
    let download = http::download_in_background(&cluster.client, job)?;
    std::thread::sleep(PAPER_FAULT_DELAY.min(plain.elapsed / 2));
    ensure!(!download.is_finished(), "the download ended before the fault");
    fault.inject(cluster, edge)?;
    if let Fault::Stopped(time) = fault {
        std::thread::sleep(time);
        fault.repair(cluster, edge)?;
    }
    let transfer = http::finish(download)?;
    if !matches!(fault, Fault::Stopped(_)) {
        fault.repair(cluster, edge)?;
    }
    cluster.wait_ready()?;
    cluster.reset_hold_down(edge)?;
    cluster.wait_balanced()?;
    Ok(transfer)
}
