//! Finds the reasons why a machine cannot enforce a gateway configuration.
//!
//! Pools and the destinations of children are routed into the TUN device, and the kernel prefers the longest prefix:
//!
//! | routed network | result | fatal |
//! |---|---|---|
//! | a default route other than in `routes`, or of a family that is not forwarded | nothing works | yes |
//! | part of a connected network, with an address of the node or of another member | the node is cut off | yes |
//! | wider than a connected network | that part bypasses the tunnel | no |
//! | contains a service or `advertise` address that is not on a connected network | depends on other routes | no |
//!
//! `config apply` refuses all conflicts. A node skips a committed revision only for a fatal one, because earlier
//! releases accepted and served the others. Those raise `config-not-enforced`.

use std::net::IpAddr;
use std::sync::Arc;

use ipsec::policy::{Dialect, Gateway, Network, PeerAddress, Selector};
use raft_state::State;

use super::host::{Host, is_host_address};
use crate::networks::{cover, masked};

/// Earlier releases truncate a Child SA's selectors to this number per side.
const RELEASED_SELECTORS_MAX: usize = 32;

/// The name and `advertise` address of a member.
pub type Advertised = (String, IpAddr);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    pub fatal: bool,
    pub text: String,
}

/// A network that is routed into the TUN device.
struct Routed {
    network: Network,
    /// The configuration key that names it.
    key: String,
    /// The local networks of the same Child SA.
    local_ts: Arc<[Selector]>,
    /// A default route applies only to forwarded packets from `local_ts`.
    is_scoped: bool,
}

/// Returns the conflicts between `gateway` and a machine in a cluster whose members have these `advertise` addresses.
pub fn conflicts(gateway: &Gateway, host: &Host, members: &[Advertised]) -> Vec<Conflict> {
    let mut found = Vec::new();
    // Since version 2, packets to a member bypass the routes. Only its link must stay reachable.
    let is_connected = |ip| host.connected.iter().any(|&(own, prefix)| masked(own, prefix).contains(ip));
    let members = members.iter().filter(|(_, ip)| gateway.dialect < Dialect::V2 || is_connected(*ip));
    let members: Vec<Advertised> = members.cloned().collect();
    for routed in routed(gateway) {
        found.extend(conflict(&routed, host, &members).map(|(fatal, problem)| Conflict {
            fatal,
            text: format!("{}: {} {problem}", routed.key, routed.network),
        }));
    }
    let others = [snat_conflicts(gateway, host), unforwarded_peers(gateway, host)].concat();
    found.extend(others.into_iter().map(|text| Conflict { fatal: false, text }));
    for connection in &gateway.connections {
        let own = &connection.criteria.local_addresses;
        if host.is_own && !own.is_empty() {
            let name = &connection.name;
            let text = format!("connections.{name}.local.address: does not apply with steering = \"own\"");
            found.push(Conflict { fatal: false, text });
            continue;
        }
        let is_foreign =
            |own: &&IpAddr| !host.outside.is_empty() && host.outside.iter().all(|(ip, _)| ip != *own);
        for ip in own.iter().filter(is_foreign) {
            let text = format!(
                "connections.{}.local.address: {ip} is not an outside service address; name one, or remove the \
                 setting (strongSwan: local_addrs or left)",
                connection.name
            );
            found.push(Conflict { fatal: false, text });
        }
        let entries = &connection.remote_address.0;
        let Some(peer) = entries.first().filter(|_| !host.outside.is_empty()) else { continue };
        let is_reachable = |entry: &PeerAddress| match entry {
            PeerAddress::Host(peer) | PeerAddress::Range(peer, _) => {
                host.outside.iter().any(|(ip, _)| ip.is_ipv4() == peer.is_ipv4())
                    && (own.is_empty() || own.iter().any(|ip| ip.is_ipv4() == peer.is_ipv4()))
            }
            PeerAddress::Name(_) => true,
        };
        if !entries.iter().any(is_reachable) {
            let name = &connection.name;
            let ours = if own.is_empty() { "outside address" } else { "local.address" };
            let text = format!("connections.{name}.remote.address: no {ours} has the family of {peer}");
            found.push(Conflict { fatal: false, text });
        }
    }
    found
}

/// Returns false if a route to `network` would be a fatal conflict.
pub fn is_routable(network: Network, host: &Host, members: &[Advertised]) -> bool {
    let routed = Routed { network, key: String::new(), local_ts: Arc::default(), is_scoped: true };
    conflict(&routed, host, members).is_none_or(|(fatal, _)| !fatal)
}

