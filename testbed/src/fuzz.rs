//! `cargo fuzz-all`: libFuzzer on each entry point of `*/fuzz/entry.rs`, one after the other.
//!
//! ```text
//!   CRATE/fuzz/corpus/NAME ──> fuzzer ──> inputs with new coverage: kept in the build directory for the next run
//!             ^────────────────────┴───── inputs that panic or hang: `cargo verify` fails until the bug is fixed
//! ```
//!
//! Requires a C++ compiler, but no special Rust toolchain.

use std::path::Path;
use std::process::Command;

use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};
use testbed_support::{cargo, exec, root};

/// Runs the named targets, or all, for `seconds` each. Returns true if nothing was found.
pub fn run(names: &[String], seconds: u32) -> Result<bool> {
    let mut targets = Vec::new();
    for package in ["ipsec", "raft", "node"] {
        for corpus in std::fs::read_dir(root().join(package).join("fuzz/corpus"))? {
            let corpus = corpus?;
            targets.push((corpus.file_name().to_string_lossy().into_owned(), corpus.path()));
        }
    }
    targets.sort();
    let known: Vec<&String> = targets.iter().map(|(name, _)| name).collect();
    ensure!(names.iter().all(|name| known.contains(&name)), "unknown target; available: {known:?}");
    ensure!(instrumented("build").status().context("cargo")?.success(), "the fuzzer does not build");
    let mut passed = true;
    for (name, corpus) in targets.iter().filter(|(name, _)| names.is_empty() || names.contains(name)) {
        passed &= fuzz(name, corpus, seconds)?;
    }
    Ok(passed)
}

/// Type-checks the fuzzer, which no other build includes. Skipped without a C++ compiler.
pub fn check() -> Result {
    exec::require("c++")?;
    exec::run(&mut instrumented("check")).map(drop)
}

fn instrumented(verb: &str) -> Command {
    let mut command =
        cargo::command(&[verb, "--quiet", "--workspace", "--bin", "fuzz", "--features", "node/fuzz"]);
    command.env("RUSTC_WORKSPACE_WRAPPER", root().join("node/fuzz/instrument"));
    command
}

fn fuzz(name: &str, corpus: &Path, seconds: u32) -> Result<bool> {
    let program = exec::own_program()?.with_file_name("fuzz");
    let grown = program.with_file_name("corpus").join(name);
    std::fs::create_dir_all(&grown)?;
    let mut command = Command::new(program);
    command.env("PONTOON_FUZZ", name).args([&grown, corpus]).arg("-timeout=20");
    // Some targets write each input to a file.
    let memory = tempfile::tempdir_in("/dev/shm").ok();
    command.envs(memory.iter().map(|dir| ("TMPDIR", dir.path())));
    command.args([format!("-max_total_time={seconds}"), format!("-artifact_prefix={}/", corpus.display())]);
    let output = command.output().context(exec::show(&command))?;
    let log = String::from_utf8_lossy(&output.stderr);
    // As in `#123456 DONE cov: 789 ft: ...`.
    let last = log.lines().rfind(|line| line.contains("\tDONE ")).unwrap_or_default();
    match last.trim_start_matches('#').split_whitespace().collect::<Vec<_>>()[..] {
        [inputs, "DONE", _, edges, ..] => println!("{name:<14} {inputs:>10} inputs {edges:>6} edges"),
        _ => println!("{name:<14} FAILED\n{}", exec::tail(&log, 20)),
    }
    Ok(output.status.success())
}
