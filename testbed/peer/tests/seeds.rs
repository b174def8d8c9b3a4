//! The quick tier's share of `cargo peer`.

use std::process::{Command, Output};

fn peer(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_peer")).args(arguments).output().expect("the program starts")
}

#[test]
fn first_seeds_have_no_findings() {
    let output = peer(&["--seeds", "8"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn seed_replays_exactly() {
    let (first, second) = (peer(&["1"]).stdout, peer(&["1"]).stdout);
    assert!(!first.is_empty());
    assert!(first == second, "two runs of one seed printed different events");
}
