//! I4: an SA that was confirmed to a peer persists until it is deleted, rekeyed or expired.
//!
//! The expected SAs are those that the client had before. Every later view must show the same IKE SAs with the same
//! Child SAs, and no others: an extra one means that a new handshake or a rekey was needed.

use super::Report;
use super::view::{Sa, View};

/// Checks that every view contains exactly the `expected` SAs.
pub fn check(expected: &[Sa], views: &[View]) -> Report {
    let mut report = Report::default();
    for view in views {
        for sa in expected {
            report.checked += 1;
            match view.sas.iter().find(|seen| seen.ike == sa.ike) {
                None => report.add(format!("{}: {} is gone", view.source, name(sa))),
                Some(seen) if seen.children != sa.children => report.add(format!(
                    "{}: the children of {} are {:08x?}, expected {:08x?}",
                    view.source,
                    name(sa),
                    seen.children,
                    sa.children
                )),
                Some(_) => {}
            }
        }
        let unexpected = view.sas.iter().filter(|seen| expected.iter().all(|sa| sa.ike != seen.ike));
        report.violations.extend(unexpected.map(|sa| format!("{}: {} is new", view.source, name(sa))));
    }
    report
}

fn name(sa: &Sa) -> String {
    format!("the IKE SA {:016x}-{:016x} of {}", sa.ike.0, sa.ike.1, sa.peer)
}

#[cfg(test)]
mod tests {
    use super::super::view::made::sa;
    use super::*;

    #[test]
    fn missing_and_unexpected_sas_are_detected() {
        let alice = sa(7, 256, "alice", [10, 99, 0, 1]);
        let bob = sa(9, 257, "bob", [10, 99, 0, 2]);
        let rekeyed = sa(7, 300, "alice", [10, 99, 0, 1]);
        let expected = [alice.clone(), bob.clone()];
        for (sas, wrong) in [
            (vec![bob.clone(), alice.clone()], None),
            (vec![alice.clone()], Some("is gone")),
            (vec![rekeyed, bob.clone()], Some("children")),
            (vec![alice, bob, sa(11, 258, "alice", [10, 99, 0, 1])], Some("is new")),
        ] {
            let report = check(&expected, &[View::new("edge-1", sas)]);
            assert_eq!(report.checked, 2);
            report.assert_first(wrong);
        }
    }
}
