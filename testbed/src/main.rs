//! The developer's commands behind the aliases of `.cargo/config.toml`.
//!
//! This program depends on no crate of the product. It starts quickly, and then builds what a command needs with one set
//! of features. The exit code is 0 on success, 1 on failure, and 2 for a usage error.

mod arm64;
mod compose;
mod distributions;
mod fuzz;
mod licences;
mod mutants;
mod netns;
mod package;
mod release;
mod spec;
mod suite;
mod tools;
mod verify;

use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use testbed_support::outcome::{Context, Result, exit_code};
use testbed_support::{cargo, root};

use crate::suite::Suite;

/// Checks, scenarios and benchmarks of pontoon
#[derive(Parser, Debug)]
enum Command {
    /// Run the quick test tier: lints, tests, a slice of the simulation, a few scenarios and the containers
    Verify(verify::Options),
    /// Apply automatic fixes
    Fix,
    /// Run the scenarios with these name prefixes, or all, in network namespaces
    Netns(netns::Options),
    /// Run the named benchmarks, or all
    Bench(Forwarded),
    /// Model-check the protocol
    Model(Forwarded),
    /// Simulate whole clusters under faults
    Sim(Forwarded),
    /// Run a generated, misbehaving peer against the engine and the packet tables
    Peer(Forwarded),
    /// Inject seeded network and node faults into a cluster under load
    Chaos(Forwarded),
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
    /// Build the Debian package in target/debian
    PackageDeb,
    /// Build the package, the tarball, the container image, the licences and checksums in target/dist
    PackageAll(release::Options),
    /// Test the package on stock distributions in virtual machines
    Distributions {
        #[arg(value_parser = distributions::names())]
        name: Option<String>,
        /// Cases of node/tests/distributions/cases.sh, in its order
        cases: Vec<String>,
    },
    /// Show which requirements have code and tests
    Spec {
        /// List every requirement, not only the totals
        #[arg(long)]
        all: bool,
    },
}

/// The arguments of a command that is a program of its own.
#[derive(Args, Debug)]
#[command(disable_help_flag = true)]
struct Forwarded {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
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
    /// Run the end-to-end check of `cargo verify`, including failures
    Check,
}

fn main() -> ExitCode {
    exit_code(run(Command::parse()))
}

fn run(command: Command) -> Result<bool> {
    match command {
        Command::Verify(options) => verify::verify(options),
        Command::Fix => verify::fix().map(|()| true),
        Command::Netns(options) => netns::run(&options),
        Command::Bench(forwarded) => {
            if !forwarded.arguments.iter().any(|word| word.starts_with("--pontoon") || word == "--list") {
                package::release_program()?;
            }
            // With `node` among the packages, the crates have the features of that build and are not compiled again.
            let build = ["build", "--release", "-p", "node", "-p", "testbed-bench", "--bin", "figures"];
            cargo::run(cargo::command(&build).env_remove("CARGO_INCREMENTAL"))?;
            forwarded.exec("release/figures")
        }
        Command::Model(forwarded) => forwarded.build_and_exec(&["model"]),
        Command::Sim(forwarded) => forwarded.build_and_exec(&["sim"]),
        Command::Peer(forwarded) => forwarded.build_and_exec(&["peer"]),
        Command::Chaos(forwarded) => forwarded.build_and_exec(&["chaos", "pontoon"]),
        Command::Mutate => mutants::run(&Suite::build(&["--tests"])?).map(|()| true),
        Command::Fuzz { names, seconds } => fuzz::run(&names, seconds),
        Command::Compose { act: action } => run_compose(action).map(|()| true),
        Command::PackageDeb => package::deb().inspect(|path| println!("{}", path.display())).map(|_| true),
        Command::PackageAll(options) => release::build(options).map(|()| true),
        Command::Distributions { name, cases } => distributions::run(name.as_deref(), &cases),
        Command::Spec { all } => {
            let coverage = spec::cover(&root())?;
            print!("{}", coverage.table(all));
            for fault in &coverage.faults {
                println!("fault: {fault}");
            }
            println!("{} requirements, {} faults", coverage.requirements.len(), coverage.faults.len());
            Ok(coverage.faults.is_empty())
        }
    }
}

impl Forwarded {
    /// Builds these programs, and replaces this process with the first.
    fn build_and_exec(self, programs: &[&str]) -> Result<bool> {
        // With any test among the targets, cargo resolves features as for the tests, and reuses their build.
        let mut build = cargo::workspace("build", &["--test", "repository"]);
        cargo::run(build.args(programs.iter().flat_map(|program| ["--bin", program])))?;
        self.exec(&format!("debug/{}", programs[0]))
    }

    /// Replaces this process with a program of the target directory.
    fn exec(self, program: &str) -> Result<bool> {
        Err(std::process::Command::new(cargo::target_dir()?.join(program)).args(self.arguments).exec())
            .context(program)
    }
}

fn run_compose(action: ComposeAction) -> Result {
    let compose = compose::Compose::find()?;
    match action {
        ComposeAction::Up => {
            compose::make_images(&package::release_program()?)?;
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
        ComposeAction::Check => compose::check(None)?,
    }
    Ok(())
}
