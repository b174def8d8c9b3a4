//! I6: one owner per segment and epoch, and a deposed owner is silent.
//!
//! With an AEAD suite, the upper 24 bits of the IV are the sender's epoch, and the capture records which machine sent
//! each packet. So for each SPI, an epoch must have one sender, and no packet of an older epoch may follow the first
//! packet of a newer one.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use super::Report;
use super::pcap::{AeadHeader, Packet, sent_aead};

/// The period in which one machine sent on one SPI in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendPeriod {
    pub spi: u32,
    pub epoch: u32,
    /// The interface index of the sender's port.
    pub via: u32,
    pub first_us: u64,
    pub last_us: u64,
    pub packets: u64,
}

/// Returns the send periods, ordered by SPI and epoch.
pub fn send_periods(packets: &[Packet], us: IpAddr) -> Vec<SendPeriod> {
    let mut found: BTreeMap<(u32, u32, u32), SendPeriod> = BTreeMap::new();
    for (packet, AeadHeader { spi, epoch, .. }) in sent_aead(packets, us) {
        let (via, at) = (packet.via, packet.at_us);
        let fresh = SendPeriod { spi, epoch, via, first_us: at, last_us: at, packets: 0 };
        let period = found.entry((spi, epoch, via)).or_insert(fresh);
        (period.first_us, period.last_us) = (period.first_us.min(at), period.last_us.max(at));
        period.packets += 1;
    }
    found.into_values().collect()
}

/// Checks the packets sent from `us` with an AEAD suite. A process paused between its last clock check and the write
/// unavoidably sends one batch late, so scenarios that pause processes allow `late_max` such packets. `slack_us` is the
/// tolerated timestamp error between two machines' packets.
pub fn check(packets: &[Packet], us: IpAddr, late_max: u64, slack_us: u64) -> Report {
    let periods = send_periods(packets, us);
    let mut report =
        Report { checked: periods.iter().map(|period| period.packets).sum(), violations: Vec::new() };
    for (one, other) in periods.iter().zip(periods.iter().skip(1)) {
        if (one.spi, one.epoch) == (other.spi, other.epoch) {
            report.add(format!(
                "SPI {:08x}: epoch {} has two senders, {} and {}",
                one.spi, one.epoch, one.via, other.via
            ));
        }
    }
    let mut late: HashMap<(u32, u32), Late> = HashMap::new();
    for (packet, AeadHeader { spi, epoch, .. }) in sent_aead(packets, us) {
        let newer = periods.iter().filter(|period| period.spi == spi && period.epoch > epoch);
        if let Some(since) =
            newer.map(|period| period.first_us).filter(|&since| since + slack_us < packet.earliest_us()).min()
        {
            let late = late.entry((spi, epoch)).or_default();
            late.packets += 1;
            late.longest_us = late.longest_us.max(packet.at_us - since);
        }
    }
    for ((spi, epoch), late) in late.into_iter().filter(|(_, late)| late.packets > late_max) {
        report.add(format!(
            "SPI {spi:08x}: {} packets of epoch {epoch} after the next one, by up to {:.1} ms",
            late.packets,
            late.longest_us as f64 / 1e3
        ));
    }
    report
}

/// The packets of an epoch that were sent after a newer epoch had started.
#[derive(Clone, Copy, Debug, Default)]
struct Late {
    packets: u64,
    longest_us: u64,
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made;
    use super::*;

    fn sent(at_us: u64, via: u32, epoch: u64, counter: u64) -> Packet {
        Packet { via, ..made::esp(at_us, 256, counter as u32, epoch << 40 | counter, b"x") }
    }

    #[test]
    fn second_senders_and_late_packets_are_detected() {
        let valid = [sent(1, 4, 1, 1), sent(2, 4, 1, 2), sent(9, 5, 2, 1), sent(12, 4, 3, 1)];
        assert_eq!(check(&valid, made::US, 0, 0), Report { checked: 4, violations: Vec::new() });
        let two = [sent(1, 4, 1, 1), sent(2, 5, 1, 2)];
        assert!(check(&two, made::US, 0, 0).violations[0].contains("two senders"));
        let late = [sent(1, 4, 1, 1), sent(9, 5, 2, 1), sent(10, 4, 1, 2)];
        assert!(check(&late, made::US, 0, 0).violations[0].contains("1 packets of epoch 1"));
        assert_eq!(check(&late, made::US, 1, 0).violations, Vec::<String>::new());
    }

    #[test]
    fn packet_that_waited_for_its_timestamp_is_late_only_if_it_was_queued_late() {
        for (queued_ms, violations) in [(0, 1), (139, 1), (140, 0)] {
            let packets = [sent(10_000, 5, 2, 1), Packet { queued_ms, ..sent(150_000, 4, 1, 1) }];
            assert_eq!(check(&packets, made::US, 0, 0).violations.len(), violations, "{queued_ms}");
        }
    }
}
