//! Reads the tables that filter incoming or forwarded packets, whichever program wrote them. This includes iptables-nft.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use super::expression::decode::{self, first, number};
pub use super::expression::decode::{Condition, Field, Rule, Verdict};
use super::persistent::{ACK, DUMP, attributes, text};
use super::{
    CHAIN_HOOK, CHAIN_NAME, CHAIN_POLICY, CHAIN_TABLE, CHAIN_TYPE, HOOK_NUMBER, LIST_ELEM, LIST_ELEMENTS,
    LIST_SET, LIST_TABLE, RULE_CHAIN, RULE_EXPRESSIONS, RULE_TABLE, TABLE_FLAGS, TABLE_NAME, Table,
};

const FAMILIES: [(libc::c_int, &str); 3] =
    [(libc::NFPROTO_INET, "inet"), (libc::NFPROTO_IPV4, "ip"), (libc::NFPROTO_IPV6, "ip6")];

const GENERATION_ID: u16 = 1;
const TABLE_F_DORMANT: i32 = 1;

/// An active table with at least one filter chain at the input or forward hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterTable {
    /// The family and the name, such as `ip filter`.
    pub name: String,
    /// `NFPROTO_INET`, `NFPROTO_IPV4` or `NFPROTO_IPV6`.
    pub family: libc::c_int,
    pub hooked: Vec<BaseChain>,
    /// The rules that have a verdict, by chain.
    pub rules: BTreeMap<String, Vec<Rule>>,
}

/// A chain through which packets enter a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BaseChain {
    pub name: String,
    /// `NF_INET_LOCAL_IN` or `NF_INET_FORWARD`.
    pub hook: libc::c_int,
    pub policy_accepts: bool,
}

/// Returns a number that changes with every transaction on any table.
pub fn generation() -> io::Result<i32> {
    let mut all = Table::connect("", libc::NFPROTO_UNSPEC, false)?;
    let replies = all.query(all.message(libc::NFT_MSG_GETGEN, ACK, |_| {}))?;
    let found = replies.iter().find_map(|reply| number(reply, GENERATION_ID));
    found.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))
}

/// Returns the index by which rules refer to a device, if the device exists.
pub fn device_index(name: &str) -> Option<u32> {
    nix::net::if_::if_nametoindex(name).ok()
}

pub fn device_name(index: u32) -> Option<String> {
    Some(nix::net::if_::if_indextoname(index).ok()?.to_string_lossy().into_owned())
}

/// Returns the device that has `ip` with a subnet. Packets to an address without one may arrive on any device.
pub fn device_with_subnet(ip: IpAddr) -> Option<String> {
    let found = nix::ifaddrs::getifaddrs().ok()?.find(|entry| {
        let Some((address, mask)) = entry.address.zip(entry.netmask) else { return false };
        let ipv4 = address.as_sockaddr_in().zip(mask.as_sockaddr_in());
        let ipv6 = address.as_sockaddr_in6().zip(mask.as_sockaddr_in6());
        ipv4.is_some_and(|(address, mask)| address.ip() == ip && mask.ip().to_bits() != u32::MAX)
            || ipv6.is_some_and(|(address, mask)| address.ip() == ip && mask.ip().to_bits() != u128::MAX)
    })?;
    // An address with a label is listed as `eth0:1`.
    found.interface_name.split(':').next().map(str::to_owned)
}

/// Returns the addresses of the chosen devices.
pub fn host_addresses(is_chosen: impl Fn(&str) -> bool) -> io::Result<Vec<IpAddr>> {
    let entries = nix::ifaddrs::getifaddrs()?.filter(|entry| is_chosen(&entry.interface_name));
    let ip = |it: nix::sys::socket::SockaddrStorage| {
        it.as_sockaddr_in().map(|it| it.ip().into()).or(it.as_sockaddr_in6().map(|it| it.ip().into()))
    };
    Ok(entries.filter_map(|entry| ip(entry.address?)).collect())
}

