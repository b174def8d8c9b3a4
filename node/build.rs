//! Passes the commit to `pontoon version`. A build outside a git checkout can name it in `PONTOON_COMMIT`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=PONTOON_COMMIT");
    // A commit on the current branch changes only the reflog.
    let files = ["HEAD", "logs/HEAD"].into_iter().filter_map(|file| rev_parse(["--git-path", file]));
    files.filter(|file| Path::new(file).exists()).for_each(|file| println!("cargo::rerun-if-changed={file}"));
    let commit = std::env::var("PONTOON_COMMIT").ok().or_else(|| rev_parse(["--short", "HEAD"]));
    println!("cargo::rustc-env=PONTOON_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

/// Queries the workspace's own repository, and none that merely encloses it.
fn rev_parse(arguments: [&str; 2]) -> Option<String> {
    let output =
        Command::new("git").args(["--git-dir=../.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