/// Describes the children that forward packets for a peer's outer address in a family that the host does not forward.
fn unforwarded_peers(gateway: &Gateway, host: &Host) -> Vec<String> {
    let mut found = Vec::new();
    let own = || host.outside.iter().chain(&host.inside).chain(&host.connected);
    let is_own = |local: &Selector| local.start == local.end && own().any(|(ip, _)| *ip == local.start);
    for (is_ipv4, why) in [(true, &host.no_ipv4), (false, &host.no_ipv6)] {
        let is_dialled = host.outside.iter().any(|(ip, _)| ip.is_ipv4() == is_ipv4);
        let Some(why) = why.as_ref().filter(|_| is_dialled) else { continue };
        for connection in gateway.connections.iter().filter(|it| it.routes_unknown_peers(gateway.dialect)) {
            for child in connection.children.iter().filter(|child| child.has_dynamic_remote()) {
                if child.mapped_local(&[]).iter().any(|it| it.start.is_ipv4() == is_ipv4 && !is_own(it)) {
                    let (connection, child) = (&connection.name, &child.name);
                    found.push(format!(
                        "connections.{connection}.children.{child}.local_ts: cannot be forwarded: {why}"
                    ));
                }
            }
        }
    }
    found
}

fn snat_conflicts(gateway: &Gateway, host: &Host) -> Vec<String> {
    let has = |side: &[(IpAddr, u8)], ip| side.iter().any(|(own, _)| *own == IpAddr::V4(ip));
    let mut found = Vec::new();
    for pool in gateway.pools.iter().filter(|_| !host.outside.is_empty()) {
        let runs = gateway.snat.runs.iter().filter(|run| pool.contains(run.first_client.into()));
        let all_on = |side| runs.clone().all(|run| has(side, run.first_block.address));
        if !all_on(&host.inside) && (host.is_own || !all_on(&host.outside)) {
            found.push(format!(
                "pools.{}.snat: needs service addresses that all nodes share on one side, or \"node\"",
                pool.name
            ));
        } else if host.has_hook && !all_on(&host.inside) {
            found.push(format!(
                "pools.{}.snat: with outside.hook only the holder can send from this address; use \"node\"",
                pool.name
            ));
        }
    }
    found
}

/// Returns the settings that a node of a release without this check would accept but not enforce.
pub fn conflicts_of_older_release(gateway: &Gateway) -> Vec<Conflict> {
    let mut found = Vec::new();
    for connection in &gateway.connections {
        for child in &connection.children {
            let mut add = |problem: String| {
                let text = format!("connections.{}.children.{}: {problem}", connection.name, child.name);
                found.push(Conflict { fatal: false, text });
            };
            if child.local_ts.len().max(child.remote_ts.len()) > RELEASED_SELECTORS_MAX {
                add(format!(
                    "its release supports at most {RELEASED_SELECTORS_MAX} selectors; upgrade it first"
                ));
            }
            for range in child.remote_ts.iter().filter(|it| prefixes(it).len() > 1) {
                add(format!("its release does not route the range {range}; upgrade it first"));
            }
        }
    }
    found
}

/// Returns each `advertise` address of each member, with the member's name.
pub fn members(state: &State) -> Vec<Advertised> {
    let of_member = |member: &raft_state::Member| -> Vec<Advertised> {
        let addresses = raft_state::addresses::parse(&member.address);
        addresses.iter().map(|address| (member.name.clone(), address.ip())).collect()
    };
    state.members().iter().flat_map(of_member).collect()
}

/// Returns the first problem of one network, and whether it is fatal.
fn conflict(routed: &Routed, host: &Host, members: &[Advertised]) -> Option<(bool, String)> {
    let network = routed.network;
    if network.prefix == 0 && !routed.is_scoped {
        return Some((true, "would replace the default route".to_owned()));
    }
    if let Some(why) = if network.address.is_ipv4() { &host.no_ipv4 } else { &host.no_ipv6 } {
        return Some((true, format!("cannot be forwarded: {why}")));
    }
    if network.prefix == 0 {
        return None;
    }
    let service = || host.outside.iter().chain(&host.inside);
    let links = || service().chain(&host.connected).filter(|own| !is_host_address(own));
    let links = || links().map(|&(ip, prefix)| masked(ip, prefix));
    let named = service().map(|(ip, _)| (*ip, "the service address".to_owned()));
    let named = named.chain(members.iter().map(|(name, ip)| (*ip, format!("{name}'s advertise address"))));
    let named = named.chain(host.connected.iter().map(|(ip, _)| (*ip, "the node's address".to_owned())));
    let remedy = if routed.key.ends_with(".remote_ts") {
        "list the networks in use in the child's `routes`"
    } else {
        "narrow it"
    };
    let mut lesser = None;
    for (ip, what) in named.filter(|(ip, _)| network.contains(*ip)) {
        let on = || links().filter(|link| link.contains(ip));
        if on().any(|link| link.prefix <= network.prefix) {
            let remedy =
                if routed.key.ends_with(".remote_ts") { "; remote_map gives it other addresses" } else { "" };
            return Some((true, format!("contains {what} {ip}{remedy}")));
        }
        match on().next() {
            // A hub whose own network lies within the range of its spokes.
            Some(link) if routed.local_ts.iter().any(|local| local.covers(&Selector::network(link))) => {}
            Some(link) => {
                lesser = lesser
                    .or(Some(format!("covers the connected network {link}, with {what} {ip}; {remedy}")))
            }
            None => lesser = lesser.or(Some(format!("contains {what} {ip}"))),
        }
    }
    lesser.map(|problem| (false, problem))
}

