//! Finds the cargo plugins that the commands need, and installs a missing one under `target/tools`.

use std::path::{Path, PathBuf};
use std::process::Command;

use testbed_support::outcome::Result;
use testbed_support::{cargo, exec};

/// The versions to install.
const CARGO_DEB_VERSION: &str = "3.8.0";
const NEXTEST_VERSION: &str = "0.9.143";

/// The first version of nextest whose filters know `group`.
const NEXTEST_VERSION_MIN: [u32; 3] = [0, 9, 133];

/// Returns the path of cargo-deb.
pub fn cargo_deb() -> Result<PathBuf> {
    exec::find("cargo-deb").map_or_else(|| install("cargo-deb", CARGO_DEB_VERSION, &[]), Ok)
}

/// Returns the path of a cargo-nextest that is new enough.
pub fn nextest() -> Result<PathBuf> {
    let without_self_update = ["--no-default-features", "--features", "default-no-update"];
    match exec::find("cargo-nextest").filter(|program| is_new_enough(program)) {
        Some(program) => Ok(program),
        None => install("cargo-nextest", NEXTEST_VERSION, &without_self_update),
    }
}

fn is_new_enough(nextest: &Path) -> bool {
    let text = exec::run(Command::new(nextest).arg("--version")).unwrap_or_default();
    let version = text.split_whitespace().nth(1).unwrap_or_default();
    version.split('.').map_while(|number| number.parse::<u32>().ok()).ge(NEXTEST_VERSION_MIN)
}

/// Builds the crate `name` unless an earlier run has done so, and returns the path of its program.
fn install(name: &str, version: &str, options: &[&str]) -> Result<PathBuf> {
    let tools = cargo::target_dir()?.join("tools");
    let program = tools.join("bin").join(name);
    if !program.is_file() {
        println!("   installing {name} {version} in {}", tools.display());
        let mut install = cargo::command(&["install", "--debug", "--locked", name, "--version", version]);
        // Debug information would only lengthen the build.
        cargo::run(install.args(options).arg("--root").arg(&tools).env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    }
    Ok(program)
}
