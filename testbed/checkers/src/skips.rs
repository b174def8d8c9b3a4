//! Sequence numbers are skipped only as far as owner changes require, and an SA is rekeyed long before its last
//! number.
//!
//! A new owner starts after everything granted to the previous one, whose unused numbers are lost. An owner requests
//! blocks just in time, so it never holds many.
//!
//! ```text
//!   ... sent by epoch 3 | unused part of its blocks | sent by epoch 4 ...
//!                         └ at most `UNUSED_BLOCKS_MAX` blocks per change of owner
//! ```

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use super::Report;
use super::i2_within_blocks::Grant;
use super::pcap::{Packet, sent_aead};

/// Blocks that an owner may leave unused: half of the current one, the next, and one more if a late grant made it
/// repeat its request.
const UNUSED_BLOCKS_MAX: u64 = 3;

/// Sequence numbers end at 2^32, and a rekey is due at half of that. An SA that sends beyond three quarters was not
/// rekeyed.
const REKEYED_BEFORE: u32 = 3 << 30;

/// Checks the ESP packets sent from `us` with an AEAD suite against the logged blocks.
pub fn check(grants: &[Grant], packets: &[Packet], us: IpAddr) -> Report {
    let blocks = largest_blocks(grants);
    // The epoch, by SPI and sequence number.
    let sent: BTreeMap<_, _> = sent_aead(packets, us).map(|(_, it)| ((it.spi, it.seq), it.epoch)).collect();
    let mut report = Report { checked: sent.len() as u64, ..Report::default() };
    for ((&(spi, seq), &old), (&(next_spi, next), &new)) in sent.iter().zip(sent.iter().skip(1)) {
        let skipped = u64::from(next.saturating_sub(seq)).saturating_sub(1);
        if spi != next_spi || skipped == 0 {
            continue;
        }
        let changes = u64::from(new.saturating_sub(old)).max(1);
        let most = blocks.get(&spi).copied().unwrap_or(0) * UNUSED_BLOCKS_MAX * changes;
        if skipped > most {
            report.add(format!(
                "SPI {spi:08x}: {skipped} numbers are skipped after {seq}, from epoch {old} to {new}; \
                 the limit is {most}"
            ));
        }
    }
    let late = sent.keys().filter(|(_, seq)| *seq >= REKEYED_BEFORE);
    let highest: BTreeMap<u32, u32> = late.copied().collect();
    let overdue =
        highest.iter().map(|(spi, seq)| format!("SPI {spi:08x} sends number {seq} and is not rekeyed"));
    report.violations.extend(overdue);
    report
}

/// Returns the largest block of each SPI. Each extension of a block within an epoch counts as a separate block.
fn largest_blocks(grants: &[Grant]) -> HashMap<u32, u64> {
    let mut logged: Vec<(u32, u32, u64, u64)> =
        grants.iter().map(|grant| (grant.spi, grant.epoch, grant.last, grant.first)).collect();
    logged.sort_unstable();
    let mut largest: HashMap<u32, u64> = HashMap::new();
    let mut before = None;
    for (spi, epoch, last, first) in logged {
        let begins = match before {
            Some((known, last)) if known == (spi, epoch) => last + 1,
            _ => first,
        };
        let block = largest.entry(spi).or_default();
        *block = (last + 1).saturating_sub(begins).max(*block);
        before = Some(((spi, epoch), last));
    }
    largest
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made::{self, grant, sent};
    use super::*;

    #[test]
    fn each_extension_counts_as_one_block() {
        let logged = [grant(1, 1, 10), grant(1, 1, 30), grant(1, 1, 10), grant(2, 31, 40), grant(3, 41, 40)];
        assert_eq!(largest_blocks(&logged), HashMap::from([(256, 20)]));
    }

    #[test]
    fn excessive_skips_are_detected() {
        let grants = [grant(1, 1, 10), grant(1, 1, 20), grant(2, 21, 30), grant(4, 41, 50)];
        for (packets, wrong) in [
            (vec![sent(1, 1), sent(1, 2), sent(1, 2), sent(2, 21), sent(4, 41)], None),
            // Three blocks of ten allow 30 skipped numbers, but not 31.
            (vec![sent(1, 1), sent(2, 32)], None),
            (vec![sent(1, 1), sent(2, 33)], Some("31 numbers are skipped after 1, from epoch 1 to 2")),
            (vec![sent(2, 1), sent(4, 62)], None),
            (vec![sent(2, 1), sent(4, 63)], Some("61 numbers are skipped")),
            (vec![sent(1, 1), sent(1, 99)], Some("97 numbers are skipped after 1, from epoch 1 to 1")),
            (vec![sent(1, REKEYED_BEFORE - 1)], None),
            (vec![sent(1, REKEYED_BEFORE)], Some("is not rekeyed")),
        ] {
            let report = check(&grants, &packets, made::US);
            assert!(report.checked > 0);
            assert!(report.violations.len() <= 1, "{report:?}");
            report.assert_first(wrong);
        }
    }
}
