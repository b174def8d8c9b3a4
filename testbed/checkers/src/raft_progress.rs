//! A node's term never decreases, even across a restart, since that would mean a forgotten vote. Its commit and
//! applied indexes decrease only when it restarts.

use std::collections::{BTreeMap, BTreeSet};

use super::Report;
use super::history::{Absence, Member, MembersReport, uninterrupted_runs};

/// Checks each node's reports about itself. A node that lost its disk has a new id and counts as another node.
pub fn check(history: &[MembersReport], absences: &[Absence]) -> Report {
    let mut report = Report::default();
    let mut terms: BTreeMap<u64, u64> = BTreeMap::new();
    for Member { name, id, term, .. } in history.iter().filter_map(own) {
        let Some(term) = *term else { continue };
        report.checked += 1;
        let highest = terms.entry(*id).or_default();
        if term < *highest {
            report.add(format!("{name} (node {id}) fell from term {highest} to {term}"));
        }
        *highest = term.max(*highest);
    }
    let nodes: BTreeSet<&str> = history.iter().map(|entry| entry.node.as_str()).collect();
    for by in nodes {
        for run in uninterrupted_runs(history, by, absences) {
            let all: Vec<&Member> = run.into_iter().filter_map(own).collect();
            for (what, number) in [
                ("committed", (|member| member.committed) as fn(&Member) -> Option<u64>),
                ("applied", |member| member.applied),
            ] {
                let values: Vec<u64> = all.iter().filter_map(|member| number(member)).collect();
                let falls = values.windows(2).filter(|pair| pair[1] < pair[0]);
                report
                    .violations
                    .extend(falls.map(|pair| format!("{by}: {what} fell from {} to {}", pair[0], pair[1])));
            }
        }
    }
    report
}

fn own(entry: &MembersReport) -> Option<&Member> {
    entry.members.iter().find(|member| member.name == entry.node)
}

#[cfg(test)]
mod tests {
    use super::super::history::made::members_report;
    use super::*;

    #[test]
    fn decreases_are_detected() {
        let absent = [Absence { node: "a".into(), from_us: 15, to_us: 18 }];
        let values = |first, id, second| {
            [members_report("a", 10, &[("a", 1, first)]), members_report("a", 20, &[("a", id, second)])]
        };
        for (history, absences, violations) in [
            (values(5, 1, 5), &[][..], 0),
            // Term, committed and applied.
            (values(5, 1, 4), &[], 3),
            // A restart keeps the term; the indexes are learned again.
            (values(5, 1, 4), &absent, 1),
            (values(5, 7, 4), &absent, 0),
        ] {
            let report = check(&history, absences);
            assert_eq!((report.checked, report.violations.len()), (2, violations), "{report:?}");
        }
    }
}
