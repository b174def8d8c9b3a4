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

/// Returns the name of each child with such a part, and a description of that part.
pub fn unserved_networks(
    gateway: &Gateway,
    connection: &Connection,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<(String, String)> {
    let all =
        connection.children.iter().flat_map(|policy| remainders(gateway, connection, policy, record, sas));
    all.filter_map(|gap| gap.pair.map(|(local, remote)| (gap.child, format!("{local} to {remote}"))))
        .collect()
}

/// Returns the parts of one child, up to the number that an IKE SA has room for.
pub(super) fn remainders(
    gateway: &Gateway,
    connection: &Connection,
    policy: &Child,
    record: &IkeRecord,
    sas: &[Arc<IkeRecord>],
) -> Vec<Gap> {
    let open = open_children(policy, sas);
    let local = policy.local_selectors(&[record.path.local.ip()]);
    let remote = remote_ts_to_request(gateway, connection, policy, record.path);
    if open.iter().any(|sa| sa.local_ts == *local && sa.remote_ts == *remote) {
        return Vec::new();
    }
    let pairs = local.iter().flat_map(|ours| remote.iter().map(move |theirs| (*ours, *theirs)));
    let parts = pairs.flat_map(|pair| parts_of(pair, &open)).take(CHILDREN_PER_IKE_SA);
    parts
        .map(|pair| Gap { child: policy.name.clone(), pair: Some(pair), origin: Origin::Remainder })
        .collect()
}

/// Returns the largest networks at the lower ends of what `open` leaves out of `pair`. A pair without any Child SA has none.
fn parts_of(pair: Pair, open: &[&ChildRecord]) -> BTreeSet<Pair> {
    let serving: Vec<_> = open.iter().filter(|sa| serves(sa, &pair)).collect();
    let sources = lower_ends(pair.0, serving.iter().flat_map(|sa| &sa.local_ts));
    let destinations = lower_ends(pair.1, serving.iter().flat_map(|sa| &sa.remote_ts));
    let mut parts = BTreeSet::new();
    for (&source, &destination) in
        sources.iter().flat_map(|from| destinations.iter().map(move |to| (from, to)))
    {
        let hosts = (Selector::host(source), Selector::host(destination));
        if !serving.is_empty() && !serving.iter().any(|sa| serves(sa, &hosts)) {
            let packet = TriggerPacket { source, destination, protocol: 0, ports: None };
            parts.insert(serving.iter().fold(pair, |left, sa| packet.exclude(left, sa)));
        }
    }
    parts
}

/// Returns the addresses of `whole` at which a part outside `taken` can begin.
fn lower_ends<'a>(whole: Selector, taken: impl Iterator<Item = &'a Selector>) -> Vec<IpAddr> {
    let after = |selector: &Selector| match selector.end {
        IpAddr::V4(ip) => ip.to_bits().checked_add(1).map(|next| IpAddr::from(Ipv4Addr::from_bits(next))),
        IpAddr::V6(ip) => ip.to_bits().checked_add(1).map(|next| IpAddr::from(Ipv6Addr::from_bits(next))),
    };
    let within = taken.filter_map(after).filter(|ip| (whole.start..=whole.end).contains(ip));
    BTreeSet::from_iter(within.chain([whole.start])).into_iter().take(CHILDREN_PER_IKE_SA).collect()
}
