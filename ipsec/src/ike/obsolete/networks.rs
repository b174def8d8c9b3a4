//! Decides whether two IKE SAs of a site are parts of one tunnel and no duplicates.
//!
//! Some peers open an IKE SA for each child. Such IKE SAs stay beside each other despite `unique = "replace"`, if they
//! have no leases and no configured pair of networks in common. The configuration therefore bounds their number (I14).

use crate::ike::initiator::gap::overlaps;
use crate::policy::{Connection, Selector};
use crate::record::{ChildPhase, ChildRecord, IkeRecord};

/// What a Child SA carries.
#[derive(Clone, Copy)]
pub(super) struct Networks<'a> {
    /// The name of the configured child.
    pub child: &'a str,
    pub local: &'a [Selector],
    pub remote: &'a [Selector],
}

impl<'a> Networks<'a> {
    /// Returns those of the live Child SAs of `record`.
    pub fn of(record: &'a IkeRecord) -> impl Iterator<Item = Networks<'a>> + Clone {
        let live = record.children.iter().filter(|child| child.phase == ChildPhase::Live);
        live.map(|child| Networks { child: &child.name, local: &child.local_ts, remote: &child.remote_ts })
    }

    /// Returns true if the two carry the same traffic, or parts of the same configured pair.
    fn conflict(self, other: Networks<'_>, connection: &Connection) -> bool {
        let policy = connection.children.iter().find(|it| it.name == self.child && it.name == other.child);
        let meet = |ours: &[Selector], theirs: &[Selector], configured: Option<&Vec<Selector>>| {
            ours.iter().any(|it| overlaps(it, theirs))
                || configured.into_iter().flatten().any(|it| overlaps(it, ours) && overlaps(it, theirs))
        };
        let local_meets = meet(self.local, other.local, policy.map(|it| &it.local_ts))
            || policy.is_some_and(|it| {
                !it.dynamic.local.is_empty() && share_dynamic(self.local, other.local, &it.local_ts)
            });
        let remote_meets = meet(self.remote, other.remote, policy.map(|it| &it.remote_ts))
            || policy.is_some_and(|it| {
                it.has_dynamic_remote() && share_dynamic(self.remote, other.remote, &it.remote_ts)
            });
        local_meets && remote_meets
    }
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

/// Returns true if `record` may stay beside an IKE SA of the same peer that carries `others`.
pub(super) fn can_coexist<'a>(
    connection: &Connection,
    record: &IkeRecord,
    mut others: impl Iterator<Item = Networks<'a>>,
) -> bool {
    let own = Networks::of(record);
    connection.pools.is_empty()
        && own.clone().next().is_some()
        && !others.any(|other| own.clone().any(|it| it.conflict(other, connection)))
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

/// Returns how many IKE SAs of one peer can coexist on `connection`.
pub(super) fn coexisting_max(connection: &Connection) -> usize {
    if !connection.pools.is_empty() {
        return 1;
    }
    let pairs = connection.children.iter().map(|child| {
        let local = child.local_ts.len() + child.dynamic.local.len();
        let remote = child.remote_ts.len() + child.dynamic.remote.len();
        local.max(1) * remote.max(1)
    });
    pairs.sum::<usize>().max(1)
}
