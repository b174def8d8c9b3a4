//! A default route into a tunnel, for forwarded packets from the child's `local_ts` (docs/clients/routing.md).
//!
//! ```text
//!   rule 32762   lookups with `LOOKUP_MARK` ─> rule 32764
//!   rule 32763   the node's own packets ─────> the main table, at 32766
//!   rule 32764   from a `local_ts` ──────────> the main table, without its default route
//!   rule 32765   from a `local_ts` ──────────> table 215: TUN, blackhole
//! ```
//!
//! `bypass` keeps these rules and the table in place, and `guard` drops what would take another way.

use ipsec::policy::Network;
use node_config::networks::masked;
use node_io::netlink::policy::{Action, Packets, Rule, TABLE_MAIN};
use node_io::netlink::{Netlink, NetlinkError};

use super::bypass::into_tunnel;
use super::ranges::Ranges;

pub(super) const TABLE: u8 = 215;

/// The number of priorities before the main table that the rules occupy.
pub(super) const PRIORITIES: u32 = PRIORITY_MAIN - PRIORITY_MARKED;

/// nftables looks a route up as for a packet of the host. With this mark, it gets that of a forwarded packet.
pub(super) const LOOKUP_MARK: u32 = 0xd500_d500;

const PRIORITY_MARKED: u32 = 32_762;
const PRIORITY_OWN: u32 = 32_763;
const PRIORITY_SPECIFIC: u32 = 32_764;
const PRIORITY_DEFAULT: u32 = 32_765;
const PRIORITY_MAIN: u32 = 32_766;

/// Returns the default route of each family that has `sources`.
pub(super) fn networks(sources: &Ranges) -> impl Iterator<Item = Network> {
    let of_family = |ipv6| sources.iter().find(|(first, _)| first.is_ipv6() == ipv6);
    [false, true].into_iter().filter_map(of_family).map(|(first, _)| masked(first, 0))
}

/// Returns the rules for `sources`. Those that exempt the node's own packets come first.
pub(super) fn rules(sources: &Ranges) -> impl Iterator<Item = Rule> {
    let rule = |(priority, action, packets)| Rule { priority, action, packets };
    let exemptions = networks(sources).flat_map(|default| {
        let ipv6 = default.address.is_ipv6();
        [
            (PRIORITY_MARKED, Action::Goto(PRIORITY_SPECIFIC), Packets::Marked { ipv6, mark: LOOKUP_MARK }),
            (PRIORITY_OWN, Action::Goto(PRIORITY_MAIN), Packets::AllOwn { ipv6 }),
        ]
    });
    let lookups = sources.rule_sources().map(Packets::From).flat_map(|from| {
        [
            (PRIORITY_SPECIFIC, Action::LookupSpecific(TABLE_MAIN), from),
            (PRIORITY_DEFAULT, Action::Lookup(TABLE), from),
        ]
    });
    exemptions.chain(lookups).map(rule)
}

/// Adds the blackholes and the missing rules, as after a boot. Removes nothing.
pub(super) async fn block(netlink: &Netlink, sources: &Ranges) -> Result<(), NetlinkError> {
    for route in networks(sources).flat_map(|to| into_tunnel(TABLE, to, None)) {
        netlink.put_table_route(route).await?;
    }
    let found = netlink.rules().await?;
    for rule in rules(sources).filter(|rule| !found.contains(rule)) {
        netlink.add_rule(rule).await?;
    }
    Ok(())
}
