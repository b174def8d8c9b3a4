//! Routes each packet to a random next hop. This is harsher than real routers, which keep flows together.
//!
//! The sending machine's kernel does the routing; a client's kernel stands in for the network in front of it.
//!
//! ```text
//!   packet for the service ── random mark 1..=n ── rule: mark i ─> table i ── via the own address of node i
//! ```

use std::net::Ipv4Addr;

use testbed_support::netns::Netns;
use testbed_support::outcome::Result;

/// The preference of the routing rules: lower than the main table's, so that they match first.
const PREFERENCE: u32 = 100;

/// Spreads the packets that `machine` sends to the prefix `destination` over `hops`, replacing the previous set.
pub fn over(machine: &Netns, destination: &str, hops: &[Ipv4Addr]) -> Result {
    for (mark, hop) in (1..).zip(hops) {
        machine.ip(&format!("route replace {destination} via {hop} table {mark}"))?;
        // Duplicate rules are harmless, but clutter the rule list.
        while machine.ip(&format!("rule del pref {PREFERENCE} fwmark {mark} table {mark}")).is_ok() {}
        machine.ip(&format!("rule add pref {PREFERENCE} fwmark {mark} table {mark}"))?;
    }
    let rules = format!(
        "table ip spray {{}}; delete table ip spray; table ip spray {{
           chain out {{
             type route hook output priority mangle;
             ip daddr {destination} meta mark set numgen random mod {} offset 1
           }}
         }}",
        hops.len()
    );
    machine.run("nft", &[&rules]).map(drop)
}
