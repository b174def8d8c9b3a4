//! Runs cargo on this workspace.

use std::path::PathBuf;
use std::process::Command;

use crate::outcome::{Context, Result};
use crate::{exec, root};

/// Returns `cargo ARGUMENTS`, set to run in the workspace's directory.
pub fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(root());
    command
}

/// Returns `cargo VERB ARGUMENTS` for all crates, with fault injection. Every build for tests goes through here, so that
/// cargo resolves one set of features.
pub fn workspace(verb: &str, arguments: &[&str]) -> Command {
    let mut command = command(&[verb, "--workspace", "--features", "testbed-sim/faults"]);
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

/// Returns cargo's target directory, which the user may have moved.
pub fn target_dir() -> Result<PathBuf> {
    let text = exec::run(&mut command(&["metadata", "--no-deps", "--format-version", "1"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&text).context("cargo metadata")?;
    metadata["target_directory"].as_str().map(PathBuf::from).context("cargo names no target directory")
}
