//! Traffic counters that several Child SAs share, such as those of one connection.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The inner packets that one table has processed for a group of Child SAs.
///
/// Only that table's thread writes it, so a load and a store replace an atomic addition. It has a cache line of its own.
/// Unlike `ChildStats`, it never takes over the counts of a previous owner.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct GroupCounters {
    pub inbound: Volume,
    pub outbound: Volume,
}

/// The packets and bytes of one direction.
#[derive(Debug, Default)]
pub struct Volume {
    packets: AtomicU64,
    octets: AtomicU64,
}

impl Volume {
    #[inline]
    pub fn add(&self, packets: u64, octets: u64) {
        self.packets.store(self.packets.load(Relaxed) + packets, Relaxed);
        self.octets.store(self.octets.load(Relaxed) + octets, Relaxed);
    }

    pub fn packets(&self) -> u64 {
        self.packets.load(Relaxed)
    }

    pub fn octets(&self) -> u64 {
        self.octets.load(Relaxed)
    }
}
