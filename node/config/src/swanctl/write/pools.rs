//! Translates `pools`. Only the pools that a connection uses are written.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use ipsec::policy::{Dialect, Selector};

use super::{DaemonSettings, Names, Writer};
use crate::diagnostic::Code;
use crate::networks;
use crate::swanctl::grammar::{Section, Value};
use crate::swanctl::values::{addresses, list, subnet};

impl Writer<'_> {
    pub(super) fn pools(&mut self, pools: &Section, connections: &Section, daemon: &DaemonSettings) {
        let mut names = Names::default();
        let empty = pools.sections.iter().filter(|(_, pool)| pool.value("addrs").is_none());
        self.empty_pools = empty.map(|(name, _)| name.clone()).collect();
        let lists = connections.sections.iter().filter_map(|(_, connection)| connection.value("pools"));
        let named = lists.flat_map(|value| list(&value.text));
        for addrs in named.filter_map(|name| pools.section(name)?.value("addrs")) {
            self.extents.add(&entry(&addrs.text));
        }
        for value in connections.sections.iter().filter_map(|(_, connection)| connection.value("pools")) {
            for members in self.pool_groups(value) {
                let joined = members.join("-and-");
                let from_radius = members.first().is_some_and(|name| is_radius(pools, name));
                let found: Vec<&Section> = members
                    .iter()
                    .skip(usize::from(from_radius))
                    .filter_map(|name| self.find_pool(pools, name, value))
                    .collect();
                if (from_radius || !found.is_empty()) && !self.pools.contains_key(&joined) {
                    let name = names.assign(&joined);
                    self.pool(&name, &found, &value.span, daemon);
                    if from_radius {
                        self.radius_pool(&value.span);
                    }
                    self.pools.insert(joined, name);
                }
            }
        }
    }

    /// Writes the `pool` of a connection.
    pub(super) fn use_pools(&mut self, value: &Value) {
        let groups = self.pool_groups(value);
        let names: Vec<String> =
            groups.iter().filter_map(|it| self.pools.get(&it.join("-and-")).cloned()).collect();
        if !names.is_empty() {
            self.out.one_or_more("pool", &names, &value.span);
        }
    }

    /// Returns the pools that become one table each. Version 1 has one pool per connection, so they are merged.
    /// A pool without addresses is merged into each of the others.
    fn pool_groups<'v>(&self, value: &'v Value) -> Vec<Vec<&'v str>> {
        let names = list(&value.text);
        let (real, empty): (Vec<&str>, Vec<&str>) =
            names.iter().copied().partition(|name| !self.empty_pools.contains(*name));
        match self.is_v2() && !real.is_empty() {
            true => real.into_iter().map(|name| [&[name][..], &empty[..]].concat()).collect(),
            false => vec![names],
        }
    }

    fn find_pool<'s>(&mut self, pools: &'s Section, name: &str, value: &Value) -> Option<&'s Section> {
        let pool = pools.section(name);
        match (pool, name) {
            (Some(_), _) => {}
            (None, "dhcp" | "radius") => {
                let text = format!("addresses from {name} are not supported");
                self.notes.error(Code::NotBuilt, &value.span, text).help("define a pool in  pools { … }");
            }
            (None, _) => {
                let text = format!("pool {name} is not defined");
                let help = "add it to  pools { … }; pools in a database are not read";
                self.notes.error(Code::Reference, &value.span, text).help(help);
            }
        }
        pool
    }

    fn pool(&mut self, name: &str, members: &[&Section], at: &Range<usize>, daemon: &DaemonSettings) {
        self.out.table(&["pools", name], at);
        let mut all = Vec::new();
        for pool in members {
            match pool.value("addrs") {
                Some(value) if value.text == "%radius" => self.radius_pool(&value.span),
                Some(value) => all.extend(self.pool_addresses(value)),
                None => self
                    .notes
                    .advice(&pool.span, "the pool has no addrs, so it assigns no address")
                    .help("add  addrs = 10.99.0.0/24"),
            }
        }
        let values =
            |key: &'static str| members.iter().filter_map(move |pool| pool.value(key)).collect::<Vec<_>>();
        self.out.list("addresses", all, values("addrs").last().map_or(at, |value| &value.span));
        let servers =
            if self.is_v2() { [values("dns"), daemon.name_servers()].concat() } else { values("dns") };
        // swanctl has no name for INTERNAL_DNS_DOMAIN, only its number.
        for (key, values) in [("dns", servers), ("domains", values("25"))] {
            self.out.implies(values.iter().copied());
            if let Some(first) = values.first() {
                self.out.list(key, values.iter().flat_map(|value| list(&value.text)), &first.span);
            }
        }
    }

    /// Makes the current pool one whose addresses a RADIUS server assigns.
    fn radius_pool(&mut self, at: &Range<usize>) {
        if self.dialect >= Dialect::V3 {
            self.out.flag("from_radius", true, at);
        } else {
            let text = "addresses from RADIUS need cluster version 3";
            self.notes.error(Code::NotBuilt, at, text).help("run `pontoon upgrade` first");
        }
    }

    fn pool_addresses(&mut self, value: &Value) -> Vec<String> {
        let text = addresses(&value.text);
        let Some(whole) = self.parsed(value, |_| networks::selector(&text)) else { return Vec::new() };
        self.out.implies([value]);
        let assigned = entry(&value.text);
        if self.is_v2() {
            return self.extents.remainder(&assigned).unwrap_or_else(|| vec![assigned]);
        }
        if assigned != text {
            self.differs_in_v1(
                &value.span,
                "the whole network is assigned, not only the part from this address on",
            );
        }
        networks::cover(whole.start, whole.end).into_iter().flatten().map(|it| it.to_string()).collect()
    }
}

/// Translates `addrs`. In `10.99.0.200/24`, the address is the first to be assigned.
fn entry(addrs: &str) -> String {
    let text = addresses(addrs);
    match (subnet(addrs), networks::selector(&text)) {
        (Some((first, _)), Ok(whole)) if first != whole.start => {
            format!("{first}-{}", last_assigned(&whole, first))
        }
        _ => text,
    }
}

/// Returns true if `name` stands for the addresses that a RADIUS server assigns.
fn is_radius(pools: &Section, name: &str) -> bool {
    name == "radius" && pools.section(name).is_none()
}

/// Returns the address before the last of a network, but none before `first`.
fn last_assigned(network: &Selector, first: IpAddr) -> IpAddr {
    let before = match network.end {
        IpAddr::V4(end) => IpAddr::V4(Ipv4Addr::from_bits(end.to_bits().saturating_sub(1))),
        IpAddr::V6(end) => IpAddr::V6(Ipv6Addr::from_bits(end.to_bits().saturating_sub(1))),
    };
    before.max(first)
}
