//! Derives from a configuration what the kernel must route: the networks behind tunnels, the sources of the node's own
//! packets to them, and the parts that `bypass` needs. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipsec::policy::{Connection, Dialect, Gateway, Network, Selector};
use node_config::active::host::Host;
use node_config::networks::{cover, masked};
use raft_state::{ChildName, LearnedRoutes};

use super::ranges::{Ranges, host};
use super::{ForgedSource, default_route};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoutePlan {
    /// The pools and the routed destinations of children, each with the local selectors of the children that carry it.
    networks: BTreeMap<Network, Vec<Selector>>,
    pub(super) pools: Ranges,
    /// The local selectors, other than those of all addresses.
    pub(super) served: Ranges,
    /// Whether the node's outer traffic may bypass the routes. Version 1 refuses configurations that need it.
    pub(super) bypasses: bool,
    /// The routed networks that may contain the outer address of a peer.
    pub(super) peer_networks: BTreeSet<Network>,
    /// The sources whose packets belong into a tunnel if they go to the outer address of a connected peer, or to a lease
    /// outside all pool networks.
    pub(super) peer_sources: BTreeSet<Network>,
    /// Whether IPv6 packets of such peers go beyond this node's own addresses.
    pub(super) forwards_ipv6_for_peers: bool,
    /// The sources whose forwarded packets take a default route into a tunnel.
    pub(super) default_sources: Ranges,
    /// The hosts in `remote.address`, if there is a default route.
    pub(super) remote_hosts: Vec<IpAddr>,
    /// What the configuration alone prescribes. `RouteManager::drop_forged_sources` also upgrades an older revision.
    pub(super) forged_source: ForgedSource,
    /// The local addresses of the links, which only a tunnel's owner has.
    pub(super) link_addresses: Vec<IpAddr>,
}

impl RoutePlan {
    pub fn of(gateway: &Gateway) -> RoutePlan {
        RoutePlan::with_learned(gateway, &LearnedRoutes::default(), &Host::default())
    }

    /// Like `of`, with the learned prefixes, announced or withdrawn, except those within a network of `machine`.
    pub fn with_learned(gateway: &Gateway, learned: &LearnedRoutes, machine: &Host) -> RoutePlan {
        let mut plan = RoutePlan { bypasses: gateway.dialect >= Dialect::V2, ..RoutePlan::default() };
        plan.forged_source = match gateway.dialect {
            _ if gateway.trusts_sources => ForgedSource::Ignore,
            Dialect::V5 | Dialect::V6 => ForgedSource::Drop,
            Dialect::V1 | Dialect::V2 | Dialect::V3 | Dialect::V4 => ForgedSource::Count,
        };
        let mut of_pool: BTreeMap<&str, BTreeSet<Selector>> = BTreeMap::new();
        let mut sources = Ranges::default();
        for connection in &gateway.connections {
            let routes_peers = connection.routes_unknown_peers(gateway.dialect);
            for child in &connection.children {
                let local = child.mapped_local(&gateway.addresses);
                for selector in local.iter().filter(|it| !it.start.is_unspecified()) {
                    plan.served.insert(selector.start, selector.end);
                }
                let destinations = connection.destinations(child, gateway.dialect);
                for network in destinations.iter().filter_map(|it| cover(it.start, it.end)).flatten() {
                    plan.add(network, &local);
                }
                for pool in &connection.pools {
                    of_pool.entry(pool).or_default().extend(local.iter());
                }
                if routes_peers && child.has_dynamic_remote() || gateway.has_unbounded_pool(connection) {
                    local.iter().for_each(|selector| sources.insert(selector.start, selector.end));
                    plan.forwards_ipv6_for_peers |=
                        child.mapped_local(&[]).iter().any(|it| it.start.is_ipv6());
                }
            }
        }
        plan.add_links(gateway, learned, machine);
        if !plan.default_sources.is_empty() {
            plan.remote_hosts = gateway.connections.iter().flat_map(|it| it.remote_address.hosts()).collect();
        }
        plan.peer_sources = sources.rule_sources().collect();
        if plan.bypasses && !gateway.connections.iter().all(Connection::has_fixed_peers) {
            plan.peer_networks.extend(Ranges::of(plan.networks.keys().copied()).networks());
        }
        plan.pools = Ranges::of(gateway.pools.iter().flat_map(|pool| pool.addresses.iter().copied()));
        for pool in &gateway.pools {
            let local = Vec::from_iter(of_pool.remove(pool.name.as_str()).unwrap_or_default());
            pool.addresses
                .iter()
                .for_each(|network| plan.networks.entry(*network).or_default().extend(&local));
        }
        if plan.bypasses {
            let routed = Ranges::of(plan.networks.keys().copied());
            let peers = gateway.connections.iter().flat_map(|connection| connection.remote_address.hosts());
            plan.peer_networks.extend(peers.filter(|peer| routed.contains(*peer)).map(host));
        }
        plan
    }

