//! `cargo mutate`: disables each protocol rule in turn (`ipsec::mutants`); the test that covers it must fail.
//!
//! ```text
//!   build once, with the feature ─> all of these tests pass ─> one process per mutant: its test fails, or it survives
//! ```
//!
//! A surviving mutant is a gap in the tests, and is reported by name. `cargo sim --mutants` runs the same mutants
//! against the simulation's checkers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use ipsec::mutants::Mutant;

use crate::ensure;
use crate::support::cargo;
use crate::support::cargo::TestProgram;
use crate::support::exec::Daemon;
use crate::support::outcome::{Context, Result};
use crate::support::parallel::parallel_map;

/// The test that must detect a mutant: the target name of a test program, and a test in it.
type KillingTest = (&'static str, &'static str);

/// Each mutant with its test, in numerical order.
const MUTANT_TESTS: [(Mutant, KillingTest); 16] = [
    (Mutant::OldBlock, ("raft", "state::tests::random::histories")),
    (Mutant::OldEpoch, ("raft", "state::tests::rules::guards_name_segment_epoch_and_incarnation")),
    (Mutant::EarlyFlush, ("crash_points", "a_loss_of_power_at_any_point_loses_nothing_acknowledged")),
    (Mutant::LostVote, ("crash_points", "a_loss_of_power_at_any_point_loses_nothing_acknowledged")),
    (
        Mutant::LateLease,
        ("node", "failover::heartbeat::tests::lease_counts_from_send_time_of_acknowledged_probe"),
    ),
    (Mutant::EarlyReply, ("cluster", "refused_change_does_not_open_reply")),
    (Mutant::OtherReply, ("engine", "window::a_lost_reply_is_repeated_octet_for_octet")),
    (Mutant::EmptyWindow, ("ipsec", "esp::tests::owning::new_owner_rejects_packets_up_to_checkpoint")),
    (Mutant::LostDelete, ("raft", "state::tests::sas::tombstone_prevents_spi_reuse")),
    (Mutant::EarlyPurge, ("cluster", "ten_thousand_proposals_survive_a_snapshot_a_purge_and_a_restart")),
    (Mutant::OldNode, ("raft", "state::tests::tokens::join_replaces_dead_member_atomically")),
    (Mutant::AnyOrder, ("raft", "state::tests::random::histories")),
    (Mutant::NoPreVote, ("raft", "adapter::tests::partitioned_follower_does_not_raise_term")),
    (Mutant::InClear, ("node", "datapath::tests::packets_without_sa_are_dropped")),
    (
        Mutant::Unsorted,
        ("node", "datapath::lease::tests::lease_starts_at_newest_heartbeat_acked_by_majority"),
    ),
    (Mutant::NeverAside, ("raft", "adapter::tests::leader_without_acknowledgements_steps_down")),
];

/// Number of parallel runs. Some of the tests mostly wait.
const CONCURRENCY: usize = 4;
/// Many times the duration of the slowest test.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Exit code of a test program when a test has failed.
const TEST_FAILED: Option<i32> = Some(101);

/// Builds the tests and checks that every mutant is detected.
pub fn run() -> Result {
    ensure!(cargo::FAULTS, "mutants need a debug build with the feature `faults`; run `cargo mutate`");
    run_with(&cargo::build_tests()?)
}

/// As [`run`], with test programs that are already built.
pub fn run_with(programs: &[TestProgram]) -> Result {
    let dir = tempfile::tempdir().context("temporary directory")?;
    let mut tests_by_program: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (_, (program, test)) in MUTANT_TESTS {
        tests_by_program.entry(program).or_default().insert(test);
    }
    for (program, tests) in tests_by_program {
        let tests: Vec<&str> = tests.into_iter().collect();
        let result = Trial { program, tests: &tests, mutant: None }.run(programs, dir.path())?;
        ensure!(result.code == Some(0), "{tests:?} do not all pass without a mutant\n{}", result.output);
    }
    let results = parallel_map(
        CONCURRENCY,
        MUTANT_TESTS.into_iter(),
        |(mutant, (program, test))| -> Result<Option<String>> {
            let result = Trial { program, tests: &[test], mutant: Some(mutant) }.run(programs, dir.path())?;
            let name = format!("M{} {mutant:?}", mutant as usize);
            if result.code != TEST_FAILED {
                return Ok(Some(format!("{name} (by {test})")));
            }
            println!("   {name:<16} is detected by {test}");
            Ok(None)
        },
    );
    let survivors: Vec<String> = results.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
    ensure!(survivors.is_empty(), "not detected: {}", survivors.join(", "));
    Ok(())
}

/// Some tests of one program, under one mutant or none.
struct Trial<'a> {
    program: &'a str,
    tests: &'a [&'a str],
    mutant: Option<Mutant>,
}

struct TrialResult {
    code: Option<i32>,
    output: String,
}

impl Trial<'_> {
    fn run(&self, programs: &[TestProgram], dir: &Path) -> Result<TrialResult> {
        let program = programs.iter().find(|program| program.name == self.program);
        let program = program.context(format!("cargo built no {}", self.program))?;
        let number = self.mutant.map_or(0, |mutant| mutant as usize);
        let mut command = program.command();
        command.arg("--exact").args(self.tests).env("PONTOON_MUTANT", number.to_string());
        let log = dir.join(format!("{}-{number}", self.program));
        let mut daemon = Daemon::start(&mut command, &log)?;
        let status =
            daemon.wait_exit(TIMEOUT).context(format!("{:?} under {:?}", self.tests, self.mutant))?;
        let output = daemon.log();
        let all = format!("running {} test", self.tests.len());
        ensure!(output.contains(&all), "{} lacks some of the tests {:?}", self.program, self.tests);
        Ok(TrialResult { code: status.code(), output })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mutant_is_listed_once_in_order() {
        let numbers: Vec<usize> = MUTANT_TESTS.iter().map(|(mutant, _)| *mutant as usize).collect();
        assert_eq!(numbers, (1..=MUTANT_TESTS.len()).collect::<Vec<_>>());
    }
}
