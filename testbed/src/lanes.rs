//! Scenarios side by side: most of them wait for timers and peers, and leave a good part of two processors idle.
//!
//! Each runs in a process and a sandbox of its own, and prints when it has ended. Those that load the machine themselves, or
//! judge what comes late, have it for themselves afterwards.

use std::panic::resume_unwind;
use std::process::Command;
use std::sync::Mutex;

use crate::outcome::{Context, Result};
use crate::scenarios::{self, Scenario};
use crate::verify::Item;
use crate::world::exec;

/// How many at a time.
const AT_ONCE: usize = 3;

/// What begins so wants the machine for itself.
const ALONE: [&str; 7] = ["s4", "s7", "c1", "c2", "c7", "g", "n"];

/// Runs all scenarios and gives their results.
pub fn run_all() -> Result<Vec<Item>> {
    let alone = |one: &Scenario| ALONE.iter().any(|name| one.name.starts_with(name));
    let (alone, beside): (Vec<Scenario>, Vec<Scenario>) = scenarios::all().into_iter().partition(alone);
    Ok([run(&beside, AT_ONCE)?, run(&alone, 1)?].concat())
}

fn run(scenarios: &[Scenario], at_once: usize) -> Result<Vec<Item>> {
    let ended = side_by_side(at_once, scenarios.iter(), |scenario| run_one(scenario.name));
    Ok(ended.into_iter().collect::<Result<Vec<_>>>()?.concat())
}

/// Does `work` for each of `all`, so many at a time; gives the results in any order.
pub fn side_by_side<T, R: Send>(
    at_once: usize,
    all: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let left = Mutex::new(all);
    let next = || left.lock().ok()?.next();
    let lane = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
    std::thread::scope(|scope| {
        let lanes: Vec<_> = (0..at_once).map(|_| scope.spawn(lane)).collect();
        lanes.into_iter().flat_map(|lane| lane.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

/// How many this process may use.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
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
        let once = |name: &&str| names.iter().filter(|other| *other == name).count() == 1;
        assert!(names.iter().all(once), "{names:?}");
    }
}
