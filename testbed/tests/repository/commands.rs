//! Cargo's own commands work at the root, and the filters of `nextest.toml` name tests that exist.

use std::fs;

use serde_json::Value;
use testbed_support::{cargo, exec, files_below, root};

fn metadata() -> Value {
    let text = exec::run(&mut cargo::command(&["metadata", "--no-deps", "--format-version", "1"])).unwrap();
    serde_json::from_str(&text).unwrap()
}

#[test]
fn cargo_test_covers_every_crate_and_cargo_run_starts_pontoon() {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().unwrap();
    assert_eq!(metadata["workspace_default_members"].as_array().unwrap().len(), packages.len());
    let defaults: Vec<&str> = packages.iter().filter_map(|package| package["default_run"].as_str()).collect();
    assert_eq!(defaults, ["pontoon"]);
}

/// `cargo bench NAME -- OPTIONS` would pass the options of `cargo figures` to libtest, which refuses them.
#[test]
fn cargo_bench_runs_no_library_and_no_program() {
    for package in metadata()["packages"].as_array().unwrap() {
        let path = package["manifest_path"].as_str().unwrap();
        let manifest: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
        let programs = manifest.get("bin").and_then(toml::Value::as_array).into_iter().flatten();
        let declared = programs.chain(manifest.get("lib"));
        let excluded = declared.filter(|target| target.get("bench") == Some(&false.into())).count();
        let is_benched = |target: &&Value| target["kind"][0] == "lib" || target["kind"][0] == "bin";
        let targets = package["targets"].as_array().unwrap().iter().filter(is_benched).count();
        assert_eq!(excluded, targets, "each library and program of {path} needs `bench = false`");
    }
}

/// nextest accepts a filter that matches nothing, so a renamed test would silently change its tier.
#[test]
fn each_filter_of_the_tiers_names_a_test() {
    let mut paths = Vec::new();
    for folder in ["crypto", "ipsec", "raft", "node", "testbed"] {
        files_below(&root().join(folder), "rs", &mut paths).unwrap();
    }
    let sources: String = paths.iter().map(|path| fs::read_to_string(path).unwrap()).collect();
    let config = include_str!("../../nextest.toml");
    let patterns = config.split("test(").skip(1).map(|rest| rest.split(')').next().unwrap());
    // A regular expression only sets the order.
    for pattern in patterns.filter(|pattern| !pattern.starts_with('/')) {
        // Scenarios are named by a glob, and other tests by their function.
        let definition = match pattern.strip_prefix('#').map(|glob| (glob, glob.strip_suffix('*'))) {
            Some((_, Some(prefix))) => format!("\n    \"{prefix}"),
            Some((name, None)) => format!("\n    \"{name}\" =>"),
            None => format!("fn {pattern}()"),
        };
        assert!(sources.contains(&definition), "no test matches {pattern}");
    }
}
