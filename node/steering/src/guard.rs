//! The fail-closed guard: an nftables table that drops packets to tunnel networks unless they go into the TUN.
//!
//! ```text
//!   forward:  to the TUN ─> accept                             in direct_forward ─> accept   in protected ─> drop
//!   output:   to the TUN or lo ─> accept   IKE, ESP ─> accept   in direct_output  ─> accept   in protected ─> drop
//! ```
//!
//! Network managers remove routes that they did not add, but not firewall tables. The table has no owner, so it survives a
//! crash and a stop. The `direct` sets hold the destinations of more specific routes, such as a LAN inside a wide
//! `remote_ts`, which are not reached through a tunnel.
//!
//! With a default route into a tunnel, the `direct` sets hold all other routes of the host. What is left is dropped if it
//! is forwarded from one of the route's sources, or is an ICMP error that quotes a packet to one.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipsec::policy::Network;
use ipsec::spec::{PORT_IKE, PORT_NAT_T};
use node_io::netlink::{Route, Via};
use node_io::nftables::{Change, Element, Expression, Hook, Key, SetKind, Table};

use super::ranges::{Ranges, octets, predecessor, successor, supernets};
use super::source_guard::SourceGuard;
use super::{METRIC_OPEN, default_route};

const TABLE: &str = "pontoon_guard";
const FORWARD: &str = "forward";
const OUTPUT: &str = "output";

/// ICMPv6 types (RFC 4861, 4.3 to 4.5).
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const ICMPV6_REDIRECT: u8 = 137;

pub(super) const ICMP_REDIRECT: u8 = 5;

/// The sets of one address family, and the positions of the addresses in its headers.
pub(super) struct Family {
    protected: &'static str,
    direct_forward: &'static str,
    direct_output: &'static str,
    pub(super) key: Key,
    protocol: libc::c_int,
    pub(super) source: Expression,
    pub(super) destination: Expression,
    /// The protocol and types of ICMP errors and redirects, and the position of the quoted destination in one.
    pub(super) errors: (libc::c_int, &'static [u8], Expression),
    pub(super) quoted_source: Expression,
    pub(super) highest: IpAddr,
}

pub(super) const FAMILIES: [Family; 2] = [
    Family {
        protected: "protected4",
        direct_forward: "direct_forward4",
        direct_output: "direct_output4",
        key: Key::Ipv4,
        protocol: libc::NFPROTO_IPV4,
        source: Expression::Network { at: 12, len: 4 },
        destination: Expression::Network { at: 16, len: 4 },
        errors: (libc::IPPROTO_ICMP, &[3, 5, 11, 12], Expression::Transport { at: 8 + 16, len: 4 }),
        quoted_source: Expression::Transport { at: 8 + 12, len: 4 },
        highest: IpAddr::V4(Ipv4Addr::from_bits(u32::MAX)),
    },
    Family {
        protected: "protected6",
        direct_forward: "direct_forward6",
        direct_output: "direct_output6",
        key: Key::Ipv6,
        protocol: libc::NFPROTO_IPV6,
        source: Expression::Network { at: 8, len: 16 },
        destination: Expression::Network { at: 24, len: 16 },
        errors: (libc::IPPROTO_ICMPV6, &[1, 2, 3, 4], Expression::Transport { at: 8 + 24, len: 16 }),
        quoted_source: Expression::Transport { at: 8 + 8, len: 16 },
        highest: IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)),
    },
];

/// What the guard's sets and rules contain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) protected: Ranges,
    pub(super) direct_forward: Ranges,
    pub(super) direct_output: Ranges,
    /// The sources of default routes into tunnels, and the node's own addresses among them.
    pub(super) default_sources: Ranges,
    pub(super) own: Ranges,
}

