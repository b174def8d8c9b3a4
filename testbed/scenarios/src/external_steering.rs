//! `external` steering: routers on the outer and inner networks send each packet to a random node. Every node must
//! accept any packet of any client.

use std::time::{Duration, Instant};

use testbed_net::charon::Settings;
use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck};
use testbed_net::fixtures::single_node::{ALICE, Gateway, MIB, server};
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::{ClusterSpec, Edge};
use testbed_net::world::http::Job;
use testbed_net::world::probe::EchoProbe;
use testbed_net::world::{POOL, SERVICE, TestEnv, http, spray};
use testbed_support::ensure;
use testbed_support::outcome::Result;

use super::Scenario;

pub(super) const LIST: &[Scenario] = &[Scenario {
    name: "steering::external",
    description: "each packet routed to a random node: connect, rekey, kill, drain",
    run: sprayed,
}];

const BYTES: u64 = 16 * MIB;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);
const ALIVE_REPLIES: usize = 50;
/// Time that the router takes to detect a dead next hop.
const ROUTER_DETECTION_TIME: Duration = Duration::from_millis(300);

fn sprayed(env: &TestEnv) -> Result {
    let shape = ClusterSpec { steering: "external", ..ClusterSpec::relaxed() };
    let mut bridge = ClusterFixture::loaded(env, shape, &Gateway::default(), &Settings::default())?;
    let all: Vec<Edge> = bridge.cluster.edges().collect();
    set_next_hops(&bridge, &all)?;
    // As between subnets, the relay carries everything.
    bridge.cluster.block_forwarding()?;
    // Every exchange must work regardless of which node receives its messages.
    bridge.client.initiate(ALICE)?;
    bridge.client.rekey_child(ALICE)?;
    bridge.client.rekey_ike(ALICE)?;
    bridge.ping()?;

    let mut proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let probe = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let owner = bridge.owner()?;
    let job = Job { server: server(false), from: None, bytes: BYTES, seed: 9, in_flight: None };
    let download = http::download_in_background(&bridge.cluster.client, job)?;
    bridge.cluster.kill(owner)?;
    std::thread::sleep(ROUTER_DETECTION_TIME);
    let others: Vec<Edge> = all.iter().copied().filter(|edge| *edge != owner).collect();
    set_next_hops(&bridge, &others)?;
    let transfer = http::finish(download)?;
    bridge.cluster.wait_settled()?;
    proof.sample(&bridge.cluster);
    bridge.cluster.restart(owner)?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;
    set_next_hops(&bridge, &all)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    drop(probe);

    // The router keeps sending packets to a drained node, which relays them.
    let counted = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, PROBE_INTERVAL)?;
    counted.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let (owner, before) = (bridge.owner()?, bridge.cluster.overflowed()?);
    bridge.cluster.drain(owner)?;
    ensure!(bridge.owner()? != owner, "{owner} is drained but still owns the tunnel");
    counted.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    bridge.cluster.undrain(owner)?;
    bridge.cluster.wait_balanced()?;
    counted.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let of_drain = counted.count();
    let overflowed = bridge.cluster.overflowed()? - before;
    drop(counted);
    let mut relayed = 0.0;
    for &edge in &all {
        relayed += bridge.cluster.node(edge).metric("pontoon_esp_relayed_packets_total", "")?;
    }
    env.note(format_args!(
        "{:.0} Mbit/s across the owner's crash; {relayed} packets relayed; {} of {} datagrams lost \
         during a drain",
        transfer.megabits_per_second(),
        of_drain.lost,
        of_drain.sent
    ));
    ensure!(relayed > 0.0, "no packet was relayed");
    bridge.cluster.check_lossless(of_drain, overflowed)?;
    proof.finish(env, &bridge, Allowed::default()).map(drop)
}

/// Sets the next hops of the routers on both sides to `edges`.
pub(super) fn set_next_hops(bridge: &ClusterFixture, edges: &[Edge]) -> Result {
    let outer: Vec<_> = edges.iter().map(|edge| edge.outside()).collect();
    spray::over(&bridge.cluster.client, &format!("{SERVICE}/32"), &outer)?;
    let inner: Vec<_> = edges.iter().map(|edge| edge.inside()).collect();
    spray::over(&bridge.cluster.server, POOL, &inner)
}