/// Returns the names of all devices.
pub fn device_names() -> Vec<String> {
    let Ok(devices) = nix::net::if_::if_nameindex() else { return Vec::new() };
    devices.iter().map(|device| device.name().to_string_lossy().into_owned()).collect()
}

/// Reads the tables of the calling thread's network namespace. Blocks, and needs CAP_NET_ADMIN.
pub fn filter_tables() -> io::Result<Vec<FilterTable>> {
    let mut found = Vec::new();
    for (family, family_name) in FAMILIES {
        let mut all = Table::connect("", family, false)?;
        let tables = all.query(all.message(libc::NFT_MSG_GETTABLE, DUMP, |_| {}))?;
        let chains = all.query(all.message(libc::NFT_MSG_GETCHAIN, DUMP, |_| {}))?;
        for table in &tables {
            let name = text(table, TABLE_NAME);
            let own = chains.iter().filter(|chain| text(chain, CHAIN_TABLE) == name);
            let hooked: Vec<BaseChain> = own.filter_map(|chain| base_chain(chain)).collect();
            if !hooked.is_empty() && number(table, TABLE_FLAGS).unwrap_or(0) & TABLE_F_DORMANT == 0 {
                let rules = read_rules(&mut all, &name)?;
                found.push(FilterTable { name: format!("{family_name} {name}"), family, hooked, rules });
            }
        }
    }
    Ok(found)
}

/// Returns whether the host has a chain that can translate the destination of incoming packets. Needs CAP_NET_ADMIN.
pub fn has_destination_nat() -> io::Result<bool> {
    let mut all = Table::connect("", libc::NFPROTO_UNSPEC, false)?;
    let chains = all.query(all.message(libc::NFT_MSG_GETCHAIN, DUMP, |_| {}))?;
    let translates = |chain: &Vec<u8>| {
        text(chain, CHAIN_TYPE) == "nat"
            && number(first(chain, CHAIN_HOOK), HOOK_NUMBER) == Some(libc::NF_INET_PRE_ROUTING)
    };
    Ok(chains.iter().any(translates) || super::legacy::has_nat_table())
}

fn base_chain(chain: &[u8]) -> Option<BaseChain> {
    let hook = number(first(chain, CHAIN_HOOK), HOOK_NUMBER)?;
    let filters = [libc::NF_INET_LOCAL_IN, libc::NF_INET_FORWARD].contains(&hook)
        && text(chain, CHAIN_TYPE) == "filter";
    let policy_accepts = number(chain, CHAIN_POLICY) != Some(libc::NF_DROP);
    filters.then(|| BaseChain { name: text(chain, CHAIN_NAME), hook, policy_accepts })
}

fn read_rules(all: &mut Table, table: &str) -> io::Result<BTreeMap<String, Vec<Rule>>> {
    let mut chains: BTreeMap<String, Vec<Rule>> = BTreeMap::new();
    let replies = all.query(all.message(libc::NFT_MSG_GETRULE, DUMP, |body| body.text(RULE_TABLE, table)))?;
    for reply in &replies {
        let rules = decode::rules(first(reply, RULE_EXPRESSIONS), |set| anonymous_set(all, table, set));
        chains.entry(text(reply, RULE_CHAIN)).or_default().extend(rules);
    }
    Ok(chains)
}

/// Returns the encoded elements of a set that is written inside a rule. A named set is not read, because it can be large
/// and can change without a transaction.
fn anonymous_set(all: &mut Table, table: &str, set: &str) -> Option<Vec<Vec<u8>>> {
    if !set.starts_with("__") {
        return None;
    }
    let request = all.message(libc::NFT_MSG_GETSETELEM, DUMP, |body| {
        body.text(LIST_TABLE, table);
        body.text(LIST_SET, set);
    });
    let replies = all.query(request).ok()?;
    let elements = replies.iter().flat_map(|reply| attributes(first(reply, LIST_ELEMENTS), LIST_ELEM));
    Some(elements.map(<[u8]>::to_vec).collect())
}
