//! Reads the keys for routing daemons: a child's `link` and `learn`, and `[routing]`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use ipsec::policy::{Gateway, Learn, Link, Network, Selector};
use ipsec::types::Segment;
use node_io::netlink::host_prefix;
use raft_state::limits::LEARNED_ROUTES_MAX;

use super::Compiler;
use super::selectors::Traffic;
use crate::diagnostic::Code;
use crate::networks::{address, link_address, masked};
use crate::reader::Reader;

/// The tables above this one have a meaning to the kernel.
const TABLE_MAX: usize = 251;
/// The tables of `node_steering::bypass`.
const OWN_TABLES: [usize; 2] = [213, 214];

impl<'a> Compiler<'a> {
    /// Reads `link` and `learn`, and adds the route to the link's remote address to `traffic`.
    pub(super) fn link(
        &self,
        child: &mut Reader<'a>,
        traffic: &mut Traffic,
        has_pool: bool,
    ) -> Option<Box<Link>> {
        if !self.is_v3() {
            return None;
        }
        let learn = learn(child, self.is_v4());
        let mut table = child.table("link")?;
        table.require("local", "local = \"169.254.10.2/30\"");
        table.require("remote", "remote = \"169.254.10.1\"");
        let (local, remote) = (table.parse("local", link_address), table.parse("remote", address));
        table.finish();
        let ((local, prefix), remote) = (local?.value, remote?.value);
        let network = masked(local, prefix);
        self.routable(&Selector::network(network), child.key_span("link"));
        let refuse = |text: String, help: &str| {
            child.error(Code::Conflict, "link", text).help(help);
        };
        let is_distant = self.is_v4() && !network.contains(remote) && remote.is_ipv4() == local.is_ipv4();
        if local == remote || !network.contains(remote) && !is_distant {
            refuse(
                format!("{remote} is not another address of {network}"),
                "take both addresses from one subnet",
            );
        }
        if is_distant && network.first() != network.last() {
            let text = format!("{remote} is outside {network}, and is reached by a host route");
            let help = format!("if that is intended, write  local = \"{local}/{}\"", host_prefix(local));
            self.notes.warning(Code::Advice, child.key_span("link"), text).help(help);
        }
        let is_unroutable =
            |ip: &IpAddr| ip.is_loopback() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let is_no_host = |ip: &IpAddr| is_distant && (ip.is_unspecified() || ip.is_multicast());
        if let Some(ip) = [local, remote].into_iter().find(|ip| is_unroutable(ip) || is_no_host(ip)) {
            refuse(
                format!("{ip} cannot be routed into a tunnel"),
                "use a subnet of 169.254.0.0/16 or fd00::/8",
            );
        }
        for (key, selectors, ip) in
            [("local_ts", &traffic.local_ts, local), ("remote_ts", &traffic.remote_ts, remote)]
        {
            if !selectors.iter().any(|it| (it.start..=it.end).contains(&ip)) {
                refuse(
                    format!("the link address {ip} is outside {key}"),
                    "add the link's subnet to both selectors; a route-based tunnel has 0.0.0.0/0 or ::/0 there",
                );
            }
        }
        if has_pool {
            refuse(
                "a connection with a pool cannot have a link".into(),
                "give the site a connection of its own",
            );
        }
        if let Some(routes) = &mut traffic.routing.routes {
            routes.extend(Selector::host(remote).as_network());
        }
        Some(Box::new(Link { network, local, remote, learn }))
    }

    /// Returns `publish_table` and `verify_source` of `[routing]`.
    pub(super) fn routing_section(&self, file: &mut Reader<'a>) -> (Option<u8>, bool) {
        let Some(mut routing) = self.is_v3().then(|| file.table("routing")).flatten() else {
            return (None, true);
        };
        let table = kernel_table(&mut routing, "publish_table");
        let verifies_source = !self.is_v5() || routing.flag("verify_source").is_none_or(|flag| flag.value);
        routing.finish();
        (table, verifies_source)
    }

    /// Compares the links with each other, the pools and the published table. `spans` are those of the connections.
    pub(super) fn check_links(&self, gateway: &Gateway, spans: &[Range<usize>]) {
        let mut taken: Vec<Network> =
            gateway.pools.iter().flat_map(|pool| &pool.addresses).copied().collect();
        let mut shared: BTreeSet<Network> = BTreeSet::new();
        let mut initiated: BTreeMap<Segment, &str> = BTreeMap::new();
        for (connection, span) in gateway.connections.iter().zip(spans) {
            let name = connection.name.as_str();
            if connection
                .children
                .iter()
                .any(|child| child.link.as_deref().is_some_and(|it| it.learn.is_some()))
                && connection.initiation_target().is_ok()
                && let Some(other) = initiated.insert(Segment::of_connection(name), name)
            {
                let text =
                    format!("{other:?} and {name:?} are initiated in the same segment, and so on one node");
                self.notes
                    .warning(Code::Advice, span, text)
                    .help("if they are redundant, rename one of them");
            }
            for link in connection.children.iter().filter_map(|child| child.link.as_deref()) {
                // Linux lets several point-to-point links share an IPv4 address.
                let peer = link.distant_peer().map(|ip| masked(ip, host_prefix(ip)));
                let is_shared = peer.is_some() && link.local.is_ipv4() && !shared.insert(link.network);
                for network in peer.into_iter().chain((!is_shared).then_some(link.network)) {
                    if let Some(other) = taken.iter().find(|other| other.overlaps(&network)) {
                        let text = format!("the link {network} overlaps the link or pool {other}");
                        self.notes
                            .error(Code::Conflict, span, text)
                            .help("give each link a subnet of its own");
                    }
                    taken.push(network);
                }
                if link.learn.is_some_and(|learn| Some(learn.table) == gateway.publish_table) {
                    let text = "learn.table is the same as routing.publish_table";
                    self.notes
                        .error(Code::Conflict, span, text)
                        .help("choose another number for one of them");
                }
            }
        }
    }
}

