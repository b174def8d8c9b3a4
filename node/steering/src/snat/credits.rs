//! The numbers of further connections that the kernel may track: for each pool address, and for all together.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use ipsec::policy::snat::Snat;
use node_io::nftables::{Change, Credit, Element};

use super::Translator;
use super::rules::{self, CLIENT_CREDITS, NODE_CREDIT};
use crate::Config;
use crate::ranges::octets;

/// A new connection is charged to its client, and then to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    Node,
    Client(IpAddr),
}

/// An account is missing until its first connection or grant.
pub type Credits = BTreeMap<Account, Credit>;

impl Translator {
    /// Adds or replaces the rules that enforce the credits. An account starts at `initial`, or at a lower `snat_connections`.
    /// Translation also works on a kernel that refuses them.
    pub fn enforce_credits(&mut self, config: &Config, snat: &Snat, initial: u32) -> io::Result<()> {
        self.table.commit(&rules::limits(config, snat, initial))
    }

    pub fn node_credit(&mut self) -> io::Result<Option<Credit>> {
        let [initial, granted] = NODE_CREDIT.map(|set| self.table.credits(set));
        Ok(granted?.pop().or(initial?.pop()).map(|(_, credit)| credit))
    }

    pub fn credits(&mut self) -> io::Result<Credits> {
        let mut all = Credits::from_iter(self.node_credit()?.map(|credit| (Account::Node, credit)));
        for set in CLIENT_CREDITS.into_iter().flatten() {
            for (key, credit) in self.table.credits(set)? {
                let v4 = <[u8; 4]>::try_from(&key[..]).map(IpAddr::from);
                let client = v4.or_else(|_| <[u8; 16]>::try_from(&key[..]).map(IpAddr::from));
                all.extend(client.map(|client| (Account::Client(client), credit)));
            }
        }
        Ok(all)
    }

    /// Replaces credits. `None` removes an account.
    pub fn grant(&mut self, grants: &[(Account, Option<u32>)]) -> io::Result<()> {
        let changes = grants.iter().flat_map(|&(account, packets)| {
            let (sets, key) = match account {
                Account::Node => (NODE_CREDIT, vec![0; 4]),
                Account::Client(client) => (CLIENT_CREDITS[usize::from(client.is_ipv6())], octets(client)),
            };
            let elements = || vec![Element::key(key.clone())];
            // Removing a missing key is an error.
            let remove =
                |set| [Change::Put { set, elements: elements() }, Change::Take { set, elements: elements() }];
            match packets {
                Some(packets) => vec![Change::Grant { set: sets[1], key, packets }],
                None => sets.map(remove).concat(),
            }
        });
        self.table.commit(&Vec::from_iter(changes))
    }
}
