//! Learns the addresses of the other gateways, which clients reach without translation (`node_steering::snat`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use ipsec::types::Incarnation;
use raft::Cluster;
use raft::state::{NodeId, addresses};

use crate::cluster::rpc::Rpc;
use crate::cluster::stats::{self, StatsRequest};

/// Age at which a node is asked again, because addresses can change while it runs.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The last response of each gateway, including this one. A node that is down keeps its addresses.
#[derive(Debug, Default)]
pub struct Gateways(BTreeMap<NodeId, Reported>);

#[derive(Debug)]
struct Reported {
    by: Incarnation,
    at: Instant,
    addresses: BTreeSet<Ipv4Addr>,
}

impl Gateways {
    /// Asks the nodes that are new, have restarted or are due. Returns the addresses that only other gateways have.
    pub async fn refresh(&mut self, cluster: &Cluster, rpc: &Rpc) -> BTreeSet<Ipv4Addr> {
        let state = cluster.state();
        self.0.retain(|node, _| state.members().get(*node).is_some());
        let due = state.members().gateways().filter(|member| {
            self.0
                .get(&member.id)
                .is_none_or(|it| it.by != member.incarnation || it.at.elapsed() > REFRESH_INTERVAL)
        });
        let (due, wanted) =
            (Vec::from_iter(due.map(|it| it.id)), StatsRequest { host: true, ..StatsRequest::default() });
        for (node, stats) in stats::gather_from(due.into_iter(), rpc, &wanted, stats::RPC_TIMEOUT).await {
            let Some((member, host)) = state.members().get(node).zip(stats.host()) else { continue };
            let advertised = addresses::parse(&member.address).into_iter().map(|address| address.ip());
            let all = host
                .connected
                .iter()
                .chain(&host.outside)
                .chain(&host.inside)
                .map(|(ip, _)| *ip)
                .chain(advertised);
            let addresses =
                all.filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(ip) } else { None }).collect();
            self.0.insert(node, Reported { by: member.incarnation, at: Instant::now(), addresses });
        }
        let Some(own) = self.0.get(&cluster.node()) else { return BTreeSet::new() };
        self.0.values().flat_map(|other| other.addresses.difference(&own.addresses)).copied().collect()
    }
}
