//! Policy routing for addresses that are both behind a tunnel and reached without one (docs/clients/routing.md).
//!
//! ```text
//!   own IKE, ESP and packets to members ─> table 213   the main table as it is without pontoon's routes
//!   the same packets ────────────────────> main        so that they never reach table 214
//!   packets from a `local_ts` ───────────> table 214   the outer addresses of connected peers: TUN, blackhole
//! ```
//!
//! The rules of `default_route` follow these. Like the blackholes, rules and tables outlive the process. Nothing is installed
//! unless the configuration needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipsec::esp::flow::protocol::{ESP, UDP};
use ipsec::policy::Network;
use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use node_io::netlink::policy::{Action, Packets, Rule, TABLE_MAIN, TableRoute};
use node_io::netlink::{Netlink, NetlinkError, ROUTE_PROTOCOL, Route, Via};

use super::ranges::{Ranges, host, supernets};
use super::route_plan::RoutePlan;
use super::{METRIC_BLACKHOLE, METRIC_OPEN, default_route, rules};

const TABLE_DIRECT: u8 = 213;
const TABLE_PEERS: u8 = 214;

/// What the rules and tables should provide. The default is nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Bypass {
    members: BTreeSet<IpAddr>,
    /// Those of `members` that the main table routes into the TUN.
    routed_members: BTreeSet<IpAddr>,
    /// As in `RoutePlan`.
    peer_networks: BTreeSet<Network>,
    peer_sources: BTreeSet<Network>,
    default_sources: Ranges,
    /// The destinations of table 214; `None` keeps those that it has.
    peers: Option<BTreeSet<IpAddr>>,
}

impl Bypass {
    /// `routed` are the addresses that the main table routes into the TUN.
    pub(super) fn new(
        plan: &RoutePlan,
        routed: &Ranges,
        members: &[IpAddr],
        peers: Option<&BTreeSet<IpAddr>>,
    ) -> Bypass {
        let members: BTreeSet<IpAddr> = members.iter().copied().filter(|_| plan.bypasses).collect();
        Bypass {
            routed_members: members.iter().copied().filter(|member| routed.contains(*member)).collect(),
            members,
            peer_networks: plan.peer_networks.clone(),
            peer_sources: plan.peer_sources.clone(),
            default_sources: plan.default_sources.clone(),
            peers: peers.cloned(),
        }
    }

    /// Adds all that `other` provides.
    pub(super) fn add_all(&mut self, other: &Bypass) {
        let Bypass { members, routed_members, peer_networks, peer_sources, default_sources, peers } = other;
        self.members.extend(members);
        self.routed_members.extend(routed_members);
        self.peer_networks.extend(peer_networks);
        self.peer_sources.extend(peer_sources);
        self.default_sources.add_all(default_sources);
        if let Some(own) = &mut self.peers {
            own.extend(peers.iter().flatten());
        }
    }

    /// Returns the rules in order.
    fn rules(&self) -> Vec<Rule> {
        let mut all = Vec::new();
        let mut add = |table, packets: &[Packets]| {
            all.extend(packets.iter().map(|&packets| rules::rule(packets, Action::Lookup(table))));
        };
        for ipv6 in [false, true] {
            let of_family = |address: &IpAddr| address.is_ipv6() == ipv6;
            let to = |members: &BTreeSet<IpAddr>| {
                members.iter().copied().filter(of_family).map(Packets::OwnTo).collect::<Vec<_>>()
            };
            let outer = [(UDP, Some(PORT_IKE)), (UDP, Some(PORT_NAT_T)), (ESP, None)]
                .map(|(protocol, port)| Packets::Own { ipv6, protocol, port });
            add(TABLE_DIRECT, &to(&self.routed_members));
            if self.peer_networks.iter().any(|network| of_family(&network.address)) {
                add(TABLE_DIRECT, &outer);
            }
            let sources = self.peer_sources.iter().filter(|network| of_family(&network.address));
            let sources: Vec<Packets> = sources.copied().map(Packets::From).collect();
            if !sources.is_empty() {
                add(TABLE_MAIN, &[&outer[..], &to(&self.members)].concat());
                add(TABLE_PEERS, &sources);
            }
        }
        all.extend(default_route::rules(&self.default_sources));
        all
    }

    /// Returns the members to which an earlier process left a bypass.
    pub(super) async fn inherited_members(netlink: &Netlink) -> Result<Vec<IpAddr>, NetlinkError> {
        let member = |rule: Rule| match rule.packets {
            Packets::OwnTo(ip) => Some(ip),
            _ => None,
        };
        Ok(netlink.rules().await?.into_iter().filter_map(member).collect())
    }

    /// Removes all rules and tables.
    pub(super) async fn purge(netlink: &Netlink) -> Result<(), NetlinkError> {
        let none = Bypass { peers: Some(BTreeSet::new()), ..Bypass::default() };
        none.enforce(netlink, None).await?.into_iter().next().map_or(Ok(()), Err)
    }

