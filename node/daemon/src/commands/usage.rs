//! Gathers the use of pools and connections: SAs and leases from this node's state, counters from every node.

use node_api::usage::{ConnectionUsage, PoolUsage, Usage};
use node_control::ControlResult;

use super::name_of;
use crate::cluster::method;
use crate::cluster::stats::RPC_TIMEOUT;
use crate::daemon::Daemon;
use crate::proto::{ConnectionTotals, UsageReport, UsageRequest};

impl Daemon {
    pub(super) async fn gather_usage(&self) -> ControlResult<Usage> {
        let cluster = self.member()?;
        let nodes: Vec<_> = cluster.state().members().gateways().map(|member| member.id).collect();
        let reports = self.rpc.call_all(nodes.clone(), method::USAGE, UsageRequest {}, RPC_TIMEOUT).await;
        let (state, gateway, meter) =
            (cluster.state(), self.gateway.load().clone(), self.observe.metrics().usage());
        meter.follow(&gateway, &state, cluster.node());
        let connections =
            gateway.connections.iter().zip(meter.cluster_sas(&gateway)).map(|(connection, sas)| {
                let totals = reports.values().filter_map(|report| report.connections.get(&connection.name));
                let totals = totals.fold(ConnectionTotals::default(), |sum, totals| sum.plus(totals));
                ConnectionUsage {
                    name: connection.name.clone(),
                    ike_sas: sas.ike,
                    child_sas: sas.children,
                    setups: totals.setups,
                    packets_in: totals.packets_in,
                    bytes_in: totals.octets_in,
                    packets_out: totals.packets_out,
                    bytes_out: totals.octets_out,
                }
            });
        let pools = meter.pools().into_iter().map(|pool| PoolUsage {
            family: pool.family().to_owned(),
            size: u64::try_from(pool.size).unwrap_or(u64::MAX),
            leased: pool.leased,
            name: pool.name,
        });
        let missing = nodes.iter().filter(|node| !reports.contains_key(node));
        Ok(Usage {
            pools: pools.collect(),
            connections: connections.collect(),
            missing_nodes: missing.filter_map(|&node| name_of(&state, node)).collect(),
        })
    }

    /// Registers the RPC handler that reports this node's counters.
    pub(crate) fn answer_usage_requests(&self) {
        let meter = self.observe.metrics().usage().clone();
        self.rpc.register(method::USAGE, move |_, _: UsageRequest| {
            std::future::ready(UsageReport { connections: meter.totals() })
        });
    }
}
