//! Rejects what no node can enforce, whatever its addresses: networks that cannot be routed into a tunnel, and lists
//! that do not fit into IKE messages. Checks that need a node are in `config::active::conflicts`.
//!
//! Earlier releases accepted all of this, so these errors have their own code and a committed revision still compiles.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use ipsec::limits::{CHILDREN_PER_IKE_SA, PROPOSALS_MAX, SUBNETS_MAX};
use ipsec::policy::{Connection, Dialect, IkeProposal, Network, Pool, Selector, Start};

use super::Compiler;
use crate::diagnostic::Code;
use crate::model::Located;

/// How many earlier lists of IKE proposals a connection's list is compared with.
const OFFERS_COMPARED: usize = 64;

/// Blocks that the host itself needs. A routed network that contains one is part of a split default route.
const RESERVED: [(&str, Network); 4] = [
    ("loopback", Network { address: IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), prefix: 8 }),
    ("reserved", Network { address: IpAddr::V4(Ipv4Addr::new(240, 0, 0, 0)), prefix: 4 }),
    ("loopback", Network { address: IpAddr::V6(Ipv6Addr::LOCALHOST), prefix: 128 }),
    ("link-local", Network { address: IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), prefix: 64 }),
];

/// Returns a block that the host itself needs, with its name, if the selector's addresses contain one.
pub(super) fn reserved_block(selector: &Selector) -> Option<(&'static str, Network)> {
    let addresses = Selector::addresses(selector.start, selector.end);
    RESERVED.into_iter().find(|(_, block)| addresses.covers(&Selector::network(*block)))
}