impl Policy {
    /// Protects `networks`, except where one of the `foreign` routes is preferred to the route into the TUN. A route
    /// through a router on the device `outside` never exempts forwarded packets: that would be cleartext on the outside.
    ///
    /// Also returns the conflicts: such routes, and routes that replace a whole network, even if they discard its packets.
    pub(super) fn new(networks: &[Network], foreign: &[Route], outside: Option<u32>) -> (Policy, Vec<Route>) {
        let known: BTreeSet<Network> = networks.iter().copied().collect();
        let is_preferred = |route: &&Route| {
            let mut wider = supernets(route.to.address).filter(|wider| wider.prefix <= route.to.prefix);
            let network = wider.find(|wider| known.contains(wider));
            network.is_some_and(|network| network != route.to || route.metric < METRIC_OPEN)
        };
        let preferred: Vec<&Route> = foreign.iter().filter(is_preferred).collect();
        let leaves = |route: &Route| Some(route.via) == outside.map(Via::Gateway);
        let direct = |exempts: &dyn Fn(&Route) -> bool| {
            let tunnels = networks.iter().map(|network| (*network, METRIC_OPEN, false));
            let others = preferred
                .iter()
                .map(|route| (route.to, route.metric, route.via != Via::Blackhole && exempts(route)));
            let mut layers: Vec<(Network, u32, bool)> = tunnels.chain(others).collect();
            // The route that the kernel selects comes last, and overwrites the others.
            layers.sort_by_key(|(to, metric, exempt)| (to.prefix, Reverse(*metric), !*exempt));
            let mut direct = Ranges::default();
            for (to, _, exempt) in layers {
                if exempt {
                    direct.insert(to.first(), to.last())
                } else {
                    direct.remove(to.first(), to.last())
                }
            }
            direct
        };
        let policy = Policy {
            protected: Ranges::of(networks.iter().copied()),
            direct_forward: direct(&|route| !leaves(route)),
            direct_output: direct(&|_| true),
            ..Policy::default()
        };
        let conflicts = preferred.into_iter().filter(|route| leaves(route) || known.contains(&route.to));
        (policy, conflicts.copied().collect())
    }

    /// Protects the default route of `sources`. The `foreign` routes that are more specific stay usable.
    pub(super) fn protect_default(&mut self, sources: &Ranges, foreign: &[Route], own: &Ranges) {
        let defaults = Ranges::of(default_route::networks(sources));
        let is_specific =
            |it: &&Route| it.to.prefix > 0 && it.via != Via::Blackhole && defaults.contains(it.to.address);
        let mut specific = Ranges::of(foreign.iter().filter(is_specific).map(|route| route.to));
        specific.remove_all(&self.protected);
        self.direct_forward.add_all(&specific);
        self.direct_output.add_all(&specific);
        self.default_sources = sources.clone();
        self.own = Ranges::of(own.networks().filter(|it| sources.overlaps(it.first(), it.last())));
    }

    /// Returns the `foreign` routes by which packets of a default route into a tunnel leave in clear through the device
    /// `outside`. Its own networks, which contain one of the addresses `own`, and routes to the `expected` hosts do not count.
    pub(super) fn leaks(
        &self,
        foreign: &[Route],
        outside: u32,
        (own, expected): (&Ranges, &BTreeSet<IpAddr>),
    ) -> Vec<Route> {
        let defaults = Ranges::of(default_route::networks(&self.default_sources));
        let is_leak = |Route { to, via, .. }: &&Route| {
            let is_host = to.first() == to.last();
            let is_link_local = matches!(to.address, IpAddr::V6(ip) if ip.is_unicast_link_local());
            let is_distant = match *via {
                Via::Gateway(link) => link == outside && !(is_host && expected.contains(&to.address)),
                // A point-to-point link needs no router's address.
                Via::Link(link) => {
                    link == outside && !is_host && !is_link_local && !own.overlaps(to.first(), to.last())
                }
                _ => false,
            };
            is_distant
                && to.prefix > 0
                && defaults.contains(to.address)
                && self.direct_forward.overlaps(to.first(), to.last())
        };
        foreign.iter().filter(is_leak).copied().collect()
    }

    /// Returns the destinations to which the kernel may forward packets through the TUN.
    pub(super) fn tunnelled(&self) -> Ranges {
        let mut ranges = Ranges::of(default_route::networks(&self.default_sources));
        ranges.add_all(&self.protected);
        ranges.remove_all(&self.direct_forward);
        ranges
    }

