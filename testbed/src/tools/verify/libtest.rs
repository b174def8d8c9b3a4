//! Runs the workspace's test programs and turns their output into one result per test.
//!
//! The programs run without cargo, so several can run at once while cargo is busy with clippy.

use std::time::{Duration, Instant};

use super::Item;
use crate::net::world::host_stall::Watch;
use crate::support::cargo::TestProgram;
use crate::support::exec;
use crate::support::outcome::{Context, Result, Stop};
use crate::support::parallel::side_by_side;

/// Tests whose verdict depends on the speed of the host. Only the full tier runs them, one at a time.
pub const REAL_TIME: &[&str] = &[
    "a_long_list_is_looked_up_quickly",
    "a_cut_connection_is_seen_at_once_and_made_again",
    "a_silent_member_is_down_until_it_speaks_again",
    "a_slow_snapshot_delays_no_heartbeat",
    "a_busy_control_plane_delays_no_heartbeat",
    "who_hangs_is_not_waited_for",
    "a_drain_loses_nothing",
];

/// Test programs at a time. Many of their tests wait for timers or the disk.
const AT_ONCE: usize = 2;

/// Runs all tests but those of [`REAL_TIME`].
pub fn untimed(programs: &[TestProgram]) -> Result<Vec<Item>> {
    let skips: Vec<&str> = REAL_TIME.iter().flat_map(|name| ["--skip", name]).collect();
    all(programs, &skips, AT_ONCE)
}

/// Runs the tests of [`REAL_TIME`].
pub fn timed(programs: &[TestProgram]) -> Result<Vec<Item>> {
    all(programs, &[&["--test-threads=1"], REAL_TIME].concat(), 1)
}

fn all(programs: &[TestProgram], arguments: &[&str], at_once: usize) -> Result<Vec<Item>> {
    exec::settle_disk();
    let found = side_by_side(at_once, programs.iter(), |program| watched(program, arguments));
    Ok(found.into_iter().collect::<Result<Vec<_>>>()?.concat())
}

/// Runs one program, and once more those of its tests that failed while the host itself stalled.
fn watched(program: &TestProgram, arguments: &[&str]) -> Result<Vec<Item>> {
    let watch = Watch::begin(&std::env::temp_dir())?;
    let mut found = run(program, arguments)?;
    let standstill = watch.end();
    let failed: Vec<&str> =
        found.iter().filter(|item| item.failed()).map(|item| item.name.as_str()).collect();
    if failed.is_empty() || !standstill.explains_lateness() {
        return Ok(found);
    }
    println!("   {standstill}: the failed tests of {} run once more", program.name);
    let again = run(program, &[&["--exact"], &failed[..]].concat())?;
    for item in found.iter_mut().filter(|item| item.failed()) {
        item.repeated = item.fault.as_ref().map(|why| format!("{standstill}: {why}"));
        // A test that does not run again has not passed.
        if let Some(second) = again.iter().find(|second| second.name == item.name) {
            (item.fault, item.skipped) = (second.fault.clone(), second.skipped);
        }
    }
    Ok(found)
}

/// A program that fails without naming a failed test is an item of its own.
fn run(program: &TestProgram, arguments: &[&str]) -> Result<Vec<Item>> {
    let start = Instant::now();
    let output = program.command().arg("--show-output").args(arguments).output().context(&program.name)?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut found = read_test_output(&text);
    let failed = found.iter().filter(|item| item.failed()).count();
    if !found.is_empty() {
        let seconds = start.elapsed().as_secs_f64();
        println!("   {:<20} {:>4} tests, {failed} failed, {seconds:.1} s", program.name, found.len());
    }
    if !output.status.success() {
        println!("{text}{}", String::from_utf8_lossy(&output.stderr));
        if failed == 0 {
            let ended = Stop::Failed(format!("the test program ended with {}", output.status));
            found.push(Item::new(&program.name, &Err(ended), Duration::ZERO));
        }
    }
    Ok(found)
}

/// Lines of what a failed test has printed that the summary repeats: its output is far above.
const REPEATED_LINES: usize = 30;

/// One item a test. A passing test that printed `skipped ...` counts as skipped, with what it printed as the reason.
fn read_test_output(text: &str) -> Vec<Item> {
    let mut items: Vec<Item> = Vec::new();
    let mut speaking = String::new();
    let mut repeated = 0;
    for line in text.lines() {
        if let Some((name, result)) = line.strip_prefix("test ").and_then(|rest| rest.split_once(" ... ")) {
            let (fault, skipped) = match result.split([' ', ',']).next() {
                Some("ok") => (None, false),
                Some("ignored") => (Some(result.to_owned()), true),
                _ => (Some("failed".to_owned()), false),
            };
            items.push(Item { name: name.to_owned(), fault, skipped, repeated: None, seconds: 0.0 });
        } else if let Some(name) =
            line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" stdout ----"))
        {
            name.clone_into(&mut speaking);
            repeated = 0;
        } else if line == "failures:" || line == "successes:" {
            speaking.clear();
        } else if repeated < REPEATED_LINES
            && let Some(item) = items.iter_mut().rev().find(|item| item.name == speaking)
            && let (Some(fault), false) = (&mut item.fault, item.skipped)
        {
            repeated += 1;
            fault.push_str("\n    ");
            fault.push_str(line);
        } else if line.trim_start().get(..7).is_some_and(|word| word.eq_ignore_ascii_case("skipped"))
            && let Some(item) = items.iter_mut().rev().find(|item| item.name == speaking)
            && (item.fault.is_none() || item.skipped)
        {
            item.skipped = true;
            let why = line.trim_start()[7..].trim_start_matches([':', ' ']);
            item.fault = Some(match &item.fault {
                Some(before) => format!("{before}; {why}"),
                None => why.to_owned(),
            });
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_time_tests_exist() {
        let mut paths = Vec::new();
        for part in ["crypto", "ipsec", "raft", "node", "testbed"] {
            crate::tools::spec::files_below(&crate::support::root().join(part), "rs", &mut paths).unwrap();
        }
        let sources: String = paths.iter().map(|path| std::fs::read_to_string(path).unwrap()).collect();
        for name in REAL_TIME {
            assert!(sources.contains(&format!("fn {name}(")), "no test is called {name}");
        }
    }

    #[test]
    fn results_of_a_test_run() {
        let text = "\
running 4 tests
test a::b ... ok
test a::c ... FAILED
test a::d ... ignored, slow
test a::e ... ok
successes:
---- a::e stdout ----
SKIPPED a::e: no vectors here
skipped: again
failures:
---- a::c stdout ----
thread 'a::c' panicked: no
failures:
    a::c
";
        let items = read_test_output(text);
        let shown: Vec<(&str, bool, bool)> =
            items.iter().map(|item| (item.name.as_str(), item.fault.is_some(), item.skipped)).collect();
        let wanted =
            [("a::b", false, false), ("a::c", true, false), ("a::d", true, true), ("a::e", true, true)];
        assert_eq!(shown, wanted);
        assert_eq!(items[1].fault.as_deref(), Some("failed\n    thread 'a::c' panicked: no"));
    }
}
