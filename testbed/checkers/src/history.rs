//! Membership reports, sampled from each node during a run with faults. Input for the `raft_progress` and `node_ids` checkers.

/// One response to `pontoon members`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembersReport {
    /// The queried node.
    pub node: String,
    /// Microseconds since 1970.
    pub at_us: u64,
    pub members: Vec<Member>,
}

/// One row of the report. Values that a node did not report in time are `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    pub id: u64,
    pub term: Option<u64>,
    pub committed: Option<u64>,
    pub applied: Option<u64>,
}

/// A period in which a node was down, or restarted from an older state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Absence {
    pub node: String,
    pub from_us: u64,
    pub to_us: u64,
}

/// Splits the reports of node `by` into chronological runs without an absence.
pub fn uninterrupted_runs<'a>(
    reports: &'a [MembersReport],
    by: &str,
    absences: &[Absence],
) -> Vec<Vec<&'a MembersReport>> {
    let mut all: Vec<Vec<&MembersReport>> = vec![Vec::new()];
    let mut before_us = 0;
    for report in reports.iter().filter(|report| report.node == by) {
        let own = absences.iter().filter(|absence| absence.node == by);
        let gone = own.clone().any(|absence| (absence.from_us..absence.to_us).contains(&report.at_us));
        let restarted = own.clone().any(|absence| (before_us..report.at_us).contains(&absence.from_us));
        if restarted {
            all.push(Vec::new());
        }
        if !gone && let Some(run) = all.last_mut() {
            run.push(report);
        }
        before_us = report.at_us;
    }
    all
}

#[cfg(test)]
pub mod made {
    use super::*;

    pub fn members_report(by: &str, at_us: u64, members: &[(&str, u64, u64)]) -> MembersReport {
        let member = |&(name, id, number): &(&str, u64, u64)| Member {
            name: name.into(),
            id,
            term: Some(number),
            committed: Some(number),
            applied: Some(number),
        };
        MembersReport { node: by.into(), at_us, members: members.iter().map(member).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::made::members_report;
    use super::*;

    #[test]
    fn absence_splits_reports_into_runs() {
        let reports = [10, 20, 30, 40, 50].map(|at_us| members_report("a", at_us, &[]));
        let absence = |node: &str, from_us, to_us| Absence { node: node.into(), from_us, to_us };
        let times = |absences: &[Absence]| -> Vec<Vec<u64>> {
            let stretches = uninterrupted_runs(&reports, "a", absences).into_iter();
            stretches.map(|run| run.iter().map(|report| report.at_us).collect()).collect()
        };
        assert_eq!(times(&[absence("b", 15, 35)]), [vec![10, 20, 30, 40, 50]]);
        assert_eq!(times(&[absence("a", 15, 35)]), [vec![10], vec![40, 50]]);
        assert_eq!(times(&[absence("a", 32, 34)]), [vec![10, 20, 30], vec![40, 50]]);
    }
}
