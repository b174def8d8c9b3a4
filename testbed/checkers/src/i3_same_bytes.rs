//! I3: every retransmission of a message is identical, and a reply is sent only after its commit.
//!
//! IKE_SA_INIT and IKE_INTERMEDIATE replies, and IKE_AUTH rejections, are exempt by design: they may be regenerated.
//! So is the unprotected notification for a late copy of an old request, whose reply is no longer stored (RFC 7296, 2.21.4).
//! A request is old once the peer has sent a later one, which acknowledges its reply (RFC 7296, 2.1).

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::pcap::{IKE_AUTH, IKE_INTERMEDIATE, IKE_SA_INIT, IkeHeader, Packet, Payload};
use super::{Report, fingerprint};

/// The time at which the state behind a reply was committed, according to the gateway's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    pub spi_i: u64,
    pub spi_r: u64,
    pub message_id: u32,
    /// Microseconds since 1970.
    pub at_us: u64,
}

/// Checks the messages sent from `us`. IKE_AUTH is checked only for the SAs in `established` (by initiator SPI), since
/// rejections may differ. Commit order is checked only for the listed `commits`.
pub fn check(
    packets: &[Packet],
    us: IpAddr,
    established: &[u64],
    commits: &[Commit],
    slack_us: u64,
) -> Report {
    let established: HashSet<u64> = established.iter().copied().collect();
    let commits: HashMap<_, _> = commits
        .iter()
        .map(|commit| ((commit.spi_i, commit.spi_r, commit.message_id), commit.at_us))
        .collect();
    let mut seen = HashMap::new();
    let mut last_requests: HashMap<(u64, u64), u32> = HashMap::new();
    let mut report = Report::default();
    for packet in packets {
        let Payload::Ike(message) = &packet.payload else { continue };
        let Some(header) = IkeHeader::read(message) else { continue };
        let last_request = last_requests.entry((header.spi_i, header.spi_r)).or_default();
        let is_protected = header.iv.is_some();
        let is_ours = packet.source == us;
        // The peer's request, or our reply to it.
        if header.is_response == is_ours && is_protected {
            *last_request = header.message_id.max(*last_request);
        }
        let refuses_old_request = header.is_response && !is_protected && header.message_id < *last_request;
        let exempt = !is_ours
            || refuses_old_request
            || [IKE_SA_INIT, IKE_INTERMEDIATE].contains(&header.exchange)
            || header.exchange == IKE_AUTH && !established.contains(&header.spi_i);
        if exempt {
            continue;
        }
        report.checked += 1;
        let key = (header.spi_i, header.spi_r, header.is_response, header.message_id, header.fragment);
        let print = fingerprint(message);
        if *seen.entry(key).or_insert(print) != print {
            report.add(format!("message {} of {:016x} changed", header.message_id, header.spi_i));
        }
        let commit = commits.get(&(header.spi_i, header.spi_r, header.message_id));
        if let Some(&at_us) = commit.filter(|&&at_us| header.is_response && at_us > packet.at_us + slack_us) {
            report.add(format!(
                "reply {} of {:016x} was sent {} us before its commit",
                header.message_id,
                header.spi_i,
                at_us - packet.at_us
            ));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made;
    use super::*;

    const REPLY: u8 = 0x20;

    #[test]
    fn identical_retransmissions_pass() {
        let packets = [
            made::ike(1, 35, REPLY, 1, 1, b"reply"),
            made::ike(2, 35, REPLY, 1, 1, b"reply"),
            made::ike(3, 37, REPLY, 2, 2, b"next"),
            made::ike(4, 37, 0, 2, 3, b"a request with the same number"),
        ];
        assert_eq!(check(&packets, made::US, &[7], &[], 0), Report { checked: 4, violations: Vec::new() });
    }

    #[test]
    fn injected_changes_are_detected() {
        let changed = [made::ike(1, 37, REPLY, 2, 1, b"reply"), made::ike(2, 37, REPLY, 2, 2, b"other")];
        assert_eq!(check(&changed, made::US, &[7], &[], 0).violations.len(), 1);
        let refused = [made::ike(1, 35, REPLY, 1, 1, b"no"), made::ike(2, 35, REPLY, 1, 2, b"no again")];
        assert_eq!(check(&refused, made::US, &[], &[], 0).checked, 0);
        assert_eq!(check(&refused, made::US, &[7], &[], 0).violations.len(), 1);
    }

    #[test]
    fn unprotected_notification_passes_only_for_an_old_request() {
        for (id, is_protected, violations) in [(2, false, 0), (3, false, 1), (2, true, 1)] {
            let mut late = made::ike(3, 37, REPLY, id, 3, b"late");
            if let (Payload::Ike(message), false) = (&mut late.payload, is_protected) {
                // The first payload becomes a Notify.
                message[16] = 41;
            }
            let first = made::ike(1, 37, REPLY, 2, 1, b"a");
            let packets = [first.clone(), made::ike(2, 37, REPLY, 3, 2, b"b"), late.clone()];
            assert_eq!(check(&packets, made::US, &[7], &[], 0).violations.len(), violations, "{id}");
            if id == 2 {
                for (source, violations) in [(made::PEER, violations), (made::US, 1)] {
                    let packets =
                        [first.clone(), Packet { source, ..made::ike(2, 37, 0, 3, 2, b"b") }, late.clone()];
                    assert_eq!(
                        check(&packets, made::US, &[7], &[], 0).violations.len(),
                        violations,
                        "{source}"
                    );
                }
            }
        }
    }

    #[test]
    fn injected_early_reply_is_detected() {
        let reply = [made::ike(100, 37, REPLY, 2, 1, b"reply")];
        for (at_us, violations) in [(90, 0), (104, 0), (120, 1)] {
            let commit = Commit { spi_i: 7, spi_r: 9, message_id: 2, at_us };
            assert_eq!(check(&reply, made::US, &[7], &[commit], 5).violations.len(), violations, "{at_us}");
        }
    }
}
