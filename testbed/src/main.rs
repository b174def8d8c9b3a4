//! The developer's commands: `cargo verify`, `cargo fix-all`, `cargo netns`, `cargo spec`,
//! `cargo figures`, `cargo model`, `cargo compose`, `cargo chaos`, `cargo fuzz-all`, `cargo package-deb`.
//!
//! The aliases are in `.cargo/config.toml`. The exit code is 0 on success, 1 on failure, and 2 for a usage error.
#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use testbed::net::charon::newer;
use testbed::net::vm::image;
use testbed::net::world::{TestEnv, sandbox};
use testbed::scenarios::Scenario;
use testbed::support::cargo;
use testbed::support::outcome::{Context, Result, Stop};
use testbed::tools::{compose, fuzz, mutants, package, spec, verify};
use testbed::{bench, chaos, model, scenarios};

#[derive(Parser, Debug)]
#[command(name = "testbed", about = "Checks, scenarios and benchmarks of pontoon")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run the quick test tier: lints, tests, a slice of the simulation and a few scenarios
    Verify {
        /// Run the full tier: also mutants, compose, real-time tests and all scenarios
        #[arg(long)]
        full: bool,
        /// Skip the scenarios
        #[arg(long)]
        without_scenarios: bool,
    },
    /// Apply automatic fixes
    Fix,
    /// Run the scenarios with these name prefixes, or all, in network namespaces
    Netns {
        names: Vec<String>,
        /// List the scenarios without running them
        #[arg(long)]
        list: bool,
        /// Run at full size, which takes hours instead of minutes
        #[arg(long)]
        full: bool,
        /// Do not build the program under test
        #[arg(long, hide = true)]
        built: bool,
        /// Match whole names instead of prefixes
        #[arg(long, hide = true)]
        exact: bool,
        /// Also write the results to this file
        #[arg(long, hide = true)]
        report: Option<PathBuf>,
    },
    /// Run the named benchmarks, or all
    Bench {
        /// setup, proofs, commit, throughput, gap, memory, handover, download, alarms, ha, workers, balance, scale,
        /// soak, paper
        names: Vec<String>,
        /// List the benchmarks with their flags and cases
        #[arg(long)]
        list: bool,
        /// Do not build the program under test
        #[arg(long, hide = true)]
        built: bool,
        #[command(flatten)]
        options: bench::Options,
    },
    /// Model-check the protocol, and show what breaks without each of its rules
    Model {
        /// Use the small bounds of the tests, which take seconds
        #[arg(long)]
        quick: bool,
    },
    /// Disable each protocol rule in turn and check that a test fails
    Mutate,
    /// Fuzz the named targets, or all
    Fuzz {
        names: Vec<String>,
        /// Time per target
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
        seconds: u32,
    },
    /// Run three gateways, a client and a web server as local containers
    Compose {
        #[command(subcommand)]
        act: ComposeAction,
    },
    /// Inject seeded network and node faults into a cluster under load, and check the result
    Chaos {
        /// Faults to inject: halves, majority-ring, bridge, mute, one-way, deaf, leader-alone, owner-alone, killed,
        /// stopped, wiped, gone, starved, rough, slow, disk-slow, disk-failing, disk-full, clocks, combined,
        /// everything, restored, restored-rebooted, restored-majority; all by default.
        /// Or `recover` alone, which replaces the cluster
        names: Vec<String>,
        /// Seed for the order and targets of the faults; a new one by default
        #[arg(long)]
        seed: Option<u64>,
        #[arg(long, default_value_t = chaos::Nemesis::ALL.len())]
        rounds: usize,
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=7))]
        nodes: u8,
        /// Make the last node a witness
        #[arg(long)]
        witness: bool,
        /// Additional load: steady, storm, fast, tiny, moves or idle; chosen by the seed by default
        #[arg(long, value_parser = load)]
        load: Option<chaos::Load>,
        /// Do not build the program under test
        #[arg(long, hide = true)]
        built: bool,
    },
    /// Build the Debian package in target/debian
    PackageDeb,
    /// Show which requirements have code and tests
    Spec {
        /// List every requirement, not only the totals
        #[arg(long)]
        all: bool,
    },
}

