//! Raises health codes for address pools that are full or nearly full.

use ipsec::policy::Gateway;
use raft::state::{Leases, State};

use crate::observe::{HealthCode, Observe};

/// A pool is nearly full when at most one in this many addresses is free.
const NEARLY_FULL_ONE_IN: u128 = 10;

/// Checks each address family of each pool, because a client needs an address of the family that it asks for.
pub(super) fn check(observe: &Observe, gateway: &Gateway, state: &State) {
    let (leases, mut full, mut nearly_full) = (state.leases(), Vec::new(), Vec::new());
    for pool in &gateway.pools {
        for (v4, family) in [(true, "IPv4"), (false, "IPv6")] {
            let ranges = pool.leasable(v4);
            let size = ranges.clone().map(Leases::capacity).fold(0, u128::saturating_add);
            let threshold = size - size / NEARLY_FULL_ONE_IN;
            // Leases in a huge pool are too scattered to count cheaply, and too few to fill it.
            if size == 0 || (leases.held_len() as u128) < threshold {
                continue;
            }
            let held: u128 = ranges.map(|range| leases.held_in(range) as u128).sum();
            if held >= threshold {
                let list = if held >= size { &mut full } else { &mut nearly_full };
                list.push(format!("pool {}: {held} of {size} {family} addresses are in use", pool.name));
            }
        }
    }
    observe.check(HealthCode::PoolFull, !full.is_empty(), || full.join("; "));
    observe.check(HealthCode::PoolNearlyFull, !nearly_full.is_empty(), || nearly_full.join("; "));
}
