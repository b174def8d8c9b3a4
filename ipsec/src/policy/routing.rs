//! The parts of a child's policy that depend on an SA's addresses (`dynamic`), and the destinations that are sent into
//! its Child SAs (`routes`, `priority`).
//!
//! Traffic selectors say what an SA may carry. Routes say what it does carry, which can be less: a route-based tunnel
//! negotiates `0.0.0.0/0` and is used only for some networks.

use std::borrow::Cow;
use std::net::IpAddr;

use super::{Child, Connection, Dialect, Gateway, Network, PeerAddress, Selector};

/// The `dynamic` entries of a child's selectors. Only their protocols and ports have a meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dynamic {
    /// Entries that stand for the service address of the IKE SA.
    pub local: Vec<Selector>,
    /// Entries that stand for the peer's leased addresses, or else for its outer address.
    pub remote: Vec<Selector>,
}

/// The choice of outbound packets for a child's SAs. It does not restrict inbound packets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routing {
    /// `None`: all that the remote selectors admit.
    pub routes: Option<Vec<Network>>,
    /// Among the SAs with the same route, the one with the lowest value carries a packet.
    pub priority: u32,
}

impl Default for Routing {
    fn default() -> Routing {
        Routing { routes: None, priority: Routing::DEFAULT_PRIORITY }
    }
}

impl Routing {
    pub const DEFAULT_PRIORITY: u32 = 100;

    /// Returns the part of `remote_ts` that is routed.
    pub fn destinations<'a>(&self, remote_ts: &'a [Selector]) -> Cow<'a, [Selector]> {
        let Some(routes) = &self.routes else { return remote_ts.into() };
        let routes = routes.iter().map(|&route| Selector::network(route));
        routes.flat_map(|route| remote_ts.iter().filter_map(move |remote| remote.intersect(&route))).collect()
    }
}

impl Selector {
    /// Returns true if the addresses are those of a default route.
    pub fn has_all_addresses(&self) -> bool {
        self.start.is_unspecified() && self.end == Network { address: self.start, prefix: 0 }.last()
    }
}

impl Child {
    /// Returns the local selectors for IKE SAs at these service addresses.
    pub fn local_selectors(&self, service: &[IpAddr]) -> Cow<'_, [Selector]> {
        substitute(&self.local_ts, &self.dynamic.local, service)
    }

    /// Returns the remote selectors for a peer with these leased or outer addresses.
    pub fn remote_selectors(&self, peer: &[IpAddr]) -> Cow<'_, [Selector]> {
        if self.remote_ts.is_empty() && self.dynamic.remote.is_empty() {
            return peer.iter().map(|ip| Selector::host(ip.to_canonical())).collect();
        }
        substitute(&self.remote_ts, &self.dynamic.remote, peer)
    }

    /// Returns true if a remote selector stands for the peer's own address.
    pub fn has_dynamic_remote(&self) -> bool {
        self.remote_ts.is_empty() || !self.dynamic.remote.is_empty()
    }
}

impl Connection {
    /// Returns the destinations of `child` that are routed whether or not it has an SA. Pools are routed besides.
    pub fn destinations(&self, child: &Child, dialect: Dialect) -> Vec<Selector> {
        let has_outer = dialect >= Dialect::V2 && self.pools.is_empty();
        let peers: Vec<IpAddr> = self.remote_address.hosts().filter(|_| has_outer).collect();
        child.routing.destinations(&child.remote_selectors(&peers)).into_owned()
    }

    /// Returns true if the configuration lists every address that a peer can have.
    pub fn has_fixed_peers(&self) -> bool {
        let mut entries = self.remote_address.0.iter();
        !self.remote_address.is_any() && entries.all(|entry| matches!(entry, PeerAddress::Host(_)))
    }

    /// Returns true if a peer's outer address is routed into its tunnel, and is known only once the peer connects.
    pub fn routes_unknown_peers(&self, dialect: Dialect) -> bool {
        dialect >= Dialect::V2
            && self.pools.is_empty()
            && !self.has_fixed_peers()
            && self.children.iter().any(Child::has_dynamic_remote)
    }
}

impl Gateway {
    /// Returns true if `ip` is in a pool, or is routed into a connection other than the named one. A default route
    /// does not count.
    pub fn routes_elsewhere(&self, ip: IpAddr, connection: &str) -> bool {
        let is_routed = |other: &Connection| {
            let mut routed = other.children.iter().flat_map(|child| other.destinations(child, self.dialect));
            routed.any(|it| (it.start..=it.end).contains(&ip) && !it.has_all_addresses())
        };
        self.pools.iter().flat_map(|pool| &pool.addresses).any(|network| network.contains(ip))
            || self.connections.iter().filter(|other| other.name != connection).any(is_routed)
    }
}

/// Returns `fixed`, followed by each `dynamic` entry for each address.
fn substitute<'a>(fixed: &'a [Selector], dynamic: &[Selector], addresses: &[IpAddr]) -> Cow<'a, [Selector]> {
    let mut selectors = Cow::Borrowed(fixed);
    for entry in dynamic {
        let hosts = addresses.iter().map(IpAddr::to_canonical);
        selectors.to_mut().extend(hosts.map(|ip| Selector { start: ip, end: ip, ..*entry }));
    }
    selectors
}