impl Compiler<'_> {
    /// Checks a pool network, a route or a `remote_ts` entry, which every node routes into its TUN device.
    pub(super) fn routable(&self, selector: &Selector, span: &Range<usize>) {
        let addresses = Selector::addresses(selector.start, selector.end);
        let Some((name, block)) = reserved_block(selector) else { return };
        let text = match addresses.as_network().filter(|network| network.prefix == 0) {
            Some(_) => format!("{addresses} would replace the default route of every node"),
            None => format!("{addresses} would route the {name} block {block} into a tunnel"),
        };
        let key = self.notes.key("local_ts", span);
        let help = format!(
            "list the networks behind the peer; to tunnel all traffic of clients, put 0.0.0.0/0 in {key}"
        );
        self.notes.error(Code::Unenforceable, span, text).help(help);
    }

    /// Reports the first entry of `list` beyond `limit`.
    pub(super) fn at_most<T>(&self, list: &[Located<T>], limit: usize, key: &str, help: &str) {
        if let Some(excess) = list.get(limit) {
            let key = self.notes.key(key, &excess.span);
            let text = format!("{key} has {} entries; the limit is {limit}", list.len());
            self.notes.error(Code::Unenforceable, &excess.span, text).help(help);
        }
    }

    /// Runs the checks that involve a whole connection or several connections.
    pub(super) fn enforceable(&self, connections: &[(Range<usize>, Connection)], pools: &[Pool]) {
        let children = connections.iter().flat_map(|(_, connection)| &connection.children);
        let leased = pools.iter().flat_map(|pool| &pool.addresses).map(|network| Selector::network(*network));
        // Since version 2, IKE and ESP bypass the routes.
        let routed: Vec<Selector> = match self.dialect {
            Dialect::V1 => children.flat_map(|child| child.remote_ts.clone()).chain(leased).collect(),
            _ => Vec::new(),
        };
        // Building an offer is expensive, and connections share few lists of proposals.
        let mut offers: Vec<(&[IkeProposal], bool)> = Vec::new();
        for (span, connection) in connections {
            let name = &connection.name;
            let error = |text: String| self.notes.error(Code::Unenforceable, span, text);
            let warn = |text: String| self.notes.advice(span, text);
            let routing = |peer| routed.iter().find(|it| it.intersect(&Selector::host(peer)).is_some());
            let mut peers = connection.remote_address.hosts();
            if let Some((peer, network)) = peers.find_map(|peer| Some((peer, routing(peer)?))) {
                let key = self.notes.key("remote_addrs", span);
                error(format!(
                    "{key} {peer} of connection {name:?} is inside {network}: IKE and ESP would be routed into the tunnel"
                ));
            }
            for child in connection.children.iter().filter(|child| connection.start_of(child) == Start::Trap)
            {
                if self.is_v2() && connection.destinations(child, self.dialect).is_empty() {
                    warn(format!(
                        "no packet can start child {:?} of connection {name:?}: nothing is routed into it",
                        child.name
                    ));
                }
            }
            let local_ts = connection.children.iter().flat_map(|child| &child.local_ts);
            let subnets = local_ts.filter_map(Selector::as_network).collect::<BTreeSet<_>>().len();
            if !connection.pools.is_empty() && subnets > SUBNETS_MAX {
                error(format!(
                    "connection {name:?} has {subnets} local networks; clients can be sent {SUBNETS_MAX}"
                ));
            }
            let selectors = connection.children.iter().flat_map(|child| &child.local_ts);
            let has_ports = |it: &&Selector| (it.protocol, it.start_port, it.end_port) != (0, 0, u16::MAX);
            // ICMP of the other family has a warning of its own.
            let can_match = |it: &&Selector| it.protocol != if it.start.is_ipv4() { 58 } else { 1 };
            if let Some(selector) =
                selectors.filter(can_match).find(has_ports).filter(|_| !connection.pools.is_empty())
            {
                warn(format!(
                    "Android's built-in client ends its session with connection {name:?}, because local_ts has a protocol or port: {selector}"
                ))
                .help("list whole networks in local_ts, and restrict them with access rules (docs/clients/access.md)");
            }
            // Before cluster version 5, a rekey needs the room of one Child SA.
            let limit = CHILDREN_PER_IKE_SA - usize::from(self.dialect < Dialect::V5);
            let count = connection.children.len();
            if count > limit {
                let text = format!("connection {name:?} has {count} children; one IKE SA carries {limit}");
                if connection.starts_automatically() {
                    error(text)
                } else {
                    warn(text)
                };
            } else if let Some(text) = left_out_pairs(connection, limit) {
                warn(text).help("combine networks into larger ones, or split them over two connections");
            }
            let long_esp = connection.children.iter().any(|child| child.esp.len() > PROPOSALS_MAX);
            let known =
                offers.iter().rev().take(OFFERS_COMPARED).find(|(ike, _)| **ike == connection.ike[..]);
            let fits = known.map(|&(_, fits)| fits).unwrap_or_else(|| {
                let fits = ipsec::ike::fits_one_offer(&connection.ike);
                offers.push((&connection.ike, fits));
                fits
            });
            if long_esp || !fits {
                warn(format!(
                    "connection {name:?} accepts all its proposals, but offers only the first {PROPOSALS_MAX} when it initiates or rekeys"
                ));
            }
        }
    }
}

/// Describes the pairs of networks of a site beyond the first `limit`, in the order in which they are requested.
fn left_out_pairs(connection: &Connection, limit: usize) -> Option<String> {
    let children = || connection.children.iter().filter(|_| connection.pools.is_empty());
    let of_family = |all: &[Selector], v4| all.iter().filter(|it| it.start.is_ipv4() == v4).count();
    let counts = children()
        .flat_map(|it| [true, false].map(|v4| of_family(&it.local_ts, v4) * of_family(&it.remote_ts, v4)));
    let count: usize = counts.sum();
    let pairs = children().flat_map(|child| {
        child
            .local_ts
            .iter()
            .flat_map(move |local| child.remote_ts.iter().map(move |remote| (child, local, remote)))
    });
    let (child, local, remote) =
        pairs.filter(|(_, local, remote)| local.start.is_ipv4() == remote.start.is_ipv4()).nth(limit)?;
    Some(format!(
        "connection {:?} has {count} pairs of networks, and one IKE SA carries {limit} child SAs: if the peer needs one for \
         each pair, the last {} get none; the first of them is {local} to {remote} in child {:?}",
        connection.name,
        count - limit,
        child.name
    ))
}

#[cfg(test)]
mod tests {
    use crate::{GatewaySource, compile, compile_committed};

    fn list(count: usize, entry: impl Fn(usize) -> String) -> String {
        format!("{:?}", (0..count).map(entry).collect::<Vec<_>>())
    }