    /// Makes the kernel's rules and tables equal to these. Continues after a change that fails, and returns the errors.
    pub(super) async fn enforce(
        &self,
        netlink: &Netlink,
        tun: Option<u32>,
    ) -> Result<Vec<NetlinkError>, NetlinkError> {
        let (found_rules, wanted_rules) = (netlink.rules().await?, self.rules());
        if found_rules.is_empty() && wanted_rules.is_empty() {
            return Ok(Vec::new());
        }
        let mut networks = self.peer_networks.clone();
        networks.extend(self.routed_members.iter().copied().map(host));
        let direct = Ranges::of(networks.iter().copied());
        let is_relevant = |route: &TableRoute, protocol: u8| match route.table {
            TABLE_MAIN => {
                let to = route.route.to;
                let is_tunnel = protocol == ROUTE_PROTOCOL || Some(route.route.via) == tun.map(Via::Link);
                !is_tunnel && direct.overlaps(to.first(), to.last())
            }
            // Without a default route, this may be the administrator's `publish_table`.
            default_route::TABLE => protocol == ROUTE_PROTOCOL && route.route.to.prefix == 0,
            table => protocol == ROUTE_PROTOCOL && [TABLE_DIRECT, TABLE_PEERS].contains(&table),
        };
        let (foreign, found): (BTreeSet<_>, BTreeSet<_>) =
            netlink.table_routes(is_relevant).await?.into_iter().partition(|route| route.table == TABLE_MAIN);
        let mut wanted = direct_routes(&networks, &foreign);
        if !self.peer_sources.is_empty() {
            wanted.extend(self.peer_routes(&found, tun));
        }
        let defaults = default_route::networks(&self.default_sources);
        wanted.extend(defaults.flat_map(|to| into_tunnel(default_route::TABLE, to, tun)));

        let mut errors = Vec::new();
        for route in wanted.difference(&found) {
            errors.extend(netlink.put_table_route(*route).await.err());
        }
        errors.extend(rules::replace(netlink, &found_rules, &wanted_rules).await.err());
        // A route that has changed its next hop was replaced above.
        let key = |route: &TableRoute| (route.table, route.route.to, route.route.metric);
        let kept: BTreeSet<_> = wanted.iter().map(key).collect();
        // As in the main table, a blackhole is added after its TUN route, and removed before it.
        for route in found.iter().rev().filter(|route| !kept.contains(&key(route))) {
            errors.extend(netlink.remove_table_route(*route).await.err());
        }
        Ok(errors)
    }

    fn peer_routes(&self, found: &BTreeSet<TableRoute>, tun: Option<u32>) -> Vec<TableRoute> {
        let Some(peers) = &self.peers else {
            return found.iter().filter(|route| route.table == TABLE_PEERS).copied().collect();
        };
        // No rule leads to the routes of another family, which the host may have disabled.
        let families = BTreeSet::from_iter(self.peer_sources.iter().map(|it| it.address.is_ipv6()));
        let peers = peers.iter().filter(|peer| families.contains(&peer.is_ipv6()));
        peers.flat_map(|&peer| into_tunnel(TABLE_PEERS, host(peer), tun)).collect()
    }
}

/// Returns a table's blackhole for `to`, and its route into the TUN if that exists.
pub(super) fn into_tunnel(table: u8, to: Network, tun: Option<u32>) -> impl Iterator<Item = TableRoute> {
    let hops = [Some((Via::Blackhole, METRIC_BLACKHOLE)), tun.map(|tun| (Via::Link(tun), METRIC_OPEN))];
    hops.into_iter().flatten().map(move |(via, metric)| TableRoute {
        table,
        route: Route { to, via, metric },
        router: None,
    })
}

/// Returns the routes that reach `networks` as the `foreign` routes do. Where these have no route, a blackhole keeps
/// ESP from being encapsulated again.
fn direct_routes(networks: &BTreeSet<Network>, foreign: &BTreeSet<TableRoute>) -> BTreeSet<TableRoute> {
    let mut best: BTreeMap<Network, TableRoute> = BTreeMap::new();
    for route in foreign {
        let known = best.entry(route.route.to).or_insert(*route);
        if route.route.metric < known.route.metric {
            *known = *route;
        }
    }
    let covering = |to: Network| supernets(to.address).filter(move |wider| wider.prefix <= to.prefix);
    let nested = best.keys().filter(|to| covering(**to).any(|wider| networks.contains(&wider)));
    let copy = |&to: &Network| {
        let found = covering(to).find_map(|wider| best.get(&wider));
        let (via, router) = found.map_or((Via::Blackhole, None), |found| (found.route.via, found.router));
        TableRoute { table: TABLE_DIRECT, route: Route { to, via, metric: METRIC_OPEN }, router }
    };
    networks.iter().chain(nested).map(copy).collect()
}

#[cfg(test)]
mod tests {
    use node_config::networks::network;

    use super::*;

    #[test]
    fn direct_routes_follow_the_best_foreign_route() {
        let route = |table, to: &str, via, metric| TableRoute {
            table,
            route: Route { to: network(to).unwrap(), via, metric },
            router: None,
        };
        let foreign =
            [("0.0.0.0/0", 1, 200), ("0.0.0.0/0", 2, 100), ("10.20.5.0/24", 3, 0), ("10.30.0.0/15", 4, 0)]
                .map(|(to, link, metric)| route(TABLE_MAIN, to, Via::Link(link), metric));
        let networks = ["10.20.0.0/16", "10.31.0.7", "fd00::/64"].map(|text| network(text).unwrap());
        let expected = [
            ("10.20.0.0/16", Via::Link(2)),
            ("10.20.5.0/24", Via::Link(3)),
            ("10.31.0.7", Via::Link(4)),
            ("fd00::/64", Via::Blackhole),
        ]
        .map(|(to, via)| route(TABLE_DIRECT, to, via, METRIC_OPEN));
        assert_eq!(direct_routes(&networks.into(), &foreign.into()), BTreeSet::from(expected));
    }
}
