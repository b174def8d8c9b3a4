//! Raises health codes for address pools that are full or nearly full.

use node_api::output::agreeing;
use node_observe::{HealthCode, Observe};

/// Checks each address family of each pool, because a client needs an address of the family that it asks for.
pub(super) fn check(observe: &Observe) {
    let (mut full, mut nearly_full) = (Vec::new(), Vec::new());
    for pool in observe.metrics().usage().pools() {
        let (held, size) = pool.shared();
        let family = if pool.v4 { "IPv4" } else { "IPv6" };
        if pool.is_nearly_full() {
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