fn learn(child: &mut Reader<'_>, is_v4: bool) -> Option<Learn> {
    let mut learn = child.table("learn")?;
    child.require("link", "link = { local = \"169.254.10.2/30\", remote = \"169.254.10.1\" }");
    learn.require("table", "table = 100");
    let table = kernel_table(&mut learn, "table");
    let max_routes = learn.integer("max_routes", 1..=LEARNED_ROUTES_MAX).unwrap_or(LEARNED_ROUTES_MAX);
    let accepts_default = is_v4 && learn.flag("default").is_some_and(|flag| flag.value);
    learn.finish();
    Some(Learn { table: table?, max_routes, accepts_default })
}

fn kernel_table(reader: &mut Reader<'_>, key: &'static str) -> Option<u8> {
    let number = reader.integer(key, 1..=TABLE_MAX)?;
    if OWN_TABLES.contains(&number) {
        reader
            .error(Code::Value, key, format!("pontoon uses table {number} itself"))
            .help("choose another number");
    }
    u8::try_from(number).ok()
}

#[cfg(test)]
mod tests {
    use ipsec::policy::Dialect;
    use ipsec::types::Segment;

    use super::super::selectors::tests::site;

    const CHILD: &str = "local_ts = '0.0.0.0/0'\nremote_ts = '0.0.0.0/0'\nlearn = { table = 100 }\n\
                         link = { local = '169.254.10.2/30', remote = '169.254.10.1' }\n";

    #[test]
    fn learning_child_routes_only_its_link() {
        let (gateway, notes) = site(CHILD, Dialect::V3);
        let routes = gateway.expect(&notes).connections[0].children[0].routing.routes.clone();
        assert_eq!(routes, Some(vec![crate::networks::network("169.254.10.1").unwrap()]));
        assert!(!notes.contains("is not routed"), "{notes}");
        assert!(site(CHILD, Dialect::V2).0.is_none());
    }

    #[test]
    fn learning_connections_of_one_segment_get_a_warning() {
        for is_shared in [false, true] {
            let fits =
                |name: &String| (Segment::of_connection(name) == Segment::of_connection("c")) == is_shared;
            let name = (0..10_000).map(|n| format!("d{n}")).find(fits).unwrap();
            let both = format!(
                "{CHILD}[connections.{name}]\nlocal = {{ id = 'gw', auth = 'psk' }}\n\
                 remote = {{ id = 'other', address = '192.0.2.8', auth = 'psk' }}\n\
                 [connections.{name}.children.net]\n{}",
                CHILD.replace("254.10.", "254.11.")
            );
            let notes = site(&both, Dialect::V3).1;
            assert_eq!(notes.contains("in the same segment"), is_shared, "{notes}");
        }
    }

    #[test]
    fn links_with_a_peer_outside_the_subnet_may_share_their_address() {
        let azure = |local: &str, remote: &str| {
            CHILD.replace("169.254.10.2/30", local).replace("169.254.10.1", remote).replace("0.0.0.0/0", ANY)
        };
        const ANY: &str = "0.0.0.0/0', '::/0";
        let both = |local, first, second| {
            let both =
                format!("{}[connections.c.children.other]\n{}", azure(local, first), azure(local, second));
            both.replace("'0.0.0.0/0', '::/0'", "['0.0.0.0/0', '::/0']")
        };
        for (child, is_valid, note) in [
            (both("10.51.255.254/32", "10.12.255.4", "10.12.255.5"), true, ""),
            (both("10.51.255.254/30", "10.12.255.4", "10.12.255.5"), true, "is reached by a host route"),
            (both("10.51.255.254/32", "10.12.255.4", "10.12.255.4"), false, "overlaps the link"),
            (both("10.51.255.254/32", "10.12.255.4", "224.0.0.5"), false, "cannot be routed"),
            (both("10.51.255.254/32", "10.12.255.4", "fd00::5"), false, "not another address"),
            (both("fd00::1/128", "fd00::4", "fd00::5"), false, "overlaps the link"),
        ] {
            let (gateway, notes) = site(&child, Dialect::V4);
            assert!(gateway.is_some() == is_valid && notes.contains(note), "{child}: {notes}");
            assert!(site(&child, Dialect::V3).0.is_none(), "{child}");
        }
    }

    #[test]
    fn invalid_links_are_refused() {
        for (child, expected) in [
            (CHILD.replace("link", "#"), "has no link"),
            (CHILD.replace("10.1'", "10.5'"), "not another address"),
            (CHILD.replace("/30", ""), "has no prefix"),
            (CHILD.replace("169.254", "127.0"), "cannot be routed"),
            (CHILD.replace("0.0.0.0/0", "10.0.0.0/8"), "outside remote_ts"),
            (CHILD.replace("100", "254"), "from 1 to 251"),
            (CHILD.replace("100", "213"), "uses table 213"),
            (CHILD.replace("100", "100, max_routes = 0"), "max_routes must be"),
            (format!("{CHILD}[routing]\npublish_table = 100"), "the same as"),
            (format!("{CHILD}[connections.c.children.other]\n{CHILD}"), "overlaps the link"),
        ] {
            let (gateway, notes) = site(&child, Dialect::V3);
            assert!(gateway.is_none() && notes.contains(expected), "{child}: {notes}");
        }
    }
}
