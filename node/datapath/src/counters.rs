//! Worker statistics that other threads can read: totals, and drops by reason.
//!
//! A worker counts in private integers and publishes them here once per loop iteration. It is the only writer, so a
//! plain store suffices. Readers compute the difference from their last reading.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use ipsec::esp::DropReason;
use ipsec::types::Segment;
use ipsec::wire;
use node_io as io;
use node_observe::{Direction, Metrics};

use super::relay::RelayDrop;
use super::traffic::SegmentTraffic;
use super::transit::AsymmetricFlow;

const ESP: usize = DropReason::ALL.len();
const WIRE: usize = wire::DropReason::ALL.len();
const IO: usize = io::Drop::ALL.len();
const RELAY: usize = RelayDrop::ALL.len();

/// The counters of one worker.
#[derive(Debug, Default)]
pub struct Counters {
    pub(super) edges: super::child_stats::EdgeList,
    pub(super) progress: super::progress::Progress,
    pub packets_in: AtomicU64,
    /// Bytes of inner packets.
    pub octets_in: AtomicU64,
    pub packets_out: AtomicU64,
    pub octets_out: AtomicU64,
    /// Number of times that a packet had to wait for a block of sequence numbers.
    pub block_waits: AtomicU64,
    /// Packets currently waiting for such a block.
    pub waiting: AtomicU64,
    /// Packets relayed to the owner of their segment.
    pub relayed: AtomicU64,
    /// Packets handed off to the worker of their segment.
    pub handed_off: AtomicU64,
    /// Relayed or handed-off packets dropped because the worker's queue was full. Incremented by the producer.
    pub relay_lost: Arc<AtomicU64>,
    /// Written directly by the worker, through `LocalCounters::traffic`.
    pub(super) traffic: Arc<SegmentTraffic>,
    pub asymmetric: Arc<AsymmetricFlow>,
    esp: [AtomicU64; ESP],
    wire: [AtomicU64; WIRE],
    io: [AtomicU64; IO],
    relay: [AtomicU64; RELAY],
}

/// A worker's private, cumulative counters.
#[derive(Debug, Default)]
pub(super) struct LocalCounters {
    pub packets_in: u64,
    pub octets_in: u64,
    pub packets_out: u64,
    pub octets_out: u64,
    pub block_waits: u64,
    pub relayed: u64,
    pub handed_off: u64,
    pub wire: [u64; WIRE],
    pub relay: [u64; RELAY],
    /// ESP drops that the table does not count itself.
    pub drops: ipsec::esp::Drops,
    pub traffic: Arc<SegmentTraffic>,
}

impl LocalCounters {
    /// Returns the number of packets that the worker has opened, sealed or passed on.
    pub fn packets(&self) -> u64 {
        self.packets_in + self.packets_out + self.relayed + self.handed_off
    }

    /// Counts a decrypted packet of `len` bytes.
    pub fn count_opened(&mut self, segment: Segment, len: usize) {
        self.packets_in += 1;
        self.octets_in += len as u64;
        self.traffic.count(segment, len);
    }

    pub fn count_wire(&mut self, reason: wire::DropReason) {
        self.wire[reason as usize] += 1;
    }

    pub fn count_relay(&mut self, reason: RelayDrop) {
        self.relay[reason as usize] += 1;
    }
}

impl Counters {
    pub(super) fn publish(&self, stats: &LocalCounters, waiting: usize, esp: &ipsec::esp::Drops) {
        for (shared, own) in [
            (&self.packets_in, stats.packets_in),
            (&self.octets_in, stats.octets_in),
            (&self.packets_out, stats.packets_out),
            (&self.octets_out, stats.octets_out),
            (&self.block_waits, stats.block_waits),
            (&self.waiting, waiting as u64),
            (&self.relayed, stats.relayed),
            (&self.handed_off, stats.handed_off),
        ] {
            shared.store(own, Relaxed);
        }
        for (shared, own) in self.wire.iter().zip(stats.wire) {
            shared.store(own, Relaxed);
        }
        for (shared, own) in self.relay.iter().zip(stats.relay) {
            shared.store(own, Relaxed);
        }
        for (reason, own) in esp.iter() {
            self.esp[reason as usize].store(own, Relaxed);
        }
    }

