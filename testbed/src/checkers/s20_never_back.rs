//! S20: the term of a node never falls, not even over a restart: that would be a forgotten vote. What it knows to be committed,
//! and what it has applied, falls only where it begins anew.

use std::collections::{BTreeMap, BTreeSet};

use super::Report;
use super::history::{Absence, Member, Page, stretches};

/// Judges what each node has said of itself. A node that lost its disk is another one, by its id.
pub fn check(pages: &[Page], absences: &[Absence]) -> Report {
    let mut report = Report::default();
    let mut terms: BTreeMap<u64, u64> = BTreeMap::new();
    for Member { name, id, term, .. } in pages.iter().filter_map(own) {
        let Some(term) = *term else { continue };
        report.judged += 1;
        let highest = terms.entry(*id).or_default();
        if term < *highest {
            report.violations.push(format!("{name} (node {id}) fell from term {highest} to {term}"));
        }
        *highest = term.max(*highest);
    }
    let nodes: BTreeSet<&str> = pages.iter().map(|page| page.by.as_str()).collect();
    for by in nodes {
        for stretch in stretches(pages, by, absences) {
            let all: Vec<&Member> = stretch.into_iter().filter_map(own).collect();
            for (what, number) in [
                ("committed", (|member| member.committed) as fn(&Member) -> Option<u64>),
                ("applied", |member| member.applied),
            ] {
                let told: Vec<u64> = all.iter().filter_map(|member| number(member)).collect();
                let falls = told.windows(2).filter(|pair| pair[1] < pair[0]);
                report
                    .violations
                    .extend(falls.map(|pair| format!("{by}: {what} fell from {} to {}", pair[0], pair[1])));
            }
        }
    }
    report
}

fn own(page: &Page) -> Option<&Member> {
    page.members.iter().find(|member| member.name == page.by)
}

#[cfg(test)]
mod tests {
    use super::super::history::made::page;
    use super::*;

    #[test]
    fn planted_falls_are_caught() {
        let absent = [Absence { node: "a".into(), from_us: 15, to_us: 18 }];
        let told =
            |first, id, second| [page("a", 10, &[("a", 1, first)]), page("a", 20, &[("a", id, second)])];
        for (pages, absences, violations) in [
            (told(5, 1, 5), &[][..], 0),
            // Term, committed and applied.
            (told(5, 1, 4), &[], 3),
            // Over a restart a vote is kept, the rest is learned again.
            (told(5, 1, 4), &absent, 1),
            (told(5, 7, 4), &absent, 0),
        ] {
            let report = check(&pages, absences);
            assert_eq!((report.judged, report.violations.len()), (2, violations), "{report:?}");
        }
    }
}
