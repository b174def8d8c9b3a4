//! A child node that commits until its disk fails. It must exit with a clear error and lose nothing that it
//! acknowledged.
//!
//! The child is the test binary itself, running a test that starts with `run_if_child`.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use raft::ProposeError;
use raft::state::Configure;
use raft::store::Engine;

use super::{init_cluster, reopen, restart, rotate, runtime, secret, with_node};

const CHILD: &str = "PONTOON_COMMITS_CHILD";
const IN_SLED: &str = "PONTOON_COMMITS_IN_SLED";
/// The prefixes of the lines in which the child reports acknowledged commits and its exit reason.
const ACKNOWLEDGED: &str = "acknowledged ";
const ENDED: &str = "ended: ";

/// Configures `command` to run this binary's `test` as a child node in `dir`.
pub fn configure_child<'a>(
    command: &'a mut Command,
    test: &str,
    dir: &Path,
    engine: Engine,
) -> &'a mut Command {
    if engine == Engine::Sled {
        command.env(IN_SLED, "1");
    }
    command
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(CHILD, dir)
        .env("RUST_BACKTRACE", "0")
}

/// If this process is a child, runs the node and never returns.
pub fn run_if_child() {
    if let Ok(dir) = std::env::var(CHILD) {
        child(Path::new(&dir));
    }
}

/// Asserts that the child exited because of `reason`, and returns its number of acknowledged commits.
pub fn assert_clean_exit(output: &Output, reason: &str) -> u32 {
    let text = String::from_utf8_lossy(&output.stdout);
    let shown = format!("{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{shown}");
    let end = text.lines().find_map(|line| line.strip_prefix(ENDED)).unwrap_or_else(|| panic!("{shown}"));
    assert!(end.contains(reason), "{end}");
    let last = text.lines().rev().find_map(|line| line.strip_prefix(ACKNOWLEDGED));
    last.expect("something was acknowledged").parse().unwrap()
}

pub fn check(dir: &Path, acknowledged: u32) {
    with_node(restart(dir), async |cluster| {
        let version = cluster.state().cookies().version;
        assert!(
            version >= acknowledged,
            "{acknowledged} commits were acknowledged, but only {version} exist"
        );
        assert!(version <= acknowledged + 1, "more than was proposed");
        cluster.propose(rotate(version, secret(version))).await.unwrap();
    });
}

/// Commits until an error occurs, alternating small accepted entries with large refused ones that fill the disk.
fn child(dir: &Path) -> ! {
    let end = runtime().block_on(async {
        let engine = if std::env::var_os(IN_SLED).is_some() { Engine::Sled } else { Engine::Wal };
        let initialized = dir.join("identity").exists();
        let opened = if initialized { reopen(dir).await } else { Ok(init_cluster(dir, engine).await) };
        let cluster = match opened {
            Ok(cluster) => cluster,
            Err(error) => return error.to_string(),
        };
        let recovered = cluster.recovered(Duration::from_secs(20)).await;
        let first = cluster.state().cookies().version;
        for version in (first..).take_while(|_| recovered.is_ok()) {
            let filler = Configure {
                expected_revision: u64::MAX,
                toml: "#".repeat(20_000),
                files: Default::default(),
                comment: String::new(),
                at: ipsec::types::Millis(1),
                by: "a test".into(),
            };
            let filled = cluster.propose(raft::state::Command::Configure(filler)).await;
            if !matches!(filled, Err(ProposeError::Refused(_))) {
                break;
            }
            match cluster.propose(rotate(version, secret(version))).await {
                Ok(_) => println!("{ACKNOWLEDGED}{}", version + 1),
                Err(_) => break,
            }
        }
        let stopped = tokio::time::timeout(Duration::from_secs(20), cluster.fatal()).await;
        stopped.expect("the node reports a fatal error").to_string()
    });
    println!("{ENDED}{end}");
    std::process::exit(1);
}