fn routed(gateway: &Gateway) -> Vec<Routed> {
    let mut all = Vec::new();
    for pool in &gateway.pools {
        let key = format!("pools.{}.addresses", pool.name);
        all.extend(pool.addresses.iter().map(|&network| Routed {
            network,
            key: key.clone(),
            local_ts: Arc::default(),
            is_scoped: false,
        }));
    }
    for connection in &gateway.connections {
        for child in &connection.children {
            let key = match &child.routing.routes {
                _ if !child.mapping.remote().entries().is_empty() => "remote_map",
                Some(routes) if child.link.as_ref().is_some_and(|link| is_only(routes, link.remote)) => {
                    "link"
                }
                Some(_) => "routes",
                None => "remote_ts",
            };
            let local_ts: Arc<[Selector]> = child.mapped_local(&[])[..].into();
            let key = format!("connections.{}.children.{}.{key}", connection.name, child.name);
            let is_scoped = gateway.dialect >= Dialect::V4 && child.routing.routes.is_some();
            let routed =
                |network| Routed { network, key: key.clone(), local_ts: local_ts.clone(), is_scoped };
            all.extend(connection.destinations(child, gateway.dialect).iter().flat_map(prefixes).map(routed));
        }
    }
    for (connection, child, link) in gateway.links() {
        let key = format!("connections.{}.children.{}.link", connection.name, child.name);
        let peer = link.distant_peer().and_then(|ip| Selector::host(ip).as_network());
        let routed =
            |network| Routed { network, key: key.clone(), local_ts: Arc::default(), is_scoped: false };
        all.extend(peer.into_iter().chain([link.network]).map(routed));
    }
    all
}

fn is_only(routes: &[Network], ip: IpAddr) -> bool {
    routes.iter().all(|route| route.first() == ip && route.last() == ip)
}

