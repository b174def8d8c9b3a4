//! Message IDs (RFC 7296, 2.2 and 2.3), including across takeovers. The gateway's requests are consecutive,
//! none is repeated after the next was sent, and each of its responses matches a received request. I3 checks that
//! retransmissions are identical.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use super::Report;
use super::pcap::{IKE_SA_INIT, IkeHeader, Packet, Payload};

/// The message IDs seen on one IKE SA.
#[derive(Debug, Default)]
struct Exchanges<'a> {
    /// The gateway's latest request, and its first transmission.
    last_request: Option<(u32, &'a Packet)>,
    /// The peer's requests.
    peer_requests: BTreeSet<u32>,
}

/// Checks the messages sent from `us`. Exchanges in progress when the capture started are accepted.
pub fn check(packets: &[Packet], us: IpAddr) -> Report {
    let mut sas: HashMap<(u64, u64), Exchanges<'_>> = HashMap::new();
    let mut report = Report::default();
    for packet in packets {
        let Payload::Ike(message) = &packet.payload else { continue };
        let Some(header) = IkeHeader::read(message).filter(|header| header.exchange != IKE_SA_INIT) else {
            continue;
        };
        let IkeHeader { spi_i, spi_r, message_id: id, is_response, .. } = header;
        let sa = sas.entry((spi_i, spi_r)).or_default();
        if packet.source != us {
            if !is_response {
                sa.peer_requests.insert(id);
            }
            continue;
        }
        report.checked += 1;
        let wrong = if is_response {
            let before = sa.peer_requests.first().is_none_or(|first| id < *first);
            (!before && !sa.peer_requests.contains(&id)).then(|| "is a response without a request".to_owned())
        } else {
            let (last_request, first) = *sa.last_request.get_or_insert((id, packet));
            if id > last_request {
                sa.last_request = Some((id, packet));
            }
            // A former owner's request may have waited in the switch while its successor sent the next one.
            let was_overtaken =
                id < last_request && packet.via != first.via && packet.earliest_us() < first.at_us;
            (id != last_request && id != last_request + 1 && !was_overtaken)
                .then(|| format!("is a request that follows {last_request}"))
        };
        if let Some(wrong) = wrong {
            report.add(format!("message {id} of {spi_i:016x} {wrong}"));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made;
    use super::*;

    const REPLY: u8 = 0x20;

    fn ours(flags: u8, id: u32) -> Packet {
        made::ike(1, 37, flags, id, 1, b"x")
    }

    fn at(ms: u64, queued_ms: u16, id: u32) -> Packet {
        Packet { at_us: ms * 1_000, queued_ms, via: id, ..ours(0, id) }
    }

    fn theirs(id: u32) -> Packet {
        let packet = ours(0, id);
        Packet { source: packet.destination, destination: packet.source, ..packet }
    }

    #[test]
    fn id_gaps_and_stray_responses_are_detected() {
        for (packets, wrong) in [
            (vec![ours(0, 3), ours(0, 4), ours(0, 4), ours(0, 5)], None),
            (vec![ours(REPLY, 7), theirs(8), ours(REPLY, 8), theirs(8), ours(REPLY, 8)], None),
            // A new owner repeats an old request of its predecessor.
            (vec![ours(0, 3), ours(0, 4), ours(0, 3)], Some("follows 4")),
            (vec![at(1, 0, 3), at(5, 0, 4), at(9, 4, 3)], Some("follows 4")),
            (vec![at(1, 0, 3), at(5, 0, 4), at(9, 5, 3)], None),
            (vec![at(5, 0, 4), Packet { via: 4, ..at(9, 5, 3) }], Some("follows 4")),
            (vec![ours(0, 3), ours(0, 5)], Some("follows 3")),
            (vec![theirs(8), ours(REPLY, 8), ours(REPLY, 9)], Some("without a request")),
        ] {
            let report = check(&packets, made::US);
            report.assert_first(wrong);
        }
    }
}
