//! Decides from the nodes' reports which of this node's links are congested.
//!
//! ```text
//!   A ─┐            ┌─ C      Only a node that carries the load may be able to measure a full uplink. If C measures it on
//!      ├── uplink ──┤         its link to A, and has a good link to D, then the loss between A and D has the same cause.
//!   B ─┘            └─ D
//! ```
//!
//! Only measurements count, and not the conclusions of other nodes, which could keep each other up after the load has ended.

use std::collections::{BTreeMap, BTreeSet};

use raft::state::NodeId;

use super::Symptoms;
use crate::proto::NodeReport;

/// Two nodes whose link has none of these are on the same side of a bottleneck.
const SEPARATING: Symptoms = Symptoms::union(&[Symptoms::LINK, Symptoms::MORE_LOSS, Symptoms::CONGESTED]);

/// Returns the peers of `me` whose links lose probes because of load. `reports` includes that of `me`.
pub fn links_of(me: NodeId, reports: &BTreeMap<NodeId, &NodeReport>) -> BTreeSet<NodeId> {
    let is_measured = |near: NodeId, far: NodeId| {
        // A node reports nothing of itself as a peer, so `near` is on its own side.
        let mut on_near_side = reports.values().filter(|report| !report.of(near).any(SEPARATING));
        on_near_side.any(|report| report.congested.contains(&far.0))
    };
    let lossy = reports[&me].peers.iter().filter(|(_, bits)| Symptoms(**bits).any(Symptoms::ANY_LOSS));
    let lossy = lossy.map(|(peer, _)| NodeId(*peer));
    lossy.filter(|peer| is_measured(me, *peer) || is_measured(*peer, me)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn congestion_extends_to_the_lossy_links_of_a_neighbour() {
        let uplink = [(1, 3), (1, 4), (2, 3), (2, 4)];
        type Links<'a> = &'a [(u64, u64)];
        // The lossy links, the measurements, and the congested links of the nodes 1 and 4.
        let cases: [(&str, Links<'_>, Links<'_>, [&[u64]; 2]); 4] = [
            ("no measurement", &uplink, &[], [&[], &[]]),
            ("a shared uplink", &uplink, &[(3, 1), (3, 2)], [&[3, 4], &[1, 2]]),
            (
                "and a fault of the neighbour",
                &[&uplink[..], &[(3, 4)]].concat(),
                &[(3, 1), (3, 2)],
                [&[3], &[]],
            ),
            ("a single link", &[(1, 3)], &[(3, 1)], [&[3], &[]]),
        ];
        for (what, lossy, measured, expected) in cases {
            let reports = [1, 2, 3, 4].map(|node| {
                let ends = lossy.iter().flat_map(|&(a, b)| [(a, b), (b, a)]).filter(|(end, _)| *end == node);
                let peers = ends.map(|(_, peer)| (peer, Symptoms::MORE_LOSS.0)).collect();
                let congested = measured.iter().filter(|(end, _)| *end == node).map(|(_, it)| *it).collect();
                (NodeId(node), NodeReport { peers, congested, ..NodeReport::default() })
            });
            let reports = reports.iter().map(|(node, report)| (*node, report)).collect();
            let found = [1, 4].map(|me| Vec::from_iter(links_of(NodeId(me), &reports).iter().map(|it| it.0)));
            assert_eq!(found, expected, "{what}");
        }
    }
}
