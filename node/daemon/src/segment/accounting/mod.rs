//! Counts the traffic of a segment's sessions, across the rekeys of their Child SAs and IKE SAs.
//!
//! | module | sessions | reports to | after a takeover |
//! |---|---|---|---|
//! | `meters` | all, so it has no timer | the session history, the `ike down` event | starts again |
//! | `radius` | those with RADIUS accounting | the RADIUS servers | continues from the standby's copy |

mod meters;
mod radius;

pub(super) use meters::Meters;
pub use radius::{AccountingUpdate, Accounts, register_handler};

use std::sync::atomic::Ordering::Relaxed;

use ipsec::esp::ChildStats;
use ipsec::radius::Usage;

/// Returns `base` plus the current counters of these Child SAs.
fn total(base: Usage, children: impl IntoIterator<Item = impl AsRef<ChildStats>>) -> Usage {
    children.into_iter().fold(base, |sum, stats| combine(sum, read(stats.as_ref()), u64::saturating_add))
}

fn read(stats: &ChildStats) -> Usage {
    Usage {
        packets_in: stats.packets_in.load(Relaxed),
        octets_in: stats.octets_in.load(Relaxed),
        packets_out: stats.packets_out.load(Relaxed),
        octets_out: stats.octets_out.load(Relaxed),
    }
}

fn difference(one: Usage, other: Usage) -> Usage {
    combine(one, other, u64::saturating_sub)
}

fn combine(one: Usage, other: Usage, of: fn(u64, u64) -> u64) -> Usage {
    Usage {
        packets_in: of(one.packets_in, other.packets_in),
        octets_in: of(one.octets_in, other.octets_in),
        packets_out: of(one.packets_out, other.packets_out),
        octets_out: of(one.octets_out, other.octets_out),
    }
}
