//! One run of a tier: selects what `--shard` and `--failed` leave of each step, and collects results and durations.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use testbed_support::cargo;
use testbed_support::host_stall::StallMonitor;
use testbed_support::outcome::{Context, Result, Stop};
use testbed_support::summary::{Item, summarise};

use super::Options;
use crate::suite::{Mode, Suite, Test};

/// A run, shared by the threads that run its steps.
pub struct Run {
    options: Options,
    /// The file that names the items that have failed in this tier and not passed since.
    failed_file: PathBuf,
    failed: BTreeSet<String>,
    steps: Mutex<Vec<(&'static str, Duration, Vec<Item>)>>,
}

/// One of several parts of a tier. The tests of each step are dealt out in turn, and the first part has the other steps.
#[derive(Clone, Copy, Debug)]
pub struct Shard {
    number: usize,
    count: usize,
}

impl Run {
    pub fn new(options: Options) -> Result<Run> {
        let tier = match options {
            Options { full: true, .. } => "full",
            Options { extended: true, .. } => "extended",
            _ => "quick",
        };
        let failed_file = cargo::target_dir()?.join(format!("failed-{tier}.txt"));
        let text = fs::read_to_string(&failed_file);
        let text = if options.failed {
            text.context("no earlier run of this tier")?
        } else {
            text.unwrap_or_default()
        };
        Ok(Run {
            options,
            failed_file,
            failed: text.lines().map(str::to_owned).collect(),
            steps: Mutex::default(),
        })
    }

    /// Runs a step on which others depend, in every shard.
    pub fn prepare<T>(&self, name: &'static str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        let mut value = None;
        let result = || work().inspect_err(|why| println!("   {name}: {why}"));
        self.record(name, || vec![Item::new(name, result().map(|done| value = Some(done)))]);
        value
    }

    /// Runs a step with one result.
    pub fn step(&self, name: &'static str, work: impl FnOnce() -> Result) {
        if self.selects(0, name) {
            self.prepare(name, work);
        }
    }

    /// Runs the tests that `belongs` accepts.
    pub fn tests(&self, name: &'static str, suite: &Suite, mode: Mode, belongs: impl Fn(&Test) -> bool) {
        let label = |id: String| if mode.variables.is_empty() { id } else { format!("{id} ({name})") };
        let all = suite.tests.iter().filter(|test| belongs(test)).enumerate();
        let (skipped, chosen): (Vec<_>, Vec<_>) = all
            .filter_map(|(index, test)| self.selects(index, &label(test.id())).then_some(test))
            .partition(|test| test.ignored || self.options.without_scenarios && test.is_scenario());
        self.record(name, || {
            let mut items = run_repeating_after_stall(suite, &chosen, mode).unwrap_or_else(|stop| {
                chosen.iter().map(|test| Item::new(test.id(), Err(stop.to_string().into()))).collect()
            });
            let why = |test: &Test| if test.ignored { "marked as ignored" } else { "by request" };
            items.extend(
                skipped.iter().map(|test| Item::new(test.id(), Err(Stop::Skipped(why(test).into())))),
            );
            items.into_iter().map(|item| Item { name: label(item.name), ..item }).collect()
        });
    }

    /// Prints the durations and the summary, and stores the names of the failures. Returns true if there are none.
    pub fn finish(mut self) -> Result<bool> {
        println!("\nduration of each step (some overlap):");
        let mut items = Vec::new();
        for (name, took, results) in self.steps.into_inner() {
            println!("   {name:<20} {:>7.1} s", took.as_secs_f64());
            items.extend(results);
        }
        println!("   {:<20} {:>7.1} s", "total", process_age().unwrap_or_default().as_secs_f64());
        if self.options.is_quick() {
            println!(
                "this was the quick tier; `cargo verify --extended` runs all scenarios, and `--full` everything"
            );
        }
        self.failed.retain(|name| !items.iter().any(|item| item.name == *name && item.result.is_ok()));
        self.failed.extend(items.iter().filter(|item| item.failed()).map(|item| item.name.clone()));
        let passed = summarise(&items);
        fs::write(&self.failed_file, Vec::from_iter(self.failed).join("\n"))
            .context(self.failed_file.display())?;
        Ok(passed)
    }

    fn selects(&self, index: usize, name: &str) -> bool {
        // After a failed build, the tests that need it have not run.
        let has_failed = self.failed.contains(name)
            || self.failed.contains("build")
            || self.failed.contains("release build");
        self.options.shard.contains(index) && (has_failed || !self.options.failed)
    }

    fn record(&self, name: &'static str, work: impl FnOnce() -> Vec<Item>) {
        println!("== {name}");
        let start = Instant::now();
        let items = work();
        let label = match (items.iter().any(Item::failed), items.iter().all(Item::skipped)) {
            (true, _) => "FAILED",
            (false, true) => "skipped",
            (false, false) => "ok",
        };
        println!("   {name} {label} after {:.1} s", start.elapsed().as_secs_f64());
        self.steps.lock().push((name, start.elapsed(), items));
    }
}

impl Shard {
    fn contains(self, index: usize) -> bool {
        index % self.count + 1 == self.number
    }
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Shard, Self::Err> {
        match text.split_once('/').map(|(number, count)| (number.parse(), count.parse())) {
            Some((Ok(number), Ok(count))) if (1..=count).contains(&number) => Ok(Shard { number, count }),
            _ => Err("expected K/N with K from 1 to N, such as 2/3"),
        }
    }
}

/// Runs `tests`, and repeats those that failed if the host stalled meanwhile. Scenarios decide that themselves.
fn run_repeating_after_stall(suite: &Suite, tests: &[&Test], mode: Mode) -> Result<Vec<Item>> {
    let monitor = StallMonitor::start(&std::env::temp_dir())?;
    let (items, stall) = (suite.run(tests, mode), monitor.finish());
    let mut items = items?;
    for (test, item) in tests.iter().zip(&mut items) {
        if let Err(Stop::Failed(why)) = &item.result
            && stall.explains_lateness()
            && !test.is_scenario()
        {
            *item = Item { repeated: Some(format!("{stall}: {why}")), ..suite.run(&[test], mode)?.remove(0) };
        }
    }
    Ok(items)
}

/// Returns the time since this process started. `cargo run` replaces itself with the program, so this includes its
/// build.
fn process_age() -> Option<Duration> {
    const START_TIME_AFTER_NAME: usize = 19;
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let started: f64 = stat.rsplit_once(") ")?.1.split(' ').nth(START_TIME_AFTER_NAME)?.parse().ok()?;
    let uptime: f64 = std::fs::read_to_string("/proc/uptime").ok()?.split(' ').next()?.parse().ok()?;
    Duration::try_from_secs_f64(uptime - started / TICKS_PER_SECOND).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_test_is_in_exactly_one_shard() {
        let shards = ["1/3", "2/3", "3/3"].map(|text| text.parse::<Shard>().unwrap());
        assert!((0..10).all(|index| shards.iter().filter(|shard| shard.contains(index)).count() == 1));
        assert!(["0/3", "4/3", "0/0", "1", "a/b"].iter().all(|text| text.parse::<Shard>().is_err()));
    }
}
