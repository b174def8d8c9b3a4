//! `cargo sim [SEED]`: whole nodes in one thread, on a simulated network, disk and clock. One seed is one run, and the
//! same run each time.
//!
//! ```text
//!   kernel    time that passes when somebody waits, randomness by the seed        (node/src/io/simulated.rs)
//!   network   what is on its way            disk     what a crash leaves of the log
//!   links     Raft and questions on it      host     a machine with a node on it, step by step
//!   lobby     how machines join             life     what a node does from its start on, to its end
//!   guest     a client                      profile  how fast it all goes
//!   world     the run                       faults   what goes wrong          judge   what must hold, at every step
//!   series    many runs, and their totals  sabotage what the judge must find
//!   restore   backups, restores and reboots
//! ```
//!
//! A program of its own, since `kernel` takes the place of three functions of the C library. Each run is a process: what
//! libraries keep for a whole process would else let one run change the next.

#[path = "../../../node/src/io/simulated.rs"]
mod kernel;

mod checker;
mod client;
mod disk;
mod faults;
mod host;
mod life;
mod links;
mod lobby;
mod network;
mod profile;
mod restore;
mod rng;
mod self_test;
mod series;
mod world;

use std::process::ExitCode;

use clap::Parser;
use tracing_subscriber::EnvFilter;

use checker::Invariant;
use profile::Profile;
use series::{Plan, Run};

#[derive(Parser, Debug)]
#[command(
    name = "sim",
    about = "Whole clusters under faults in simulated time, each by a seed that replays it exactly"
)]
struct Arguments {
    /// One run, with a line for each event
    seed: Option<u64>,
    /// With it, also what its nodes log at this level: `info`, or `node::segment::migration=debug,raft=info`
    #[arg(long, requires = "seed")]
    log: Option<String>,
    /// The first seed of a series
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many runs
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// So many of them are run twice, to see that they are the same
    #[arg(long, default_value_t = 2)]
    twice: u64,
    /// Seconds with faults in each run
    #[arg(long, default_value_t = 20)]
    storm: u64,
    /// Nodes in one room, or at sites 25 ms apart
    #[arg(long, value_enum, default_value_t = Profile::Lan)]
    profile: Profile,
    /// Also plant a fault for each invariant, which its judge must find
    #[arg(long)]
    planted: bool,
    /// Also have the nodes leave out one rule after the other, until a judge objects
    #[arg(long)]
    mutants: bool,
    /// One run of a series: its outcome as JSON
    #[arg(long, hide = true)]
    alone: bool,
    #[arg(long, hide = true, value_parser = Invariant::parse)]
    plant: Option<Invariant>,
}

/// The times of what is logged are simulated ones, as all are.
fn log_nodes(filter: String) {
    let log = || tracing_subscriber::fmt().with_env_filter(EnvFilter::new(filter)).with_ansi(false).init();
    // Each hash map of a thread has another order than the one before it: none may be made on ours that the run does not make.
    std::thread::scope(|scope| {
        scope.spawn(log);
    });
}

fn main() -> ExitCode {
    let Arguments { seed, log, from, seeds, twice, storm, profile, planted, mutants, alone, plant } =
        Arguments::parse();
    profile.choose();
    if let Some(filter) = log {
        log_nodes(filter);
    }
    let well = match seed {
        Some(seed) if alone => {
            println!("{}", Run::of(seed, storm, plant, false).to_json());
            true
        }
        Some(seed) => {
            let run = Run::of(seed, storm, plant, true);
            run.violations.iter().for_each(|(_, what)| println!("{what}"));
            println!("{run}");
            run.violations.is_empty()
        }
        None => {
            Plan { from, seeds, twice, storm }.carry_out()
                && (!planted || self_test::find_planted(from))
                && (!mutants || self_test::catch_mutants())
        }
    };
    if well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
