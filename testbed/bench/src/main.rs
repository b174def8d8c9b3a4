//! `cargo figures`: the command line of the benchmarks.

use std::process::ExitCode;

use clap::Parser;
use testbed_bench::Options;
use testbed_support::outcome::{Result, exit_code};
use testbed_support::sandbox;

/// Run the named benchmarks, or all
#[derive(Parser, Debug)]
#[command(bin_name = "cargo figures")]
struct Arguments {
    names: Vec<String>,
    /// List the benchmarks with their flags and cases
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    options: Options,
}

fn main() -> ExitCode {
    exit_code(run(Arguments::parse()))
}

fn run(Arguments { names, list, options }: Arguments) -> Result<bool> {
    if list {
        testbed_bench::list();
        return Ok(true);
    }
    let chosen = testbed_bench::chosen(&names, &options)?;
    sandbox::enter()?;
    testbed_bench::run(&chosen, &options)
}
