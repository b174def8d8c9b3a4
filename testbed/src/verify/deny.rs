//! Checks the dependencies with cargo-deny against `.cargo/deny.toml`. Both steps are skipped without that program.

use std::process::Command;

use testbed_support::outcome::{Result, Stop};
use testbed_support::{exec, root};

/// Checks licences, banned crates and sources.
pub fn policy() -> Result {
    exec::require("cargo-deny")?;
    deny("check", &["licenses", "bans", "sources"])
}

/// Checks for security advisories. Skipped if the RustSec database cannot be fetched.
pub fn advisories() -> Result {
    exec::require("cargo-deny")?;
    deny("fetch", &["db"]).map_err(|why| Stop::Skipped(format!("no advisory database: {why}")))?;
    deny("check", &["--disable-fetch", "advisories"])
}

fn deny(verb: &str, arguments: &[&str]) -> Result {
    let mut command = Command::new("cargo-deny");
    command.args(["--workspace", "--locked", verb, "--config", ".cargo/deny.toml"]).args(arguments);
    exec::run(command.current_dir(root())).map(drop)
}