    /// Lets the node's own packets to these addresses pass.
    pub(super) fn exempt_own(&mut self, addresses: &[IpAddr]) {
        for &ip in addresses.iter().filter(|ip| self.protected.contains(**ip)) {
            self.direct_output.insert(ip, ip);
        }
    }
}

/// Keeps the kernel's table equal to a `Policy`.
#[derive(Debug)]
pub(super) struct Guard {
    tun: String,
    /// Opened on first use and again after an error, since nf_tables may be loaded later.
    table: Option<Table>,
    /// The policy last written, and the kernel's description of the chains and rules at that time.
    written: Option<(Policy, Vec<Vec<u8>>)>,
}

impl Guard {
    pub(super) fn new(tun: &str) -> Guard {
        Guard { tun: tun.to_owned(), table: None, written: None }
    }

    /// Deletes the table, and that of `source_guard`, if they exist.
    pub(super) fn remove() -> io::Result<()> {
        remove_table(TABLE).and(SourceGuard::remove())
    }

    /// Returns the addresses that an earlier process left protected. Fails with `NotFound` if there is no table.
    pub(super) fn inherited() -> io::Result<Ranges> {
        Ok(read(&mut Table::persistent(TABLE)?)?.protected)
    }

    /// Writes the table unless the kernel has it exactly as `policy` requires.
    pub(super) fn enforce(&mut self, policy: Policy) -> io::Result<()> {
        let mut table = self.table.take().map_or_else(|| Table::persistent(TABLE), Ok)?;
        let written = self.written.as_ref().filter(|(written, _)| *written == policy);
        let is_intact = written.is_some_and(|(_, rules)| {
            table.describe(&[FORWARD, OUTPUT]).is_ok_and(|found| found == *rules)
                && read(&mut table).is_ok_and(|found| {
                    (&found.protected, &found.direct_forward, &found.direct_output)
                        == (&policy.protected, &policy.direct_forward, &policy.direct_output)
                })
        });
        if !is_intact {
            table.replace(&content(&policy, &self.tun))?;
            if written.is_some() {
                tracing::warn!(table = TABLE, "nftables guard was changed or removed; restored it");
            }
            self.written = Some((policy, table.describe(&[FORWARD, OUTPUT])?));
        }
        self.table = Some(table);
        Ok(())
    }
}

/// Deletes a table without an owner if it exists. Without nf_tables it cannot exist.
pub(super) fn remove_table(name: &str) -> io::Result<()> {
    let Ok(mut table) = Table::persistent(name) else { return Ok(()) };
    if table.describe(&[]).is_ok() { table.delete() } else { Ok(()) }
}

