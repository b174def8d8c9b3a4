//! I2: a sequence number is sent only if it lies in a block that was committed before the send.
//!
//! The blocks come from the gateway's log and the packets from a capture; both use this host's clock. Each owner logs
//! the blocks that it was granted, and a stalled one may log its successor's blocks late, so the earliest record
//! counts.

use std::collections::HashMap;
use std::net::IpAddr;

use super::Report;
use super::pcap::{Packet, Payload, esp_header};

/// A range of outbound sequence numbers for one SPI, usable from a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The peer's SPI, which the gateway's packets carry.
    pub spi: u32,
    /// The epoch of the owner that received the grant.
    pub epoch: u32,
    pub first: u64,
    pub last: u64,
    /// The commit time, in microseconds since 1970.
    pub at_us: u64,
}

/// Checks the ESP packets sent from `us`. `slack_us` allows for rounding in the log's timestamps.
pub fn check(packets: &[Packet], us: IpAddr, grants: &[Grant], slack_us: u64) -> Report {
    let mut of_spi: HashMap<u32, Vec<Grant>> = HashMap::new();
    for grant in grants {
        of_spi.entry(grant.spi).or_default().push(*grant);
    }
    let mut report = Report::default();
    for packet in packets.iter().filter(|packet| packet.source == us) {
        let Payload::Esp(esp) = &packet.payload else { continue };
        let Some((spi, seq)) = esp_header(esp) else { continue };
        report.checked += 1;
        let holds = |grant: &&Grant| (grant.first..=grant.last).contains(&u64::from(seq));
        let grant =
            of_spi.get(&spi).and_then(|grants| grants.iter().filter(holds).min_by_key(|grant| grant.at_us));
        match grant {
            None => report.add(format!("SPI {spi:08x} number {seq} lies in no block")),
            Some(grant) if grant.at_us > packet.at_us + slack_us => report.add(format!(
                "SPI {spi:08x} number {seq} was sent {} us before its block was committed",
                grant.at_us - packet.at_us
            )),
            Some(_) => {}
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made;
    use super::*;

    #[test]
    fn injected_numbers_are_detected() {
        let grants = [
            Grant { spi: 256, epoch: 1, first: 1, last: 10, at_us: 100 },
            Grant { spi: 256, epoch: 2, first: 11, last: 20, at_us: 250 },
            Grant { spi: 256, epoch: 2, first: 11, last: 20, at_us: 200 },
        ];
        // (SPI, sequence number, time, expected violation)
        for (spi, seq, at_us, wrong) in [
            (256, 1, 100, None),
            (256, 10, 150, None),
            (256, 11, 201, None),
            (256, 11, 195, None),
            (256, 11, 180, Some("before its block")),
            (256, 21, 300, Some("in no block")),
            (256, 0, 300, Some("in no block")),
            (257, 1, 300, Some("in no block")),
        ] {
            let report = check(&[made::esp(at_us, spi, seq, 1, b"x")], made::US, &grants, 5);
            assert_eq!(report.checked, 1);
            report.assert_first(wrong);
        }
    }
}
