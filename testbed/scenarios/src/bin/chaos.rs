//! `cargo chaos`: one run of seeded faults, chosen on the command line.

use std::process::ExitCode;

use clap::Parser;
use testbed_scenarios::{chaos, harness};
use testbed_support::outcome::{Context, Result, exit_code};
use testbed_support::summary::{Item, summarise};
use testbed_support::{now_us, sandbox};

/// Inject seeded network and node faults into a cluster under load, and check the result
#[derive(Parser, Debug)]
#[command(bin_name = "cargo chaos")]
struct Arguments {
    /// Faults to inject: halves, majority-ring, bridge, mute, one-way, deaf, leader-alone, owner-alone, killed,
    /// stopped, wiped, gone, starved, rough, slow, disk-slow, disk-failing, disk-full, clocks, combined,
    /// everything, restored, restored-rebooted, restored-majority; all by default.
    /// Or `recover` alone, which replaces the cluster, or `operations` alone, a walk over operators' commands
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
}

fn main() -> ExitCode {
    exit_code(run(Arguments::parse()))
}

fn run(Arguments { names, seed, rounds, nodes, witness, load }: Arguments) -> Result<bool> {
    sandbox::enter()?;
    let seed = seed.unwrap_or_else(now_us);
    let result = if names == ["recover"] {
        harness::run(|env| chaos::recover::run(env, nodes.into(), seed))
    } else if names == ["operations"] {
        harness::run(|env| chaos::operations::run(env, seed, rounds))
    } else {
        let drawn = chaos::Plan::from_seed(nodes.into(), seed, rounds, &parse_faults(&names)?);
        let plan = chaos::Plan { load: load.unwrap_or(drawn.load), witness, ..drawn };
        harness::run(|env| chaos::run(env, &plan))
    };
    Ok(summarise(&[Item::new("chaos", result)]))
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
