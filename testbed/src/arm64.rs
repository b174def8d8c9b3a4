//! Cross-compiles `pontoon` for arm64 on an x86-64 machine.

use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;

use testbed_support::outcome::{Result, Stop};
use testbed_support::{cargo, exec};

pub const TARGET: &str = "aarch64-unknown-linux-gnu";
pub const STRIP: &str = "aarch64-linux-gnu-strip";
const LINKER: &str = "aarch64-linux-gnu-gcc";

/// Makes a release build in `target/arm64`, and returns the program. Skips if the machine has no toolchain.
pub fn release_program() -> Result<PathBuf> {
    if ARCH != "x86_64" {
        return Err(Stop::Skipped("the cross build needs an x86-64 machine".into()));
    }
    exec::require(LINKER)?;
    let library = exec::run(Command::new("rustc").args(["--print", "target-libdir", "--target", TARGET]))?;
    if !Path::new(library.trim()).is_dir() {
        return Err(Stop::Skipped(format!("Rust lacks the target; run `rustup target add {TARGET}`")));
    }
    let dir = cargo::target_dir()?.join("arm64");
    let mut build =
        cargo::command(&["build", "--release", "--locked", "--package", "node", "--bin", "pontoon"]);
    build.args(["--target", TARGET, "--target-dir"]).arg(&dir);
    build.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", LINKER);
    cargo::run(build.env_remove("CARGO_INCREMENTAL"))?;
    Ok(dir.join(TARGET).join("release/pontoon"))
}