pub(super) fn content(policy: &Policy, tun: &str) -> Vec<Change> {
    let rule = |chain, matches: &[Expression], verdict| Change::Rule {
        chain,
        expressions: [matches, &[verdict]].concat(),
    };
    let to_device = |name| Expression::device(libc::NFT_META_OIFNAME, name);
    let protocol = |number: libc::c_int| {
        vec![Expression::Meta(libc::NFT_META_L4PROTO as u32), Expression::Is(vec![number as u8])]
    };
    let is_type = |kind| vec![Expression::Transport { at: 0, len: 1 }, Expression::Is(vec![kind])];
    let redirect_into_tunnel = |icmp, kind| [&to_device(tun)[..], &protocol(icmp), &is_type(kind)].concat();
    let mut content = vec![
        Change::Chain { name: FORWARD, hook: Hook::Forward },
        Change::Chain { name: OUTPUT, hook: Hook::Output },
        rule(FORWARD, &to_device(tun), Expression::Accept),
        // The kernel takes two tunnels for hosts on one link, and no sysctl of the TUN alone turns its redirects off.
        rule(OUTPUT, &redirect_into_tunnel(libc::IPPROTO_ICMP, ICMP_REDIRECT), Expression::Drop),
        rule(OUTPUT, &redirect_into_tunnel(libc::IPPROTO_ICMPV6, ICMPV6_REDIRECT), Expression::Drop),
        rule(OUTPUT, &to_device(tun), Expression::Accept),
        rule(OUTPUT, &to_device("lo"), Expression::Accept),
        // A peer's outer address may lie inside its own `remote_ts`.
        rule(OUTPUT, &protocol(libc::IPPROTO_ESP), Expression::Accept),
    ];
    for port in [PORT_IKE, PORT_NAT_T] {
        let from_port =
            vec![Expression::Transport { at: 0, len: 2 }, Expression::Is(port.to_be_bytes().to_vec())];
        content.push(rule(OUTPUT, &[protocol(libc::IPPROTO_UDP), from_port].concat(), Expression::Accept));
    }
    // Such a peer may also be a neighbour, or be the router.
    for kind in [NEIGHBOUR_SOLICITATION, NEIGHBOUR_ADVERTISEMENT] {
        content.push(rule(
            OUTPUT,
            &[protocol(libc::IPPROTO_ICMPV6), is_type(kind)].concat(),
            Expression::Accept,
        ));
    }
    for family in &FAMILIES {
        for (name, ranges) in [
            (family.protected, &policy.protected),
            (family.direct_forward, &policy.direct_forward),
            (family.direct_output, &policy.direct_output),
        ] {
            content.push(Change::Set { name, key: family.key, value: None, kind: SetKind::Intervals });
            content.push(Change::Put { set: name, elements: family.elements(ranges) });
        }
        for (chain, direct) in [(FORWARD, family.direct_forward), (OUTPUT, family.direct_output)] {
            content.push(rule(chain, &family.destination_in(direct), Expression::Accept));
            content.push(rule(chain, &family.destination_in(family.protected), Expression::Drop));
        }
        for from in family.within(&family.source, &policy.default_sources) {
            content.push(rule(FORWARD, &[&family.matches()[..], &from].concat(), Expression::Drop));
        }
        // Such an error would take the host's default route, with the beginning of a packet from the tunnel.
        let (icmp, kinds, quoted) = &family.errors;
        for (ranges, verdict) in
            [(&policy.own, Expression::Accept), (&policy.default_sources, Expression::Drop)]
        {
            for quotes in family.within(quoted, ranges) {
                for &kind in *kinds {
                    let matches = [&family.matches()[..], &protocol(*icmp), &is_type(kind), &quotes].concat();
                    content.push(rule(OUTPUT, &matches, verdict.clone()));
                }
            }
        }
    }
    content
}

fn read(table: &mut Table) -> io::Result<Policy> {
    Ok(Policy {
        protected: read_sets(table, FAMILIES.map(|it| it.protected))?,
        direct_forward: read_sets(table, FAMILIES.map(|it| it.direct_forward))?,
        direct_output: read_sets(table, FAMILIES.map(|it| it.direct_output))?,
        ..Policy::default()
    })
}

/// Returns the addresses in the sets `names`, which are by family.
pub(super) fn read_sets(table: &mut Table, names: [&str; 2]) -> io::Result<Ranges> {
    let mut ranges = Ranges::default();
    for (family, name) in FAMILIES.iter().zip(names) {
        family.add_ranges(&table.elements(name)?, &mut ranges);
    }
    Ok(ranges)
}

impl Family {
    pub(super) fn matches(&self) -> [Expression; 2] {
        [Expression::Meta(libc::NFT_META_NFPROTO as u32), Expression::Is(vec![self.protocol as u8])]
    }

    fn destination_in(&self, set: &'static str) -> Vec<Expression> {
        [self.matches(), [self.destination.clone(), Expression::In(set)]].concat()
    }

    /// Returns one condition for each of the family's `ranges`: that it contains the address in `field`.
    pub(super) fn within(
        &self,
        field: &Expression,
        ranges: &Ranges,
    ) -> impl Iterator<Item = [Expression; 3]> {
        let own = ranges.iter().filter(|(first, _)| first.is_ipv4() == self.highest.is_ipv4());
        own.map(|(first, last)| {
            [field.clone(), Expression::AtLeast(octets(first)), Expression::AtMost(octets(last))]
        })
    }

