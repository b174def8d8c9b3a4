//! A deleted SA must stay deleted while each node is killed in turn and all of the client's packets are replayed.

use std::net::IpAddr;
use std::time::SystemTime;

use testbed_checkers::i5_stays_deleted::{self, Deleted};
use testbed_checkers::i7_once;
use testbed_net::fixtures::cluster::{of_client, views};
use testbed_net::world::echo;

use super::failover_replay::{esp_of_client, replay_all};
use crate::prelude::*;

scenarios! {
    /// a deleted SA stays deleted after a kill of each node and a replay
    "delete::stays_deleted" => deleted,
}

const BOB: &str = "bob";

fn deleted(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    // Alice stays connected, so that there is always an SA to inspect; Bob's SA is deleted.
    fixture.client.load(&Connection::client(BOB))?;
    let recording = fixture.cluster.fabric.capture(&fixture.cluster.path("replayed.pcap"), SnapLen::Whole)?;
    fixture.client.initiate(BOB)?;
    let inner: IpAddr = {
        let addresses = fixture.client.only_sa(BOB)?.virtual_addresses;
        addresses.first().context("no inner address")?.parse().context("inner address")?
    };
    echo_from(&fixture.cluster.client, server(false), Some(inner), 20)?;
    let gone = of_client(&fixture.client)?.into_iter().find(|sa| sa.peer == BOB).context("bob has no SA")?;
    fixture.client.terminate(BOB)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let at_us = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).context("clock")?.as_micros() as u64;
    let file = recording.stop()?;
    let packets = esp_of_client(&fixture, &file)?;
    ensure!(packets.len() >= 20, "only {} packets to replay", packets.len());

    let edges: Vec<Edge> = fixture.cluster.edges().collect();
    for edge in edges {
        fixture.cluster.kill(edge)?;
        fixture.cluster.wait_settled()?;
        replay_all(&fixture, packets.clone())?;
        fixture.cluster.restart_and_rebalance(edge)?;
    }
    std::thread::sleep(Duration::from_millis(300));
    fixture.ping()?;
    ensure!(fixture.client.sas()?.iter().all(|sa| sa.name == ALICE), "the client has more than alice's SA");
    let views = views(&fixture)?;
    let seen = check.finish(env, &fixture, Allowed::default())?;
    let deleted = [Deleted { sa: gone, at_us }];
    i5_stays_deleted::check(&seen.outside, SERVICE.into(), &deleted, &views).must_hold("I5")?;
    // None of Bob's packets may have reached the inner network.
    let mut once = i7_once::Checker::default();
    seen.for_each_inside(&fixture, |frame| {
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
