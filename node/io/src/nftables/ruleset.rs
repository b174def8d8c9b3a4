//! Reads the tables that filter forwarded packets, whichever program wrote them. This includes iptables-nft.

use std::collections::BTreeMap;
use std::io;

use super::expression::decode::{self, first, number};
pub use super::expression::decode::{Condition, Field, Rule, Verdict};
use super::persistent::{ACK, DUMP, attributes, text};
use super::{
    CHAIN_HOOK, CHAIN_NAME, CHAIN_POLICY, CHAIN_TABLE, HOOK_NUMBER, LIST_ELEM, LIST_ELEMENTS, LIST_SET,
    LIST_TABLE, RULE_CHAIN, RULE_EXPRESSIONS, RULE_TABLE, TABLE_FLAGS, TABLE_NAME, Table,
};

const FAMILIES: [(libc::c_int, &str); 3] =
    [(libc::NFPROTO_INET, "inet"), (libc::NFPROTO_IPV4, "ip"), (libc::NFPROTO_IPV6, "ip6")];

const GENERATION_ID: u16 = 1;
const TABLE_F_DORMANT: i32 = 1;

/// An active table with at least one chain at the forward hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardTable {
    /// The family and the name, such as `ip filter`.
    pub name: String,
    /// `NFPROTO_INET`, `NFPROTO_IPV4` or `NFPROTO_IPV6`.
    pub family: libc::c_int,
    /// The chains at the forward hook, each with whether its policy is to accept.
    pub hooked: Vec<(String, bool)>,
    /// The rules that have a verdict, by chain.
    pub rules: BTreeMap<String, Vec<Rule>>,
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

/// Reads the tables of the calling thread's network namespace. Blocks, and needs CAP_NET_ADMIN.
pub fn forward_tables() -> io::Result<Vec<ForwardTable>> {
    let mut found = Vec::new();
    for (family, family_name) in FAMILIES {
        let mut all = Table::connect("", family, false)?;
        let tables = all.query(all.message(libc::NFT_MSG_GETTABLE, DUMP, |_| {}))?;
        let mut chains = all.query(all.message(libc::NFT_MSG_GETCHAIN, DUMP, |_| {}))?;
        chains.retain(|chain| number(first(chain, CHAIN_HOOK), HOOK_NUMBER) == Some(libc::NF_INET_FORWARD));
        for table in &tables {
            let name = text(table, TABLE_NAME);
            let own = chains.iter().filter(|chain| text(chain, CHAIN_TABLE) == name);
            let hooked: Vec<(String, bool)> = own
                .map(|chain| (text(chain, CHAIN_NAME), number(chain, CHAIN_POLICY) != Some(libc::NF_DROP)))
                .collect();
            if !hooked.is_empty() && number(table, TABLE_FLAGS).unwrap_or(0) & TABLE_F_DORMANT == 0 {
                let rules = read_rules(&mut all, &name)?;
                found.push(ForwardTable { name: format!("{family_name} {name}"), family, hooked, rules });
            }
        }
    }
    Ok(found)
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
