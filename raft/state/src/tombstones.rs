//! Tombstones of deleted IKE SAs. Each holds the SPI, to prevent its reuse while old messages may be in flight, and the
//! response to the peer's Delete, so that any owner answers retransmissions identically (RFC 7296, 2.1; I3). The record
//! and its keys are not retained.
//!
//! Invariants: at most `TOMBSTONES_MAX` entries, in log order; one per IKE SPI; several may share a log index.

use std::sync::Arc;

use imbl::OrdMap;
use ipsec::limits::TOMBSTONE_MS;
use ipsec::record::Tombstone;
use ipsec::types::{MessageId, Millis, Spi};

use super::limits::TOMBSTONES_MAX;
use super::members::ensure;
use super::snapshot::pb;

#[derive(Clone, Debug, Default)]
pub struct Tombstones {
    /// Keyed by the log index of the deletion and the SPI.
    pub(super) table: OrdMap<(u64, Spi), Arc<Tombstone>>,
    by_spi: OrdMap<Spi, u64>,
}

impl Tombstones {
    pub fn get(&self, spi: Spi) -> Option<&Arc<Tombstone>> {
        self.table.get(&(*self.by_spi.get(&spi)?, spi))
    }

    /// Returns the tombstones with their log indices, in log order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Arc<Tombstone>)> {
        self.table.iter().map(|(&(index, _), tombstone)| (index, tombstone))
    }

    /// Adds a tombstone, first evicting those that have expired by its proposer's clock or exceed the limit.
    pub(super) fn add(&mut self, index: u64, tombstone: Tombstone) {
        while let Some((&oldest, old)) = self.table.iter().next()
            && (tombstone.at.since(old.at) >= TOMBSTONE_MS || self.table.len() >= TOMBSTONES_MAX)
        {
            self.by_spi.remove(&old.spi);
            self.table.remove(&oldest);
        }
        let spi = tombstone.spi;
        if let Some(earlier) = self.by_spi.insert(spi, index) {
            self.table.remove(&(earlier, spi));
        }
        self.table.insert((index, spi), Arc::new(tombstone));
        assert_eq!(self.table.len(), self.by_spi.len(), "each tombstone is indexed once");
    }

    /// Restores a tombstone from a snapshot.
    pub(super) fn restore(&mut self, index: u64, tombstone: Tombstone) -> Result<(), &'static str> {
        let spi = tombstone.spi;
        self.table.insert((index, spi), Arc::new(tombstone));
        ensure(self.by_spi.insert(spi, index).is_none(), "two tombstones for one IKE SA")
    }

    pub(super) fn check(&self, applied: u64) -> Result<(), &'static str> {
        ensure(self.table.len() <= TOMBSTONES_MAX, "too many tombstones")?;
        ensure(self.by_spi.len() == self.table.len(), "a tombstone missing from the index")?;
        ensure(self.table.keys().all(|&(index, _)| index <= applied), "a tombstone above the applied index")
    }
}

impl From<(u64, &Arc<Tombstone>)> for pb::Tombstone {
    fn from((index, it): (u64, &Arc<Tombstone>)) -> Self {
        pb::Tombstone {
            index,
            spi: it.spi.0,
            message_id: it.message_id.0,
            octets: it.octets.clone(),
            at: it.at.0,
        }
    }
}

impl From<pb::Tombstone> for Tombstone {
    fn from(it: pb::Tombstone) -> Self {
        Tombstone {
            spi: Spi(it.spi),
            message_id: MessageId(it.message_id),
            octets: it.octets,
            at: Millis(it.at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tombstone(spi: u64, at: u64) -> Tombstone {
        Tombstone { spi: Spi(spi), message_id: MessageId(2), octets: vec![spi as u8], at: Millis(at) }
    }

    #[test]
    fn tombstones_are_evicted_by_age_and_count() {
        let mut tombstones = Tombstones::default();
        tombstones.add(1, tombstone(1, 1_000));
        tombstones.add(2, tombstone(2, 1_000 + TOMBSTONE_MS - 1));
        assert!(tombstones.get(Spi(1)).is_some());
        tombstones.add(3, tombstone(3, 1_000 + TOMBSTONE_MS));
        assert!(tombstones.get(Spi(1)).is_none() && tombstones.get(Spi(2)).is_some());
        for number in 0..TOMBSTONES_MAX as u64 {
            tombstones.add(10 + number, tombstone(100 + number, 1_000 + TOMBSTONE_MS));
        }
        assert!(tombstones.get(Spi(3)).is_none() && tombstones.get(Spi(100)).is_some());
        tombstones.add(u64::MAX - 1, tombstone(1, 1_000 + TOMBSTONE_MS));
        tombstones.add(u64::MAX - 1, tombstone(2, 1_000 + TOMBSTONE_MS));
        assert!(tombstones.get(Spi(1)).is_some() && tombstones.get(Spi(2)).is_some(), "both at one index");
        assert_eq!(tombstones.check(u64::MAX), Ok(()));
        assert!(tombstones.check(20).is_err());
    }
}
