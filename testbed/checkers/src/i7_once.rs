//! I7: a protected packet is delivered to the inside at most once; after a crash, duplicates stay within the stated
//! bound.
//!
//! The client's echo datagrams are numbered (`world::echo`), so each is identifiable on the inner network, whichever
//! ESP packet carried it.

use std::collections::HashMap;

use super::Report;
use super::pcap::Frame;

/// Counts deliveries in the frames of the inner network.
#[derive(Debug, Default)]
pub struct Checker {
    delivered: HashMap<Datagram, u64>,
}

/// Source address, source port and payload. A sender never sends two equal ones.
type Datagram = ([u8; 4], u16, Vec<u8>);

impl Checker {
    /// Counts an IPv4 UDP datagram to `port`, and ignores other frames.
    pub fn observe(&mut self, frame: &Frame<'_>, port: u16) {
        if let Some(datagram) = datagram(frame.ip, port) {
            *self.delivered.entry(datagram).or_default() += 1;
        }
    }

    /// Returns the number of duplicate deliveries.
    pub fn duplicates(&self) -> u64 {
        self.delivered.values().map(|count| count - 1).sum()
    }

    /// Reports a violation if there are more than `bound` duplicate deliveries.
    pub fn finish(self, bound: u64) -> Report {
        let duplicates = self.duplicates();
        let mut violations = Vec::new();
        if duplicates > bound {
            violations.push(format!("{duplicates} datagrams were delivered again, the bound is {bound}"));
        }
        Report { checked: self.delivered.len() as u64, violations }
    }
}

fn datagram(ip: &[u8], port: u16) -> Option<Datagram> {
    let header = usize::from(ip.first()? & 15) * 4;
    if ip[0] >> 4 != 4 || *ip.get(9)? != 17 {
        return None;
    }
    let udp = ip.get(header..)?;
    let word = |at: usize| Some(u16::from_be_bytes([*udp.get(at)?, *udp.get(at + 1)?]));
    let length = usize::from(word(4)?);
    (word(2)? == port).then_some(())?;
    Some((ip.get(12..16)?.try_into().ok()?, word(0)?, udp.get(8..length)?.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ECHO: u16 = 7;

    fn delivered(number: u8, ttl: u8, to: u16) -> Vec<u8> {
        let mut ip = vec![0x45, 0, 0, 29, 0, 0, 0, 0, ttl, 17, 0, 0, 10, 99, 0, 1, 10, 10, 0, 9];
        ip.extend([0x9c, 0x40]);
        ip.extend(to.to_be_bytes());
        ip.extend([0, 9, 0, 0, number]);
        ip
    }

    #[test]
    fn duplicate_deliveries_are_detected() {
        // (frames, bound, violation expected)
        for (frames, bound, caught) in [
            (vec![delivered(1, 64, ECHO), delivered(2, 64, ECHO)], 0, false),
            (vec![delivered(1, 64, ECHO), delivered(1, 63, ECHO)], 0, true),
            (vec![delivered(1, 64, ECHO), delivered(1, 63, ECHO)], 1, false),
            (vec![delivered(1, 64, 80), delivered(1, 64, 80)], 0, false),
        ] {
            let mut checker = Checker::default();
            for ip in &frames {
                checker.observe(&Frame { at_us: 1, queued_ms: 0, via: 0, ip, whole: true }, ECHO);
            }
            assert_eq!(!checker.finish(bound).violations.is_empty(), caught, "{frames:?}");
        }
    }

    #[test]
    fn truncated_frame_is_ignored() {
        let whole = delivered(1, 64, ECHO);
        for cut in 0..whole.len() {
            assert_eq!(datagram(&whole[..cut], ECHO), None);
        }
    }
}
