//! A NAT changes the client's port, and the owner is killed after committing the change. Downlink traffic must reach
//! the new port.
//!
//! The client sends only one packet from the new port, so the new owner can learn the port only from the committed
//! state.

use std::net::UdpSocket;

use testbed_net::world::{echo, nat};

use crate::prelude::*;

scenarios! {
    /// the client's NAT changes its port; the owner is killed after committing that
    "nat::rebinding" => |env| rebinding(env, 3),
    /// NAT rebinding with five nodes
    "nat::rebinding_five_nodes" => |env| rebinding(env, 5),
}

const TIMEOUT: Duration = Duration::from_secs(10);
const DOWNLINK_PORT: u16 = 5_005;

fn rebinding(env: &TestEnv, nodes: usize) -> Result {
    let spec = ClusterSpec { nodes, nat: true, ..ClusterSpec::default() };
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let inner = fixture.inner()?;
    let receiver = fixture.cluster.client.within(move || UdpSocket::bind((inner, DOWNLINK_PORT)))??;
    receiver.set_read_timeout(Some(Duration::from_secs(1)))?;
    let sender = fixture.cluster.server.within(|| UdpSocket::bind((SERVER, 0)))??;
    sender.connect((inner, DOWNLINK_PORT))?;
    check_downlink(&sender, &receiver, 3)?;
    for port in [nat::FIRST_PORT + 7, nat::FIRST_PORT + 8] {
        let owner = fixture.owner()?;
        nat::map(fixture.cluster.nat.as_ref().context("a NAT")?, port)?;
        receiver.send_to(b"here I am", (SERVER, echo::PORT)).context("the uplink")?;
        // The next owner can learn the new port only from the Raft log.
        eventually(TIMEOUT, || {
            let sa = fixture.cluster.sa(&fixture.client.only_sa(ALICE)?)?;
            let peer = sa["peer_address"].as_str().context("an address")?;
            ensure!(peer.ends_with(&format!(":{port}")), "the recorded client address is {peer}");
            Ok(())
        })?;
        fixture.cluster.kill_and_settle(owner)?;
        check_downlink(&sender, &receiver, 20).context(format!("the downlink to port {port}"))?;
        fixture.cluster.restart_and_rebalance(owner)?;
    }
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

/// Sends `count` numbered datagrams to the client and checks that each arrives.
fn check_downlink(sender: &UdpSocket, receiver: &UdpSocket, count: u32) -> Result {
    for number in 0..count {
        sender.send(&number.to_be_bytes())?;
        let mut buffer = [0; 16];
        // Skip the echo reply to the uplink packet.
        let found = loop {
            match receiver.recv(&mut buffer) {
                Ok(4) => break u32::from_be_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]) == number,
                Ok(_) => {}
                Err(_) => break false,
            }
        };
        ensure!(found, "datagram {number} did not arrive");
    }
    Ok(())
}
