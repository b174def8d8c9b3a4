//! A host on the outside link cannot pose as a client or as a server (docs/deploy/host.md#forged-sources).

use std::net::UdpSocket;

use crate::host_reconcile::{TIMEOUT, wait_warning};
use crate::prelude::*;

scenarios! {
    /// cleartext from the outside with the source of a client or of a server is dropped, unless verify_source = false
    "host::forged_sources" => forged_sources,
}

const PORT: u16 = 5_005;
/// An unused address of the pool, one of the protected network, and one behind the outside router.
const OTHER_CLIENT: &str = "10.99.0.77";
const OTHER_SERVER: &str = "10.10.0.77";
const INTERNET: &str = "203.0.113.9";
const OTHER_CLIENT6: &str = "fd00:99::77";
const OTHER_SERVER6: &str = "fd00:10::77";
/// The node's address on the outside link.
const NODE6: &str = "2001:db8:7::2";

fn forged_sources(env: &TestEnv) -> Result {
    let Connected { client: _client, mut node, world } = Connected::new(env)?;
    let outsider = &world.client;
    // The forged packets take the link, and not the tunnel that ends on the same machine.
    outsider.ip(&format!("route add default via {NODE} table 50"))?;
    for source in [OTHER_CLIENT, OTHER_SERVER, INTERNET] {
        outsider.address("lo", &format!("{source}/32"))?;
        outsider.ip(&format!("rule add pref 1 from {source} lookup 50"))?;
    }
    world.gateway.address(OUTER_DEVICE, &format!("{NODE6}/64"))?;
    outsider.address(OUTER_DEVICE, "2001:db8:7::10/64")?;
    // With the neighbour known, no later packet waits for it.
    outsider.run("ping", &["-nqc1", "-W5", NODE6])?;
    outsider.ip(&format!("-6 route add default via {NODE6} table 50"))?;
    for source in [OTHER_CLIENT6, OTHER_SERVER6] {
        outsider.address("lo", &format!("{source}/128"))?;
        outsider.ip(&format!("-6 rule add pref 1 from {source} lookup 50"))?;
    }
    let chain = format!("type filter hook postrouting priority 0; udp dport {PORT} counter drop");
    world.gateway.run("nft", &[&format!("table inet passed {{ chain out {{ {chain}; }}; }}")])?;
    let is_forwarded = |from: &'static str, to: &'static str| -> Result<bool> {
        let passed = || world.gateway.counted_packets("table inet passed");
        let before = passed()?;
        // A veth pair delivers the packet within the call.
        outsider.within(move || UdpSocket::bind((from, 0))?.send_to(b"knock", (to, PORT)))??;
        Ok(passed()? > before)
    };
    let forged = [
        (OTHER_CLIENT, "10.10.0.78"),
        (OTHER_SERVER, "10.99.0.78"),
        (OTHER_CLIENT6, "fd00:10::78"),
        (OTHER_SERVER6, "fd00:99::78"),
    ];

    wait_until!(TIMEOUT, is_forwarded(INTERNET, "10.99.0.78")?, "a reply to a full tunnel is not forwarded")?;
    for (from, to) in forged {
        ensure!(!is_forwarded(from, to)?, "cleartext from {from} to {to} was forwarded");
    }
    wait_warning(&node, "forged-sources", "4 packets")?;
    let dropped = node.metric("pontoon_esp_dropped_packets_total", "forged_source")?;
    ensure!(dropped == 4.0, "{dropped} drops are counted");
    world.client.run("ping", &["-nqc1", "-W5", &SERVER.to_string()])?;

    node.kill()?;
    ensure!(!is_forwarded(OTHER_CLIENT, "10.10.0.78")?, "after a crash, a client's source is forwarded");
    node.restart_and_wait()?;

    node.apply(&format!("{}\n[routing]\nverify_source = false\n", Gateway::default().toml()))?;
    for (from, to) in forged {
        wait_until!(
            TIMEOUT,
            is_forwarded(from, to)?,
            "with verify_source = false, {from} does not reach {to}"
        )?;
    }
    node.wait_health("forged-sources", None, TIMEOUT)
}
