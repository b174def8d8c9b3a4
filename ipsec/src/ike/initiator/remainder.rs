//! Finds the parts of a child's pairs of networks that its Child SAs leave out.
//!
//! Either the configuration was widened, or the peer has narrowed the request. Only an administrator requests them, because
//! the peer usually refuses the latter.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::gap::{Gap, Origin, Pair, open_children, serves};
use super::packet::TriggerPacket;
use crate::ike::create_child::remote_ts_to_request;
use crate::limits::CHILDREN_PER_IKE_SA;
use crate::policy::{Child, Connection, Gateway, Selector};
use crate::record::{ChildRecord, IkeRecord};

/// Returns the name of each child with a pair that is served only in part, and a description of that pair.
pub fn unserved_networks(
    gateway: &Gateway,
    connection: &Connection,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<(String, String)> {
    let of_child = |policy: &Child| {
        let pairs = narrowed_pairs(gateway, connection, policy, record, sas).into_iter();
        Vec::from_iter(
            pairs.map(|((local, remote), _)| (policy.name.clone(), format!("{local} to {remote}"))),
        )
    };
    connection.children.iter().flat_map(of_child).collect()
}

/// Returns the requests for one child. The whole pair comes first, because one Child SA for it saves many for its parts.
pub(super) fn remainders(
    gateway: &Gateway,
    connection: &Connection,
    policy: &Child,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<Gap> {
    let narrowed = narrowed_pairs(gateway, connection, policy, record, sas);
    let pairs = narrowed.into_iter().flat_map(|(whole, parts)| [whole].into_iter().chain(parts));
    pairs
        .map(|pair| Gap { child: policy.name.clone(), pair: Some(pair), origin: Origin::Remainder })
        .collect()
}

/// Returns the pairs that are served only in part, each with its missing parts.
fn narrowed_pairs(
    gateway: &Gateway,
    connection: &Connection,
    policy: &Child,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<(Pair, BTreeSet<Pair>)> {
    let open = open_children(policy, sas);
    let local = policy.local_selectors(&[record.path.local.ip()]);
    let remote = remote_ts_to_request(gateway, connection, policy, record.path);
    if open.iter().any(|sa| sa.local_ts == *local && sa.remote_ts == *remote) {
        return Vec::new();
    }
    let pairs = local.iter().flat_map(|ours| remote.iter().map(move |theirs| (*ours, *theirs)));
    let with_parts = pairs.map(|pair| (pair, parts_of(pair, &open)));
    with_parts.filter(|(_, parts)| !parts.is_empty()).take(CHILDREN_PER_IKE_SA).collect()
}

/// Splits what `open` leaves out of `pair` into networks, up to the number that an IKE SA has room for. A pair without any
/// Child SA has none.
fn parts_of(pair: Pair, open: &[&ChildRecord]) -> BTreeSet<Pair> {
    let serving: Vec<_> = open.iter().filter(|sa| serves(sa, &pair)).collect();
    let mut parts = BTreeSet::new();
    // The lowest addresses of the areas that are still to be visited. Each visit moves on past one area, on either side.
    let mut corners = BTreeSet::from_iter((!serving.is_empty()).then_some((pair.0.start, pair.1.start)));
    while let Some((source, destination)) = corners.pop_first().filter(|_| parts.len() < CHILDREN_PER_IKE_SA)
    {
        let served = serving
            .iter()
            .find_map(|sa| Some((around(source, &sa.local_ts)?, around(destination, &sa.remote_ts)?)));
        let (local, remote) = served.unwrap_or_else(|| {
            let packet = TriggerPacket { source, destination, protocol: 0, ports: None };
            let part = serving.iter().fold(pair, |left, sa| packet.exclude(left, sa));
            parts.insert(part);
            part
        });
        corners.extend(after(local.end).filter(|next| *next <= pair.0.end).map(|next| (next, destination)));
        corners.extend(after(remote.end).filter(|next| *next <= pair.1.end).map(|next| (source, next)));
    }
    parts
}

fn around(address: IpAddr, selectors: &[Selector]) -> Option<Selector> {
    selectors.iter().find(|it| (it.start..=it.end).contains(&address)).copied()
}

fn after(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(ip) => ip.to_bits().checked_add(1).map(|next| Ipv4Addr::from_bits(next).into()),
        IpAddr::V6(ip) => ip.to_bits().checked_add(1).map(|next| Ipv6Addr::from_bits(next).into()),
    }
}