    /// Removes the networks that are not `routable`.
    pub fn retain(&mut self, routable: impl Fn(Network) -> bool) {
        self.networks.retain(|network, _| routable(*network));
        // The others add no route to their networks, so only the family matters.
        let has_family = |network: &Network| routable(masked(network.address, 0));
        self.default_sources = Ranges::of(self.default_sources.networks().filter(has_family));
        self.peer_networks.retain(has_family);
        self.peer_sources.retain(has_family);
    }

    /// Also routes the networks of `other`.
    pub fn add_networks_of(&mut self, other: RoutePlan) {
        let RoutePlan {
            networks,
            bypasses,
            peer_networks,
            peer_sources,
            default_sources,
            remote_hosts,
            // These concern the tunnels that this node can serve.
            pools: _,
            served: _,
            forwards_ipv6_for_peers: _,
            forged_source: _,
            link_addresses: _,
        } = other;
        for (network, local) in networks {
            self.networks.entry(network).or_insert(local);
        }
        self.default_sources.add_all(&default_sources);
        self.peer_networks.extend(peer_networks);
        self.peer_sources.extend(peer_sources);
        self.remote_hosts.extend(remote_hosts);
        self.bypasses |= bypasses;
    }

    /// Returns the networks whose routes into the TUN `new` removes, if either revision learns routes: the file then
    /// does not show them. A default route counts as removed if one of its sources is.
    pub fn unrouted_networks([old, new]: [&Gateway; 2], learned: &LearnedRoutes) -> Vec<Network> {
        if [old, new].iter().flat_map(|it| it.links()).all(|(_, _, link)| link.learn.is_none()) {
            return Vec::new();
        }
        let [before, after] = [old, new].map(|it| RoutePlan::with_learned(it, learned, &Host::default()));
        let mut sources = before.default_sources;
        sources.remove_all(&after.default_sources);
        let mut lost = Ranges::of(before.networks.into_keys());
        lost.remove_all(&Ranges::of(after.networks.into_keys()));
        // The sessions of a link end with it.
        lost.remove_all(&Ranges::of(old.links().map(|(_, _, link)| link.network)));
        default_route::networks(&sources).chain(lost.networks()).collect()
    }

    /// Routes `network` into the TUN for a child with these local selectors.
    fn add(&mut self, network: Network, local: &[Selector]) {
        if network.prefix > 0 {
            return self.networks.entry(network).or_default().extend(local);
        }
        for source in local.iter().filter(|it| it.start.is_ipv4() == network.address.is_ipv4()) {
            self.default_sources.insert(source.start, source.end);
        }
    }

    fn add_links(&mut self, gateway: &Gateway, learned: &LearnedRoutes, machine: &Host) {
        for (connection, child, link) in gateway.links() {
            // Without a host route or a named source, the owner reaches the peer from the link address.
            self.networks.remove(&host(link.remote));
            for network in link.distant_peer().map(host).into_iter().chain([link.network]) {
                self.networks.insert(network, Vec::new());
            }
            self.link_addresses.push(link.local);
            let Some(learn) = link.learn else { continue };
            let prefixes = learned.get(&ChildName::new(&connection.name, &child.name)).into_iter().flatten();
            for (&prefix, _) in prefixes.filter(|(prefix, _)| !machine.is_connected(prefix)) {
                if prefix.prefix > 0 || learn.accepts_default {
                    self.add(prefix, &child.mapped_local(&[]));
                }
            }
        }
    }

    /// Returns the networks that the main table routes into the TUN.
    pub fn networks(&self) -> Vec<Network> {
        self.networks.keys().copied().collect()
    }

    /// Returns the first of the node's `addresses` from which a tunnel carries packets to `network`.
    pub(super) fn source(&self, network: Network, addresses: &[IpAddr]) -> Option<IpAddr> {
        let local = self.networks.get(&network)?;
        let mut of_family = addresses.iter().copied().filter(|ip| ip.is_ipv4() == network.address.is_ipv4());
        of_family.find(|ip| local.iter().any(|selector| (selector.start..=selector.end).contains(ip)))
    }
}
