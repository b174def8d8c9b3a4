//! Decides whether two IKE SAs of a site are parts of one tunnel and no duplicates.
//!
//! Some peers open an IKE SA for each child. Such IKE SAs stay beside each other despite `unique = "replace"`, if they
//! have no leases and no configured pair of networks in common. The configuration therefore bounds their number (I14).

use crate::ike::initiator::gap::overlaps;
use crate::policy::{Connection, Selector};
use crate::record::{ChildPhase, ChildRecord, IkeRecord};

/// Returns true if `record` may stay beside `other`, an IKE SA of the same peer.
pub(super) fn can_coexist(connection: &Connection, record: &IkeRecord, other: &IkeRecord) -> bool {
    let conflicts = |own| live_children(other).any(|it| conflict(own, it, connection));
    connection.pools.is_empty()
        && live_children(record).next().is_some()
        && !live_children(record).any(conflicts)
}

pub(super) fn live_children(record: &IkeRecord) -> impl Iterator<Item = &ChildRecord> {
    record.children.iter().filter(|child| child.phase == ChildPhase::Live)
}

/// Returns true if the two carry the same traffic, or parts of the same configured pair.
fn conflict(own: &ChildRecord, other: &ChildRecord, connection: &Connection) -> bool {
    let policy = connection.children.iter().find(|it| it.name == own.name && it.name == other.name);
    let meet = |ours: &[Selector], theirs: &[Selector], configured: Option<(&[Selector], bool)>| {
        let (listed, has_dynamic) = configured.unwrap_or_default();
        ours.iter().any(|it| overlaps(it, theirs))
            || listed.iter().any(|it| overlaps(it, ours) && overlaps(it, theirs))
            || has_dynamic && share_dynamic(ours, theirs, listed)
    };
    let local = policy.map(|it| (&it.local_ts[..], !it.dynamic.local.is_empty()));
    let remote = policy.map(|it| (&it.remote_ts[..], it.has_dynamic_remote()));
    meet(&own.local_ts, &other.local_ts, local) && meet(&own.remote_ts, &other.remote_ts, remote)
}

/// Returns true if both have a selector outside the static list `configured`, with a protocol and port in common. Such
/// selectors stand for the same `dynamic` entry, whatever their addresses.
fn share_dynamic(ours: &[Selector], theirs: &[Selector], configured: &[Selector]) -> bool {
    let is_dynamic = |selector: &&Selector| !configured.iter().any(|it| it.covers(selector));
    ours.iter().filter(is_dynamic).any(|own| {
        let at_own_address = |other: &Selector| Selector { start: own.start, end: own.end, ..*other };
        theirs.iter().filter(is_dynamic).any(|other| own.intersect(&at_own_address(other)).is_some())
    })
}

/// Returns true if a login for these networks can be the successor of `old`, and not another connection of its host: they include
/// those of one of its Child SAs. A client's own side is its inner address, and does not count.
pub(super) fn is_succeeded_by(old: &IkeRecord, local: &[Selector], remote: &[Selector]) -> bool {
    let includes =
        |all: &[Selector], parts: &[Selector]| parts.iter().all(|part| all.iter().any(|it| it.covers(part)));
    let is_included = |child: &ChildRecord| {
        includes(local, &child.local_ts)
            && (!old.inner_addresses.is_empty() || includes(remote, &child.remote_ts))
    };
    old.children.is_empty() || old.children.iter().any(is_included)
}

pub(super) fn has_same_networks(one: &IkeRecord, other: &IkeRecord) -> bool {
    let succeeds = |old, new: &ChildRecord| is_succeeded_by(old, &new.local_ts, &new.remote_ts);
    [(one, other), (other, one)].iter().all(|(old, new)| new.children.iter().any(|it| succeeds(old, it)))
}

/// Returns how many IKE SAs of one peer can coexist on `connection`.
pub(super) fn coexisting_max(connection: &Connection) -> usize {
    let count = |listed: usize, dynamic: usize| (listed + dynamic).max(1);
    let pairs = connection.children.iter().map(|it| {
        count(it.local_ts.len(), it.dynamic.local.len()) * count(it.remote_ts.len(), it.dynamic.remote.len())
    });
    if connection.pools.is_empty() { pairs.sum::<usize>().max(1) } else { 1 }
}

/// Like `coexisting_max`, with the duplicates that a peer may have for a while.
pub(super) fn siblings_max(connection: &Connection) -> usize {
    coexisting_max(connection) + crate::limits::login::DUPLICATES_MAX
}
