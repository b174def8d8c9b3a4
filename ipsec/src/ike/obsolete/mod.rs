//! Decides which of a peer's older IKE SAs end (RFC 7296, 2.4, 2.8.3).
//!
//! ```text
//!   login ── facts ─> verdict ─┬─ close ─> in the login's own change
//!     │                        └─ check ─> short_check, at the owner of the older IKE SA
//!     └─ committed ─> limit: too many logins?        simultaneous: both sides have initiated?
//! ```
//!
//! Addresses, ports and selectors do not prove that two IKE SAs are of one device. Without a configured reason, an IKE SA
//! therefore ends only if its peer asks for its inner address, or does not answer. `networks` compares the children of a site.

pub(super) mod limit;
pub(super) mod login;
mod networks;
pub(super) mod short_check;
pub(super) mod simultaneous;
#[cfg(test)]
mod tests;

use super::Context;
use crate::limits::{REOPEN_MS, SIMULTANEOUS_START_MS};
use crate::policy::{Connection, Unique};
use crate::record::{IkeRecord, Side};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The ordinary liveness checks apply, which a sleeping phone survives.
    Keep,
    /// It ends within seconds unless its peer is heard.
    Check,
    Close,
}

/// What a login knows of itself and of one older IKE SA.
#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    initial_contact: bool,
    /// Both are of one site, which may have rebooted and need not say so.
    is_sibling: bool,
    /// The older one carries only other networks than the login requests.
    has_other_networks: bool,
    /// It has just been started, by us or for other networks, so the peer may not have known of it.
    is_simultaneous: bool,
    /// The peer would open it again after a Delete.
    is_reopened: bool,
    /// Both addresses and both ports are equal.
    is_on_same_path: bool,
    /// The login takes its inner address: a fixed one, or one that it requests over the same path for the same networks.
    loses_address: bool,
    /// It has an inner address, and the login has got none of that family.
    blocks_login: bool,
}

fn verdict(unique: Unique, facts: Facts) -> Verdict {
    let is_replaced = match unique {
        Unique::Replace => facts.initial_contact || !(facts.has_other_networks || facts.is_reopened),
        Unique::Keep => facts.initial_contact,
        Unique::Never => false,
    };
    if facts.loses_address || is_replaced && !facts.is_simultaneous {
        Verdict::Close
    } else if is_replaced || facts.is_sibling || facts.is_on_same_path || facts.blocks_login {
        Verdict::Check
    } else {
        Verdict::Keep
    }
}

impl Facts {
    /// Returns the facts that depend on neither the request of the login `new` nor its result.
    fn between(old: &IkeRecord, new: &IkeRecord, connection: &Connection, ctx: &Context<'_>) -> Facts {
        let is_site = connection.pools.is_empty();
        let is_at_same_address = old.path.peer.ip() == new.path.peer.ip();
        let is_one_peer = connection.unique != Unique::Never || connection.starts_automatically();
        let is_earlier_tunnel =
            old.initiator == Side::Peer && !old.children.is_empty() && !has_overtaken(old, new, ctx);
        Facts {
            is_sibling: is_site && (is_one_peer || is_at_same_address),
            is_simultaneous: old.initiator == Side::Us
                && old.inner_addresses.is_empty()
                && is_just_started(old, ctx),
            is_reopened: is_site && is_earlier_tunnel && is_at_same_address && is_recent(old, ctx),
            is_on_same_path: is_on_same_path(old, new),
            ..Facts::default()
        }
    }
}

/// Returns true if `other` was established after `attempt` started. A timestamp in the future is a clock error and is ignored.
fn has_overtaken(other: &IkeRecord, attempt: &IkeRecord, ctx: &Context<'_>) -> bool {
    attempt.established_at < other.established_at && other.established_at <= ctx.utc
}

fn is_on_same_path(old: &IkeRecord, new: &IkeRecord) -> bool {
    [old.path, old.ike_path()].iter().any(|it| (it.local, it.peer) == (new.path.local, new.path.peer))
}

fn is_just_started(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    ctx.utc.since(record.established_at) < SIMULTANEOUS_START_MS
}

fn is_recent(record: &IkeRecord, ctx: &Context<'_>) -> bool {
    ctx.utc.since(record.established_at) < REOPEN_MS
}
