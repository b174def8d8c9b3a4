//! A rekey leaves exactly one Child SA, even after a rekey collision (RFC 7296, 2.8.1). Once the client has seen a
//! replaced SA deleted, nothing is sent on it after a grace period, which allows for an isolated owner that learns of
//! it late.

use std::collections::HashMap;
use std::net::IpAddr;

use super::Report;
use super::pcap::{Packet, Payload, esp_header};

/// A completed Child SA rekey, as the client reports it. The SPIs are those in the gateway's packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rekey {
    pub client: String,
    /// The replaced Child SA, and the redundant one of a rekey collision.
    pub gone: Vec<u32>,
    /// The remaining Child SAs.
    pub left: Vec<u32>,
    /// When the client had observed this state, in microseconds since 1970.
    pub at_us: u64,
}

/// Checks the rekeys, and the ESP packets sent from `us` on replaced SAs. `late_max` is the number of late packets per
/// SPI that a stalled process unavoidably sends.
pub fn check(packets: &[Packet], us: IpAddr, rekeys: &[Rekey], grace_us: u64, late_max: u64) -> Report {
    let mut report = Report { checked: rekeys.len() as u64, ..Report::default() };
    let mut gone: HashMap<u32, u64> = HashMap::new();
    for Rekey { client, gone: replaced, left, at_us } in rekeys {
        if left.len() != 1 {
            report.add(format!("{client}: {} children are left: {left:08x?}", left.len()));
        }
        for spi in replaced {
            if left.contains(spi) {
                report.add(format!("{client}: {spi:08x} was replaced but still exists"));
            }
            // The first report counts: charon lists deleted SAs for a few more seconds.
            gone.entry(*spi).or_insert(*at_us);
        }
    }
    let mut late: HashMap<u32, (u64, u64)> = HashMap::new();
    for packet in packets.iter().filter(|packet| packet.source == us) {
        let Payload::Esp(esp) = &packet.payload else { continue };
        let Some((spi, at_us)) = esp_header(esp).and_then(|(spi, _)| Some((spi, *gone.get(&spi)?))) else {
            continue;
        };
        report.checked += 1;
        if packet.earliest_us() > at_us + grace_us {
            let (packets, longest_us) = late.entry(spi).or_default();
            *packets += 1;
            *longest_us = (packet.at_us - at_us).max(*longest_us);
        }
    }
    for (spi, (packets, longest_us)) in late.into_iter().filter(|(_, (packets, _))| *packets > late_max) {
        report.add(format!(
            "SPI {spi:08x}: {packets} packets after it was replaced, by up to {} ms",
            longest_us / 1_000
        ));
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made;
    use super::*;

    fn rekey(gone: &[u32], left: &[u32]) -> Rekey {
        Rekey { client: "alice".into(), gone: gone.to_vec(), left: left.to_vec(), at_us: 100 }
    }

    #[test]
    fn leftover_sas_and_late_packets_are_detected() {
        for (rekey, late, wrong) in [
            (rekey(&[256], &[257]), vec![made::esp(110, 256, 9, 9, b"x")], None),
            (rekey(&[256], &[257]), vec![made::esp(111, 257, 9, 9, b"x")], None),
            (rekey(&[256], &[257]), vec![made::esp(111, 256, 9, 9, b"x")], Some("1 packets after")),
            // A rekey collision.
            (rekey(&[256, 258], &[257]), vec![made::esp(111, 258, 1, 1, b"x")], Some("00000102")),
            (rekey(&[256], &[257, 258]), vec![], Some("2 children are left")),
            (rekey(&[256], &[]), vec![], Some("0 children are left")),
            (rekey(&[256], &[256]), vec![], Some("was replaced but still exists")),
        ] {
            let run = |late_max| check(&late, made::US, std::slice::from_ref(&rekey), 10, late_max);
            assert!(run(0).checked > 0);
            run(0).assert_first(wrong);
            assert_eq!(run(1).violations.is_empty(), rekey.left == [257], "{rekey:?}");
        }
    }
}
