//! Tests the interaction of placement with balancing by load.

use super::*;
use crate::cluster::stats::bitmap;
use crate::failover::balance::{self, Candidate};
use crate::failover::load::{ClusterLoad, LoadReport};

const HOUR_MS: u64 = 3_600_000;

type Reports = BTreeMap<NodeId, LoadReport>;

impl TestCluster {
    /// Returns a settled cluster of three nodes, with a report from each.
    fn reporting() -> (TestCluster, Vec<NodeId>, Reports) {
        let cluster = TestCluster::settled(3);
        let nodes = ids(&cluster);
        let report = LoadReport { rates: Vec::new(), served: bitmap(|_| true), balances: true };
        let reports = nodes.iter().map(|&node| (node, report.clone())).collect();
        (cluster, nodes, reports)
    }

    fn candidates(&self, reports: &Reports, utc: Millis) -> Option<Vec<Candidate>> {
        let view = LeaderView { voters: &self.voters, liveness: &self.liveness };
        balance::candidates(&self.state, view, &ClusterLoad::new(reports.clone()), utc)
    }
}

#[test]
fn balancing_pauses_unless_all_owners_take_part() {
    type Change = fn(&mut TestCluster, NodeId, &mut Reports);
    let cases: [(&str, Change, bool); 10] = [
        ("no change", |_, _, _| {}, true),
        ("no report", |_, node, reports| drop(reports.remove(&node)), false),
        ("turned off", |_, node, reports| reports.get_mut(&node).unwrap().balances = false, false),
        ("silent", |cluster, node, _| cluster.silence(node), false),
        ("restarted", |cluster, node, _| cluster.start(node), false),
        ("draining", |cluster, node, _| cluster.drain(node, Draining::UntilUndrain), false),
        (
            "drained, without a report",
            |cluster, node, reports| {
                cluster.drain(node, Draining::UntilUndrain);
                cluster.settle();
                reports.remove(&node);
            },
            true,
        ),
        (
            "all draining",
            |cluster, _, _| {
                ids(cluster).into_iter().for_each(|node| cluster.drain(node, Draining::UntilUndrain))
            },
            false,
        ),
        (
            "lagging",
            |cluster, node, _| {
                cluster.idle(2 * LAG_ENTRIES_MAX);
                cluster.set_liveness(node, PeerState::Alive, 0);
            },
            false,
        ),
        (
            "a new node without its share",
            |cluster, _, _| {
                cluster.join(4);
            },
            false,
        ),
    ];
    for (name, change, balances) in cases {
        let (mut cluster, nodes, mut reports) = TestCluster::reporting();
        change(&mut cluster, nodes[1], &mut reports);
        let count = cluster.candidates(&reports, Millis(0)).map(|candidates| candidates.len());
        assert_eq!(count, balances.then_some(Segment::COUNT), "{name}");
    }
}

#[test]
fn manually_placed_and_unserved_segments_are_not_movable() {
    let (mut cluster, nodes, mut reports) = TestCluster::reporting();
    let (placed, unserved) = (cluster.lowest_of(nodes[1]), cluster.lowest_of(nodes[0]));
    cluster.assign(placed, nodes[2], Cause::Moved, Millis(HOUR_MS));
    cluster.settle();
    reports.values_mut().for_each(|report| report.served = bitmap(|segment| segment != unserved));
    for (utc, expected) in [
        (0, vec![unserved]),
        (HOUR_MS - 1, vec![placed, unserved]),
        (2 * HOUR_MS - 1, vec![placed, unserved]),
        (2 * HOUR_MS, vec![unserved]),
    ] {
        let candidates = cluster.candidates(&reports, Millis(utc)).unwrap();
        let fixed: BTreeSet<Segment> =
            candidates.iter().filter(|it| !it.movable).map(|it| it.segment).collect();
        assert_eq!(fixed, BTreeSet::from_iter(expected));
    }
}

#[test]
fn rebalancing_by_count_does_not_undo_an_exchange() {
    let (mut cluster, nodes, _) = TestCluster::reporting();
    let (busy, light) = (cluster.lowest_of(nodes[1]), cluster.lowest_of(nodes[2]));
    cluster.assign(light, nodes[1], Cause::Rebalanced, Millis(1_000));
    cluster.assign(busy, nodes[2], Cause::Rebalanced, Millis(1_000));
    assert_eq!(cluster.settle(), 0);
    cluster.check();
    cluster.join(4);
    assert_eq!(cluster.settle(), 64);
    let owner = |segment| cluster.state.segment(segment).owner.unwrap().node;
    assert_eq!((owner(busy), owner(light)), (nodes[2], nodes[1]), "older assignments move first");
}
