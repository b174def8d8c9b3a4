//! Runs scenarios in parallel. Most of them wait for timers and peers, and leave much of two CPUs idle.
//!
//! Each runs in its own process and sandbox, and prints its output when it ends. Scenarios that load the machine or
//! check latency run alone afterwards.

use std::process::Command;
use std::time::Duration;

use crate::scenarios::{self, Scenario};
use crate::support::exec;
use crate::support::outcome::{Context, Result};
use crate::support::parallel::parallel_map;
use crate::tools::verify::Item;

/// Number of scenarios that run in parallel.
pub const CONCURRENCY: usize = 3;

/// The exact names of the quick tier's scenarios. Their results must not depend on the speed of the host.
const QUICK: &[&str] =
    &["o5-alerts", "q1-connect", "q2-failover", "q3-drain", "q4-join-leave", "q5-partition", "s2-pfs-group"];

/// Name prefixes of the scenarios that must run alone.
const EXCLUSIVE_PREFIXES: [&str; 11] =
    ["s4", "s7", "c1", "c2", "c7", "g", "n", "v1-distant", "v2-silence", "y1", "x8"];

/// Returns the scenarios of a tier: those that run in parallel, and those that run alone.
pub fn of_tier(full: bool) -> (Vec<Scenario>, Vec<Scenario>) {
    let chosen = scenarios::all().into_iter().filter(|one| full || QUICK.contains(&one.name));
    chosen.partition(|one| !full || !EXCLUSIVE_PREFIXES.iter().any(|name| one.name.starts_with(name)))
}

/// Runs scenarios, `concurrency` at a time, and returns their results. `workers` replaces the nodes' default number of
/// workers.
pub fn run(scenarios: &[Scenario], concurrency: usize, workers: Option<usize>) -> Vec<Item> {
    let failed = |name, stop| vec![Item::new(name, &Err(stop), Duration::ZERO)];
    let one = |scenario: &Scenario| {
        run_one(scenario.name, workers).unwrap_or_else(|stop| failed(scenario.name, stop))
    };
    parallel_map(concurrency, scenarios.iter(), one).concat()
}

fn run_one(name: &str, workers: Option<usize>) -> Result<Vec<Item>> {
    let report = tempfile::NamedTempFile::new().context("report file")?;
    let mut command = Command::new(exec::own_program()?);
    command.args(["netns", "--built", "--exact", name, "--report"]).arg(report.path());
    command.envs(workers.map(|workers| ("PONTOON_WORKERS", workers.to_string())));
    let output = command.output().context(exec::show(&command))?;
    print!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let text = std::fs::read_to_string(report.path()).context("report file")?;
    serde_json::from_str(&text).context(format!("{name} ended with {} and left no report", output.status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_names_are_unique_and_listed_names_exist() {
        let names: Vec<&str> = scenarios::all().iter().map(|one| one.name).collect();
        for prefix in EXCLUSIVE_PREFIXES {
            assert!(names.iter().any(|name| name.starts_with(prefix)), "{prefix}");
        }
        for name in QUICK {
            assert!(names.contains(name), "no scenario is called {name}");
        }
        let once = |name: &&str| names.iter().filter(|other| *other == name).count() == 1;
        assert!(names.iter().all(once), "{names:?}");
    }
}
