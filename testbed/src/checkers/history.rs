//! What nodes say of the members and of themselves, again and again while things break: for the checkers of S20 and S21.

/// One answer to `pontoon members`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Who was asked.
    pub by: String,
    /// Microseconds since 1970.
    pub at_us: u64,
    pub members: Vec<Member>,
}

/// A line of it. What a node did not tell in time is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    pub id: u64,
    pub term: Option<u64>,
    pub committed: Option<u64>,
    pub applied: Option<u64>,
}

/// From when to when a node was gone, or began anew with an older state than it had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Absence {
    pub node: String,
    pub from_us: u64,
    pub to_us: u64,
}

/// The pages of one node in the order of time, as stretches within which it was always there.
pub fn stretches<'a>(pages: &'a [Page], by: &str, absences: &[Absence]) -> Vec<Vec<&'a Page>> {
    let mut all: Vec<Vec<&Page>> = vec![Vec::new()];
    let mut before_us = 0;
    for page in pages.iter().filter(|page| page.by == by) {
        let own = absences.iter().filter(|absence| absence.node == by);
        let gone = own.clone().any(|absence| (absence.from_us..absence.to_us).contains(&page.at_us));
        let anew = own.clone().any(|absence| (before_us..page.at_us).contains(&absence.from_us));
        if anew {
            all.push(Vec::new());
        }
        if !gone && let Some(stretch) = all.last_mut() {
            stretch.push(page);
        }
        before_us = page.at_us;
    }
    all
}

#[cfg(test)]
pub(crate) mod made {
    use super::*;

    pub fn page(by: &str, at_us: u64, members: &[(&str, u64, u64)]) -> Page {
        let member = |&(name, id, number): &(&str, u64, u64)| Member {
            name: name.into(),
            id,
            term: Some(number),
            committed: Some(number),
            applied: Some(number),
        };
        Page { by: by.into(), at_us, members: members.iter().map(member).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::made::page;
    use super::*;

    #[test]
    fn an_absence_divides_what_a_node_says() {
        let pages = [10, 20, 30, 40, 50].map(|at_us| page("a", at_us, &[]));
        let absence = |node: &str, from_us, to_us| Absence { node: node.into(), from_us, to_us };
        let times = |absences: &[Absence]| -> Vec<Vec<u64>> {
            let stretches = stretches(&pages, "a", absences).into_iter();
            stretches.map(|stretch| stretch.iter().map(|page| page.at_us).collect()).collect()
        };
        assert_eq!(times(&[absence("b", 15, 35)]), [vec![10, 20, 30, 40, 50]]);
        assert_eq!(times(&[absence("a", 15, 35)]), [vec![10], vec![40, 50]]);
        assert_eq!(times(&[absence("a", 32, 34)]), [vec![10, 20, 30], vec![40, 50]]);
    }
}
