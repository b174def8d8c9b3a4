//! A deleted SA must stay deleted while each node is killed in turn and all of the client's packets are replayed.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use testbed_checkers::i5_stays_deleted::{self, Deleted};
use testbed_checkers::i7_once;
use testbed_net::charon::Connection;
use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck, of_client, views};
use testbed_net::fixtures::single_node::ALICE;
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::{ClusterSpec, Edge};
use testbed_net::world::{SERVICE, TestEnv, echo};
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::Scenario;
use super::failover_replay::{esp_of_client, replay_all};
use super::steps::restart_and_rebalance;

pub(super) const LIST: &[Scenario] = &[Scenario {
    name: "delete::stays_deleted",
    description: "a deleted SA stays deleted after a kill of each node and a replay",
    run: deleted,
}];

const BOB: &str = "bob";

fn deleted(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::default())?;
    // Alice stays connected, so that there is always an SA to inspect; Bob's SA is deleted.
    bridge.client.load(&Connection::client(BOB))?;
    let recording = bridge.cluster.fabric.capture(&bridge.cluster.path("replayed.pcap"), SnapLen::Whole)?;
    bridge.client.initiate(BOB)?;
    let inner: IpAddr = {
        let addresses = bridge.client.only_sa(BOB)?.virtual_addresses;
        addresses.first().context("no inner address")?.parse().context("inner address")?
    };
    testbed_net::world::echo_from(
        &bridge.cluster.client,
        testbed_net::fixtures::single_node::server(false),
        Some(inner),
        20,
    )?;
    let gone = of_client(&bridge.client)?.into_iter().find(|sa| sa.peer == BOB).context("bob has no SA")?;
    bridge.client.terminate(BOB)?;
    let proof = InvariantCheck::start(&bridge, SnapLen::Whole)?;
    let at_us = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).context("clock")?.as_micros() as u64;
    let file = recording.stop()?;
    let packets = esp_of_client(&bridge, &file)?;
    ensure!(packets.len() >= 20, "only {} packets to replay", packets.len());

    let edges: Vec<Edge> = bridge.cluster.edges().collect();
    for edge in edges {
        bridge.cluster.kill(edge)?;
        bridge.cluster.wait_settled()?;
        replay_all(&bridge, packets.clone())?;
        restart_and_rebalance(&mut bridge.cluster, edge)?;
    }
    std::thread::sleep(Duration::from_millis(300));
    bridge.ping()?;
    ensure!(bridge.client.sas()?.iter().all(|sa| sa.name == ALICE), "the client has more than alice's SA");
    let views = views(&bridge)?;
    let seen = proof.finish(env, &bridge, Allowed::default())?;
    let deleted = [Deleted { sa: gone, at_us }];
    i5_stays_deleted::check(&seen.outside, SERVICE.into(), &deleted, &views).must_hold("I5")?;
    // None of Bob's packets may have reached the inner network.
    let mut once = i7_once::Checker::default();
    seen.for_each_inside(&bridge, |frame| {
        if frame.ip.get(12..16) == ip_octets(inner).as_deref() {
            once.observe(frame, echo::PORT);
        }
    })?;
    let report = once.finish(0);
    ensure!(report.checked == 0, "{} datagrams of a deleted SA were accepted", report.checked);
    Ok(())
}

fn ip_octets(ip: IpAddr) -> Option<Vec<u8>> {
    match ip {
        IpAddr::V4(ip) => Some(ip.octets().to_vec()),
        IpAddr::V6(_) => None,
    }
}
