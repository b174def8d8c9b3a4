//! Reads the processes and counters of a measured cluster, and controls which node owns its only tunnel.

use std::time::Duration;

use testbed_net::world::cluster::{Cluster, Edge};
use testbed_net::world::eventually;
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

/// With three nodes, the chance that all attempts miss the wanted node is about one in two million.
pub const PLACEMENT_ATTEMPTS: u32 = 36;
const TIMEOUT: Duration = Duration::from_secs(10);

pub fn pids(cluster: &Cluster) -> Result<Vec<u32>> {
    cluster.edges().map(|edge| cluster.node(edge).pid().context(format!("{edge} is not running"))).collect()
}

/// Returns the sum of a metric over all nodes.
pub fn total(cluster: &Cluster, metric: &str) -> Result<f64> {
    cluster.edges().map(|edge| cluster.node(edge).metric(metric, "")).sum()
}

/// Returns the bytes that all nodes have caused to be written to their disks, in whole pages.
pub fn written(cluster: &Cluster) -> Result<f64> {
    let of_node = |pid: &u32| {
        let io = std::fs::read_to_string(format!("/proc/{pid}/io")).context("I/O counters")?;
        let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<f64>().ok());
        bytes.context("no write_bytes among the I/O counters")
    };
    pids(cluster)?.iter().map(of_node).sum()
}

/// Returns the number of takeovers that the running processes have performed.
pub fn takeovers(cluster: &Cluster) -> Result<f64> {
    Ok(cluster.counter("pontoon_handovers_total", "cause=\"failure\"")? as f64)
}

/// The wanted owner of a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    Any,
    /// The node that holds the service addresses, which is the owner of segment 0.
    Holder,
    NotHolder,
}

/// The nodes that the packets of a tunnel pass through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub holder: Edge,
    pub owner: Edge,
    /// The epochs of both segments, which reveal a move that was reversed.
    epochs: [u64; 2],
}

impl Position {
    /// Returns the position of the cluster's only tunnel.
    pub fn of(cluster: &Cluster) -> Result<Position> {
        eventually(TIMEOUT, || {
            let sas = cluster.any()?.sas()?;
            ensure!(sas.len() == 1, "{} IKE SAs instead of one", sas.len());
            let segment = sas[0]["segment"].as_u64().context("the SA has no segment")?;
            let placement = cluster.placement()?;
            let first = placement.first().context("no segments")?;
            let own = placement.get(segment as usize).context("unknown segment")?;
            Ok(Position {
                holder: first.owner.context("segment 0 is not served")?,
                owner: own.owner.context("the tunnel is not served")?,
                epochs: [first.epoch, own.epoch],
            })
        })
    }
}

/// Reconnects the cluster's only tunnel until it has the wanted owner. `segments move` would not do, because the leader
/// then rebalances other segments, including segment 0.
pub fn place(cluster: &Cluster, wanted: Owner, reconnect: impl Fn() -> Result) -> Result<Position> {
    for _ in 0..PLACEMENT_ATTEMPTS {
        let position = Position::of(cluster)?;
        if wanted == Owner::Any || (position.owner == position.holder) == (wanted == Owner::Holder) {
            return Ok(position);
        }
        reconnect()?;
    }
    Err(format!("the tunnel's owner was not {wanted:?} in {PLACEMENT_ATTEMPTS} attempts").into())
}
