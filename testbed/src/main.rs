//! The developer's commands: `cargo verify`, `cargo fix-all`, `cargo netns`, `cargo spec`,
//! `cargo figures`, `cargo model`, `cargo compose`, `cargo chaos`, `cargo fuzz-all`.
//!
//! The aliases are in `.cargo/config.toml`. Exit code 0 when all is well, 1 when not, 2 for a wrong command line.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use testbed::net::charon::newer;
use testbed::net::world::sandbox;
use testbed::scenarios::Scenario;
use testbed::support::cargo;
use testbed::support::outcome::{Context, Result, Stop};
use testbed::tools::{compose, fuzz, mutants, spec, verify};
use testbed::{bench, chaos, model, scenarios};

#[derive(Parser, Debug)]
#[command(name = "testbed", about = "Checks, scenarios and figures of pontoon")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// The quick test tier: lints, tests, a slice of the simulation and a few scenarios
    Verify {
        /// The full tier: also mutants, compose, real-time tests and all scenarios
        #[arg(long)]
        full: bool,
        /// Leave the scenarios out
        #[arg(long)]
        without_scenarios: bool,
    },
    /// Put right what a program can
    Fix,
    /// Scenarios in network namespaces, those whose names begin so, or all
    Netns {
        names: Vec<String>,
        /// Only name them
        #[arg(long)]
        list: bool,
        /// At their full size: hours, where `cargo verify` takes minutes
        #[arg(long)]
        full: bool,
        /// The program under test is built already
        #[arg(long, hide = true)]
        built: bool,
        /// The names are whole ones
        #[arg(long, hide = true)]
        exact: bool,
        /// Also write the results to this file
        #[arg(long, hide = true)]
        report: Option<PathBuf>,
    },
    /// Figures: those of these names, or all
    Bench {
        /// setup, proofs, commit, throughput, gap, memory, handover, download, alarms, ha
        names: Vec<String>,
        /// Some seconds each: to see whether it works, not to quote
        #[arg(long)]
        quick: bool,
        /// The program to measure is built already
        #[arg(long, hide = true)]
        built: bool,
        /// Also write the figures to this file
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// Every reachable state of the protocol, and what breaks without each of its rules
    Model {
        /// Only as far as the tests go: some seconds
        #[arg(long)]
        quick: bool,
    },
    /// Each rule of the protocol left out once: whether a test notices
    Mutate,
    /// A fuzzer on the targets of these names, or on all
    Fuzz {
        names: Vec<String>,
        /// For each
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
        seconds: u32,
    },
    /// Three gateways, a client and a web server as containers of this machine's engine
    Compose {
        #[command(subcommand)]
        act: Act,
    },
    /// A cluster under load whose network and nodes fail by a seed, and the judgement
    Chaos {
        /// What goes wrong: halves, majority-ring, bridge, mute, one-way, deaf, leader-alone, owner-alone, killed, stopped,
        /// wiped, gone, starved, rough, slow, disk-slow, disk-failing, disk-full, clocks, combined, everything,
        /// restored, restored-rebooted, restored-majority; all of them when none is named
        names: Vec<String>,
        /// Decides what happens when and to whom; a new one when it is not given
        #[arg(long)]
        seed: Option<u64>,
        #[arg(long, default_value_t = chaos::Nemesis::ALL.len())]
        rounds: usize,
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=7))]
        nodes: u8,
        /// What there is to do besides: steady, storm, fast, tiny, moves or idle; the seed chooses when it is not given
        #[arg(long, value_parser = load)]
        load: Option<chaos::Load>,
        /// The program under test is built already
        #[arg(long, hide = true)]
        built: bool,
    },
    /// Which requirement has code, which has a test
    Spec {
        /// Every row, not only the sums
        #[arg(long)]
        all: bool,
    },
}

