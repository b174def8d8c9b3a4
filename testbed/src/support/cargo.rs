//! Runs cargo on this workspace with the features that the testbed itself was built with, so that nothing compiles twice.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::ensure;
use crate::support::outcome::{Context, Result};
use crate::support::{exec, root};

/// Whether the testbed and the programs that it builds have fault injection. A release `pontoon` does not compile with
/// it.
pub const FAULTS: bool = cfg!(all(feature = "faults", debug_assertions));

/// Returns `cargo ARGUMENTS`, set to run in the workspace's directory.
pub fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(root());
    command
}

/// Returns `cargo VERB ARGUMENTS` for all crates.
pub fn workspace(verb: &str, arguments: &[&str]) -> Command {
    let mut command = command(&[verb, "--workspace"]);
    if FAULTS {
        command.args(["--features", "testbed/faults"]);
    }
    command.args(arguments);
    command
}

/// Runs the command with inherited output. Fails unless it succeeds.
pub fn run(command: &mut Command) -> Result {
    let status = command.status().context("cargo")?;
    match status.success() {
        true => Ok(()),
        false => Err(format!("`{}` ended with {status}", exec::show(command)).into()),
    }
}

/// Builds `pontoon` beside the running testbed, in the same profile.
pub fn build_program() -> Result {
    // With a test among the targets, cargo resolves the features of dependencies as for `cargo test` and reuses that build.
    let mut command = workspace("build", &["--quiet", "--test", "upgrade", "--bin", "pontoon"]);
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    run(&mut command)
}

/// A compiled test target.
#[derive(Clone, Debug)]
pub struct TestProgram {
    /// The name of its target: a crate, or a file of `tests/`.
    pub name: String,
    path: PathBuf,
    package: PathBuf,
}

impl TestProgram {
    /// Returns the command that runs it in its package's directory, as `cargo test` does.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.package).env("CARGO_MANIFEST_DIR", &self.package);
        command
    }
}

/// Builds all binaries and tests in one cargo run, and returns the test programs.
pub fn build_tests() -> Result<Vec<TestProgram>> {
    let mut command =
        workspace("build", &["--quiet", "--bins", "--tests", "--message-format=json-render-diagnostics"]);
    let output = command.stderr(Stdio::inherit()).output().context("cargo")?;
    ensure!(output.status.success(), "`{}` ended with {}", exec::show(&command), output.status);
    let program = |line: &str| {
        let message =
            serde_json::from_str::<Value>(line).ok().filter(|message| message["profile"]["test"] == true)?;
        Some(TestProgram {
            name: message["target"]["name"].as_str()?.to_owned(),
            path: message["executable"].as_str()?.into(),
            package: Path::new(message["manifest_path"].as_str()?).parent()?.to_owned(),
        })
    };
    let programs: Vec<TestProgram> =
        String::from_utf8_lossy(&output.stdout).lines().filter_map(program).collect();
    ensure!(!programs.is_empty(), "cargo built no test program");
    Ok(programs)
}
