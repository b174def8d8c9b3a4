//! Named scripts over a world, and what runs them.
//!
//! A scenario reads as a script: set up, do, expect. Each makes its own world, so any can be run alone:
//! `cargo netns s3` runs all whose name begins with `s3`.

mod alerts;
mod baseline;
mod catch_up;
mod certificates;
mod chaos_runs;
mod checker_self_test;
mod config_enforceable;
mod config_revokes_access;
mod connect;
mod crash_per_exchange;
mod crash_restart;
mod crl;
mod deleted_sas;
mod disk_full;
mod dpd_delete_nat;
mod drain;
mod eap_mschapv2;
mod eap_tls;
mod external_steering;
mod failover_download;
mod failover_many_tunnels;
mod failover_replay;
mod health;
mod host_guard;
mod host_reconcile;
mod host_requirements;
mod http_limits;
mod init_flood;
mod initiator;
mod join_refusals;
pub(crate) mod many_tunnels;
mod membership;
mod mobike;
mod nat_rebinding;
mod post_quantum;
mod quick;
mod quorum_loss;
mod radius;
mod radius_restrictions;
mod rekey;
mod rekey_groups;
mod restore_cluster;
mod restore_node;
mod rolling_upgrade;
mod site_to_site;
mod spare_voters;
mod startup;
mod systemd_late_address;
mod systemd_service;
mod wire_checks;

use std::path::Path;
use std::time::{Duration, Instant};

use crate::net::world::Bed;
use crate::net::world::host_stall::{Standstill, Watch};
use crate::support::exec::{settle_disk, tail};
use crate::support::outcome::{Context, Result, Stop};

/// Scenarios whose names begin so need another strongSwan than this machine's.
pub const NEWER: &str = "s11-mlkem";

/// A script with its name.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub what: &'static str,
    pub(crate) run: fn(&Bed) -> Result,
}

/// How one went.
#[derive(Debug)]
pub struct Ended {
    pub name: &'static str,
    pub result: Result,
    pub took: Duration,
    /// Why a first run did not count.
    pub repeated: Option<String>,
}

/// All scenarios in the order in which they run.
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
        init_flood::LIST,
        certificates::LIST,
        eap_mschapv2::LIST,
        eap_tls::LIST,
        radius::LIST,
        crl::LIST,
        systemd_service::LIST,
        mobike::LIST,
        initiator::LIST,
        post_quantum::LIST,
        site_to_site::LIST,
        checker_self_test::LIST,
        failover_download::LIST,
        failover_many_tunnels::LIST,
        crash_per_exchange::LIST,
        failover_replay::LIST,
        nat_rebinding::LIST,
        quorum_loss::LIST,
        drain::LIST,
        deleted_sas::LIST,
        external_steering::LIST,
        join_refusals::LIST,
        membership::LIST,
        rolling_upgrade::LIST,
        host_guard::LIST,
        host_reconcile::LIST,
        host_requirements::LIST,
        config_enforceable::LIST,
        config_revokes_access::LIST,
        restore_node::LIST,
        restore_cluster::LIST,
        radius_restrictions::LIST,
        systemd_late_address::LIST,
        http_limits::LIST,
        health::LIST,
        alerts::LIST,
        startup::LIST,
        catch_up::LIST,
        spare_voters::LIST,
        chaos_runs::LIST,
    ]
    .concat()
}

/// Runs them, telling each result as it comes. `full`: at their full size, which takes hours; else as large as a check of
/// every change can afford.
pub fn run(chosen: &[Scenario], full: bool) -> Result<Vec<Ended>> {
    chosen.iter().map(|scenario| run_one(scenario.name, scenario.what, full, scenario.run)).collect()
}

/// Those of exactly these names.
pub fn named(wanted: &[String]) -> Vec<Scenario> {
    all().into_iter().filter(|scenario| wanted.iter().any(|name| name == scenario.name)).collect()
}

/// Those whose name begins with one of `wanted`; all when there is none.
pub fn chosen(wanted: &[String]) -> Result<Vec<Scenario>> {
    let chosen: Vec<Scenario> = all()
        .into_iter()
        .filter(|scenario| {
            wanted.is_empty() || wanted.iter().any(|name| scenario.name.starts_with(name.as_str()))
        })
        .collect();
    if chosen.is_empty() {
        return Err(format!(
            "no scenario begins with {}; `cargo netns --list` names them",
            wanted.join(" or ")
        )
        .into());
    }
    Ok(chosen)
}

/// Runs one, and once more where it failed while the machine itself stood still: it proved nothing then. A broken invariant
/// stays broken.
pub fn run_one(name: &'static str, what: &str, full: bool, run: impl Fn(&Bed) -> Result) -> Result<Ended> {
    println!("  {name:<28} {what}");
    let (first, standstill) = attempt(full, &run)?;
    match first.result {
        Err(Stop::Failed(why)) if standstill.explains_lateness() => {
            println!("      it says nothing, since {standstill}: once more");
            let (second, _) = attempt(full, &run)?;
            let took = first.took + second.took;
            Ok(Ended { name, took, repeated: Some(format!("{standstill}: {why}")), result: second.result })
        }
        result => Ok(Ended { name, took: first.took, repeated: None, result }),
    }
}

struct Attempt {
    result: Result,
    took: Duration,
}

/// In a folder of its own, which is kept when it fails.
fn attempt(full: bool, run: impl Fn(&Bed) -> Result) -> Result<(Attempt, Standstill)> {
    let mut dir = tempfile::Builder::new().prefix("pontoon-bed-").tempdir().context("temporary folder")?;
    settle_disk();
    let (start, watch) = (Instant::now(), Watch::begin(dir.path())?);
    let bed = Bed::new(dir.path()).full(full);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(&bed)))
        .unwrap_or_else(|_| Err("the scenario panicked".into()));
    let (took, standstill) = (start.elapsed(), watch.end());
    match &result {
        Ok(()) => println!("      ok in {:.1} s; {standstill}", took.as_secs_f64()),
        Err(Stop::Skipped(why)) => println!("      SKIPPED: {why}"),
        Err(Stop::Failed(why) | Stop::Broken(why)) => {
            println!("      FAILED after {:.1} s: {why}", took.as_secs_f64());
            println!("      {standstill}");
            dir.disable_cleanup(true);
            println!("      its files are kept in {}", dir.path().display());
            show_logs(dir.path());
        }
    }
    Ok((Attempt { result, took }, standstill))
}

/// The end of every log in a folder: on a machine that is gone tomorrow it is all there is to look at.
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
