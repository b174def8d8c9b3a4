//! `cargo package-deb`: builds the release binary and the Debian package.
//!
//! `[package.metadata.deb]` in `node/Cargo.toml` lists the contents of the package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use testbed_support::outcome::{Context, Result};
use testbed_support::released::Release;
use testbed_support::{cargo, exec, root};

use crate::{arm64, licences, tools};

/// Builds the package in `target/debian`, and returns its path.
pub fn deb() -> Result<PathBuf> {
    release_program()?;
    pack(&root(), &cargo::target_dir()?)
}

/// Builds the package of an earlier release, with its own files.
pub fn released_deb(release: Release) -> Result<PathBuf> {
    release.build()?;
    let source = release.unpack()?;
    deb_of(&release.program()?, &source, &source.join("target"))
}

/// Packs `program` with the files of the workspace `source`, in the build directory `target`.
pub fn deb_of(program: &Path, source: &Path, target: &Path) -> Result<PathBuf> {
    fs::create_dir_all(target.join("release"))?;
    fs::copy(program, target.join("release/pontoon")).context(program.display())?;
    pack(source, target)
}

/// Packs `program`, which is built for arm64. `native` is the same for this machine, and generates the manual pages.
pub fn arm64_deb_of(program: &Path, native: &Path, target: &Path) -> Result<PathBuf> {
    let dir = target.join(arm64::TARGET).join("release");
    generate_assets(native, &dir.join("dist"))?;
    fs::copy(program, dir.join("pontoon")).context(program.display())?;
    run_cargo_deb(&root(), target, &["--target", arm64::TARGET])
}

/// Packs the workspace `source`, whose program is in `target`.
fn pack(source: &Path, target: &Path) -> Result<PathBuf> {
    generate_assets(&target.join("release/pontoon"), &target.join("release/dist"))?;
    run_cargo_deb(source, target, &[])
}

/// Returns the path of the package.
fn run_cargo_deb(source: &Path, target: &Path, options: &[&str]) -> Result<PathBuf> {
    let mut command = Command::new(tools::cargo_deb()?);
    command
        .args(["--package", "node", "--no-build", "--locked", "--strip"])
        .args(options)
        .stderr(Stdio::inherit());
    Ok(exec::tail(&exec::run(command.current_dir(source).env("CARGO_TARGET_DIR", target))?, 1).into())
}

/// Builds `pontoon` as users install it, and returns its path. A release build cannot contain fault injection.
pub fn release_program() -> Result<PathBuf> {
    let build = ["build", "--release", "--locked", "--package", "node", "--bin", "pontoon"];
    // The variable is meant for development builds, but would also change this one.
    cargo::run(cargo::command(&build).env_remove("CARGO_INCREMENTAL"))?;
    Ok(cargo::target_dir()?.join("release/pontoon"))
}

/// Replaces `dir` with the manual pages and completions that `program` generates, and the dependencies' licences.
fn generate_assets(program: &Path, dir: &Path) -> Result {
    if dir.exists() {
        fs::remove_dir_all(dir).context(dir.display())?;
    }
    exec::run(Command::new(program).args(["man", "--dir"]).arg(dir.join("man")))?;
    // cargo-deb compresses no file that comes from the target directory.
    exec::run(Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(dir.join("man")))?;
    for shell in ["bash", "zsh", "fish"] {
        let script = exec::run(Command::new(program).args(["completions", shell]))?;
        fs::write(dir.join(shell), script).context(dir.display())?;
    }
    fs::write(dir.join(licences::FILE), licences::collect()?).context(dir.display())
}