fn prefixes(selector: &Selector) -> Vec<Network> {
    cover(selector.start, selector.end).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::networks::link_address;
    use crate::{GatewaySource, compile_committed};

    fn site(local_ts: &str, remote_ts: &str) -> Gateway {
        let toml = format!(
            "version = 1\n[connections.site]\nlocal = {{ id = \"gw\", auth = \"psk\" }}\nremote = {{ auth = \"psk\" }}\n\
             [connections.site.children.net]\nlocal_ts = \"{local_ts}\"\nremote_ts = \"{remote_ts}\"\n"
        );
        compile_committed(&GatewaySource { toml, ..GatewaySource::default() }, 1).unwrap().0
    }

    #[test]
    fn routed_networks_are_checked_against_the_host() {
        let on_link = |all: &[&str]| all.iter().map(|text| link_address(text).unwrap()).collect();
        let host = Host {
            outside: on_link(&["192.0.2.1/24", "203.0.113.1/32"]),
            inside: on_link(&["10.10.0.1/24"]),
            connected: on_link(&["192.0.2.11/24", "10.10.0.11/24", "172.16.0.11/24"]),
            no_ipv6: Some("net.ipv6.conf.all.forwarding = 0".into()),
            ..Host::default()
        };
        let members =
            [("b", "172.16.0.200"), ("c", "198.18.0.3")].map(|(name, ip)| (name.into(), ip.parse().unwrap()));
        for (local_ts, remote_ts, expected) in [
            ("10.10.0.0/24", "10.20.0.0/16", None),
            ("10.10.0.0/24", "10.10.0.128/25", None),
            ("10.10.0.0/24", "10.0.0.0/8", None),
            ("10.10.0.0/25", "10.0.0.0/8", Some((false, "covers the connected network 10.10.0.0/24"))),
            ("10.10.0.0/25", "10.0.0.0/8", Some((false, "the child's `routes`"))),
            ("10.10.0.0/24", "0.0.0.0/0", Some((true, "default route"))),
            ("10.10.0.0/24", "0.0.0.0-255.255.255.255", Some((true, "default route"))),
            ("10.10.0.0/24", "192.0.2.0/30", Some((true, "service address 192.0.2.1"))),
            ("10.10.0.0/24", "10.10.0.9-10.10.0.12", Some((true, "node's address 10.10.0.11"))),
            ("10.10.0.0/24", "172.16.0.128/25", Some((true, "b's advertise address"))),
            ("10.10.0.0/24", "198.18.0.0/15", Some((false, "c's advertise address"))),
            ("10.10.0.0/24", "203.0.113.0/24", Some((false, "service address 203.0.113.1"))),
            ("10.10.0.0/24", "2001:db8::/32", Some((true, "forwarding = 0"))),
        ] {
            match (&conflicts(&site(local_ts, remote_ts), &host, &members)[..], expected) {
                ([], None) => {}
                ([found], Some((fatal, text))) if found.fatal == fatal && found.text.contains(text) => {}
                (found, _) => panic!("{remote_ts}: {found:?}"),
            }
        }
    }

    #[test]
    fn peer_without_a_pool_needs_forwarding_of_its_outer_family() {
        let [ipv4, ipv6] = ["192.0.2.1/24", "2001:db8::1/64"].map(|text| link_address(text).unwrap());
        for (local_ts, outside, count) in [
            ("::/0", ipv6, 1),
            ("::/0", ipv4, 0),
            ("dynamic", ipv6, 0),
            ("2001:db8::1", ipv6, 0),
            ("10.0.0.0/8", ipv6, 0),
        ] {
            let toml = format!(
                "version = 1\n[connections.c]\nlocal = {{ id = 'gw', auth = 'psk' }}\nremote = {{ auth = 'psk' }}\n\
                 children.net.local_ts = '{local_ts}'"
            );
            let source = GatewaySource { toml, ..GatewaySource::default() }.with_dialect(Dialect::LATEST);
            let host = Host { outside: vec![outside], no_ipv6: Some(String::new()), ..Host::default() };
            let found = conflicts(&compile_committed(&source, 1).unwrap().0, &host, &[]);
            assert_eq!(Vec::from_iter(found.iter().map(|it| it.fatal)), vec![false; count], "{local_ts}");
        }
    }

    #[test]
    fn snat_needs_an_address_from_which_every_node_can_send() {
        let [outside, inside] =
            ["192.0.2.1/24", "10.10.0.1/24"].map(|text| vec![link_address(text).unwrap()]);
        let plain = Host { outside, inside, ..Host::default() };
        let hosts = [plain.clone(), Host { is_own: true, ..plain.clone() }, Host { has_hook: true, ..plain }];
        for (snat, counts) in
            [("192.0.2.1", [0, 1, 1]), ("192.0.2.2", [1; 3]), ("10.10.0.1", [0; 3]), ("node", [0; 3])]
        {
            let toml = format!("version = 1\n[pools.p]\naddresses = '10.99.0.0/24'\nsnat = '{snat}'\n");
            let source = GatewaySource { toml, ..GatewaySource::default() }.with_dialect(Dialect::V3);
            let gateway = compile_committed(&source, 1).unwrap().0;
            assert_eq!(hosts.each_ref().map(|host| snat_conflicts(&gateway, host).len()), counts, "{snat}");
        }
    }

    #[test]
    fn local_address_must_be_a_service_address_of_the_family_of_the_peer() {
        let outside = ["192.0.2.1/24", "2001:db8::1/64"].map(|text| link_address(text).unwrap()).to_vec();
        let host = Host { outside, ..Host::default() };
        let mut gateway = site("10.10.0.0/24", "10.20.0.0/16");
        gateway.connections[0].remote_address = IpAddr::from([198, 51, 100, 40]).into();
        for (address, count) in [("192.0.2.1", 0), ("192.0.2.2", 1), ("2001:db8::1", 1)] {
            gateway.connections[0].criteria.local_addresses = vec![address.parse().unwrap()];
            assert_eq!(conflicts(&gateway, &host, &[]).len(), count, "{address}");
            assert_eq!(conflicts(&gateway, &Host::default(), &[]), [], "a witness has no service address");
        }
    }

    #[test]
    fn older_releases_do_not_route_ranges() {
        assert_eq!(conflicts_of_older_release(&site("10.10.0.0/24", "10.20.0.0-10.20.0.255")), []);
        assert_eq!(conflicts_of_older_release(&site("10.10.0.0/24", "10.20.0.10-10.20.0.20")).len(), 1);
    }
}
