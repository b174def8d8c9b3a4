//! Raises health codes for address pools that are full or nearly full.

use node_api::output::agreeing;
use node_observe::{HealthCode, Observe};

/// A pool is nearly full when at most one in this many addresses is free.
const NEARLY_FULL_ONE_IN: u128 = 10;

/// Checks each address family of each pool, because a client needs an address of the family that it asks for.
/// Fixed addresses do not count, because other clients cannot get them.
pub(super) fn check(observe: &Observe) {
    let (mut full, mut nearly_full) = (Vec::new(), Vec::new());
    for pool in observe.metrics().usage().pools() {
        let (held, size) = (u128::from(pool.leased - pool.fixed_leased), pool.size - u128::from(pool.fixed));
        let family = if pool.v4 { "IPv4" } else { "IPv6" };
        if size > 0 && held >= size - size / NEARLY_FULL_ONE_IN {
            let list = if held >= size { &mut full } else { &mut nearly_full };
            list.push(format!(
                "pool {}: {held} of {} in use",
                pool.name,
                agreeing(size, &format!("{family} address is"), &format!("{family} addresses are"))
            ));
        }
    }
    observe.check(HealthCode::PoolFull, !full.is_empty(), || full.join("; "));
    observe.check(HealthCode::PoolNearlyFull, !nearly_full.is_empty(), || nearly_full.join("; "));
}
