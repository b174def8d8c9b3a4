//! The configuration behaves as one linearizable register. Each applied configuration gets a revision, on
//! condition that a given revision was in force before.
//!
//! The check is exact and independent of the code under test. Revisions grow by one, so their order is the only
//! possible linearization. Each change, read and rejection narrows the interval in which a revision took effect, and
//! the history is linearizable (Herlihy and Wing, 1990) exactly if these intervals can be ordered. A general search is
//! too slow for the thousands of operations in a run; the tests compare against one on small histories.

use std::collections::BTreeMap;

use super::Report;

/// One attempt to apply a configuration. Times are in microseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub by: String,
    pub from_us: u64,
    pub to_us: u64,
    /// The precondition: a revision that was in force before the attempt started.
    pub after: u64,
    pub outcome: Outcome,
}

/// One read of the revision in force, with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub by: String,
    pub from_us: u64,
    pub to_us: u64,
    pub revision: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Applied as this revision.
    Done(u64),
    /// A later revision was in force.
    Refused,
    /// The change may have been applied, or may still be.
    Unknown,
}

/// The observed bounds on when a revision took effect.
#[derive(Clone, Copy, Debug, Default)]
struct RevisionBounds {
    /// The start of the attempt that created it. If none was acknowledged, the start of the earliest candidate.
    started_us: Option<u64>,
    acknowledged: bool,
    /// The latest start of a read that returned the previous revision.
    missed_us: u64,
    /// The earliest end of an operation that observed it.
    seen_us: Option<u64>,
}

/// Checks a history that starts at revision `first` and ends at revision `last`.
pub fn check(attempts: &[Attempt], reads: &[Read], first: u64, last: u64) -> Report {
    let mut violations = Vec::new();
    let mut revisions: BTreeMap<u64, RevisionBounds> = BTreeMap::new();
    for attempt in attempts {
        let bounds = revisions.entry(attempt.after + 1).or_default();
        match attempt.outcome {
            Outcome::Done(revision) => {
                if revision != attempt.after + 1 || revision <= first || bounds.acknowledged {
                    violations.push(format!("{attempt:?} succeeded although its precondition did not hold"));
                    continue;
                }
                (bounds.started_us, bounds.acknowledged) = (Some(attempt.from_us), true);
                lower(&mut bounds.seen_us, attempt.to_us);
            }
            Outcome::Refused => lower(&mut bounds.seen_us, attempt.to_us),
            Outcome::Unknown if bounds.acknowledged => {}
            Outcome::Unknown => lower(&mut bounds.started_us, attempt.from_us),
        }
    }
    for read in reads {
        if read.revision < first {
            violations.push(format!("{read:?} is older than {first}"));
        }
        lower(&mut revisions.entry(read.revision).or_default().seen_us, read.to_us);
        let next = revisions.entry(read.revision + 1).or_default();
        next.missed_us = next.missed_us.max(read.from_us);
    }
    let mut earliest_us = 0;
    for revision in first + 1..=last {
        let Some(&RevisionBounds { started_us: Some(started_us), missed_us, seen_us, .. }) =
            revisions.get(&revision)
        else {
            violations.push(format!("no attempt created revision {revision}"));
            continue;
        };
        earliest_us = earliest_us.max(started_us).max(missed_us);
        if let Some(seen_us) = seen_us.filter(|seen_us| *seen_us < earliest_us) {
            violations.push(format!(
                "revision {revision} was observed at {seen_us} us, but was not in force before \
                     {earliest_us}"
            ));
        }
    }
    let lost = revisions.range(last + 1..).filter(|(_, bounds)| bounds.seen_us.is_some());
    violations.extend(
        lost.map(|(revision, _)| format!("revision {revision} is lost: the final revision is {last}")),
    );
    Report { checked: (attempts.len() + reads.len()) as u64, violations }
}

fn lower(least: &mut Option<u64>, to: u64) {
    *least = Some(least.map_or(to, |least| least.min(to)));
}

#[cfg(test)]
mod tests {
    use crypto::rng::{Rng, SeededRng};
    use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

    use super::*;

    fn attempt(from_us: u64, to_us: u64, after: u64, outcome: Outcome) -> Attempt {
        Attempt { by: "edge-1".into(), from_us, to_us, after, outcome }
    }

    fn violations(attempts: &[Attempt], last: u64) -> usize {
        check(attempts, &[], 1, last).violations.len()
    }

    #[test]
    fn linearizable_history_passes() {
        let history = [
            attempt(0, 10, 1, Outcome::Done(2)),
            attempt(0, 12, 1, Outcome::Refused),
            attempt(5, 90, 2, Outcome::Unknown),
            attempt(20, 30, 3, Outcome::Done(4)),
            attempt(25, 40, 4, Outcome::Done(5)),
            attempt(50, 99, 5, Outcome::Unknown),
        ];
        for last in [5, 6] {
            assert_eq!(check(&history, &[], 1, last), Report { checked: 6, violations: vec![] });
        }
    }

