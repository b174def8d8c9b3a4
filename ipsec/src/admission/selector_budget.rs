//! Bounds the traffic selectors that a peer chooses for one IKE SA (I14).
//!
//! Every node enters each selector into its tables as prefixes, and one address range splits into as many as 254. A
//! selector therefore weighs as much as it has prefixes. One that the configuration lists weighs nothing.

use std::collections::BTreeSet;

use crate::esp::Prefix;
use crate::limits::{CHOSEN_PREFIXES_MAX, CHOSEN_PREFIXES_WITH_REKEYS_MAX};
use crate::policy::{Child, Connection, Selector};
use crate::record::{ChildRecord, IkeRecord};

/// Selectors that overlap make the tables repeat every route within them. This many such routes weigh one prefix.
const ROUTES_PER_PREFIX: usize = 16;

/// Returns true if `record` has room for the Child SA `new`. A rekey may exceed the limit, because both Child SAs exist
/// for a while.
pub(crate) fn has_room(connection: &Connection, record: &IkeRecord, new: &ChildRecord) -> bool {
    let limit = if new.replaces.is_some() { CHOSEN_PREFIXES_WITH_REKEYS_MAX } else { CHOSEN_PREFIXES_MAX };
    is_within(limit, connection, record.children.iter().chain([new]))
}

/// Returns true if the Child SAs of `record` could not have been negotiated under the limit.
pub(super) fn is_exceeded(connection: &Connection, record: &IkeRecord) -> bool {
    !is_within(CHOSEN_PREFIXES_WITH_REKEYS_MAX, connection, record.children.iter())
}

fn is_within<'a>(
    limit: usize,
    connection: &Connection,
    mut children: impl Iterator<Item = &'a ChildRecord>,
) -> bool {
    let mut sum = 0;
    children.all(|child| {
        sum += weight(child, connection.children.iter().find(|policy| policy.name == child.name));
        sum <= limit
    })
}

fn weight(child: &ChildRecord, policy: Option<&Child>) -> usize {
    // The configuration no longer admits such a Child SA, so it is about to be deleted.
    let Some(policy) = policy else { return 0 };
    let prefixes =
        chosen(&child.local_ts, &policy.local_ts).chain(chosen(&child.remote_ts, &policy.remote_ts));
    let prefixes = prefixes.flat_map(Prefix::of).count();
    match routes_max(policy) / ROUTES_PER_PREFIX {
        0 => prefixes,
        each => prefixes + each * overlapping(chosen(&child.remote_ts, &policy.remote_ts)),
    }
}

/// Returns the selectors of `used` that `listed` lacks.
fn chosen<'a>(used: &'a [Selector], listed: &'a [Selector]) -> impl Iterator<Item = &'a Selector> {
    // Most Child SAs have a few selectors, for which a scan is cheaper than a set.
    let set = (used.len() > 8).then(|| BTreeSet::from_iter(listed));
    used.iter().filter(move |it| !set.as_ref().map_or_else(|| listed.contains(it), |set| set.contains(it)))
}

/// Returns the most routes that the child can have, configured and learned.
fn routes_max(policy: &Child) -> usize {
    let learned =
        policy.link.as_ref().and_then(|link| link.learn.as_ref()).map_or(0, |learn| learn.max_routes);
    policy.routing.routes.as_ref().map_or(0, Vec::len) + learned
}

/// Counts the selectors whose addresses overlap those of a lower one.
fn overlapping<'a>(selectors: impl Iterator<Item = &'a Selector>) -> usize {
    let mut ranges: Vec<_> = selectors.map(|it| (it.start, it.end)).collect();
    ranges.sort_unstable();
    let (mut highest, mut count) = (None, 0);
    for (start, end) in ranges {
        count += usize::from(highest >= Some(start));
        highest = highest.max(Some(end));
    }
    count
}
