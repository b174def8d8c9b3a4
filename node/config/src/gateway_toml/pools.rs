//! `[pools]` in `gateway.toml`, and the pools of a connection.
//!
//! ```text
//!   10.99.0.0/24    10.99.0.200/24 (from .200 to .254)    10.99.0.10-10.99.0.50    10.99.0.7
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipsec::limits::DNS_SERVERS_MAX;
use ipsec::policy::{Dialect, LeaseRange, Network, Pool, Selector};

use super::Compiler;
use crate::diagnostic::{Code, Diagnostic};
use crate::networks;
use crate::reader::{Located, Reader, nearest};
use crate::suites::InvalidValue;

/// One entry of `addresses`.
#[derive(Clone, Copy)]
enum Entry {
    Network(Network),
    Range(LeaseRange),
}

impl<'a> Compiler<'a> {
    /// Includes invalid pools, so that references to them do not cause further errors.
    pub(super) fn pools(&self, file: &mut Reader<'a, '_>) -> Vec<Pool> {
        let mut pools = Vec::new();
        // Disjoint entries by their first address, each with its last address and its pool.
        let mut taken: BTreeMap<IpAddr, (IpAddr, String)> = BTreeMap::new();
        for (name, mut table) in file.named_tables("pools") {
            if !table.has("addresses") {
                table.missing("addresses", "addresses = \"10.99.0.0/16\"");
            }
            let entries = table.list("addresses", |text| entry(text, self.dialect)).unwrap_or_default();
            let dns = table.list("dns", networks::address).unwrap_or_default();
            self.at_most(&dns, DNS_SERVERS_MAX, "dns", "list fewer name servers");
            let domains = self.domains(&mut table, !dns.is_empty());
            table.finish();
            let (mut addresses, mut ranges) = (Vec::new(), Vec::new());
            for Located { value, span } in entries {
                let all = match value {
                    Entry::Network(network) => Selector::network(network),
                    Entry::Range(range) => {
                        ranges.push(range);
                        Selector::addresses(range.first, range.last)
                    }
                };
                addresses.extend(networks::cover(all.start, all.end).unwrap_or_default());
                self.routable(&all, &span);
                match taken.range(..=all.end).next_back().filter(|(_, (last, _))| *last >= all.start) {
                    Some((_, (_, other))) => {
                        self.notes.error(Code::Conflict, span, format!("{all} overlaps pool {other:?}"));
                    }
                    None => _ = taken.insert(all.start, (all.end, name.clone())),
                }
            }
            let dns = dns.into_iter().map(|at| at.value).collect();
            pools.push(Pool { name, addresses, ranges, dns, domains });
        }
        pools
    }

    /// Reads a connection's `pool`, and returns the names that are among `defined`.
    pub(super) fn pool_names(&self, table: &mut Reader<'a, '_>, defined: &BTreeSet<&str>) -> Vec<String> {
        let given = match self.dialect {
            Dialect::V1 => Vec::from_iter(table.string("pool")),
            _ => table.strings("pool").unwrap_or_default(),
        };
        if self.dialect >= Dialect::V2 && table.is_empty_list("pool") {
            self.notes.error(
                Code::Value,
                table.key_span("pool"),
                "pool is empty: name a pool, or remove the key",
            );
        }
        let (mut names, mut seen) = (Vec::new(), BTreeSet::new());
        for Located { value: name, span } in given {
            if !defined.contains(name.as_str()) {
                let help = match nearest(&name, defined.iter().copied()) {
                    Some(near) => format!("did you mean {near:?}?"),
                    None => "define the pool, or remove the pool key".to_owned(),
                };
                let text = format!("[pools.{name}] is not defined");
                self.notes.add(Diagnostic::error(Code::Reference, span, text).help(help));
            } else if seen.insert(name.clone()) {
                names.push(name);
            }
        }
        names
    }
}

fn entry(text: &str, dialect: Dialect) -> Result<Entry, InvalidValue> {
    match (dialect >= Dialect::V2, text.contains('-')) {
        (false, true) => Err((
            format!("address ranges in pools ({text}) are not supported yet"),
            "write it as a prefix: 10.99.0.0/16".to_owned(),
        )),
        (false, false) => networks::network(text).map(Entry::Network),
        (true, true) => {
            let (first, last) = text.split_once('-').unwrap_or_default();
            range(text, networks::address(first.trim())?, networks::address(last.trim())?)
        }
        (true, false) => {
            let (first, prefix) = networks::address_and_prefix(text)?;
            let network = networks::masked(first, prefix);
            if first == network.address {
                return Ok(Entry::Network(network));
            }
            range(text, first, LeaseRange::from(network).last)
        }
    }
}

fn range(text: &str, first: IpAddr, last: IpAddr) -> Result<Entry, InvalidValue> {
    if first.is_ipv4() != last.is_ipv4() || first > last {
        return Err((
            format!("{text} contains no address to lease"),
            "start at the lower address, and use one address family".to_owned(),
        ));
    }
    Ok(Entry::Range(LeaseRange { first, last }))
}
