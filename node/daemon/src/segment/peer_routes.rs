//! Delays the response that creates a Child SA for an address outside the routed networks until the gateways route that
//! address into their TUN devices (`tasks::routes`). Otherwise the replies to the peer's first packets could
//! reach a node that still sends them in cleartext (I8).

use std::net::IpAddr;
use std::time::Duration;

use ipsec::policy::Gateway;
use ipsec::record::IkeRecord;
use ipsec::types::Spi;
use raft::Cluster;

use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::RoutedIndex;

/// The longest wait for a node. One that is slower has stopped forwarding, or is about to lose its segments.
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the addresses that are routed only while this IKE SA exists: the peer's outer address, if it is a remote
/// selector, or those that a RADIUS server assigned outside the networks of the pools.
pub fn destinations(gateway: &Gateway, record: &IkeRecord) -> Vec<IpAddr> {
    match gateway.connection(&record.connection) {
        Some(connection) if gateway.has_unbounded_pool(connection) => {
            let is_routed = |ip: IpAddr| gateway.pools_of(connection).any(|pool| pool.contains(ip));
            record.inner_addresses.iter().copied().filter(|ip| !is_routed(*ip)).collect()
        }
        Some(connection)
            if connection.routes_unknown_peers(gateway.dialect) && record.selects_outer_address() =>
        {
            vec![record.path.peer.ip().to_canonical()]
        }
        _ => Vec::new(),
    }
}

/// Waits until each reachable gateway has the routes of the log entry `index`, if the IKE SA needs one.
pub(super) async fn wait(cluster: &Cluster, rpc: &Rpc, gateway: &Gateway, spi: Spi, index: u64) {
    let state = cluster.state();
    if state.record(spi).is_none_or(|record| destinations(gateway, record).is_empty()) {
        return;
    }
    let nodes: Vec<_> = state.members().gateways().map(|member| member.id).collect();
    drop(state);
    let reached = rpc.call_all(nodes.clone(), method::ROUTED, RoutedIndex { index }, ROUTE_TIMEOUT).await;
    for node in nodes.iter().filter(|node| reached.get(node).is_none_or(|reached| reached.index < index)) {
        tracing::debug!(%node, ike = %spi, "node has not confirmed the route to the peer");
    }
}
