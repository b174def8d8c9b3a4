//! The format of a probe.
//!
//! ```text
//!   incarnation (8) | sequence (8) | applied (8) | voters at: term, leader, index (8 each) | flags (1) [ | lease (2) [ | report ] ]
//! ```
//!
//! The length of the lease is sent from cluster version 5 on, and a report only to a node whose probes ask for one. Older
//! releases reject such probes. Before a report, a lease of zero stands for none.

use ipsec::types::Incarnation;
use prost::Message;
use raft::state::VotersAt;

use crate::failover::fencing::ProbeClaim;
use crate::failover::lease_length::CEILING_MS;
use crate::proto::NodeReport;

/// The length without the lease.
const FIXED_LEN: usize = 49;

const FENCED: u8 = 1;
const ISOLATED: u8 = 2;
const RESTARTS: u8 = 4;
const SLOW: u8 = 8;
const FLAPPING: u8 = 16;
const TAKES_REPORTS: u8 = 32;
const HAS_REPORT: u8 = 64;
const HAS_LARGE: u8 = 128;

#[derive(Clone, Debug, PartialEq)]
pub struct Probe {
    pub claim: ProbeClaim,
    pub sequence: u64,
    pub fenced: bool,
    pub isolated: bool,
    /// The sender restarts after a discontinuity. Older releases do not, and would never be acknowledged again.
    pub restarts: bool,
    /// A thread of the sender hangs, or soon counts as hung. Older releases neither set nor read this flag.
    pub slow: bool,
    /// The sender waits before it gets segments again.
    pub flapping: bool,
    /// The sender understands reports and large probes.
    pub takes_reports: bool,
    /// A large probe follows.
    pub has_large: bool,
    pub report: Option<NodeReport>,
}

impl Probe {
    pub fn encode(&self) -> Vec<u8> {
        let ProbeClaim { incarnation, applied, voters_at, lease_ms } = self.claim;
        let mut octets = Vec::with_capacity(FIXED_LEN + size_of::<u16>());
        let VotersAt { term, node, index } = voters_at;
        for number in [incarnation.0, self.sequence, applied, term, node, index] {
            octets.extend_from_slice(&number.to_be_bytes());
        }
        octets.push(
            (u8::from(self.fenced) * FENCED)
                | (u8::from(self.isolated) * ISOLATED)
                | (u8::from(self.restarts) * RESTARTS)
                | (u8::from(self.slow) * SLOW)
                | (u8::from(self.flapping) * FLAPPING)
                | (u8::from(self.takes_reports) * TAKES_REPORTS)
                | (u8::from(self.has_large) * HAS_LARGE)
                | (u8::from(self.report.is_some()) * HAS_REPORT),
        );
        if lease_ms.is_some() || self.report.is_some() {
            let lease_ms = u16::try_from(lease_ms.unwrap_or(0)).expect("a lease is at most the ceiling");
            octets.extend_from_slice(&lease_ms.to_be_bytes());
        }
        octets.extend(self.report.iter().flat_map(Message::encode_to_vec));
        octets
    }

    /// Returns `None` if the probe is malformed, or asks for a lease beyond the ceiling.
    pub fn decode(octets: &[u8]) -> Option<Probe> {
        let (fixed, rest) = octets.split_first_chunk::<FIXED_LEN>()?;
        let flags = fixed[FIXED_LEN - 1];
        let lease_of = |high: u8, low: u8| Some(u64::from(u16::from_be_bytes([high, low])));
        let (lease_ms, report) = match (rest, flags & HAS_REPORT != 0) {
            ([], false) => (None, None),
            ([high, low], false) => (lease_of(*high, *low), None),
            ([high, low, report @ ..], true) => {
                (lease_of(*high, *low).filter(|ms| *ms > 0), Some(NodeReport::decode(report).ok()?))
            }
            _ => return None,
        };
        if lease_ms > Some(CEILING_MS) {
            return None;
        }
        let (numbers, _) = fixed.as_chunks::<8>();
        let [incarnation, sequence, applied, term, node, index] =
            <&[[u8; 8]; 6]>::try_from(numbers).ok()?.map(u64::from_be_bytes);
        let voters_at = VotersAt { term, node, index };
        let claim = ProbeClaim { incarnation: Incarnation(incarnation), applied, voters_at, lease_ms };
        Some(Probe {
            claim,
            sequence,
            fenced: flags & FENCED != 0,
            isolated: flags & ISOLATED != 0,
            restarts: flags & RESTARTS != 0,
            slow: flags & SLOW != 0,
            flapping: flags & FLAPPING != 0,
            takes_reports: flags & TAKES_REPORTS != 0,
            has_large: flags & HAS_LARGE != 0,
            report,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::fencing::ProbeStatus::{Acknowledged, Behind, Fenced, NotRunning, Starting};
    use crate::golden;

    #[test]
    fn golden_probe() {
        let voters_at = VotersAt { term: 5, node: 6, index: 12 };
        let claim = ProbeClaim { incarnation: Incarnation(0xa1), applied: 300, voters_at, lease_ms: None };
        let probe = Probe {
            claim,
            sequence: 7,
            fenced: false,
            isolated: true,
            restarts: false,
            slow: false,
            flapping: false,
            takes_reports: false,
            has_large: false,
            report: None,
        };
        assert_eq!(Probe::decode(&golden::same("mesh/probe.v1.bin", &probe.encode())), Some(probe.clone()));

        let asking = |ms| Probe {
            claim: ProbeClaim { lease_ms: Some(ms), ..claim },
            slow: true,
            flapping: true,
            ..probe.clone()
        };
        let longest = asking(CEILING_MS);
        assert_eq!(Probe::decode(&golden::same("mesh/probe.v5.bin", &longest.encode())), Some(longest));
        assert_eq!(Probe::decode(&asking(CEILING_MS + 1).encode()), None);

        let peers = [(2, 0x100), (9, 1)].into();
        let report = NodeReport {
            term: 5,
            leader: 6,
            last_log: 302,
            applied: 301,
            may_lead: true,
            symptoms: 1,
            peers,
            congested: vec![9],
            serves_nothing: false,
            needs_no_relay: false,
        };
        let reporting = Probe { takes_reports: true, has_large: true, report: Some(report), ..probe.clone() };
        assert_eq!(Probe::decode(&golden::same("mesh/probe.v6.bin", &reporting.encode())), Some(reporting));

        let statuses = [Acknowledged, Starting, NotRunning, Behind, Fenced];
        assert_eq!(statuses.map(|status| status as u8), [0, 1, 2, 3, 4], "status codes on the wire");
    }
}