    #[test]
    fn each_kind_of_violation_is_detected() {
        let done = attempt(0, 10, 1, Outcome::Done(2));
        // Two attempts win, as with two leaders.
        assert_eq!(violations(&[done.clone(), attempt(5, 15, 1, Outcome::Done(2))], 2), 1);
        // The precondition is ignored.
        assert_eq!(violations(&[done.clone(), attempt(20, 30, 1, Outcome::Done(3))], 2), 1);
        assert_eq!(violations(&[attempt(0, 10, 0, Outcome::Done(1))], 1), 1);
        // An acknowledged revision is lost: it is assigned again, or is missing at the end.
        assert_eq!(violations(&[done.clone(), attempt(20, 30, 1, Outcome::Done(2))], 2), 1);
        assert_eq!(violations(std::slice::from_ref(&done), 1), 1);
        // Revisions contradict real-time order, with an acknowledged attempt and with an unknown one.
        let later = attempt(10, 20, 2, Outcome::Done(3));
        assert_eq!(violations(&[attempt(50, 60, 1, Outcome::Done(2)), later], 3), 1);
        let history = [
            done.clone(),
            attempt(100, 110, 2, Outcome::Unknown),
            attempt(20, 200, 3, Outcome::Done(4)),
            attempt(25, 30, 4, Outcome::Done(5)),
        ];
        assert_eq!(violations(&history, 5), 1);
        // A revision that no attempt created.
        assert_eq!(violations(&[done, attempt(20, 30, 3, Outcome::Done(4))], 4), 1);
    }

    #[test]
    fn inconsistent_reads_and_refusals_are_detected() {
        let read = |from_us, revision| Read { by: "edge-1".into(), from_us, to_us: from_us + 5, revision };
        let made = attempt(10, 20, 1, Outcome::Done(2));
        for (refused, reads, holds) in [
            (None, vec![read(0, 1), read(12, 2), read(30, 2)], true),
            (None, vec![read(0, 2)], false),
            (None, vec![read(30, 1)], false),
            (None, vec![read(12, 2), read(18, 1)], false),
            (Some(attempt(15, 25, 1, Outcome::Refused)), vec![], true),
            (Some(attempt(0, 9, 1, Outcome::Refused)), vec![], false),
        ] {
            let attempts: Vec<Attempt> = refused.into_iter().chain([made.clone()]).collect();
            assert_eq!(check(&attempts, &reads, 1, 2).violations.is_empty(), holds, "{attempts:?} {reads:?}");
        }
    }

    /// The reference register. An operation is a change's precondition, or `None` for a read.
    #[derive(Clone)]
    struct Register(u64);

    impl SequentialSpec for Register {
        type Op = Option<u64>;
        type Ret = Outcome;

        fn invoke(&mut self, after: &Option<u64>) -> Outcome {
            match *after {
                Some(after) if after < self.0 => return Outcome::Refused,
                Some(after) if after > self.0 => return Outcome::Unknown,
                Some(_) => self.0 += 1,
                None => {}
            }
            Outcome::Done(self.0)
        }
    }

    /// Checks linearizability with stateright, which tries every order.
    fn is_linearizable(attempts: &[Attempt], reads: &[Read], last: u64) -> bool {
        let changes = attempts.iter().map(|it| (it.from_us, it.to_us, Some(it.after), it.outcome));
        let reads = reads.iter().map(|it| (it.from_us, it.to_us, None, Outcome::Done(it.revision)));
        let all: Vec<_> =
            changes.chain(reads).chain([(u64::MAX, u64::MAX, None, Outcome::Done(last))]).collect();
        let mut moments: Vec<_> = all
            .iter()
            .enumerate()
            .flat_map(|(thread, it)| [(it.0, false, thread), (it.1, true, thread)])
            .collect();
        moments.sort();
        let mut tester = LinearizabilityTester::new(Register(1));
        for (_, ends, thread) in moments {
            let (.., operation, outcome) = all[thread];
            if !ends {
                tester.on_invoke(thread, operation).unwrap();
            } else if outcome != Outcome::Unknown {
                tester.on_return(thread, outcome).unwrap();
            }
        }
        tester.is_consistent()
    }

    #[test]
    fn checker_agrees_with_exhaustive_search() {
        let mut rng = SeededRng::new(1);
        let mut below = |end: u64| rng.u64() % end;
        let mut results = [0, 0];
        for _ in 0..50_000 {
            let (mut attempts, mut reads, last) = (Vec::new(), Vec::new(), 1 + below(4));
            for _ in 0..2 + below(5) {
                let (from_us, revision) = (below(20), 1 + below(last));
                let to_us = from_us + below(10);
                let outcomes = [Outcome::Done(revision + 1), Outcome::Refused, Outcome::Unknown];
                match outcomes.get(below(4) as usize) {
                    Some(&outcome) => attempts.push(attempt(from_us, to_us, revision, outcome)),
                    None => reads.push(Read { by: "edge-2".into(), from_us, to_us, revision }),
                }
            }
            let ours = check(&attempts, &reads, 1, last).violations.is_empty();
            assert_eq!(ours, is_linearizable(&attempts, &reads, last), "{attempts:?} {reads:?} {last}");
            results[usize::from(ours)] += 1;
        }
        assert!(results.iter().all(|count| *count > 2_000), "{results:?}");
    }
}
