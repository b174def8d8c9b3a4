//! A node id is assigned only once. It belongs to one name forever, a node that returns with a new disk gets a
//! higher id, and a removed id never reappears in a node's view.

use std::collections::{BTreeMap, BTreeSet};

use super::Report;
use super::history::{Absence, MembersReport, uninterrupted_runs};

/// Checks every member list that a node reported.
pub fn check(history: &[MembersReport], absences: &[Absence]) -> Report {
    let mut report = Report::default();
    let mut names: BTreeMap<u64, &str> = BTreeMap::new();
    for member in history.iter().flat_map(|entry| &entry.members) {
        report.checked += 1;
        let name = names.entry(member.id).or_insert(&member.name);
        if *name != member.name {
            report.add(format!("node {} is {name} and {}", member.id, member.name));
        }
    }
    let nodes: BTreeSet<&str> = history.iter().map(|entry| entry.node.as_str()).collect();
    for by in nodes {
        for run in uninterrupted_runs(history, by, absences) {
            let (mut here, mut gone) = (BTreeSet::new(), BTreeSet::new());
            for entry in run {
                let now: BTreeSet<u64> = entry.members.iter().map(|member| member.id).collect();
                gone.extend(here.difference(&now));
                let back = gone.intersection(&now).copied();
                report
                    .violations
                    .extend(back.map(|id| format!("{by}: node {id} reappeared after its removal")));
                here = now;
            }
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::history::made::members_report;
    use super::*;

    #[test]
    fn reused_ids_are_detected() {
        let (a, b, new_b) = (("a", 1, 1), ("b", 2, 1), ("b", 9, 1));
        let after_removal = |last| vec![members_report("a", 1, &[a, b]), members_report("a", 2, &[a]), last];
        for (history, violations) in [
            (after_removal(members_report("a", 3, &[a, new_b])), 0),
            (after_removal(members_report("a", 3, &[a, b])), 1),
            (vec![members_report("a", 1, &[a, b]), members_report("c", 2, &[a, ("d", 2, 1)])], 1),
            // Another node may be behind.
            (after_removal(members_report("c", 3, &[a, b])), 0),
        ] {
            assert_eq!(check(&history, &[]).violations.len(), violations, "{history:?}");
        }
    }
}
