//! `cargo sim [SEED]`: runs complete nodes in one thread, on a simulated network, disk and clock. A seed determines a
//! run exactly.
//!
//! ```text
//!   libc       simulated time and seeded randomness
//!   network    packets in flight                disk       a log that loses unflushed writes
//!   links      Raft and RPC on the network      host       a machine with a node, stepped
//!   joins      tokens and join requests         process    a process from start to exit
//!   client     a simulated client               profile    the time scale
//!   world      one run                          faults     fault injection
//!   series     many runs, and their totals      checker    the invariants, checked at every step
//!   restore    backups, restores and reboots    self_test  violations that the checker must find
//!   recover    the loss of the majority         own        nodes with their own addresses
//!   filter     partial faults of a path         liveness   service while faults last
//!   witness_timing   takeover times with a distant witness
//!   operators        commands that run at once and are interrupted
//!   rented           loss and takeover times on distant, pausing and lossy machines
//!   costs            instructions, allocations and log bytes of one operation
//! ```
//!
//! This is a separate program, because `libc` replaces three functions of the C library. Each run is its own process,
//! so that process-wide library state cannot carry over to the next run.

mod checker;
mod client;
mod costs;
mod disk;
mod faults;
mod filter;
mod host;
mod joins;
mod libc;
mod links;
mod liveness;
mod network;
mod operators;
mod own;
mod paths;
mod ports;
mod process;
mod profile;
mod recover;
mod rented;
mod restore;
mod rng;
mod self_test;
mod series;
mod witness_timing;
mod world;

use std::path::PathBuf;
use std::process::ExitCode;

use checker::Invariant;
use clap::Parser;
use profile::Profile;
use series::{Plan, Run};
use tracing_subscriber::EnvFilter;

#[derive(Parser, Debug)]
#[command(name = "sim", about = "Simulates whole clusters under faults; a seed replays a run exactly")]
struct Arguments {
    /// Run this seed and print a line for each event
    seed: Option<u64>,
    /// Also print the nodes' logs with this filter, such as `info` or `node_daemon::segment=debug,raft=info`
    #[arg(long)]
    log: Option<String>,
    /// The first seed of a series
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of runs
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// Number of seeds to run twice, to check determinism
    #[arg(long, default_value_t = 2)]
    twice: u64,
    /// Seconds of fault injection in each run
    #[arg(long, default_value_t = 20)]
    storm: u64,
    /// Nodes on one LAN, or at sites 25 ms apart
    #[arg(long, value_enum, default_value_t = Profile::Lan)]
    profile: Profile,
    /// Also inject a violation of each invariant, which the checker must find
    #[arg(long)]
    planted: bool,
    /// Also disable each protocol rule in turn, until the checker reports a violation
    #[arg(long)]
    mutants: bool,
    /// Instead of random faults, run operators' commands two at a time, and interrupt them
    #[arg(long, conflicts_with_all = ["planted", "mutants", "fault"])]
    operators: bool,
    /// Instead of random faults, inject one lasting fault of one node, and require service within 3 s
    #[arg(long, conflicts_with_all = ["planted", "mutants", "fault", "operators"])]
    single_fault: bool,
    /// After the random faults, heal only a majority, and require service from it
    #[arg(long, conflicts_with_all = ["planted", "mutants", "fault", "operators", "single_fault"])]
    liveness: bool,
    /// Instead of a series, compare takeover times with and without a witness 25 ms away
    #[arg(long, conflicts_with_all = ["seed", "profile"])]
    witness: bool,
    /// Instead of a series, check loss and takeover times on distant and pausing machines, or only the cases with this text
    #[arg(long, value_name = "TEXT", num_args = 0..=1, default_missing_value = "")]
    #[arg(conflicts_with_all = ["seed", "profile", "witness"])]
    rented: Option<String>,
    /// Instead of a series, count the costs of a set-up, a rekey and a liveness check with this many IKE SAs
    #[arg(long, value_name = "SAS", num_args = 0..=1, default_missing_value = "10000")]
    #[arg(value_parser = clap::value_parser!(u64).range(1_500..=1_000_000), conflicts_with_all = ["seed", "profile", "witness"])]
    costs: Option<u64>,
    /// Also count instructions, with callgrind, and keep its profiles in this directory
    #[arg(long, value_name = "DIR", requires = "costs")]
    callgrind: Option<PathBuf>,
    /// Run one seed of a series and print its outcome as JSON
    #[arg(long, hide = true)]
    alone: bool,
    #[arg(long, hide = true, value_parser = Invariant::parse)]
    plant: Option<Invariant>,
    /// Inject only these kinds of faults
    #[arg(long, hide = true, requires = "seed")]
    fault: Vec<String>,
}

/// Enables the nodes' logs. Their timestamps are simulated time.
fn log_nodes(filter: String) {
    let log = || tracing_subscriber::fmt().with_env_filter(EnvFilter::new(filter)).with_ansi(false).init();
    // Use another thread: each hash map created on this one changes the iteration order of later maps, and so the run.
    std::thread::scope(|scope| {
        scope.spawn(log);
    });
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let Arguments { seed, from, seeds, twice, storm, planted, mutants, witness, alone, plant, fault, .. } =
        arguments;
    arguments.profile.choose();
    if let Some(filter) = arguments.log {
        log_nodes(filter);
    }
    let modes = [
        (arguments.operators, series::OPERATORS),
        (arguments.single_fault, series::SINGLE),
        (arguments.liveness, series::PERMANENT),
    ];
    let mode = modes.into_iter().find_map(|(is_chosen, mode)| is_chosen.then_some(mode));
    let fault = mode.map_or(fault, |mode| vec![mode.to_owned()]);
    let passed = match seed {
        Some(seed) if alone => {
            println!("{}", Run::in_process(seed, storm, plant, fault, false).to_json());
            true
        }
        Some(seed) => {
            let run = Run::in_process(seed, storm, plant, fault, true);
            run.violations.iter().for_each(|(_, what)| println!("{what}"));
            println!("{run}");
            run.violations.is_empty()
        }
        None if let Some(tunnels) = arguments.costs => costs::print(tunnels, arguments.callgrind),
        None if let Some(filter) = arguments.rented => rented::check(from, &filter),
        None if witness => witness_timing::check(from),
        None => {
            Plan { from, seeds, twice, storm, mode }.execute()
                && (!planted || self_test::check_injected(from))
                && (!mutants || self_test::check_mutants())
        }
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