#[derive(Subcommand, Clone, Copy, Debug)]
enum ComposeAction {
    /// Create whatever is missing, up to an established tunnel
    Up,
    /// Download a file through the tunnel
    Download,
    /// Send SIGKILL to the gateway that owns the tunnel
    KillOwner,
    /// Show the cluster's status
    Status,
    /// Remove all containers, networks and volumes
    Down,
    /// Run the end-to-end check of `cargo verify --full`, including failures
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
            verify::verify(verify::VerifyOptions { full, without_scenarios })
        }
        Command::Fix => verify::fix().map(|()| true),
        Command::Netns { list: true, .. } => {
            for scenario in scenarios::all() {
                println!("{:<28} {}", scenario.name, scenario.description);
            }
            Ok(true)
        }
        Command::Netns { names, full, built, exact, report, .. } => {
            let chosen = if exact { scenarios::named(&names) } else { scenarios::chosen(&names)? };
            netns(&chosen, full, built, report)
        }
        Command::Bench { list: true, .. } => {
            bench::list();
            Ok(true)
        }
        Command::Bench { names, built, options, .. } => {
            let chosen = bench::chosen(&names, &options)?;
            if !built && options.pontoon.is_none() && !sandbox::inside() {
                cargo::build_program()?;
            }
            sandbox::enter()?;
            bench::run(&chosen, &options)
        }
        Command::Model { quick } => {
            Ok(model::run(if quick { model::Extent::Small } else { model::Extent::Full }))
        }
        Command::Mutate => mutants::run().map(|()| true),
        Command::Fuzz { names, seconds } => fuzz::run(&names, seconds),
        Command::Chaos { names, seed, rounds, nodes, witness, load, built } => {
            let seed = seed.unwrap_or_else(testbed::support::now_us);
            if names == ["recover"] {
                return run_chaos(built, |env| chaos::recover::run(env, nodes.into(), seed));
            }
            let drawn = chaos::Plan::from_seed(nodes.into(), seed, rounds, &parse_faults(&names)?);
            let plan = chaos::Plan { load: load.unwrap_or(drawn.load), witness, ..drawn };
            run_chaos(built, |env| chaos::run(env, &plan))
        }
        Command::Compose { act: action } => run_compose(action).map(|()| true),
        Command::PackageDeb => package::deb().map(|()| true),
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
    let downloads =
        [(scenarios::NEWER, newer::install as fn() -> Result), (scenarios::VIRTUAL, image::install)];
    for (prefix, install) in downloads {
        if !sandbox::inside()
            && chosen.iter().any(|it| it.name.starts_with(prefix))
            && let Err(why) = install()
        {
            println!("  {why}");
        }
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

fn parse_faults(names: &[String]) -> Result<Vec<chaos::Nemesis>> {
    if names.is_empty() {
        return Ok(chaos::Nemesis::ALL.to_vec());
    }
    let known = |name: &String| {
        let found = chaos::Nemesis::ALL.into_iter().find(|nemesis| nemesis.name() == name);
        found.context(format!("unknown fault {name}; `cargo chaos --help` lists the faults"))
    };
    names.iter().map(known).collect()
}

fn load(name: &str) -> std::result::Result<chaos::Load, String> {
    let found = chaos::Load::ALL.into_iter().find(|load| load.name() == name);
    found.ok_or_else(|| format!("expected one of {:?}", chaos::Load::ALL.map(chaos::Load::name)))
}

fn run_chaos(built: bool, run: impl Fn(&TestEnv) -> Result) -> Result<bool> {
    if !built && !sandbox::inside() {
        cargo::build_program()?;
    }
    sandbox::enter()?;
    let ended = scenarios::run_one("chaos", "seeded faults", false, run)?;
    Ok(verify::summarise(&verify::items(&[ended])))
}

fn run_compose(action: ComposeAction) -> Result {
    let compose = compose::Compose::find()?;
    match action {
        ComposeAction::Up => {
            compose.up()?;
            print!("{}", compose.status()?);
            println!(
                "\nnext:  cargo compose download, and meanwhile  cargo compose kill-owner\nundo:  cargo compose down"
            );
        }
        ComposeAction::Download => print!("{}", compose.download()?),
        ComposeAction::KillOwner => {
            println!("killed {}, the owner of the tunnel\nundo:  cargo compose up", compose.kill_owner()?)
        }
        ComposeAction::Status => print!("{}", compose.status()?),
        ComposeAction::Down => compose.down()?,
        ComposeAction::Check => compose::check()?,
    }
    Ok(())
}
