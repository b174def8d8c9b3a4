//! Either side can delete an SA. It must stay deleted while each node is killed in turn and all of the client's packets are replayed.

use testbed_checkers::i5_stays_deleted::{self, Deleted};
use testbed_checkers::i7_once;
use testbed_net::fixtures::cluster::{of_client, views};
use testbed_net::world::echo;

use crate::prelude::*;
use crate::replay::{esp_of_client, replay_all};

scenarios! {
    /// a deleted SA stays deleted after a kill of each node and a replay
    "delete::stays_deleted" => deleted,
    /// deletes by the client and by the gateway
    "delete::by_either_side" => by_either_side,
}

fn deleted(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    // Alice stays connected, so that there is always an SA to inspect; Bob's SA is deleted.
    fixture.client.load(&Connection::client(BOB))?;
    let recording = fixture.cluster.fabric.capture(&fixture.cluster.path("replayed.pcap"), SnapLen::Whole)?;
    fixture.client.initiate(BOB)?;
    let inner = fixture.client.only_sa(BOB)?.inner()?;
    echo_from(&fixture.cluster.client, server(false), Some(inner), 20)?;
    let gone = of_client(&fixture.client)?.into_iter().find(|sa| sa.peer == BOB).context("bob has no SA")?;
    fixture.client.terminate(BOB)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Whole)?;
    let at_us = testbed_support::now_us();
    let file = recording.stop()?;
    let packets = esp_of_client(&fixture, &file)?;
    ensure!(packets.len() >= 20, "only {} packets to replay", packets.len());

    for edge in fixture.cluster.edges() {
        fixture.cluster.kill_and_settle(edge)?;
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
        if matches!(inner, IpAddr::V4(inner) if frame.ip.get(12..16) == Some(&inner.octets())) {
            once.observe(frame, echo::PORT);
        }
    })?;
    let report = once.finish(0);
    ensure!(report.checked == 0, "{} datagrams of a deleted SA were accepted", report.checked);
    Ok(())
}

fn by_either_side(env: &TestEnv) -> Result {
    let connected = Connected::new(env)?;
    connected.ping()?;
    connected.client.terminate(ALICE)?;
    wait_no_sas(&connected.client, &connected.node, Duration::from_secs(5))?;

    connected.client.initiate(ALICE)?;
    connected.ping()?;
    let spi = connected.client.only_sa(ALICE)?.spi_r;
    let mark = connected.client.log_length();
    connected.node.cli_ok(&["terminate", &spi])?;
    connected.client.wait_for_log(mark, "received DELETE for IKE_SA", Duration::from_secs(5))?;
    wait_no_sas(&connected.client, &connected.node, Duration::from_secs(5))?;
    ensure!(connected.ping().is_err(), "packets flow without an SA");
    Ok(())
}
