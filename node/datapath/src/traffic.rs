//! Cumulative traffic per segment, from which `failover::load` derives rates.
//!
//! Each worker has its own counters and is their only writer, so a load and a store replace an atomic addition. Only
//! authenticated packets count: forged ones must not cause moves, which write to the log (I11).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use ipsec::types::Segment;

use super::DatapathHandle;

/// Inner packets of both directions, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub packets: u64,
    pub octets: u64,
}

/// Returns the traffic of all workers since their start, indexed by segment.
pub fn totals(datapath: &DatapathHandle) -> Vec<Traffic> {
    let mut totals = vec![Traffic::default(); Segment::COUNT];
    for counters in datapath.counters() {
        for (segment, total) in Segment::all().zip(&mut totals) {
            let Traffic { packets, octets } = counters.traffic.get(segment);
            total.packets += packets;
            total.octets += octets;
        }
    }
    totals
}

/// One worker's counters: packets and bytes for each segment.
#[derive(Debug)]
pub(super) struct SegmentTraffic([(AtomicU64, AtomicU64); Segment::COUNT]);

impl Default for SegmentTraffic {
    fn default() -> SegmentTraffic {
        SegmentTraffic([const { (AtomicU64::new(0), AtomicU64::new(0)) }; Segment::COUNT])
    }
}

impl SegmentTraffic {
    /// Counts one inner packet of `len` bytes.
    #[inline]
    pub fn count(&self, segment: Segment, len: usize) {
        let (packets, octets) = &self.0[usize::from(segment.0)];
        packets.store(packets.load(Relaxed) + 1, Relaxed);
        octets.store(octets.load(Relaxed) + len as u64, Relaxed);
    }

    pub fn get(&self, segment: Segment) -> Traffic {
        let (packets, octets) = &self.0[usize::from(segment.0)];
        Traffic { packets: packets.load(Relaxed), octets: octets.load(Relaxed) }
    }
}
