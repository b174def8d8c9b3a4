//! Chooses the inner addresses of a peer that logs in (RFC 7296, 2.19).

use std::net::IpAddr;
use std::sync::Arc;

use crate::limits;
use crate::policy::{Connection, Identity, pool};
use crate::radius::Granted;
use crate::record::IkeRecord;
use crate::wire::{Config, ConfigAttribute, ConfigType, Notify, NotifyType};

use super::configuration;
use crate::ike::Context;
use crate::ike::eap::radius::assigned_address;

/// The inner addresses of a peer, and the configuration payload for the response.
pub(super) struct Leases {
    pub addresses: Vec<IpAddr>,
    pub reply: Option<Config>,
}

/// Leases the requested inner addresses, or returns the notify that refuses the Child SA. `fixed` holds the addresses of
/// a managed user, and `granted` the addresses and pools from a RADIUS server.
//= IK-56
//= IK-57
//= IK-58
//= IK-59
pub(super) fn lease(
    connection: &Connection,
    peer: &Identity,
    (request, fixed, granted): (Option<&Config>, &[IpAddr], Option<&Granted>),
    older: &[Arc<IkeRecord>],
    ctx: &Context<'_>,
) -> Result<Leases, Notify> {
    let pools = || ctx.gateway.pools_of(connection);
    if pools().next().is_none() {
        return Ok(Leases { addresses: Vec::new(), reply: configuration::query_reply(request) });
    }
    let chosen = granted.map_or(&[][..], |granted| &granted.addresses);
    let request = request
        .filter(|config| config.kind == ConfigType::CFG_REQUEST)
        .ok_or(Notify::bare(NotifyType::FAILED_CP_REQUIRED))?;
    let mut addresses = Vec::new();
    for v4 in [true, false] {
        let named = granted.and_then(|granted| granted.pools[usize::from(!v4)].as_ref());
        let own =
            pool::joined(pools().filter(|it| !it.from_radius && named.is_none_or(|name| *name == it.name)));
        let pool = own.as_deref();
        for requested in requested_addresses(request, v4).into_iter().take(limits::ADDRESSES_PER_FAMILY) {
            let kept = older
                .iter()
                .flat_map(|old| &old.inner_addresses)
                .filter(|ip| ip.is_ipv4() == v4 && pool.is_some_and(|pool| pool.contains(**ip)))
                .min_by_key(|ip| Some(**ip) != requested);
            let leased = (fixed.iter().copied().find(|ip| ip.is_ipv4() == v4))
                .or_else(|| assigned_address(connection, peer, chosen, older, v4, ctx))
                .or_else(|| kept.copied())
                .or_else(|| ctx.view.free_address(pool?, peer, requested, v4));
            addresses.extend(leased);
        }
    }
    if addresses.is_empty() {
        return Err(Notify::bare(NotifyType::INTERNAL_ADDRESS_FAILURE));
    }
    let sources: Vec<_> = addresses.iter().filter_map(|ip| ctx.gateway.pool_with(connection, *ip)).collect();
    let used = pools().filter(|pool| sources.iter().any(|source| source.name == pool.name));
    let reply =
        pool::joined(used).map(|used| configuration::lease_reply(request, &addresses, &used, connection));
    Ok(Leases { addresses, reply })
}

/// Returns the requested addresses of one family; `None` means any address (RFC 7296, 3.15.1).
pub(in crate::ike) fn requested_addresses(request: &Config, v4: bool) -> Vec<Option<IpAddr>> {
    let requested = |attribute: &ConfigAttribute| match attribute {
        ConfigAttribute::Ip4Address(requested) if v4 => Some(requested.map(IpAddr::from)),
        ConfigAttribute::Ip6Address(requested) if !v4 => Some(requested.map(|(ip, _)| ip.into())),
        _ => None,
    };
    request.attributes.iter().filter_map(requested).collect()
}
