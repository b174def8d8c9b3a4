//! A cluster whose relay and cluster port are exposed to the floods of `flood`, and the counters that show their effect.

use testbed_support::outcome::{Context, Result};

use super::{Cluster, ClusterSpec, LINK_DEVICE};
use crate::world::TestEnv;
use crate::world::fabric::{Net, Port};

/// The client's address on the link network.
const CLIENT_ON_LINK: &str = "198.18.0.66/24";

impl Cluster {
    /// Starts three members that relay all packets for each other, and a fourth node that can join. The client's machine
    /// is also connected to the link network.
    pub fn start_exposed(env: &TestEnv, spec: ClusterSpec, gateway_toml: &str) -> Result<Cluster> {
        let mut cluster =
            Cluster::start(env, ClusterSpec { nodes: 4, members: Some(3), ..spec }, gateway_toml)?;
        cluster.fabric.connect(&Port::new(Net::Link, "client"), &cluster.client, LINK_DEVICE)?;
        cluster.client.address(LINK_DEVICE, CLIENT_ON_LINK)?;
        cluster.block_forwarding()?;
        cluster.wait_rebalanced()?;
        Ok(cluster)
    }

    /// Returns the bytes that the present nodes have sent on the link network: relayed packets, probes and Raft.
    pub fn link_bytes(&self) -> Result<u64> {
        let counter = format!("/sys/class/net/{LINK_DEVICE}/statistics/tx_bytes");
        let sent = |edge| self.machine(edge).run("cat", &[&counter])?.trim().parse::<u64>().context(&counter);
        self.present().into_iter().map(sent).sum()
    }

    /// Returns the highest Raft term of the present nodes, which each election raises.
    pub fn term(&self) -> Result<u64> {
        let higher = |term: u64, edge| Ok(term.max(self.node(edge).metric("pontoon_raft_term", "")? as u64));
        self.present().into_iter().try_fold(0, higher)
    }
}
