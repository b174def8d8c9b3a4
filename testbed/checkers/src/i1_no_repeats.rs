//! I1: no (SPI, sequence number) and no (key, IV) is sent twice with different content. This includes IKE's encrypted
//! payloads.
//!
//! The SPI stands in for the key, since both identify one direction of one SA. An identical packet seen twice is a
//! retransmission, not a repeat. For AES-CBC, the first half of the random IV is compared, which is strict enough: a
//! chance collision takes about 2^32 packets.
//!
//! A node may forward a packet that the test switch has corrupted on its way there. The capture then has one number with
//! two contents. Only the exact contents that the switch has produced are excused.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::pcap::{Frame, IKE_INTERMEDIATE, IkeHeader, Packet, Payload, esp_header};
use super::{Report, fingerprint};

/// Processes packets one at a time, so that captures can be large.
#[derive(Debug, Default)]
struct Checker {
    numbers: HashMap<(IpAddr, u32, u32), (usize, u64)>,
    ivs: HashMap<(IpAddr, u32, u64), (usize, u64)>,
    ike_ivs: HashMap<(u64, u64, bool, u64), (usize, u64)>,
    report: Report,
}

impl Checker {
    fn observe(&mut self, packet: &Packet) {
        match &packet.payload {
            Payload::Esp(esp) => self.observe_esp(packet.destination, esp, packet.at_us),
            Payload::Ike(message) => self.observe_ike(message, packet.at_us),
            _ => {}
        }
    }

    fn observe_esp(&mut self, to: IpAddr, esp: &[u8], at_us: u64) {
        let Some((spi, seq)) = esp_header(esp) else { return };
        let Some(iv) = esp.get(8..16).and_then(|iv| iv.try_into().ok()).map(u64::from_be_bytes) else {
            return;
        };
        self.report.checked += 1;
        let print = fingerprint(esp);
        if *self.numbers.entry((to, spi, seq)).or_insert(print) != print {
            self.report.add(format!("SPI {spi:08x} number {seq} was sent twice, again at {at_us} us"));
        }
        if *self.ivs.entry((to, spi, iv)).or_insert(print) != print {
            self.report.add(format!("SPI {spi:08x} IV {iv:016x} was sent twice, again at {at_us} us"));
        }
    }

    fn observe_ike(&mut self, message: &[u8], at_us: u64) {
        // Each IKE_INTERMEDIATE exchange has its own keys.
        let Some(header) = IkeHeader::read(message).filter(|it| it.exchange != IKE_INTERMEDIATE) else {
            return;
        };
        let Some(iv) = header.iv else { return };
        self.report.checked += 1;
        let print = fingerprint(message);
        let key = (header.spi_i, header.spi_r, header.from_initiator, iv);
        if *self.ike_ivs.entry(key).or_insert(print) != print {
            self.report.add(format!(
                "IKE SA {:016x} IV {iv:016x} was sent twice, again at {at_us} us in message {}",
                header.spi_i, header.message_id
            ));
        }
    }
}

/// The packets that the test switch has produced by corrupting others.
#[derive(Debug, Default)]
pub struct Corrupted(HashSet<(IpAddr, Payload)>);

impl Corrupted {
    /// Records that `sent` was delivered as `delivered`. A change in bytes that I1 does not compare excuses nothing.
    pub fn record(&mut self, sent: &Frame<'_>, delivered: &Frame<'_>) {
        let compared = |frame: &Frame<'_>| super::pcap::packet(frame).map(|it| (it.destination, it.payload));
        let delivered = compared(delivered);
        if delivered != compared(sent) {
            self.0.extend(delivered);
        }
    }

    fn contains(&self, packet: &Packet) -> bool {
        !self.0.is_empty() && self.0.contains(&(packet.destination, packet.payload.clone()))
    }
}

/// Checks a complete list of packets.
pub fn check(packets: &[Packet]) -> Report {
    check_except(packets, &Corrupted::default())
}

/// Like `check`, for a network that corrupts packets.
pub fn check_except(packets: &[Packet], corrupted: &Corrupted) -> Report {
    let mut checker = Checker::default();
    packets.iter().filter(|packet| !corrupted.contains(packet)).for_each(|packet| checker.observe(packet));
    checker.report
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made;
    use super::*;

    #[test]
    fn valid_traffic_passes() {
        let packets = [
            made::esp(1, 256, 1, 1, b"one"),
            made::esp(2, 256, 2, 2, b"two"),
            made::esp(3, 257, 1, 1, b"another key"),
            made::esp(4, 256, 2, 2, b"two"),
            made::ike(5, 35, 0x20, 1, 1, b"reply"),
            made::ike(6, 35, 0x20, 1, 1, b"reply"),
        ];
        assert_eq!(check(&packets), Report { checked: 6, violations: Vec::new() });
    }

    #[test]
    fn injected_repeats_are_detected() {
        let repeats = [
            ("number", [made::esp(1, 256, 1, 1, b"one"), made::esp(2, 256, 1, 2, b"two")]),
            ("IV", [made::esp(1, 256, 1, 1, b"one"), made::esp(2, 256, 2, 1, b"two")]),
            ("IV", [made::ike(1, 35, 0x20, 1, 1, b"one"), made::ike(2, 37, 0x20, 2, 1, b"two")]),
        ];
        for (what, packets) in repeats {
            let report = check(&packets);
            assert_eq!(report.violations.len(), 1, "{report:?}");
            assert!(report.violations[0].contains(what), "{report:?}");
        }
    }
}
