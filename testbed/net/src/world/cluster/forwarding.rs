//! Observes and blocks the forwarding that the nodes' kernels do between them.

use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::{Cluster, Edge, SETTLE_TIMEOUT};
use crate::charon::Charon;
use crate::world::eventually;
use crate::world::fabric::Net;

const RECONNECTS_MAX: usize = 5;

impl Cluster {
    /// Returns the node that holds the service addresses in mode `announce`.
    pub fn holder(&self) -> Result<Edge> {
        self.placement()?.first().and_then(|place| place.owner).context("segment 0 has no owner")
    }

    /// Returns the segment of a tunnel, which reconnects while it is in segment 0. That one would take the service addresses along.
    pub fn movable_segment(&self, client: &Charon, connection: &str) -> Result<u64> {
        self.segment_besides(client, connection, &[0])
    }

    /// Reconnects the tunnel until it is in none of the `taken` segments, and returns its segment.
    pub fn segment_besides(&self, client: &Charon, connection: &str, taken: &[u64]) -> Result<u64> {
        for _ in 0..RECONNECTS_MAX {
            let segment = self.segment_of(&client.only_sa(connection)?)?;
            if !taken.contains(&segment) {
                return Ok(segment);
            }
            client.terminate(connection).and_then(|()| client.initiate(connection))?;
        }
        Err(format!("the tunnel stays in the segments {taken:?}").into())
    }

    /// Drops all frames between nodes on the outside and inside networks until `heal`, as a private VLAN does.
    pub fn isolate_nodes(&self) -> Result {
        let mut paths = Vec::new();
        for (net, from) in self.edges().flat_map(|from| [(Net::Outside, from), (Net::Inside, from)]) {
            paths.extend(self.others(from).into_iter().map(|to| (from.port(net), to.port(net))));
        }
        self.fabric.cut_paths(&paths)
    }

    /// Like `isolate_nodes`, and returns once the nodes use only the relay.
    pub fn block_forwarding(&self) -> Result {
        self.isolate_nodes()?;
        self.wait_forwarding_peers("", 0)
    }

    /// Waits until every present node can forward to all others, on the side "outside" or "inside".
    pub fn wait_forwarding(&self, side: &str) -> Result {
        self.wait_forwarding_peers(side, self.present().len() - 1)
    }

    fn wait_forwarding_peers(&self, side: &str, wanted: usize) -> Result {
        eventually(SETTLE_TIMEOUT, || {
            self.present().into_iter().try_for_each(|edge| {
                let peers = self.node(edge).metric("pontoon_kernel_forwarding_peers", side)?;
                ensure!(peers == wanted as f64, "{edge} forwards to {peers} nodes, not {wanted}");
                Ok(())
            })
        })
    }

    /// Like `total`, for a counter that does not exist before its first increment.
    pub fn counter(&self, metric: &str, label: &str) -> Result<u64> {
        let of_node = |edge| Ok(self.node(edge).samples(metric, label)?.iter().sum::<f64>() as u64);
        self.present().into_iter().map(of_node).sum()
    }

    /// Returns the sum of a counter over the present nodes.
    pub fn total(&self, metric: &str, label: &str) -> Result<u64> {
        self.present().into_iter().map(|edge| Ok(self.node(edge).metric(metric, label)? as u64)).sum()
    }
}
