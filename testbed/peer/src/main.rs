//! `cargo peer [SEED]`: a generated peer sends well-formed messages in any order to one gateway, beside a well-behaved
//! client. Everything runs in one thread and in virtual time, so a seed determines a run exactly.
//!
//! ```text
//!   peer ──────┐             ┌─ IKE engines ─> log ─> replicated state
//!              ├─> gateway ──┤                              │
//!   bystander ─┘      │      └─ packet table, directory <───┘
//!                     └─> checker, work ─> report
//! ```
//!
//! Each run is its own process, because `work` ends the process in the middle of a step that exceeds its budget.

mod bystander;
mod checker;
mod config;
mod fault;
mod gateway;
mod neighbours;
mod packet;
mod peer;
mod random;
mod report;
mod run;
mod work;

use std::process::{Command, ExitCode};
use std::time::Instant;

use clap::Parser;

#[derive(Parser, Debug)]
#[command(name = "peer", about = "Runs a generated, misbehaving peer against the gateway's code")]
struct Arguments {
    /// Run this seed and print a line for each event
    seed: Option<u64>,
    /// The first seed of a series
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    first: u64,
    /// Number of runs
    #[arg(long, default_value_t = 100, conflicts_with = "seed")]
    seeds: usize,
    /// Start new runs for this long, whatever their number
    #[arg(long, conflicts_with_all = ["seed", "seeds"])]
    seconds: Option<u64>,
    /// Print only the findings of the seed
    #[arg(long, requires = "seed")]
    quiet: bool,
    /// Plant a fault that a checker must find
    #[arg(long, requires = "seed")]
    fault: Option<fault::Fault>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let passed = match arguments.seed {
        Some(seed) => {
            report::start(seed, !arguments.quiet);
            arguments.fault.into_iter().for_each(fault::Fault::plant);
            run::run(seed);
            report::is_clean()
        }
        None => series(&arguments),
    };
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns true if no run had a finding or panicked.
fn series(arguments: &Arguments) -> bool {
    let program = std::env::current_exe().expect("the program has a path");
    let started = Instant::now();
    let continues = |runs| match arguments.seconds {
        Some(seconds) => started.elapsed().as_secs() < seconds,
        None => runs < arguments.seeds,
    };
    let (mut runs, mut failed) = (0, Vec::new());
    while continues(runs) {
        let seed = arguments.first + runs as u64;
        let status = Command::new(&program).args([&seed.to_string(), "--quiet"]).status();
        if !status.expect("the program starts").success() {
            failed.push(seed);
        }
        runs += 1;
    }
    println!("{runs} runs in {} s, {} failed: {failed:?}", started.elapsed().as_secs(), failed.len());
    failed.is_empty()
}
