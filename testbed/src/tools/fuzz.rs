//! `cargo fuzz-all`: libFuzzer on each entry point of `*/fuzz/entry.rs`, one after the other.
//!
//! ```text
//!   CRATE/fuzz/corpus/NAME ──> fuzzer ──> what reaches new code: beside the build, for the next run
//!             ^────────────────────┴───── what panics or hangs: `cargo verify` fails until it is mended
//! ```
//!
//! It needs a C++ compiler, and no other Rust than that of everything else.

use std::path::Path;
use std::process::Command;

use crate::ensure;
use crate::support::outcome::{Context, Result};
use crate::support::{cargo, exec, root};

/// Runs the targets of these names, or all, so many seconds each. True when nothing was found.
pub fn run(names: &[String], seconds: u32) -> Result<bool> {
    let mut targets = Vec::new();
    for part in ["ipsec", "raft", "node"] {
        for corpus in std::fs::read_dir(root().join(part).join("fuzz/corpus"))? {
            let corpus = corpus?;
            targets.push((corpus.file_name().to_string_lossy().into_owned(), corpus.path()));
        }
    }
    targets.sort();
    let known: Vec<&String> = targets.iter().map(|(name, _)| name).collect();
    ensure!(names.iter().all(|name| known.contains(&name)), "{known:?} are what there is");
    let mut build =
        cargo::command(&["build", "--quiet", "--workspace", "--bin", "fuzz", "--features", "node/fuzz"]);
    build.env("RUSTC_WORKSPACE_WRAPPER", root().join("node/fuzz/instrument"));
    ensure!(build.status().context("cargo")?.success(), "the fuzzer does not build");
    let mut well = true;
    for (name, corpus) in targets.iter().filter(|(name, _)| names.is_empty() || names.contains(name)) {
        well &= fuzz(name, corpus, seconds)?;
    }
    Ok(well)
}

fn fuzz(name: &str, corpus: &Path, seconds: u32) -> Result<bool> {
    let program = exec::own_program()?.with_file_name("fuzz");
    let grown = program.with_file_name("corpus").join(name);
    std::fs::create_dir_all(&grown)?;
    let mut command = Command::new(program);
    command.env("PONTOON_FUZZ", name).args([&grown, corpus]).arg("-timeout=20");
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
