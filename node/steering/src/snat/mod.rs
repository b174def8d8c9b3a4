//! Source NAT of pools in the kernel (docs/clients/nat.md).
//!
//! Only the owner of a client may track its connections, but a reply to a service address can arrive at any node:
//!
//! ```text
//!   reply ─ reassembled ─ destination := alias of its port ─┬─ block is served here ──────────┐
//!                                                           └─ untracked ─> TUN ─> relay ─>   │
//!   TUN <─ translated <─ tracked <─ destination := service address <─┬─ TUN of the owner      │
//!                                                                    └────────────────────────┘
//! ```
//!
//! The alias makes the kernel route a packet that is addressed to the host, and puts the port into every fragment. The
//! set of served blocks may lag behind the log, because a worker returns the packets of its own segments to the kernel.

mod credits;
pub(crate) mod rules;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

pub use credits::{Account, Credits};
use ipsec::esp::flow::protocol::{ICMP, UDP};
use ipsec::policy::snat::{ALIASES, Block, Snat};
use node_io::netlink::{Netlink, NetlinkError};
use node_io::nftables::conntrack::Entry;
use node_io::nftables::{Change, Element, Table};
pub(crate) use rules::TABLE;
pub use rules::can_masquerade_to;

use crate::{Config, sysctl};

/// Linux's default of `nf_conntrack_tcp_timeout_established`.
const ESTABLISHED_TIMEOUT_S: u32 = 5 * 24 * 3_600;

/// Seconds for which a DNS query keeps its port. Resolvers wait for 5 s, and a block of 218 ports serves 30 queries a second.
pub const DNS_TIMEOUT_S: u32 = 6;

/// The nftables tables of one configuration. Translation ends when this value is dropped or the process ends.
#[derive(Debug)]
pub struct Translator {
    table: Table,
    /// Outlives the process: a kernel that still has the service address would otherwise reset the connections.
    guard: Table,
    guard_content: Vec<Change>,
    guard_description: Vec<Vec<u8>>,
    /// The first alias and the end of each block in `rules::SERVED`, or `None` after a failed commit.
    served: Option<BTreeSet<(u32, u32)>>,
    /// The drops that `take_drops` has returned.
    counted: [u64; rules::DROPS.len()],
}

impl Translator {
    /// Opens the sockets, and changes nothing yet.
    pub fn open() -> io::Result<Translator> {
        Ok(Translator {
            table: Table::owned(TABLE)?,
            guard: Table::persistent(rules::GUARD)?,
            guard_content: Vec::new(),
            guard_description: Vec::new(),
            served: None,
            counted: Default::default(),
        })
    }

    /// Replaces the rules. No block is served afterwards.
    pub fn install(&mut self, config: &Config, snat: &Snat) -> io::Result<()> {
        (self.guard_content, self.guard_description) = (rules::guard(config, snat), Vec::new());
        self.repair()?;
        self.served = None;
        self.table.replace(&rules::table(config, snat))?;
        self.counted = Default::default();
        Ok(())
    }

    /// Adds the rules that apply `DNS_TIMEOUT_S`. Translation also works on a kernel that refuses them.
    pub fn shorten_dns_timeout(&mut self, config: &Config, snat: &Snat) -> io::Result<()> {
        self.table.commit(&rules::dns_timeout(config, snat))
    }

    /// Replaces the addresses of the other gateways, to which pools with blocks are not translated.
    pub fn set_gateways(&mut self, addresses: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
        let elements = addresses.iter().map(|address| Element::key(address.octets())).collect();
        self.table
            .commit(&[Change::Clear { set: rules::GATEWAYS }, Change::Put { set: rules::GATEWAYS, elements }])
    }

    /// Restores the table that other programs can change.
    pub fn repair(&mut self) -> io::Result<()> {
        if self.guard.describe(&[]).ok().as_ref() != Some(&self.guard_description) {
            self.guard.replace(&self.guard_content)?;
            self.guard_description = self.guard.describe(&[])?;
        }
        Ok(())
    }

