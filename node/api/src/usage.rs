//! The use of each pool and each connection in the whole cluster.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// All pools in file order, with one entry for each address family that a pool has.
    pub pools: Vec<PoolUsage>,
    /// All connections in file order.
    pub connections: Vec<ConnectionUsage>,
    /// The nodes whose set-ups, packets and bytes are missing: they did not respond, or run an earlier release.
    pub missing_nodes: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUsage {
    pub name: String,
    /// `ipv4` or `ipv6`.
    pub family: String,
    /// The addresses that can be leased, or 2^64 - 1 if there are more.
    pub size: u64,
    pub leased: u64,
}

/// The counters are sums of what each node has counted since its start, so they fall when a node stops.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionUsage {
    pub name: String,
    pub ike_sas: u64,
    pub child_sas: u64,
    /// IKE SAs established, without rekeys.
    pub setups: u64,
    /// Inner packets from the peers, and their bytes.
    pub packets_in: u64,
    pub bytes_in: u64,
    pub packets_out: u64,
    pub bytes_out: u64,
}