    fn networks(count: usize, second: usize) -> String {
        list(count, |n| format!("10.{}.{}.0/24", second + n / 256, n % 256))
    }

    fn source(pool: &str, connection: &str, children: &[(String, String)]) -> GatewaySource {
        let mut toml = format!(
            "version = 1\n[pools.p]\n{pool}\n[connections.c]\nlocal = {{ id = \"gw\", auth = \"psk\" }}\n\
             remote = {{ id = \"peer\", address = \"192.0.2.7\", auth = \"psk\" }}\n{connection}\n"
        );
        for (n, (local_ts, remote_ts)) in children.iter().enumerate() {
            toml +=
                &format!("[connections.c.children.n{n}]\nlocal_ts = {local_ts}\nremote_ts = {remote_ts}\n");
        }
        GatewaySource { toml, ..GatewaySource::default() }
    }

    #[test]
    fn port_in_local_ts_is_warned_of_only_beside_a_pool() {
        for (pool, local_ts, expected) in [
            ("pool = \"p\"", "10.10.0.5/32[tcp/443]", true),
            ("pool = \"p\"", "10.10.0.5/32", false),
            ("", "10.10.0.5/32[tcp/443]", false),
        ] {
            let children = [(format!("[{local_ts:?}]"), "[\"dynamic\"]".to_owned())];
            let source = source("addresses = \"10.99.0.0/16\"", pool, &children);
            let (_, report) = crate::examine(&source.with_dialect(ipsec::policy::Dialect::LATEST), 1);
            assert_eq!(format!("{report:?}").contains("Android's built-in client"), expected, "{report:?}");
        }
    }

    #[test]
    fn pairs_beyond_the_limit_of_an_ike_sa_are_named() {
        let warnings = |local| {
            let source =
                source("addresses = \"10.99.0.0/16\"", "", &[(networks(local, 10), networks(8, 20))]);
            let gateway = compile(&source.with_dialect(ipsec::policy::Dialect::V5), 1).unwrap();
            super::left_out_pairs(&gateway.connections[0], super::CHILDREN_PER_IKE_SA)
        };
        assert_eq!(warnings(8), None);
        let text = warnings(9).unwrap();
        assert!(
            text.contains("the last 8 get none; the first of them is 10.10.8.0/24 to 10.20.0.0/24"),
            "{text}"
        );
    }

    #[test]
    fn unenforceable_files_are_refused_but_committed_ones_compile() {
        const POOL: &str = "addresses = \"10.99.0.0/16\"";
        let child = |local, remote| (networks(local, 10), networks(remote, 20));
        let remote = |text: &str| source(POOL, "", &[(networks(1, 10), format!("{text:?}"))]);
        let dns = format!("{POOL}\ndns = {}", list(65, |n| format!("10.10.0.{n}")));
        let wide = [10, 11, 12].map(|second| (networks(200, second), networks(1, 20)));
        assert!(compile(&source(POOL, "", &[child(255, 255)]), 1).is_ok());
        for (source, expected) in [
            (remote("0.0.0.0/0"), "default route"),
            (remote("::/0[tcp/443]"), "default route"),
            (remote("0.0.0.0/1"), "loopback"),
            (remote("128.0.0.0/1"), "reserved"),
            (remote("8000::/1"), "link-local"),
            (remote("192.0.2.0/24"), "remote.address 192.0.2.7"),
            (source("addresses = \"::/0\"", "", &[child(1, 1)]), "default route"),
            (source(&dns, "", &[child(1, 1)]), "dns has 65 entries"),
            (source(POOL, "", &[child(256, 1)]), "local_ts has 256 entries"),
            (source(POOL, "", &[child(1, 256)]), "remote_ts has 256 entries"),
            (source(POOL, "pool = \"p\"", &wide), "600 local networks"),
            (source(POOL, "start = \"always\"", &vec![child(1, 1); 64]), "64 children"),
        ] {
            let refused = compile(&source, 1).unwrap_err();
            assert!(
                refused.iter().any(|it| it.is_error() && it.text.contains(expected)),
                "{expected}: {refused:?}"
            );
            let (_, unenforced) = compile_committed(&source, 1).unwrap();
            assert!(unenforced.iter().any(|text| text.contains(expected)), "{expected}: {unenforced:?}");
        }
    }
}
