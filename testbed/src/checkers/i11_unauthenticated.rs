//! I11: who has not proved who he is writes nothing to the log.
//!
//! Strangers come while nothing else happens (`world::strangers`), and the log is looked at before and after. A cluster at rest
//! has entries of its own now and then, so what is judged is whether entries come with the packets.

use super::Report;

/// Packets of strangers for which one entry is allowed: none of theirs, but what a cluster at rest may write meanwhile.
const PACKETS_PER_ENTRY: u64 = 100;

/// What strangers sent, and the applied index of all nodes before and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Visit {
    pub packets: u64,
    pub before: u64,
    pub after: u64,
}

pub fn check(visits: &[Visit]) -> Report {
    let mut report = Report::default();
    for Visit { packets, before, after } in visits {
        report.judged += packets;
        let entries = after.saturating_sub(*before);
        if entries * PACKETS_PER_ENTRY > *packets {
            report.violations.push(format!(
                "the log grew by {entries} entries, from {before}, with {packets} packets of strangers"
            ));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planted_entries_are_caught() {
        for (packets, after, caught) in
            [(1_000, 50, false), (1_000, 60, false), (1_000, 61, true), (1_000, 1_050, true), (3, 51, true)]
        {
            let report = check(&[Visit { packets, before: 50, after }]);
            assert_eq!(
                (report.judged, !report.violations.is_empty()),
                (packets, caught),
                "{packets} {after}"
            );
        }
    }
}
