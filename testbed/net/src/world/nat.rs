//! A stateless NAT between the client and the outside. Its only port mapping is a rule, so a test can change it between
//! two packets, like a NAT whose mapping has expired.
//!
//! ```text
//!   client 192.168.1.11 ── .1 nat .10 ── outside        4500 <-> the mapped port, 500 <-> the mapped port - 4000
//! ```

use testbed_support::netns::{self, Netns};
use testbed_support::outcome::Result;

use super::CLIENT;
use super::fabric::{Fabric, Net, Port};

const INNER: &str = "192.168.1.11";
const ROUTER: &str = "192.168.1.1";
/// The initial mapping of the client's port 4500.
pub const FIRST_PORT: u16 = 40_000;

/// Creates the NAT namespace between the client and the outside network.
pub fn between(fabric: &mut Fabric, client: &Netns) -> Result<Netns> {
    let nat = Netns::create("nat")?;
    fabric.connect(&Port::new(Net::Outside, "nat"), &nat, "outer")?;
    nat.address("outer", &format!("{CLIENT}/24"))?;
    netns::add_veth(client, "eth0", &nat, "inner")?;
    nat.address("inner", &format!("{ROUTER}/24"))?;
    client.address("eth0", &format!("{INNER}/24"))?;
    client.ip(&format!("route add default via {ROUTER}"))?;
    nat.sysctl("net.ipv4.ip_forward", "1")?;
    map(&nat, FIRST_PORT)?;
    Ok(nat)
}

/// Maps the client's port 4500 to `port` from the next packet on, replacing the previous mapping.
pub fn map(nat: &Netns, port: u16) -> Result {
    let ike = port - 4_000;
    let rules = format!(
        "table ip nat {{}}; delete table ip nat; table ip nat {{
           chain in {{
             type filter hook prerouting priority -300;
             iifname outer ip daddr {CLIENT} udp dport {port} ip daddr set {INNER} udp dport set 4500 accept
             iifname outer ip daddr {CLIENT} udp dport {ike} ip daddr set {INNER} udp dport set 500 accept
             iifname outer ip daddr {CLIENT} ip protocol udp drop
           }}
           chain out {{
             type filter hook postrouting priority 100;
             oifname outer ip saddr {INNER} udp sport 4500 ip saddr set {CLIENT} udp sport set {port}
             oifname outer ip saddr {INNER} udp sport 500 ip saddr set {CLIENT} udp sport set {ike}
           }}
         }}"
    );
    nat.run("nft", &[&rules]).map(drop)
}

/// Replaces the mapping by a stateful NAT, which admits packets only from addresses that the client has sent to.
pub fn masquerade(nat: &Netns) -> Result {
    nat.load_ruleset(
        "table ip nat {
           chain in { type filter hook input priority 0; ip protocol udp drop; }
           chain out { type nat hook postrouting priority 100; oifname outer masquerade; }
         }",
    )
}
