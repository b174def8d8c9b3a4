//! Delays the response that creates a Child SA for a peer's outer address until the gateways route that address into
//! their TUN devices (`daemon::tasks::peer_routes`). Otherwise the replies to the peer's first packets could reach a
//! node that still sends them in cleartext (I8).

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use ipsec::policy::Gateway;
use ipsec::record::IkeRecord;
use ipsec::types::Spi;
use raft::Cluster;

use crate::cluster::rpc::{Method, Rpc};
use crate::proto::RoutedIndex;

/// The longest wait for a node. One that is slower has stopped forwarding, or is about to lose its segments.
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the peer's outer address, if it is a remote selector of a Child SA.
pub fn outer_destination(record: &IkeRecord) -> Option<IpAddr> {
    record.selects_outer_address().then(|| record.path.peer.ip().to_canonical())
}

/// Waits until each reachable gateway has the routes of the log entry `index`, if the IKE SA needs one.
pub(super) async fn wait(cluster: &Cluster, rpc: &Rpc, gateway: &Gateway, spi: Spi, index: u64) {
    let state = cluster.state();
    let record = state.record(spi).filter(|record| record.selects_outer_address());
    let connection = record.and_then(|record| gateway.connection(&record.connection));
    if !connection.is_some_and(|connection| connection.routes_unknown_peers(gateway.dialect)) {
        return;
    }
    let ask = |node| async move {
        let reached =
            rpc.call::<RoutedIndex>(node, Method::Routed, &RoutedIndex { index }, ROUTE_TIMEOUT).await;
        if !reached.is_ok_and(|reached| reached.index >= index) {
            tracing::debug!(%node, ike = %spi, "node has not confirmed the route to the peer");
        }
    };
    let nodes: Vec<_> = state.members().gateways().map(|member| member.id).collect();
    drop(state);
    join_all(nodes.into_iter().map(ask)).await;
}
