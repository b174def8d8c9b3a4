//! Builds the last release from the repository's history, for the scenarios that test compatibility with it.

use std::path::PathBuf;
use std::process::Command;

use crate::support::outcome::{Context, Result, Stop};
use crate::support::{cargo, exec, root};

/// The commit of the last release.
const COMMIT: &str = "adc68ef";

/// Returns the `pontoon` of the last release: the one that `PONTOON_RELEASED` names, or else the result of `build`.
/// Skips the scenario if there is none.
pub fn program() -> Result<PathBuf> {
    let built = Some(dir().join("target/debug/pontoon")).filter(|program| program.is_file());
    let missing =
        format!("no build of the released commit {COMMIT}; the full tier makes one from the history");
    std::env::var_os("PONTOON_RELEASED").map(PathBuf::from).or(built).ok_or(Stop::Skipped(missing))
}

/// Builds the release, unless `program` finds one. Skips if the checkout lacks the commit.
pub fn build() -> Result {
    if program().is_ok() {
        return Ok(());
    }
    let dir = dir();
    std::fs::create_dir_all(&dir).context(dir.display())?;
    let archive = dir.join("source.tar");
    exec::run(Command::new("git").args(["archive", COMMIT, "--output"]).arg(&archive).current_dir(root()))
        .map_err(|_| Stop::Skipped(format!("this checkout's history lacks the released commit {COMMIT}")))?;
    exec::run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&dir))?;
    // Its own crates keep their optimisation levels. The scenarios need no speed from the dependencies.
    let mut build = cargo::command(&["build", "--locked", "--package", "node", "--bin", "pontoon"]);
    build.args(["--target-dir", "target", "--config", "profile.dev.opt-level=0"]);
    exec::run(build.env("CARGO_INCREMENTAL", "0").current_dir(&dir)).map(drop)
}

fn dir() -> PathBuf {
    root().join("target").join(format!("release-{COMMIT}"))
}
