//! `external` steering: routers on the outer and inner networks send each packet to a random node. Every node must
//! accept any packet of any client.

use testbed_net::world::spray;

use crate::prelude::*;

scenarios! {
    /// each packet routed to a random node: connect, rekey, kill, drain
    "steering::external" => sprayed,
}

const BYTES: u64 = 16 * MIB;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);
const ALIVE_REPLIES: usize = 50;
/// Time that the router takes to detect a dead next hop.
const ROUTER_DETECTION_TIME: Duration = Duration::from_millis(300);

fn sprayed(env: &TestEnv) -> Result {
    let shape = ClusterSpec { steering: "external", ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::without_tunnel(env, shape)?;
    let all: Vec<Edge> = fixture.cluster.edges().collect();
    set_next_hops(&fixture, &all)?;
    // As between subnets, the relay carries everything.
    fixture.cluster.block_forwarding()?;
    // Every exchange must work regardless of which node receives its messages.
    fixture.client.initiate(ALICE)?;
    fixture.client.rekey_child(ALICE)?;
    fixture.client.rekey_ike(ALICE)?;
    fixture.ping()?;

    let mut check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let owner = fixture.owner()?;
    let job = Job::new(server(false), BYTES, 9);
    let download = http::download_in_background(&fixture.cluster.client, job)?;
    fixture.cluster.kill(owner)?;
    std::thread::sleep(ROUTER_DETECTION_TIME);
    set_next_hops(&fixture, &fixture.cluster.others(owner))?;
    let transfer = http::finish(download)?;
    fixture.cluster.wait_settled()?;
    check.sample(&fixture.cluster);
    fixture.cluster.restart_and_rebalance(owner)?;
    set_next_hops(&fixture, &all)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    drop(probe);

    // The router keeps sending packets to a drained node, which relays them.
    let counted = fixture.probe(PROBE_INTERVAL)?;
    counted.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let (owner, losses) = (fixture.owner()?, LossCheck::start(&fixture.cluster)?);
    fixture.cluster.drain(owner)?;
    ensure!(fixture.owner()? != owner, "{owner} is drained but still owns the tunnel");
    counted.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    fixture.cluster.undrain(owner)?;
    fixture.cluster.wait_balanced()?;
    counted.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    losses.finish(env, &fixture.cluster, vec![counted])?;
    let relayed = fixture.cluster.total("pontoon_esp_relayed_packets_total", "")?;
    let rate = transfer.megabits_per_second();
    env.note(format_args!("{rate:.0} Mbit/s across the owner's crash; {relayed} packets relayed"));
    ensure!(relayed > 0, "no packet was relayed");
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

/// Sets the next hops of the routers on both sides to `edges`.
pub(super) fn set_next_hops(fixture: &ClusterFixture, edges: &[Edge]) -> Result {
    let outer: Vec<_> = edges.iter().map(|edge| edge.outside()).collect();
    spray::over(&fixture.cluster.client, &format!("{SERVICE}/32"), &outer)?;
    let inner: Vec<_> = edges.iter().map(|edge| edge.inside()).collect();
    spray::over(&fixture.cluster.server, POOL, &inner)
}
