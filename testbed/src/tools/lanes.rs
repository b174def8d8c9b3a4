//! Scenarios side by side: most of them wait for timers and peers, and leave a good part of two processors idle.
//!
//! Each runs in a process and a sandbox of its own, and prints when it has ended. Those that load the machine themselves, or
//! judge what comes late, have it for themselves afterwards.

use std::process::Command;
use std::time::Duration;

use crate::scenarios::{self, Scenario};
use crate::support::exec;
use crate::support::outcome::{Context, Result};
use crate::support::parallel::side_by_side;
use crate::tools::verify::Item;

/// How many at a time.
pub const AT_ONCE: usize = 3;

/// The scenarios of the quick tier, by their whole names. Their verdicts must not depend on the speed of the host.
const QUICK: &[&str] =
    &["o5-alerts", "q1-connect", "q2-failover", "q3-drain", "q4-join-leave", "q5-partition", "s2-pfs-group"];

/// What begins so wants the machine for itself.
const ALONE: [&str; 7] = ["s4", "s7", "c1", "c2", "c7", "g", "n"];

/// The scenarios of a tier: those that run side by side, and those that run alone.
pub fn of_tier(full: bool) -> (Vec<Scenario>, Vec<Scenario>) {
    let chosen = scenarios::all().into_iter().filter(|one| full || QUICK.contains(&one.name));
    chosen.partition(|one| !full || !ALONE.iter().any(|name| one.name.starts_with(name)))
}

/// Runs scenarios, so many at a time, and gives their results.
pub fn run(scenarios: &[Scenario], at_once: usize) -> Vec<Item> {
    let failed = |name, stop| vec![Item::new(name, &Err(stop), Duration::ZERO)];
    let one = |scenario: &Scenario| run_one(scenario.name).unwrap_or_else(|stop| failed(scenario.name, stop));
    side_by_side(at_once, scenarios.iter(), one).concat()
}

fn run_one(name: &str) -> Result<Vec<Item>> {
    let report = tempfile::NamedTempFile::new().context("report file")?;
    let mut command = Command::new(exec::own_program()?);
    command.args(["netns", "--built", "--exact", name, "--report"]).arg(report.path());
    let output = command.output().context(exec::show(&command))?;
    print!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let text = std::fs::read_to_string(report.path()).context("report file")?;
    serde_json::from_str(&text).context(format!("{name} ended with {} and left no report", output.status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_scenarios_are_unique_and_those_for_themselves_exist() {
        let names: Vec<&str> = scenarios::all().iter().map(|one| one.name).collect();
        for prefix in ALONE {
            assert!(names.iter().any(|name| name.starts_with(prefix)), "{prefix}");
        }
        for name in QUICK {
            assert!(names.contains(name), "no scenario is called {name}");
        }
        let once = |name: &&str| names.iter().filter(|other| *other == name).count() == 1;
        assert!(names.iter().all(once), "{names:?}");
    }
}
