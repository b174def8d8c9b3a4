//! `cargo mutate`: disables each protocol rule in turn (`ipsec::mutants`); the test that covers it must fail.
//!
//! ```text
//!   build once, with the feature ─> all of these tests pass ─> one process per mutant: its test fails, or it survives
//! ```
//!
//! A surviving mutant is a gap in the tests, and is reported by name. `cargo sim --mutants` runs the same mutants
//! against the simulation's checkers.

use std::collections::BTreeSet;
use std::time::Duration;

use testbed_support::ensure;
use testbed_support::exec::Daemon;
use testbed_support::outcome::{Context, Result};
use testbed_support::parallel::parallel_map;

use crate::suite::{Selection, Suite, Test};

/// Each mutant, in numerical order, with the end of the name of the test that must detect it.
const MUTANT_TESTS: [(&str, &str); 16] = [
    ("OldBlock", "random::histories"),
    ("OldEpoch", "rules::guards_name_segment_epoch_and_incarnation"),
    ("EarlyFlush", "a_loss_of_power_at_any_point_loses_nothing_acknowledged"),
    ("LostVote", "a_loss_of_power_at_any_point_loses_nothing_acknowledged"),
    ("LateLease", "lease_counts_from_send_time_of_acknowledged_probe"),
    ("EarlyReply", "refused_change_does_not_open_reply"),
    ("OtherReply", "window::a_lost_reply_is_repeated_octet_for_octet"),
    ("EmptyWindow", "owning::new_owner_rejects_packets_up_to_checkpoint"),
    ("LostDelete", "sas::tombstone_prevents_spi_reuse"),
    ("EarlyPurge", "ten_thousand_proposals_survive_a_snapshot_a_purge_and_a_restart"),
    ("OldNode", "tokens::join_replaces_dead_member_atomically"),
    ("AnyOrder", "random::histories"),
    ("NoPreVote", "partitioned_follower_does_not_raise_term"),
    ("InClear", "packets_without_sa_are_dropped"),
    ("Unsorted", "lease_starts_at_newest_heartbeat_acked_by_majority"),
    ("NeverAside", "leader_without_acknowledgements_steps_down"),
];

/// The number of tests that run in parallel.
const JOBS: usize = 3;

/// Many times the duration of the slowest test.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Exit code of a test program when a test has failed.
const TEST_FAILED: Option<i32> = Some(101);

/// Checks that every mutant is detected.
pub fn run(suite: &Suite) -> Result {
    let all = &suite.list(&Selection::new("full", "all()"))?;
    let tests = BTreeSet::from(MUTANT_TESTS.map(|(_, test)| test));
    let unmutated = parallel_map(JOBS, tests.into_iter(), |test| {
        ensure!(exit_code(all, test, 0)? == Some(0), "{test} fails without a mutant");
        Ok(())
    });
    unmutated.into_iter().collect::<Result>()?;
    let results = parallel_map(JOBS, (1..).zip(MUTANT_TESTS), |(number, (mutant, test))| {
        ensure!(exit_code(all, test, number)? == TEST_FAILED, "M{number} {mutant} is not detected by {test}");
        println!("   M{number:<2} {mutant:<12} is detected by {test}");
        Ok(())
    });
    let survivors: Vec<String> =
        results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect();
    ensure!(survivors.is_empty(), "{}", survivors.join("; "));
    Ok(())
}

/// Runs one test under a mutant, or under none for 0.
fn exit_code(all: &[Test], name: &str, mutant: usize) -> Result<Option<i32>> {
    let test =
        all.iter().find(|test| test.name.ends_with(name)).context(format!("no test is called {name}"))?;
    let mut command = test.command();
    command.args(["--include-ignored", "--exact", &test.name]).env("PONTOON_MUTANT", mutant.to_string());
    let log = tempfile::NamedTempFile::new()?;
    let status = Daemon::start(&mut command, log.path())?.wait_exit(TIMEOUT);
    Ok(status.context(format!("{name} under M{mutant}"))?.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mutant_is_listed_once_in_order() {
        let (_, definition) =
            include_str!("../../ipsec/src/mutants.rs").split_once("pub enum Mutant {").unwrap();
        let lines = definition.lines().take_while(|line| *line != "}");
        let words = lines.filter_map(|line| line.trim().split([' ', ',']).next());
        let variants: Vec<&str> = words.filter(|word| word.starts_with(char::is_uppercase)).collect();
        assert_eq!(variants, MUTANT_TESTS.map(|(mutant, _)| mutant));
    }
}
