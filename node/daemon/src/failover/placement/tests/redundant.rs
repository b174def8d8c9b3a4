//! Tests the placement of tunnels with learned routes.

use ipsec::record::{Guard, IkeRecord, Step};
use ipsec::types::{ChildSpi, Spi};
use node_config::networks::network;
use raft::state::{ChildName, LearnRoutes};

use super::*;
use crate::segment::tests::{change, established};

#[test]
fn tunnels_move_only_to_be_apart() {
    for (second_prefix, moved) in [("10.21.0.0/16", 0), ("10.20.0.0/16", 1)] {
        let mut cluster = TestCluster::settled(1);
        cluster.apply(Command::SetClusterVersion(3));
        // Rebalancing would take the lowest segments first.
        for (n, prefix) in [(1, "10.20.0.0/16"), (2, second_prefix)] {
            let (grant, spi) = (cluster.state.segment(Segment(n)), Spi((u64::from(n) << 56) | 1));
            let guard = Guard {
                segment: Segment(n),
                epoch: grant.epoch,
                incarnation: grant.owner.unwrap().incarnation,
            };
            let mut record = IkeRecord { spi, connection: n.to_string(), ..established() };
            record.children[0].spi_in = ChildSpi((u32::from(n) << 24) | 0x1000);
            let name = ChildName::new(&record.connection, &record.children[0].name);
            cluster.apply(change(
                &cluster.state,
                guard,
                spi,
                Millis(1),
                vec![Step::Establish(Box::new(record))],
            ));
            let changes = Some([(network(prefix).unwrap(), true)].into());
            cluster.apply(Command::LearnRoutes(LearnRoutes { guard, name, changes }));
        }
        let new = cluster.join(2);
        assert_eq!(cluster.settle(), 128);
        assert_eq!(
            cluster.state.sas().count(cluster.state.segments().owned_by(new).map(|it| it.0)).ike,
            moved
        );
    }
}
