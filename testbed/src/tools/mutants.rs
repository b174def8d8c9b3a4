//! `cargo mutate`: each rule of the protocol is left out once (`ipsec::mutants`), and the test that watches it must fail.
//!
//! ```text
//!   build once, with the feature ─> all of these tests pass ─> a process a mutant: its test fails, or it lives
//! ```
//!
//! A mutant that lives is a hole in the tests, and is named. `cargo sim --mutants` shows the same ones to the judges of
//! whole clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use ipsec::mutants::Mutant;

use crate::ensure;
use crate::support::cargo;
use crate::support::cargo::TestProgram;
use crate::support::exec::Daemon;
use crate::support::outcome::{Context, Result};
use crate::support::parallel::side_by_side;

/// What must notice: a test program, by the name of its target, and a test in it.
type Watcher = (&'static str, &'static str);

/// In the order of their numbers.
const WATCHED: [(Mutant, Watcher); 16] = [
    (Mutant::OldBlock, ("raft", "state::tests::random::histories")),
    (Mutant::OldEpoch, ("raft", "state::tests::rules::guards_name_segment_epoch_and_incarnation")),
    (Mutant::EarlyFlush, ("crash_points", "a_loss_of_power_at_any_point_loses_nothing_acknowledged")),
    (Mutant::LostVote, ("crash_points", "a_loss_of_power_at_any_point_loses_nothing_acknowledged")),
    (
        Mutant::LateLease,
        ("node", "pulse::tests::a_lease_counts_from_the_sending_of_what_a_majority_acknowledged"),
    ),
    (Mutant::EarlyReply, ("cluster", "no_reply_is_opened_for_what_does_not_count")),
    (Mutant::OtherReply, ("engine", "window::a_lost_reply_is_repeated_octet_for_octet")),
    (Mutant::EmptyWindow, ("ipsec", "esp::tests::owning::a_new_owner_takes_nothing_in_that_was_marked")),
    (
        Mutant::LostDelete,
        ("raft", "state::tests::sas::what_has_ended_does_not_begin_again_while_its_messages_may_be_about"),
    ),
    (Mutant::EarlyPurge, ("cluster", "ten_thousand_proposals_survive_a_snapshot_a_purge_and_a_restart")),
    (
        Mutant::OldNode,
        ("raft", "state::tests::tokens::a_newcomer_takes_the_place_of_a_dead_member_in_one_step"),
    ),
    (Mutant::AnyOrder, ("raft", "state::tests::random::histories")),
    (Mutant::NoPreVote, ("raft", "glue::three::a_cut_off_follower_does_not_raise_the_term")),
    (Mutant::InClear, ("node", "datapath::tests::what_has_no_sa_stays_inside")),
    (Mutant::Unsorted, ("node", "lease::tests::the_lease_counts_from_the_majority_th_newest_sending")),
    (Mutant::NeverAside, ("raft", "glue::three::a_leader_that_hears_nobody_steps_aside")),
];

/// At a time: some of them wait more than they work.
const AT_ONCE: usize = 4;
/// For the longest of them many times over.
const WITHIN: Duration = Duration::from_secs(180);

/// How a test program ends when a test has failed.
const A_TEST_FAILED: Option<i32> = Some(101);

/// Builds the tests, and wants every mutant to be noticed.
pub fn run() -> Result {
    ensure!(cargo::FAULTS, "mutants need a debug build with the feature `faults`; run `cargo mutate`");
    hunt(&cargo::build_tests()?)
}

/// As [`run`], with test programs that are already built.
pub fn hunt(programs: &[TestProgram]) -> Result {
    let dir = tempfile::tempdir().context("temporary folder")?;
    let mut watchers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (_, (program, test)) in WATCHED {
        watchers.entry(program).or_default().insert(test);
    }
    for (program, tests) in watchers {
        let tests: Vec<&str> = tests.into_iter().collect();
        let ended = Trial { program, tests: &tests, mutant: None }.run(programs, dir.path())?;
        ensure!(ended.code == Some(0), "without any mutant not all pass of {tests:?}\n{}", ended.output);
    }
    let hunts =
        side_by_side(AT_ONCE, WATCHED.into_iter(), |(mutant, (program, test))| -> Result<Option<String>> {
            let ended = Trial { program, tests: &[test], mutant: Some(mutant) }.run(programs, dir.path())?;
            let name = format!("M{} {mutant:?}", mutant as usize);
            if ended.code != A_TEST_FAILED {
                return Ok(Some(format!("{name} (by {test})")));
            }
            println!("   {name:<16} is noticed by {test}");
            Ok(None)
        });
    let alive: Vec<String> = hunts.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?;
    ensure!(alive.is_empty(), "not noticed: {}", alive.join(", "));
    Ok(())
}

/// Some tests of one program, under one mutant or none.
struct Trial<'a> {
    program: &'a str,
    tests: &'a [&'a str],
    mutant: Option<Mutant>,
}

struct Ended {
    code: Option<i32>,
    output: String,
}

impl Trial<'_> {
    fn run(&self, programs: &[TestProgram], dir: &Path) -> Result<Ended> {
        let program = programs.iter().find(|program| program.name == self.program);
        let program = program.context(format!("cargo built no {}", self.program))?;
        let number = self.mutant.map_or(0, |mutant| mutant as usize);
        let mut command = program.command();
        command.arg("--exact").args(self.tests).env("PONTOON_MUTANT", number.to_string());
        let log = dir.join(format!("{}-{number}", self.program));
        let mut daemon = Daemon::start(&mut command, &log)?;
        let status = daemon.wait_end(WITHIN).context(format!("{:?} under {:?}", self.tests, self.mutant))?;
        let output = daemon.log();
        let all = format!("running {} test", self.tests.len());
        ensure!(output.contains(&all), "{} has not all of {:?}", self.program, self.tests);
        Ok(Ended { code: status.code(), output })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_there_once() {
        let numbers: Vec<usize> = WATCHED.iter().map(|(mutant, _)| *mutant as usize).collect();
        assert_eq!(numbers, (1..=WATCHED.len()).collect::<Vec<_>>());
    }
}
