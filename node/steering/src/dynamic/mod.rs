//! The interface to a routing daemon (docs/clients/bgp.md): link addresses on the TUN, and two kinds of kernel tables.
//!
//! ```text
//!   routing daemon ─> learn.table ─> `Exclusions`, `Learner` ─> the log
//!   the log ─> `Published` ─> routing.publish_table ─> routing daemon
//! ```
//!
//! Link addresses and published routes are attached to the TUN, so they vanish with the process.

mod learner;
mod published;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipsec::policy::{Link, Network};
pub use learner::{Exclusions, Learner};
use node_io::netlink::policy::{TABLE_MAIN, TableRoute};
use node_io::netlink::{Address, Netlink, NetlinkError, ROUTE_PROTOCOL, Route, Via};
pub use published::Published;

use super::{SteeringError, check};

/// Tells published routes from pontoon's others, also in a table that is no longer configured.
const METRIC_PUBLISHED: u32 = 60;

/// One reading of the kernel's routes through the TUN.
#[derive(Debug)]
pub struct KernelTables {
    netlink: Netlink,
    tun: u32,
    /// By table and next hop.
    learned: BTreeMap<(u8, IpAddr), BTreeSet<Network>>,
    published: BTreeSet<TableRoute>,
}

impl KernelTables {
    pub async fn read(tun: &str) -> Result<KernelTables, SteeringError> {
        let netlink = Netlink::open()?;
        let tun = check::device(&netlink, tun, "inside.tun").await?.index;
        let is_relevant = |it: &TableRoute, protocol: u8| match protocol {
            ROUTE_PROTOCOL => (it.route.via, it.route.metric) == (Via::Link(tun), METRIC_PUBLISHED),
            _ => it.table != TABLE_MAIN && it.router.is_some() && it.route.via == Via::Gateway(tun),
        };
        let routes = netlink.table_routes(is_relevant).await?;
        let mut tables = KernelTables { netlink, tun, learned: BTreeMap::new(), published: BTreeSet::new() };
        for it in routes {
            match it.router {
                Some((router, _)) => {
                    tables.learned.entry((it.table, router)).or_default().insert(it.route.to)
                }
                None => tables.published.insert(it),
            };
        }
        Ok(tables)
    }

    /// Takes the destinations that `table` routes through `router`.
    pub fn take_learned(&mut self, table: u8, router: IpAddr) -> BTreeSet<Network> {
        self.learned.remove(&(table, router)).unwrap_or_default()
    }

    /// Gives the TUN the local addresses of `links`, and removes the others of `held`, which lists the addresses from one
    /// call to the next. Calls `on_missing` for each link whose address it has to add. Continues after a change that
    /// fails, and returns the errors.
    ///
    /// An address with a remote one outside its subnet is added with that as its peer. Several links can then share it,
    /// and a routing daemon has a neighbour only on the node that owns the neighbour's tunnel.
    ///
    /// With the TUN's last IPv4 address, the kernel removes its IPv4 routes. The reconciler restores them.
    pub async fn hold(
        &self,
        links: &[Link],
        held: &mut BTreeSet<Address>,
        mut on_missing: impl FnMut(&Link),
    ) -> Result<Vec<NetlinkError>, NetlinkError> {
        let address = |link: &Link| match link.distant_peer() {
            None => Address { prefix: link.network.prefix, ..Address::host(self.tun, link.local) },
            peer => Address { peer, ..Address::host(self.tun, link.local) },
        };
        let wanted: BTreeSet<Address> = links.iter().map(address).collect();
        let mut errors = Vec::new();
        for &address in std::mem::replace(held, wanted.clone()).difference(&wanted) {
            match self.netlink.remove_address(address).await {
                Ok(()) => tracing::info!(ip = %address.ip, "link address removed"),
                Err(error) => {
                    errors.push(error);
                    held.insert(address);
                }
            }
        }
        let found = self.netlink.addresses().await?;
        for link in links {
            if !found.iter().any(|it| Address { tentative: false, ..*it } == address(link)) {
                on_missing(link);
                match self.netlink.add_address(address(link)).await {
                    Ok(()) => tracing::info!(ip = %link.local, "link address added"),
                    Err(error) => errors.push(error),
                }
            }
        }
        Ok(errors)
    }

    /// Makes the published routes equal to the networks of `published` in `table`, or removes all if there is no table.
    /// Without `may_add`, it only removes routes. Continues after a change that fails, and returns the errors.
    pub async fn publish(
        &self,
        table: Option<u8>,
        published: &Published,
        may_add: bool,
    ) -> Vec<NetlinkError> {
        let route = |to| {
            let route = Route { to, via: Via::Link(self.tun), metric: METRIC_PUBLISHED };
            Some(TableRoute { table: table?, route, router: None })
        };
        let wanted: BTreeSet<TableRoute> = published.networks().filter_map(route).collect();
        let mut errors = Vec::new();
        for route in self.published.difference(&wanted) {
            errors.extend(self.netlink.remove_table_route(*route).await.err());
        }
        for route in wanted.difference(&self.published).filter(|_| may_add) {
            errors.extend(self.netlink.put_table_route(*route).await.err());
        }
        errors
    }
}
