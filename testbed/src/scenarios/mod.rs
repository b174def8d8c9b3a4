//! The scenario list and its runner.
//!
//! A scenario is a script: set up, act, check. Each builds its own network, so any can run alone: `cargo netns s3` runs
//! all whose name starts with `s3`.

mod address_change;
mod alerts;
mod baseline;
mod capture;
mod catch_up;
mod certificate_rules;
mod certificates;
mod chaos_runs;
mod checker_self_test;
mod cloud_vm;
mod cold_start;
mod config_enforceable;
mod config_revokes_access;
mod config_size;
mod connect;
mod console;
mod crash_per_exchange;
mod crash_restart;
mod crl;
mod dashboard;
mod deleted_sas;
mod diagnose;
mod disasters;
mod disk_full;
mod dpd_delete_nat;
mod drain;
mod eap_mschapv2;
mod eap_tls;
mod ecmp;
mod events_and_log;
mod external_steering;
mod failover_download;
mod failover_many_tunnels;
mod failover_replay;
mod firewall;
mod forwarding;
mod full_tunnel;
mod health;
mod host_guard;
mod host_reconcile;
mod host_requirements;
mod http_limits;
mod independent_peers;
mod init_flood;
mod initiator;
mod ipsec_conf;
mod join_refusals;
mod lan_pool;
mod load_balance;
pub(crate) mod many_tunnels;
mod membership;
mod mobike;
mod narrow_path;
mod nat_keepalive;
mod nat_rebinding;
mod ocsp;
mod peer_address;
mod peer_rules;
mod pki;
mod post_quantum;
mod profiles;
mod quick;
mod quorum_loss;
mod radius;
mod radius_restrictions;
mod reauth;
mod redundant_paths;
mod rekey;
mod rekey_groups;
mod removed_member;
mod restore_cluster;
mod restore_node;
mod rolling_upgrade;
mod routing;
mod runbook;
mod same_as_strongswan;
mod session_history;
mod site_to_site;
mod spare_voters;
mod start_child;
mod startup;
mod steps;
mod systemd_late_address;
mod systemd_service;
mod users;
mod wire_checks;
mod witness;
mod witness_distant;
mod workers;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::net::world::TestEnv;
use crate::net::world::host_stall::{HostStall, StallMonitor};
use crate::support::exec::{settle_disk, tail};
use crate::support::outcome::{Context, Result, Stop};

/// Scenarios with this name prefix need a newer strongSwan than the host's.
pub const NEWER: &str = "s11-mlkem";

/// Scenarios with this name prefix need the virtual machine.
pub const VIRTUAL: &str = "y1";

/// A named test scenario.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub description: &'static str,
    pub(crate) run: fn(&TestEnv) -> Result,
}

/// The result of running a scenario.
#[derive(Debug)]
pub struct ScenarioResult {
    pub name: &'static str,
    pub result: Result,
    pub took: Duration,
    /// The reason why the first run was discarded, if it was.
    pub repeated: Option<String>,
}

/// Returns all scenarios in execution order.
pub fn all() -> Vec<Scenario> {
    [
        baseline::LIST,
        quick::LIST,
        connect::LIST,
        rekey::LIST,
        rekey_groups::LIST,
        dpd_delete_nat::LIST,
        many_tunnels::LIST,
        crash_restart::LIST,
        disk_full::LIST,
        wire_checks::LIST,
        capture::LIST,
        events_and_log::LIST,
        workers::LIST,
        init_flood::LIST,
        certificates::LIST,
        eap_mschapv2::LIST,
        diagnose::LIST,
        users::LIST,
        eap_tls::LIST,
        profiles::LIST,
        same_as_strongswan::LIST,
        radius::LIST,
        crl::LIST,
        ocsp::LIST,
        peer_rules::LIST,
        certificate_rules::LIST,
        pki::LIST,
        systemd_service::LIST,
        mobike::LIST,
        initiator::LIST,
        start_child::LIST,
        reauth::LIST,
        post_quantum::LIST,
        site_to_site::LIST,
        routing::LIST,
        independent_peers::LIST,
        checker_self_test::LIST,
        failover_download::LIST,
        failover_many_tunnels::LIST,
        crash_per_exchange::LIST,
        failover_replay::LIST,
        nat_rebinding::LIST,
        nat_keepalive::LIST,
        narrow_path::LIST,
        peer_address::LIST,
        quorum_loss::LIST,
        drain::LIST,
        load_balance::LIST,
        deleted_sas::LIST,
        session_history::LIST,
        external_steering::LIST,
        forwarding::LIST,
        firewall::LIST,
        lan_pool::LIST,
        cloud_vm::LIST,
        ecmp::LIST,
        full_tunnel::LIST,
        join_refusals::LIST,
        membership::LIST,
        rolling_upgrade::LIST,
        host_guard::LIST,
        host_reconcile::LIST,
        host_requirements::LIST,
        config_enforceable::LIST,
        config_size::LIST,
        config_revokes_access::LIST,
        ipsec_conf::LIST,
        restore_node::LIST,
        restore_cluster::LIST,
        cold_start::LIST,
        disasters::LIST,
        radius_restrictions::LIST,
        systemd_late_address::LIST,
        http_limits::LIST,
        console::LIST,
        health::LIST,
        alerts::LIST,
        dashboard::LIST,
        startup::LIST,
        catch_up::LIST,
        spare_voters::LIST,
        witness::LIST,
        witness_distant::LIST,
        removed_member::LIST,
        redundant_paths::LIST,
        address_change::LIST,
        chaos_runs::LIST,
    ]
    .concat()
}