    /// Replaces the pool addresses whose replies this node tracks without passing them through a worker. Writes only the
    /// difference, because a large commit is not atomic.
    pub fn set_served(&mut self, snat: &Snat, clients: &BTreeSet<IpAddr>) -> io::Result<()> {
        let aliases = |block: Block| {
            let first = snat.alias(block.address, block.first).to_bits();
            (first, first + u32::from(block.len))
        };
        let served: BTreeSet<_> =
            clients.iter().filter_map(|client| snat.block(*client)).map(aliases).collect();
        let set = rules::SERVED;
        let changes = match self.served.take() {
            Some(known) => [
                Change::Take { set, elements: intervals(known.difference(&served)) },
                Change::Put { set, elements: intervals(served.difference(&known)) },
            ],
            None => [Change::Clear { set }, Change::Put { set, elements: intervals(served.iter()) }],
        };
        self.table.commit(&changes)?;
        self.served = Some(served);
        Ok(())
    }

    /// Returns the packets that the rules have dropped since the last call, by reason.
    pub fn take_drops(&mut self) -> io::Result<Vec<(&'static str, u64)>> {
        let drops = rules::DROPS.into_iter().zip(&mut self.counted).map(|(reason, counted)| {
            let now = self.table.count(reason)?.packets;
            Ok((reason, now.saturating_sub(std::mem::replace(counted, now))))
        });
        drops.collect()
    }
}

/// Returns the elements that begin and end each range.
fn intervals<'a>(ranges: impl Iterator<Item = &'a (u32, u32)>) -> Vec<Element> {
    let bounds = |(first, end): &(u32, u32)| {
        [Element::key(first.to_be_bytes()), Element { is_end: true, ..Element::key(end.to_be_bytes()) }]
    };
    ranges.flat_map(bounds).collect()
}

/// Removes the table that outlives the process, if it exists.
pub fn purge() -> io::Result<()> {
    crate::guard::remove_table(rules::GUARD)
}

/// Adds or removes the route of the aliases. It has no MTU, because an ICMP error must not quote an alias.
pub async fn route_aliases(config: &Config, is_wanted: bool) -> Result<(), NetlinkError> {
    let netlink = Netlink::open()?;
    let Some(tun) = netlink.link(&config.tun).await? else { return Ok(()) };
    netlink.set_unlimited_route(ALIASES, tun.index, is_wanted).await
}

/// Returns the first kernel setting that keeps `snat` from working, with its correction.
pub fn unsuitable_setting(config: &Config, snat: &Snat) -> Option<String> {
    let of = |device: &str, name: &str| {
        sysctl::read(&format!("net.ipv4.conf.{}.{name}", device.replace('.', "/")))
    };
    let has_blocks = !snat.runs.is_empty();
    let has_ipv4 = has_blocks || snat.masqueraded.iter().any(|range| range.first.is_ipv4());
    let fix = if has_ipv4 && of(&config.outside.device, "forwarding") == Some(0) {
        format!("net.ipv4.conf.{}.forwarding=1", config.outside.device.replace('.', "/"))
    } else if has_blocks && of(&config.tun, "rp_filter").max(of("all", "rp_filter")) == Some(1) {
        "net.ipv4.conf.all.rp_filter=2".into()
    } else if has_blocks && sysctl::read("net.netfilter.nf_conntrack_events") == Some(0) {
        "net.netfilter.nf_conntrack_events=1".into()
    } else {
        return None;
    };
    Some(format!("a kernel setting is unsuitable (sysctl -w {fix})"))
}

/// Returns the entries in this kernel's connection tracking table, and its capacity if it has one.
pub fn table_use() -> (u32, Option<u32>) {
    let read = |name: &str| sysctl::read(&format!("net.netfilter.nf_conntrack_{name}"));
    (read("count").unwrap_or(0), read("max").filter(|max| *max > 0))
}

/// The seconds for which this kernel tracks idle connections.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    established: u32,
    udp: Option<u32>,
    udp_stream: Option<u32>,
    ping: Option<u32>,
}

impl Timeouts {
    pub fn read() -> Timeouts {
        let [established, udp, udp_stream, ping] =
            ["tcp_timeout_established", "udp_timeout", "udp_timeout_stream", "icmp_timeout"]
                .map(|name| sysctl::read(&format!("net.netfilter.nf_conntrack_{name}")));
        Timeouts { established: established.unwrap_or(ESTABLISHED_TIMEOUT_S), udp, udp_stream, ping }
    }

    /// Returns `None` for DNS, and for TCP that is opening or closing.
    pub fn of(&self, entry: &Entry) -> Option<u32> {
        match entry.original.protocol {
            UDP if entry.is_dns() => None,
            UDP if entry.is_assured() => self.udp_stream,
            UDP => self.udp,
            ICMP => self.ping,
            _ => entry.is_established().then_some(self.established),
        }
    }
}
