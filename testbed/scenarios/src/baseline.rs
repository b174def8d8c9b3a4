//! strongSwan on both ends: validates the harness, the checkers and tshark on traffic that pontoon did not produce.
//!
//! If a test passes here and fails with pontoon, the bug is in pontoon. The benchmark uses the same topology as its
//! baseline.

use testbed_checkers::{i1_no_repeats, i3_same_bytes, i8_closed, pcap};
use testbed_net::keys;

use crate::prelude::*;

scenarios! {
    /// strongSwan to strongSwan carries IPv4 and IPv6
    "baseline::strongswan_pair" => pair,
    /// checkers and tshark accept strongSwan, and detect a flipped bit
    "baseline::independent_checks" => oracles,
    /// 50 tunnels, and two clients behind a NAT
    "baseline::strongswan_many" => many,
}

struct Pair {
    client: Charon,
    _gateway: Charon,
    world: World,
}

fn connected(env: &TestEnv, settings: &Settings) -> Result<Pair> {
    let world = World::new(env)?;
    let gateway = world.start_strongswan(&Settings::default())?;
    gateway.load(&Connection::gateway().suites(IKE, ESP))?;
    let client = world.start_client(settings)?;
    client.load(&Connection::client(ALICE).suites(IKE, ESP))?;
    Ok(Pair { client, _gateway: gateway, world })
}

fn pair(env: &TestEnv) -> Result {
    let pair = connected(env, &Settings::default())?;
    pair.client.initiate(ALICE)?;
    let sa = pair.client.only_sa(ALICE)?;
    ensure!(sa.virtual_addresses.len() == 2, "inner addresses {:?}", sa.virtual_addresses);
    for ipv6 in [false, true] {
        measure_transfers(env, &pair.world, ipv6, 8 * MIB)?;
    }
    pair.client.rekey_child(ALICE)?;
    pair.world.ping(server(false), 3)?;
    pair.client.rekey_ike(ALICE)?;
    pair.world.ping(server(false), 3)?;
    pair.client.terminate(ALICE)?;
    ensure!(pair.client.sas()?.is_empty(), "SAs remain after the Delete");
    Ok(())
}

fn many(env: &TestEnv) -> Result {
    let world = World::behind_nat(env)?;
    let gateway = world.start_strongswan(&Settings::default())?;
    gateway.load(&Connection::gateway())?;
    let second = world.client2.as_ref().context("the world has no second client")?;
    let bob = Charon::start(second, &world.path("bob"), &Settings::default())?;
    bob.connect(&Connection::client("bob"))?;
    echo_from(second, server(false), None, 3)?;
    let client = world.start_client(&Settings::default())?;
    let tunnels = Tunnels::connect(&client, 50)?;
    tunnels.check_all_carry_traffic(&world.client, &client)?;
    echo_from(second, server(false), None, 3)
}

fn oracles(env: &TestEnv) -> Result {
    let settings = Settings { log_keys: true, ..Settings::default() };
    let pair = connected(env, &settings)?;
    pair.world.turn_offloads_off()?;
    let capture = pair.world.capture_outside()?;
    pair.client.initiate(ALICE)?;
    let first = pair.client.only_sa(ALICE)?;
    transfer_both_ways(&pair.world.client, server(false), MIB)?;
    pair.client.rekey_child(ALICE)?;
    pair.client.rekey_ike(ALICE)?;
    let second = pair.client.only_sa(ALICE)?;
    pair.world.ping(server(true), 3)?;
    pair.client.terminate(ALICE)?;
    let file = capture.stop()?;

    let packets = pcap::read(&file)?;
    i1_no_repeats::check(&packets).must_hold("I1")?;
    i3_same_bytes::check(&packets, SERVICE.into(), &[], &[], 0).must_hold("I3")?;
    i8_closed::check_outside(&packets, &testbed_net::fixtures::inner_networks()?).must_hold("I8")?;

    let spis = [(first.spi_i, first.spi_r), (second.spi_i, second.spi_r)];
    let keys = keys::from_charon(&pair.client.log(), &spis, "aes256gcm16", ESP)?;
    crate::wire::verify_with_tshark(env, &file, &keys)
}
