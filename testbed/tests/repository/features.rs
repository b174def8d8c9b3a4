//! No ordinary build command enables fault injection.
//!
//! Cargo gives a crate every feature that any crate in the same build asks for. `cargo tree` shows the result without compiling.

use testbed_support::{cargo, root};

/// Returns the features of the product's crates that cargo enables for these arguments.
fn features(arguments: &[&str]) -> Vec<String> {
    let mut tree = cargo::command(&["tree", "--offline", "--prefix", "none", "--format", "{lib}:{f}"]);
    let output = tree.args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let is_product =
        |name: &str| matches!(name.split('_').next(), Some("ipsec" | "raft" | "node")) || name == "crypto";
    let lists =
        text.split_whitespace().filter_map(|word| word.split_once(':')).filter(|(name, _)| is_product(name));
    let mut found: Vec<String> =
        lists.flat_map(|(_, list)| list.split_terminator(',')).map(str::to_owned).collect();
    found.sort();
    found.dedup();
    found
}

/// Returns the arguments of a command line that select packages and features.
fn selection(line: &str) -> Vec<&str> {
    let words: Vec<&str> = line.split_whitespace().take_while(|word| !["--", "&&"].contains(word)).collect();
    let selects = |at: usize| {
        let valued = ["--package", "-p", "--features", "-F"];
        ["--workspace", "--all-features"].contains(&words[at])
            || valued.contains(&words[at])
            || (at > 0 && valued.contains(&words[at - 1]))
    };
    (0..words.len()).filter(|at| selects(*at)).map(|at| words[at]).collect()
}

#[test]
fn ordinary_builds_have_no_fault_injection() {
    for arguments in [&[][..], &["--workspace"], &["--package", "node"], &["--package", "testbed-bench"]] {
        assert_eq!(features(&[arguments, &["--edges", "normal"]].concat()), [""; 0], "{arguments:?}");
        // Tests add the fakes, which nothing in the product calls.
        assert!(features(arguments).iter().all(|feature| feature == "test-util"), "{arguments:?}");
    }
}

#[test]
fn image_is_built_without_test_features() {
    let dockerfile = std::fs::read_to_string(root().join("testbed/compose/Dockerfile")).unwrap();
    assert_eq!(features(&selection(dockerfile.split_once("cargo build").unwrap().1)), [""; 0]);
}

#[test]
fn only_builds_for_tests_enable_fault_injection() {
    let text = std::fs::read_to_string(root().join(".cargo/config.toml")).unwrap();
    let config: toml::Table = text.parse().unwrap();
    let of = |alias: &str| features(&selection(config["alias"][alias].as_str().unwrap()));
    for alias in ["demo", "bench", "figures", "compose"] {
        assert_eq!(of(alias), [""; 0], "cargo {alias}");
    }
    let for_tests = testbed_support::exec::show(&cargo::workspace("build", &[]));
    assert_eq!(features(&selection(&for_tests)), ["mutants", "next-version", "test-util", "tiny"]);
}
