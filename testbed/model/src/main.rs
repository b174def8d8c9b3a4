//! `cargo model`: the command line of the model checker.

use std::process::ExitCode;

use clap::Parser;
use testbed_model::{Extent, run};

/// Model-check the protocol, and show what breaks without each of its rules
#[derive(Parser, Debug)]
#[command(bin_name = "cargo model")]
struct Arguments {
    /// Use the small bounds of the tests, which take seconds
    #[arg(long)]
    quick: bool,
}

fn main() -> ExitCode {
    let extent = if Arguments::parse().quick { Extent::Small } else { Extent::Full };
    if run(extent) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
