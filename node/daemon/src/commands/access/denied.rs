//! For `pontoon diagnose`: gathers the denied packets of a peer's tunnels from their owners.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ipsec::record::IkeRecord;
use ipsec::types::ChildSpi;
use node_api::access::DeniedTraffic;
use node_control::ControlResult;

use crate::cluster::stats::{self, StatsRequest};
use crate::daemon::Daemon;

impl Daemon {
    /// Returns the tunnels with denied packets, most first. `peer` is a part of an identity, an outer address or a connection.
    pub(crate) async fn denied_traffic(&self, peer: Option<&str>) -> ControlResult<Vec<DeniedTraffic>> {
        let has_rules = self.gateway.load().connections.iter().any(|it| it.has_rules);
        let Some(text) = peer.filter(|_| has_rules).map(str::to_lowercase) else { return Ok(Vec::new()) };
        let is_wanted = |it: &IkeRecord| {
            it.peer_id.to_string().to_lowercase().contains(&text)
                || it.connection.eq_ignore_ascii_case(&text)
                || text.parse() == Ok(it.path.peer.ip())
        };
        let cluster = self.member()?;
        let wanted = StatsRequest { children: true, only_denied: true, ..StatsRequest::default() };
        let nodes = stats::gather(&cluster, &self.rpc, &wanted, stats::RPC_TIMEOUT).await;
        let (state, mut tunnels) = (cluster.state(), BTreeMap::new());
        for child in nodes.into_values().flat_map(|node| node.children) {
            if let Some((record, _)) = state.find_child(ChildSpi(child.spi_in)).filter(|it| is_wanted(it.0)) {
                let tunnel = tunnels.entry(record.spi).or_insert_with(|| DeniedTraffic {
                    peer_id: record.peer_id.to_string(),
                    connection: record.connection.clone(),
                    packets: 0,
                    destinations: Vec::new(),
                });
                tunnel.packets += child.denied;
                tunnel.destinations.extend(child.denied_to);
            }
        }
        let mut tunnels: Vec<DeniedTraffic> = tunnels.into_values().collect();
        tunnels.sort_by_key(|it| Reverse(it.packets));
        Ok(tunnels)
    }
}
