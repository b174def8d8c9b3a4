//! The network for `steering = "own"`: each node is behind a router of its own, which filters source addresses.
//!
//! ```text
//!   outside ──┬── router ────────────── edge-1   198.51.100.11
//!             ├── router, NAT for .12 ── edge-2   172.16.0.2
//!             └── router, NAT for .13 ── edge-3   172.16.0.2
//! ```
//!
//! The private addresses are equal, as they can be at different providers. The NATs do not pass protocol 50.

use std::net::Ipv4Addr;

use testbed_support::ensure;
use testbed_support::netns::{self, Netns};
use testbed_support::outcome::Result;

use super::{Cluster, Edge};
use crate::world::OUTER_DEVICE;
use crate::world::fabric::Net;

const ROUTER: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
const PRIVATE: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 2);

/// Returns the keys of `[outside]` with the addresses of a node.
pub(crate) fn address_keys(edge: Edge) -> String {
    match own_address(edge) {
        PRIVATE => format!("address  = [\"{PRIVATE}/32\"]\npublic   = [\"{}\"]", edge.outside()),
        public => format!("address  = [\"{public}/32\"]"),
    }
}

fn own_address(edge: Edge) -> Ipv4Addr {
    if edge.0 == 0 { edge.outside() } else { PRIVATE }
}

impl Cluster {
    /// Connects the outside device of `machine` through a new router.
    pub(super) fn add_provider(&mut self, edge: Edge, machine: &Netns) -> Result {
        let (router, own, public) =
            (Netns::create(&format!("isp-{}", edge.0))?, own_address(edge), edge.outside());
        self.fabric.connect(&edge.port(Net::Outside), &router, "outer")?;
        netns::add_veth(machine, OUTER_DEVICE, &router, "inner")?;
        router.address("outer", &format!("198.51.100.{}/24", 100 + edge.host()))?;
        router.address("inner", &format!("{ROUTER}/24"))?;
        router.ip(&format!("route add {public} dev inner"))?;
        router.sysctl("net.ipv4.ip_forward", "1")?;
        router.sysctl("net.ipv4.conf.outer.proxy_arp", "1")?;
        router.sysctl("net.ipv4.neigh.outer.proxy_delay", "0")?;
        machine.address(OUTER_DEVICE, &format!("{own}/32"))?;
        machine.ip(&format!("route add default via {ROUTER} dev {OUTER_DEVICE} onlink"))?;
        let rules = format!(
            "table ip provider {{
               chain in {{
                 type filter hook prerouting priority -300;
                 iifname inner ip saddr != {own} counter drop
                 ip saddr {PRIVATE} ip protocol 50 drop
                 iifname outer ip daddr {public} ip daddr set {own}
               }}
               chain out {{
                 type filter hook postrouting priority 100;
                 oifname outer ip saddr {own} ip saddr set {public}
               }}
             }}"
        );
        router.run("nft", &[&rules])?;
        self.providers.push(router);
        Ok(())
    }

    /// Returns whether the nodes have `steering = "own"`.
    pub fn has_own_addresses(&self) -> bool {
        !self.providers.is_empty()
    }

    /// Checks that no node has sent from an address other than its own.
    pub fn check_source_addresses(&self) -> Result {
        for (edge, router) in self.edges().zip(&self.providers) {
            let filtered = router.counted_packets("table ip provider")?;
            ensure!(filtered == 0, "{edge} sent {filtered} packets from another address");
        }
        Ok(())
    }
}