    /// Publishes the drops of the sockets and the TUN device, as summed by the caller.
    pub(super) fn publish_io(&self, drops: &io::Drops) {
        for (reason, own) in drops.iter() {
            self.io[reason as usize].store(own, Relaxed);
        }
    }

    pub fn relay_dropped(&self, reason: RelayDrop) -> u64 {
        self.relay[reason as usize].load(Relaxed)
    }

    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.esp[reason as usize].load(Relaxed)
    }

    /// Returns the label and count of every drop reason of every layer.
    pub fn drops(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        let esp = DropReason::ALL.iter().map(|reason| reason.label()).zip(&self.esp);
        let wire = wire::DropReason::ALL.iter().map(|reason| reason.name()).zip(&self.wire);
        let io = io::Drop::ALL.iter().map(|reason| reason.as_str()).zip(&self.io);
        let relay = RelayDrop::ALL.iter().map(|reason| reason.label()).zip(&self.relay);
        let lost = std::iter::once(("relay_overload", &*self.relay_lost));
        esp.chain(wire).chain(io).chain(relay).chain(lost).map(|(label, count)| (label, count.load(Relaxed)))
    }

    /// Adds the increase since the last call to the metrics. `previous` holds the values of that call.
    pub fn export(&self, metrics: &Metrics, worker: usize, previous: &mut CounterSnapshot) {
        let mut delta = |index: usize, now: u64| {
            let before = std::mem::replace(&mut previous.0[index], now);
            now.wrapping_sub(before)
        };
        let (octets_in, octets_out) =
            (delta(1, self.octets_in.load(Relaxed)), delta(3, self.octets_out.load(Relaxed)));
        metrics.esp(Direction::In, delta(0, self.packets_in.load(Relaxed)), octets_in);
        metrics.esp(Direction::Out, delta(2, self.packets_out.load(Relaxed)), octets_out);
        metrics.worker(worker, octets_in + octets_out, delta(6, self.handed_off.load(Relaxed)));
        metrics.esp_block_waits.inc_by(delta(4, self.block_waits.load(Relaxed)));
        metrics.esp_relayed_packets.inc_by(delta(5, self.relayed.load(Relaxed)));
        for (index, (label, now)) in self.drops().enumerate() {
            let dropped = delta(TOTALS + index, now);
            if dropped > 0 {
                metrics.esp_dropped(label, dropped);
            }
        }
    }
}

/// The values that a reader of `Counters` last exported.
#[derive(Clone, Debug)]
pub struct CounterSnapshot([u64; TOTALS + ESP + WIRE + IO + RELAY + 1]);

/// Number of totals that `export` tracks besides the drops.
const TOTALS: usize = 7;

impl Default for CounterSnapshot {
    fn default() -> Self {
        CounterSnapshot([0; TOTALS + ESP + WIRE + IO + RELAY + 1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The only label that two layers share, `empty`, means an empty datagram in both.
    #[test]
    fn labels_are_unique_across_layers() {
        let counters = Counters::default();
        let mut labels: Vec<_> = counters.drops().map(|(label, _)| label).collect();
        labels.sort_unstable();
        let shared: Vec<_> =
            labels.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| pair[0]).collect();
        assert_eq!((labels.len(), shared), (ESP + WIRE + IO + RELAY + 1, vec!["empty"]));
    }

    #[test]
    fn export_adds_delta_since_previous_snapshot() {
        let (counters, metrics, mut previous) =
            (Counters::default(), Metrics::new(), CounterSnapshot::default());
        let mut drops = ipsec::esp::Drops::default();
        let mut stats = LocalCounters { packets_in: 3, ..LocalCounters::default() };
        drops.add(DropReason::Replay, 2);
        counters.publish(&stats, 0, &drops);
        counters.export(&metrics, 1, &mut previous);
        stats.packets_in = 5;
        counters.publish(&stats, 0, &drops);
        counters.export(&metrics, 1, &mut previous);
        counters.export(&metrics, 1, &mut previous);
        let text = metrics.encode().unwrap();
        assert!(text.contains("pontoon_esp_packets_total{direction=\"in\"} 5"), "{text}");
        assert!(text.contains("pontoon_esp_dropped_packets_total{reason=\"replay\"} 2"), "{text}");
    }
}
