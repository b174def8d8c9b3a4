//! Measures the traffic of each segment, for `balance` and `pontoon segments`.
//!
//! ```text
//!   workers' counters ── every second ──> Meter (mean of 5 s) ── RPC `Load` ──> ClusterLoad (sum over the nodes)
//! ```
//!
//! Each node smooths what it has processed itself, and the reader adds up all nodes. A segment's rate is therefore
//! continuous across a move, and a new leader needs no history. Nodes of older releases do not answer.

use std::collections::{BTreeMap, VecDeque};

use ipsec::types::{Millis, Segment};
use node_datapath::traffic::Traffic;
use raft::Cluster;
use raft::state::NodeId;

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::stats;
use crate::proto::LoadRequest;
pub use crate::proto::{LoadReport, SegmentRate};

/// Number of sampling intervals over which rates are averaged.
pub const WINDOW_SAMPLES: usize = 5;

/// The fixed cost of processing a packet, as the number of bytes that cost about as much CPU time.
const PACKET_COST_OCTETS: u64 = 1_000;

/// Upper bound on a segment's load, far above any real rate. Sums and percentages of loads then cannot overflow.
const LOAD_MAX: u64 = 1 << 44;

/// Turns samples of the cumulative counters into rates over a sliding window.
#[derive(Debug, Default)]
pub struct Meter {
    samples: VecDeque<(Millis, Vec<Traffic>)>,
}

impl Meter {
    /// Adds a sample, indexed by segment. Returns the rates of the segments that had traffic in the window.
    pub fn sample(&mut self, now: Millis, totals: Vec<Traffic>) -> Vec<SegmentRate> {
        let mut rates = Vec::new();
        if let Some((then, before)) = self.samples.front().filter(|(then, _)| *then < now) {
            let per_s = |count: u64| count.saturating_mul(1_000) / now.since(*then);
            let changed = (0..).zip(totals.iter().zip(before)).filter(|(_, (total, before))| total != before);
            rates.extend(changed.map(|(segment, (total, before))| SegmentRate {
                segment,
                packets_per_s: per_s(total.packets - before.packets),
                octets_per_s: per_s(total.octets - before.octets),
            }));
        }
        if self.samples.len() == WINDOW_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back((now, totals));
        rates
    }
}

/// The reports of the members that responded, and their sum for each segment.
#[derive(Debug)]
pub struct ClusterLoad {
    reports: BTreeMap<NodeId, LoadReport>,
    per_s: Vec<Traffic>,
}

impl ClusterLoad {
    /// Requests the report of every gateway.
    pub async fn gather(cluster: &Cluster, rpc: &Rpc) -> ClusterLoad {
        let state = cluster.state();
        let members = state.members().gateways().map(|member| member.id);
        ClusterLoad::new(rpc.call_all(members, method::LOAD, LoadRequest {}, stats::RPC_TIMEOUT).await)
    }

    pub fn new(reports: BTreeMap<NodeId, LoadReport>) -> ClusterLoad {
        let mut per_s = vec![Traffic::default(); Segment::COUNT];
        for rate in reports.values().flat_map(|report| &report.rates) {
            if let Some(sum) = per_s.get_mut(rate.segment as usize) {
                sum.packets = sum.packets.saturating_add(rate.packets_per_s);
                sum.octets = sum.octets.saturating_add(rate.octets_per_s);
            }
        }
        ClusterLoad { reports, per_s }
    }

    pub fn report(&self, node: NodeId) -> Option<&LoadReport> {
        self.reports.get(&node)
    }

    /// Returns the segment's traffic per second.
    pub fn rate(&self, segment: Segment) -> Traffic {
        self.per_s[usize::from(segment.0)]
    }

    /// Returns the segment's load: its bytes per second, plus `PACKET_COST_OCTETS` for each packet.
    pub fn load(&self, segment: Segment) -> u64 {
        let Traffic { packets, octets } = self.rate(segment);
        packets.saturating_mul(PACKET_COST_OCTETS).saturating_add(octets).min(LOAD_MAX)
    }
}

impl LoadReport {
    pub fn serves(&self, segment: Segment) -> bool {
        stats::is_bit_set(&self.served, segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::assert_golden;

    const SEGMENT: Segment = Segment(7);

    fn totals(packets: u64) -> Vec<Traffic> {
        let mut totals = vec![Traffic::default(); Segment::COUNT];
        totals[usize::from(SEGMENT.0)] = Traffic { packets, octets: 100 * packets };
        totals
    }

    fn report(rates: Vec<SegmentRate>) -> LoadReport {
        LoadReport { rates, ..LoadReport::default() }
    }

    #[test]
    fn rate_is_the_mean_of_the_window() {
        let mut meter = Meter::default();
        for (at_ms, packets, per_s) in [
            (0, 40, None),
            (0, 40, None),
            (1_000, 540, Some(500)),
            (2_000, 540, Some(250)),
            (4_000, 540, Some(125)),
            (5_000, 540, Some(100)),
            (6_250, 540, Some(80)),
            (7_000, 540, None),
        ] {
            let rate = |per_s| SegmentRate { segment: 7, packets_per_s: per_s, octets_per_s: 100 * per_s };
            let expected = Vec::from_iter(per_s.map(rate));
            assert_eq!(meter.sample(Millis(at_ms), totals(packets)), expected, "at {at_ms} ms");
        }
    }

    #[test]
    fn load_is_constant_across_a_move() {
        let (mut source, mut target) = (Meter::default(), Meter::default());
        for second in 0..20_u64 {
            let now = Millis(1_000 * second);
            let reports = [
                (NodeId(1), report(source.sample(now, totals(500 * second.min(8))))),
                (NodeId(2), report(target.sample(now, totals(500 * second.saturating_sub(8))))),
            ];
            let expected = if second == 0 { 0 } else { 500 * (100 + PACKET_COST_OCTETS) };
            assert_eq!(ClusterLoad::new(reports.into()).load(SEGMENT), expected, "after {second} s");
        }
    }

    #[test]
    fn out_of_range_reports_are_bounded() {
        let rate = |segment| SegmentRate { segment, packets_per_s: u64::MAX, octets_per_s: u64::MAX };
        let load = ClusterLoad::new([(NodeId(1), report(vec![rate(7), rate(7), rate(256)]))].into());
        assert_eq!(Segment::all().map(|segment| load.load(segment)).sum::<u64>(), LOAD_MAX);
    }

    #[test]
    fn golden_load_report() {
        let report = LoadReport {
            rates: vec![SegmentRate { segment: 255, packets_per_s: 300, octets_per_s: 400_000 }],
            served: stats::bitmap(|segment| segment.0 % 2 == 1),
            balances: true,
        };
        assert_golden("rpc/load.v1.bin", report);
    }
}