#[derive(Subcommand, Clone, Copy, Debug)]
enum Act {
    /// Everything, from nothing to a tunnel; or what is missing of it
    Up,
    /// A file through the tunnel
    Download,
    /// SIGKILL to the gateway that has the tunnel
    KillOwner,
    /// What the gateways say of themselves
    Status,
    /// Take all of it away, volumes included
    Down,
    /// What `cargo verify --full` runs: all of this, and what may go wrong
    Check,
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(stop) => {
            eprintln!("error: {stop}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<bool> {
    match command {
        Command::Verify { full, without_scenarios } => {
            verify::verify(verify::Choice { full, without_scenarios })
        }
        Command::Fix => verify::fix().map(|()| true),
        Command::Netns { list: true, .. } => {
            for scenario in scenarios::all() {
                println!("{:<28} {}", scenario.name, scenario.what);
            }
            Ok(true)
        }
        Command::Netns { names, full, built, exact, report, .. } => {
            let chosen = if exact { scenarios::named(&names) } else { scenarios::chosen(&names)? };
            netns(&chosen, full, built, report)
        }
        Command::Bench { names, quick, built, json } => {
            if !built && !sandbox::inside() {
                cargo::build_program()?;
            }
            sandbox::enter()?;
            let extent = if quick { bench::Extent::Quick } else { bench::Extent::Full };
            bench::run(&names, extent, json.as_deref())
        }
        Command::Model { quick } => {
            Ok(model::run(if quick { model::Extent::Small } else { model::Extent::Full }))
        }
        Command::Mutate => mutants::run().map(|()| true),
        Command::Fuzz { names, seconds } => fuzz::run(&names, seconds),
        Command::Chaos { names, seed, rounds, nodes, load, built } => {
            let seed = seed.unwrap_or_else(testbed::support::now_us);
            let drawn = chaos::Plan::drawn(nodes.into(), seed, rounds, &chosen(&names)?);
            cause_chaos(&chaos::Plan { load: load.unwrap_or(drawn.load), ..drawn }, built)
        }
        Command::Compose { act } => contain(act).map(|()| true),
        Command::Spec { all } => {
            let coverage = spec::cover(&testbed::support::root())?;
            print!("{}", coverage.table(all));
            for fault in &coverage.faults {
                println!("fault: {fault}");
            }
            println!("{} requirements, {} faults", coverage.requirements.len(), coverage.faults.len());
            Ok(coverage.faults.is_empty())
        }
    }
}

fn netns(chosen: &[Scenario], full: bool, built: bool, report: Option<PathBuf>) -> Result<bool> {
    if !built && !sandbox::inside() {
        cargo::build_program()?;
    }
    let wants_newer = chosen.iter().any(|it| it.name.starts_with(scenarios::NEWER));
    if wants_newer
        && !sandbox::inside()
        && let Err(why) = newer::make()
    {
        println!("  {why}");
    }
    sandbox::enter()?;
    let ended = scenarios::run(chosen, full)?;
    let items = verify::items(&ended);
    if let Some(path) = report {
        let text = serde_json::to_string(&items).context("results")?;
        std::fs::write(&path, text).map_err(|error| Stop::Failed(format!("{}: {error}", path.display())))?;
        return Ok(items.iter().all(|item| item.fault.is_none() || item.skipped));
    }
    Ok(verify::summarise(&items))
}

fn chosen(names: &[String]) -> Result<Vec<chaos::Nemesis>> {
    if names.is_empty() {
        return Ok(chaos::Nemesis::ALL.to_vec());
    }
    let known = |name: &String| {
        let found = chaos::Nemesis::ALL.into_iter().find(|nemesis| nemesis.word() == name);
        found.context(format!("nothing is called {name}; `cargo chaos --help` names what there is"))
    };
    names.iter().map(known).collect()
}

fn load(name: &str) -> std::result::Result<chaos::Load, String> {
    let found = chaos::Load::ALL.into_iter().find(|load| load.word() == name);
    found.ok_or_else(|| format!("{:?} are what there is", chaos::Load::ALL.map(chaos::Load::word)))
}

fn cause_chaos(plan: &chaos::Plan, built: bool) -> Result<bool> {
    if !built && !sandbox::inside() {
        cargo::build_program()?;
    }
    sandbox::enter()?;
    let ended = scenarios::run_one("chaos", "by a seed", false, |bed| chaos::run(bed, plan))?;
    Ok(verify::summarise(&verify::items(&[ended])))
}

fn contain(act: Act) -> Result {
    let compose = compose::Compose::find()?;
    match act {
        Act::Up => {
            cargo::build_program()?;
            compose.up()?;
            print!("{}", compose.status()?);
            println!(
                "\nnext:  cargo compose download, and meanwhile  cargo compose kill-owner\nundo:  cargo compose down"
            );
        }
        Act::Download => print!("{}", compose.download()?),
        Act::KillOwner => {
            println!("{} had the tunnel and is killed\nundo:  cargo compose up", compose.kill_owner()?)
        }
        Act::Status => print!("{}", compose.status()?),
        Act::Down => compose.down()?,
        Act::Check => {
            cargo::build_program()?;
            compose::check()?;
        }
    }
    Ok(())
}
