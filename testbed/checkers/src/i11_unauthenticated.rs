//! I11: unauthenticated peers cause no log entries.
//!
//! `world::unauthenticated` sends traffic to an idle cluster, and the log index is compared before and after. An idle
//! cluster still writes occasional entries, so the check is whether entries scale with the packets.

use super::Report;

/// One entry is tolerated per this many packets, to allow for the entries of an idle cluster.
const PACKETS_PER_ENTRY: u64 = 100;

/// The number of unauthenticated packets sent, and the nodes' applied index before and after.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Burst {
    pub packets: u64,
    pub before: u64,
    pub after: u64,
}

pub fn check(bursts: &[Burst]) -> Report {
    let mut report = Report::default();
    for Burst { packets, before, after } in bursts {
        report.checked += packets;
        let entries = after.saturating_sub(*before);
        if entries * PACKETS_PER_ENTRY > *packets {
            report.add(format!(
                "the log grew by {entries} entries, from {before}, during {packets} unauthenticated packets"
            ));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_entries_are_detected() {
        for (packets, after, caught) in
            [(1_000, 50, false), (1_000, 60, false), (1_000, 61, true), (1_000, 1_050, true), (3, 51, true)]
        {
            let report = check(&[Burst { packets, before: 50, after }]);
            assert_eq!(
                (report.checked, !report.violations.is_empty()),
                (packets, caught),
                "{packets} {after}"
            );
        }
    }
}
