//! A default route into a tunnel, for forwarded packets from the child's `local_ts` (docs/clients/routing.md).
//!
//! ```text
//!   from a `local_ts`, with `LOOKUP_MARK` ─> as in the last two rules
//!   the node's own packets ───────────────> the main table
//!   from a `local_ts` ────────────────────> the main table, without its default route
//!   from a `local_ts` ────────────────────> table 215: TUN, blackhole
//! ```
//!
//! `bypass` keeps these rules and the table in place, and `guard` drops what would take another way.

use ipsec::policy::Network;
use node_config::networks::masked;
use node_io::netlink::policy::{Action, Packets, Rule, TABLE_MAIN};
use node_io::netlink::{Netlink, NetlinkError};

use super::bypass::into_tunnel;
use super::ranges::Ranges;
use super::rules::{TO_MAIN, rule};

pub(super) const TABLE: u8 = 215;

/// nftables looks a route up as for a packet of the host. With this mark, it gets that of a forwarded packet.
pub(super) const LOOKUP_MARK: u32 = 0xd500_d500;

/// Returns the default route of each family that has `sources`.
pub(super) fn networks(sources: &Ranges) -> impl Iterator<Item = Network> {
    let of_family = |ipv6| sources.iter().find(|(first, _)| first.is_ipv6() == ipv6);
    [false, true].into_iter().filter_map(of_family).map(|(first, _)| masked(first, 0))
}

/// Returns the rules for `sources`, in order.
pub(super) fn rules(sources: &Ranges) -> impl Iterator<Item = Rule> {
    let lookups =
        |packets| [Action::LookupSpecific(TABLE_MAIN), Action::Lookup(TABLE)].map(|it| rule(packets, it));
    let marked = sources.rule_sources().map(|from| Packets::MarkedFrom { from, mark: LOOKUP_MARK });
    let own = networks(sources).map(|to| rule(Packets::AllOwn { ipv6: to.address.is_ipv6() }, TO_MAIN));
    let forwarded = sources.rule_sources().map(Packets::From);
    marked.flat_map(lookups).chain(own).chain(forwarded.flat_map(lookups))
}

/// Adds the blackholes and, unless they all exist, the rules, as after a boot. Removes nothing.
pub(super) async fn block(netlink: &Netlink, sources: &Ranges) -> Result<(), NetlinkError> {
    for route in networks(sources).flat_map(|to| into_tunnel(TABLE, to, None)) {
        netlink.put_table_route(route).await?;
    }
    let found = netlink.rules().await?;
    if !rules(sources).all(|rule| found.contains(&rule)) {
        for rule in rules(sources) {
            netlink.append_rule(rule).await?;
        }
    }
    Ok(())
}
