//! S21: a node id is given once. It belongs to one name for ever; a node that comes back on a new disk has a higher one; and who
//! has seen an id go never sees it again.

use std::collections::{BTreeMap, BTreeSet};

use super::Report;
use super::history::{Absence, Page, stretches};

/// Judges every list of members that a node gave.
pub fn check(pages: &[Page], absences: &[Absence]) -> Report {
    let mut report = Report::default();
    let mut names: BTreeMap<u64, &str> = BTreeMap::new();
    for member in pages.iter().flat_map(|page| &page.members) {
        report.judged += 1;
        let name = names.entry(member.id).or_insert(&member.name);
        if *name != member.name {
            report.violations.push(format!("node {} is {name} and {}", member.id, member.name));
        }
    }
    let nodes: BTreeSet<&str> = pages.iter().map(|page| page.by.as_str()).collect();
    for by in nodes {
        for stretch in stretches(pages, by, absences) {
            let (mut here, mut gone) = (BTreeSet::new(), BTreeSet::new());
            for page in stretch {
                let now: BTreeSet<u64> = page.members.iter().map(|member| member.id).collect();
                gone.extend(here.difference(&now));
                let back = gone.intersection(&now).copied();
                report.violations.extend(back.map(|id| format!("{by}: node {id} was gone and is back")));
                here = now;
            }
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::history::made::page;
    use super::*;

    #[test]
    fn planted_returns_are_caught() {
        let (a, b, new_b) = (("a", 1, 1), ("b", 2, 1), ("b", 9, 1));
        for (pages, violations) in [
            (vec![page("a", 1, &[a, b]), page("a", 2, &[a]), page("a", 3, &[a, new_b])], 0),
            (vec![page("a", 1, &[a, b]), page("a", 2, &[a]), page("a", 3, &[a, b])], 1),
            (vec![page("a", 1, &[a, b]), page("c", 2, &[a, ("d", 2, 1)])], 1),
            // Another node may be behind.
            (vec![page("a", 1, &[a, b]), page("a", 2, &[a]), page("c", 3, &[a, b])], 0),
        ] {
            assert_eq!(check(&pages, &[]).violations.len(), violations, "{pages:?}");
        }
    }
}
