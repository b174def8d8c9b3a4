//! Tests placement with `steering = "own"`.

use ipsec::record::{Guard, IkeRecord, Step};
use ipsec::types::Spi;
use raft::state::Refusal;

use super::*;
use crate::segment::tests::{change, established};

const FIRST: NodeId = NodeId(1);

/// Returns a restart of `node` with the public address 203.0.113.1.
fn restart(cluster: &TestCluster, node: NodeId) -> Command {
    let expected = cluster.state.members().get(node).unwrap().incarnation;
    let mut command = incarnate(node, expected, Incarnation(node.0));
    if let Command::Incarnate { start, .. } = &mut command {
        start.public = vec![[203, 0, 113, 1].into()];
    }
    command
}

fn one_node() -> TestCluster {
    let mut cluster = TestCluster::settled(1);
    assert!(cluster.state.check_supported(&restart(&cluster, FIRST)).is_err());
    cluster.apply(Command::SetClusterVersion(3));
    cluster.apply(restart(&cluster, FIRST));
    cluster.set_liveness(FIRST, PeerState::Alive, CAUGHT_UP);
    cluster.settle();
    cluster
}

#[test]
fn new_node_gets_tunnels_only_for_lack_of_empty_segments() {
    for (occupied, segments, tunnels) in [(32, 128, 0), (250, 6, 0), (255, 4, 3)] {
        let mut cluster = one_node();
        for segment in Segment::all().skip(Segment::COUNT - occupied) {
            let guard =
                Guard { segment, epoch: cluster.state.segment(segment).epoch, incarnation: Incarnation(1) };
            let spi = Spi((u64::from(segment.0) << 56) | 1);
            let record = IkeRecord { spi, children: Vec::new(), ..established() };
            cluster.apply(change(
                &cluster.state,
                guard,
                spi,
                Millis(1),
                vec![Step::Establish(Box::new(record))],
            ));
        }
        let new = cluster.join(2);
        assert_eq!(cluster.settle(), segments);
        assert_eq!(
            cluster.state.sas().count(cluster.state.segments().owned_by(new).map(|it| it.0)).ike,
            tunnels
        );
    }
}

#[test]
fn public_address_stays_unique_through_a_snapshot() {
    let (mut cluster, mut snapshot) = (one_node(), Vec::new());
    let new = cluster.join(2);
    cluster.state.encode_snapshot(&mut snapshot).unwrap();
    let mut restored = State::decode_snapshot(&mut snapshot.as_slice()).unwrap();
    assert_eq!(restored.apply(cluster.index + 1, &restart(&cluster, new)).result, Err(Refusal::BadAddress));
}
