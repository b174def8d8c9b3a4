//! The blocks of one SPI are disjoint, a later epoch has higher numbers, and each packet carries the epoch of its
//! block.
//!
//! The blocks are those that the nodes logged, across all crashes, snapshots and moves. Within an epoch, a block grows
//! only at its end, and several nodes may log it at different lengths. With an AEAD suite, the upper 24 bits of the IV
//! are the sender's epoch.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::Report;
use super::i2_within_blocks::Grant;
use super::pcap::{AeadHeader, Packet, sent_aead};

/// The first and last sequence number, by SPI and epoch.
type Blocks = BTreeMap<(u32, u32), (u64, u64)>;

/// Checks the blocks, and the ESP packets sent from `us` with an AEAD suite.
pub fn check(grants: &[Grant], packets: &[Packet], us: IpAddr) -> Report {
    let mut report = Report { checked: grants.len() as u64, ..Report::default() };
    let mut blocks = Blocks::new();
    // Skip empty blocks: such an epoch sends nothing until its next block.
    for &Grant { spi, epoch, first, last, .. } in grants.iter().filter(|grant| grant.first <= grant.last) {
        let block = blocks.entry((spi, epoch)).or_insert((first, last));
        if block.0 != first {
            report.add(format!(
                "SPI {spi:08x}: the block of epoch {epoch} begins at {} and at {first}",
                block.0
            ));
        }
        block.1 = block.1.max(last);
    }
    for ((&(spi, old), earlier), (&(next, new), later)) in blocks.iter().zip(blocks.iter().skip(1)) {
        if spi == next && later.0 <= earlier.1 {
            report.add(format!(
                "SPI {spi:08x}: epoch {new} begins at {}, and epoch {old} has numbers up to {}",
                later.0, earlier.1
            ));
        }
    }
    for (_, AeadHeader { spi, seq, epoch }) in sent_aead(packets, us) {
        report.checked += 1;
        if !blocks.get(&(spi, epoch)).is_some_and(|(first, last)| (*first..=*last).contains(&seq.into())) {
            report.add(format!("SPI {spi:08x} number {seq} is outside the block of epoch {epoch}"));
        }
    }
    report
}

#[cfg(test)]
mod tests {
    use super::super::pcap::made::{self, grant, sent};
    use super::*;

    #[test]
    fn valid_blocks_pass() {
        let grants = [grant(1, 1, 10), grant(1, 1, 20), grant(3, 31, 40), grant(1, 1, 10), grant(4, 41, 40)];
        let packets = [sent(1, 1), sent(1, 20), sent(3, 31)];
        assert_eq!(check(&grants, &packets, made::US), Report { checked: 8, violations: Vec::new() });
    }

    #[test]
    fn overlaps_and_numbers_outside_block_are_detected() {
        for (grants, packet, wrong) in [
            // A new owner reuses the old numbers.
            (vec![grant(1, 1, 10), grant(2, 1, 10)], sent(2, 10), "begins at 1, and epoch 1"),
            (vec![grant(1, 1, 10), grant(2, 10, 20)], sent(2, 11), "begins at 10, and epoch 1"),
            (vec![grant(1, 1, 10), grant(1, 5, 20)], sent(1, 1), "begins at 1 and at 5"),
            (
                vec![grant(1, 1, 10), grant(2, 11, 20)],
                sent(1, 11),
                "number 11 is outside the block of epoch 1",
            ),
            (vec![grant(1, 1, 10)], sent(2, 5), "is outside the block of epoch 2"),
        ] {
            let report = check(&grants, &[packet], made::US);
            assert_eq!(report.violations.len(), 1, "{report:?}");
            assert!(report.violations[0].contains(wrong), "{report:?}");
        }
    }
}