/// Runs the scenarios and prints each result. With `full`, they run at full size, which takes hours; otherwise at a
/// size suitable for checking every change.
pub fn run(chosen: &[Scenario], full: bool) -> Result<Vec<ScenarioResult>> {
    chosen.iter().map(|scenario| run_one(scenario.name, scenario.description, full, scenario.run)).collect()
}

/// Returns the scenarios with exactly these names.
pub fn named(wanted: &[String]) -> Vec<Scenario> {
    all().into_iter().filter(|scenario| wanted.iter().any(|name| name == scenario.name)).collect()
}

/// Returns the scenarios whose name starts with one of `wanted`, or all if `wanted` is empty.
pub fn chosen(wanted: &[String]) -> Result<Vec<Scenario>> {
    let chosen: Vec<Scenario> = all()
        .into_iter()
        .filter(|scenario| {
            wanted.is_empty() || wanted.iter().any(|name| scenario.name.starts_with(name.as_str()))
        })
        .collect();
    if chosen.is_empty() {
        return Err(format!(
            "no scenario name starts with {}; see `cargo netns --list`",
            wanted.join(" or ")
        )
        .into());
    }
    Ok(chosen)
}

/// Runs one scenario. A failure during a host stall is inconclusive, so it is retried once. A violated invariant is not
/// retried.
pub fn run_one(
    name: &'static str,
    description: &str,
    full: bool,
    run: impl Fn(&TestEnv) -> Result,
) -> Result<ScenarioResult> {
    println!("  {name:<28} {description}");
    let (first, stall) = attempt(full, &run)?;
    match first.result {
        Err(Stop::Failed(why)) if stall.explains_lateness() => {
            println!("      inconclusive, since {stall}: retrying");
            let (second, _) = attempt(full, &run)?;
            let took = first.took + second.took;
            Ok(ScenarioResult {
                name,
                took,
                repeated: Some(format!("{stall}: {why}")),
                result: second.result,
            })
        }
        result => Ok(ScenarioResult { name, took: first.took, repeated: None, result }),
    }
}

struct Attempt {
    result: Result,
    took: Duration,
}

/// Runs a scenario once in a temporary directory, which is kept on failure.
fn attempt(full: bool, run: impl Fn(&TestEnv) -> Result) -> Result<(Attempt, HostStall)> {
    let mut dir = tempfile::Builder::new().prefix("pontoon-bed-").tempdir().context("temporary folder")?;
    settle_disk();
    let (start, monitor) = (Instant::now(), StallMonitor::start(dir.path())?);
    let env = TestEnv::new(dir.path()).full(full);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(&env)))
        .unwrap_or_else(|_| Err("the scenario panicked".into()));
    let (took, stall) = (start.elapsed(), monitor.finish());
    match &result {
        Ok(()) => println!("      ok in {:.1} s; {stall}", took.as_secs_f64()),
        Err(Stop::Skipped(why)) => println!("      SKIPPED: {why}"),
        Err(Stop::Failed(why) | Stop::Broken(why)) => {
            println!("      FAILED after {:.1} s: {why}", took.as_secs_f64());
            println!("      {stall}");
            dir.disable_cleanup(true);
            println!("      its files are kept in {}", dir.path().display());
            show_logs(dir.path());
        }
    }
    Ok((Attempt { result, took }, stall))
}

/// Prints the end of every log in a directory. On an ephemeral CI machine, nothing else survives.
fn show_logs(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path.is_dir() {
            show_logs(&path);
        } else if path.file_name().is_some_and(|name| name == "log" || name == "output")
            && let Ok(bytes) = std::fs::read(&path)
            && !bytes.is_empty()
        {
            println!("      --- the end of {}", path.display());
            println!("{}", tail(&String::from_utf8_lossy(&bytes), 40));
        }
    }
}
