//! A gateway behind a NAT sends keepalives, as responder and as initiator, and so does the next owner.
//!
//! ```text
//!   strongSwan 203.0.113.10 ── 203.0.113.1 NAT ── service address of three nodes
//! ```

use crate::initiator::{BRANCH, branch, echo, psk_config, start_branch, wait_established};
use crate::narrow_path::{PEER, add_chain, behind_router};
use crate::prelude::*;

scenarios! {
    /// a responder behind a NAT sends keepalives, also after a takeover
    "nat::keepalive_responder" => |env| keepalives(env, "none", "announce"),
    /// an initiator behind a NAT sends keepalives, also after a takeover
    "nat::keepalive_initiator" => |env| keepalives(env, "always", "shared-mac"),
}

/// The address at which the peer sees the gateway.
const PUBLIC: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const TIMEOUT: Duration = Duration::from_secs(40);

fn keepalives(env: &TestEnv, start: &str, steering: &'static str) -> Result {
    let toml = |start| psk_config(start).replace(&CLIENT.to_string(), &PEER.to_string());
    let mut cluster = Cluster::start(env, ClusterSpec { steering, ..ClusterSpec::relaxed() }, &toml("none"))?;
    let peer = behind_router(&cluster)?;
    cluster.client.address("far", &format!("{PUBLIC}/24"))?;
    let nat = format!(
        "table ip nat {{
           chain in {{
             type nat hook prerouting priority -100; ip daddr {PUBLIC} dnat to {SERVICE}
           }}
           chain out {{
             type nat hook postrouting priority 100; ip saddr {SERVICE} snat to {PUBLIC}
           }}
         }}"
    );
    cluster.client.run("nft", &[&nat])?;
    let keepalive = format!("ip saddr {PUBLIC} udp sport 4500 udp length 9 @th,64,8 0xff counter");
    add_chain(&peer, "input priority 0", &keepalive)?;
    let client = start_branch(&peer, &cluster.path("branch"), &Settings::default())?;
    client.load(&Connection {
        local_address: Some(PEER.into()),
        remote_address: Some(PUBLIC.into()),
        ..branch()
    })?;
    match start {
        "none" => client.initiate(BRANCH)?,
        _ => cluster.any()?.apply(&toml(start))?,
    }
    wait_established(&client, cluster.any()?)?;
    wait_for_more_than(&peer, 0)?;

    let sa = client.only_sa(BRANCH)?;
    cluster.kill(cluster.owner_of(&sa)?)?;
    wait_for_more_than(&peer, received(&peer)?).context("after the takeover")?;
    eventually(TIMEOUT, || echo(&peer))?;
    ensure!(client.only_sa(BRANCH)?.spi_i == sa.spi_i, "the tunnel was replaced");
    Ok(())
}

fn received(peer: &Netns) -> Result<u64> {
    peer.counted_packets("chain inet path input")
}

fn wait_for_more_than(peer: &Netns, count: u64) -> Result {
    wait_until!(TIMEOUT, received(peer)? > count, "no keepalive has arrived")
}