    /// Encodes each range as its first address and the address after its last. A range at the top of the address space
    /// has no end element.
    pub(super) fn elements(&self, ranges: &Ranges) -> Vec<Element> {
        let element = |ip: IpAddr, is_end| Element { key: octets(ip), value: None, is_end };
        let own = ranges.iter().filter(|(first, _)| first.is_ipv4() == self.highest.is_ipv4());
        let bounds = own.map(|(first, last)| {
            [Some(element(first, false)), successor(last).map(|end| element(end, true))]
        });
        bounds.flatten().flatten().collect()
    }

    /// The inverse of `elements`, for elements in ascending order.
    fn add_ranges(&self, elements: &[Element], ranges: &mut Ranges) {
        let address = |element: &Element| match self.highest {
            IpAddr::V4(_) => <[u8; 4]>::try_from(&element.key[..]).ok().map(IpAddr::from),
            IpAddr::V6(_) => <[u8; 16]>::try_from(&element.key[..]).ok().map(IpAddr::from),
        };
        for (at, start) in elements.iter().enumerate().filter(|(_, element)| !element.is_end) {
            let last =
                elements.get(at + 1).map_or(Some(self.highest), |end| address(end).and_then(predecessor));
            if let Some((first, last)) = address(start).zip(last).filter(|(first, last)| first <= last) {
                ranges.insert(first, last);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTSIDE: u32 = 2;
    const INSIDE: u32 = 3;

    fn network(text: &str) -> Network {
        node_config::networks::network(text).unwrap()
    }

    #[test]
    fn only_routes_that_the_kernel_prefers_are_exempt() {
        let networks = ["10.0.0.0/8", "10.10.0.128/25", "172.16.1.0/24", "172.16.2.0/24"].map(network);
        let foreign = [
            ("0.0.0.0/0", Via::Gateway(OUTSIDE), 0),
            ("10.10.0.0/24", Via::Link(INSIDE), 100),
            ("10.11.0.0/16", Via::Gateway(INSIDE), 0),
            ("10.11.5.0/24", Via::Gateway(OUTSIDE), 0),
            ("10.12.0.0/24", Via::Link(OUTSIDE), 0),
            ("172.16.0.0/12", Via::Gateway(INSIDE), 0),
            ("172.16.1.0/24", Via::Gateway(INSIDE), METRIC_OPEN),
            ("172.16.2.0/24", Via::Gateway(INSIDE), 0),
            ("172.16.1.0/24", Via::Blackhole, 0),
            ("172.16.2.0/24", Via::Blackhole, 1_000),
            ("10.13.0.0/16", Via::Blackhole, 0),
        ]
        .map(|(to, via, metric)| Route { to: network(to), via, metric });
        let (policy, conflicts) = Policy::new(&networks, &foreign, Some(OUTSIDE));
        for (ip, forward, output) in [
            ("10.1.0.1", false, false),
            ("10.10.0.9", true, true),
            ("10.10.0.200", false, false),
            ("10.11.0.1", true, true),
            ("10.11.5.1", false, true),
            ("10.12.0.1", true, true),
            ("172.16.1.1", false, false),
            ("172.16.2.1", true, true),
        ] {
            let ip = ip.parse().unwrap();
            assert!(policy.protected.contains(ip), "{ip}");
            assert_eq!(
                (policy.direct_forward.contains(ip), policy.direct_output.contains(ip)),
                (forward, output),
                "{ip}"
            );
        }
        assert_eq!(conflicts, [foreign[3], foreign[7], foreign[8]]);
    }

    #[test]
    fn ranges_survive_the_conversion_to_set_elements() {
        let ranges =
            Ranges::of(["0.0.0.0/8", "10.0.0.7/32", "240.0.0.0/4", "fd00::/64", "ff00::/8"].map(network));
        let mut back = Ranges::default();
        FAMILIES.iter().for_each(|family| family.add_ranges(&family.elements(&ranges), &mut back));
        assert_eq!(back, ranges);
    }
}
