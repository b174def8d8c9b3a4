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

#[test]
fn checkers_find_planted_faults() {
    for (fault, rule) in [
        ("any-source", "I8: packets match their selectors"),
        ("any-source", "I8: a leased address uses its holder's SA"),
        ("shared-address", "I9: an address has one holder"),
        ("no-reauth", "I14: a login ends at `reauth`"),
        ("roaming", "I15: a peer stays within `remote.address`"),
        ("lost-packets", "the bystander is served"),
        ("terminated-bystander", "the bystander keeps its tunnel"),
        ("always-replace", "a tunnel whose peer answers stays"),
        ("lost-notices", "a dead tunnel does not block its successor"),
        ("lost-notices", "a login ends the dead tunnels of its device"),
    ] {
        // Not every seed has the moves or the configuration that a fault needs.
        let is_found = (4..60).any(|seed| {
            let output = peer(&[&seed.to_string(), "--quiet", "--fault", fault]);
            String::from_utf8_lossy(&output.stdout).contains(rule)
        });
        assert!(is_found, "no seed with the fault {fault} violates \"{rule}\"");
    }
}
