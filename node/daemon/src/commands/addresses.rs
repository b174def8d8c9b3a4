//! The cluster's addresses as commands see them, so that a command has the same result on a witness as on a gateway.

use std::net::IpAddr;

use node_config::active::host::Host;

use crate::cluster::stats::{self, NodeStats, StatsRequest};
use crate::daemon::Daemon;

/// The service addresses of one gateway.
#[derive(Debug, Default)]
pub(super) struct ServiceAddresses {
    pub outside: Vec<IpAddr>,
    /// Those of both sides.
    pub all: Vec<IpAddr>,
}

impl Daemon {
    /// Returns this gateway's service addresses. A witness returns those of a gateway that answers, or else none.
    pub(super) async fn gateway_addresses(&self) -> ServiceAddresses {
        if self.config.is_witness() {
            return self.addresses_of_gateways().await.into_iter().next().unwrap_or_default();
        }
        let outside = self.config.outside_addresses().iter().map(|address| address.ip).collect();
        ServiceAddresses { outside, all: self.service_addresses() }
    }

    /// Returns the addresses at which peers reach any gateway.
    pub(super) async fn cluster_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = self.service_addresses();
        addresses.extend(self.addresses_of_gateways().await.into_iter().flat_map(|it| it.all));
        addresses.extend(self.all_members().iter().flat_map(|member| member.public.iter().copied()));
        addresses
    }

    async fn addresses_of_gateways(&self) -> Vec<ServiceAddresses> {
        let wanted = StatsRequest { host: true, ..StatsRequest::default() };
        let gateways = self.all_gateways().into_iter().map(|member| member.id);
        let nodes = stats::gather_from(gateways, &self.rpc, &wanted, stats::RPC_TIMEOUT).await;
        let of = |host: Host| ServiceAddresses {
            outside: host.outside.iter().map(|(ip, _)| *ip).collect(),
            all: host.outside.iter().chain(&host.inside).map(|(ip, _)| *ip).collect(),
        };
        nodes.values().filter_map(NodeStats::host).map(of).collect()
    }
}
