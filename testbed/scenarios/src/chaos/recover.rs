//! `cargo chaos recover`: an operator recovers the cluster on a node that is only partitioned, and powers nothing off.
//!
//! ```text
//!   lossy paths ─> one node cut off ─> `recover`, with a kill -9 ─> two clusters ─> healed: the old one stops ─> joins
//! ```
//!
//! The other faults promise that the same SAs continue, and their checkers assume one log. This run checks what holds
//! across two: I1, I7 and I8 over every frame, and that every tunnel is rekeyed and keeps its address.

use std::net::IpAddr;

use crypto::rng::{Rng, SeededRng};
use testbed_checkers::{i1_no_repeats, i8_closed};
use testbed_net::fixtures::inner_networks;
use testbed_net::fixtures::tunnels::Tunnels;
use testbed_net::world::switch::Impairment;

use super::checks::DUPLICATES_MAX;
use super::nemesis::LOSSY_PATH;
use super::{PROBE_INTERVAL, TIMEOUT, TUNNELS, wait_all_alive};
use crate::prelude::*;

/// The longest delay from the moment at which the new cluster is on disk until the survivor is killed.
const KILL_DELAY_MS_MAX: u32 = 300;

/// Time for which both clusters run.
const OVERLAP: Duration = Duration::from_secs(2);

pub fn run(env: &TestEnv, nodes: usize, seed: u64) -> Result {
    let mut rng = SeededRng::new(seed);
    let spec = ClusterSpec { nodes, impairment_seed: Some(seed), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::without_tunnel(env, spec)?;
    fixture.cluster.turn_offloads_off()?;
    let capture = fixture.cluster.capture(SnapLen::Headers)?;
    let tunnels = Tunnels::connect(&fixture.client, TUNNELS)?;
    let (before, mark) = (fixture.client.sas()?, fixture.client.log_length());
    let cluster = &mut fixture.cluster;
    let probe = |&from: &IpAddr| EchoProbe::start(&cluster.client, from, PROBE_INTERVAL);
    let probes: Vec<EchoProbe> = tunnels.addresses().iter().map(probe).collect::<Result<_>>()?;
    let mut others: Vec<Edge> = cluster.edges().collect();
    let survivor = others.remove(rng.u32() as usize % nodes);
    env.note(format_args!("seed {seed}, survivor {survivor}"));

    // A node forwards a corrupted frame unchecked, and I1's checker would take it for a second packet with that IV.
    cluster.impair(Impairment { corrupted: 0.0, ..LOSSY_PATH })?;
    cluster.partition(&[survivor])?;
    cluster.wait_served()?;
    recover_with_crash(cluster, survivor, Duration::from_millis((rng.u32() % KILL_DELAY_MS_MAX).into()))?;
    let both = Instant::now();
    std::thread::sleep(OVERLAP);
    let served = probes.iter().filter(|probe| probe.next_reply(both).is_some()).count();
    let old = cluster.node(others[0]).json(&["status"])?;
    ensure!(served > 0 && old["quorum"]["has_quorum"] == true, "the old cluster did not keep serving: {old}");

    cluster.heal()?;
    others.iter().try_for_each(|&edge| cluster.wait_failure_exit(edge))?;
    let stopped = Instant::now();
    wait_all_alive(&probes, stopped, TIMEOUT)?;
    let outage = probes.iter().map(|probe| probe.longest_silence(both)).max().unwrap_or_default();
    env.note(format_args!(
        "the old cluster served {served} tunnels; longest outage {} ms",
        outage.as_millis()
    ));
    for &edge in &others {
        cluster.node(edge).delete_data()?;
        cluster.start_daemon(edge)?;
        cluster.join(edge)?;
    }
    cluster.wait_balanced()?;
    cluster.wait_settled()?;
    wait_all_alive(&probes, Instant::now(), TIMEOUT)?;
    drop(probes);
    let digests = cluster.digests()?;
    ensure!(digests.windows(2).all(|pair| pair[0].2 == pair[1].2), "the states differ: {digests:?}");
    for sa in &before {
        let now = eventually(TIMEOUT, || fixture.client.only_sa(&sa.name))?;
        ensure!(now.spi_i != sa.spi_i, "{} was not rekeyed", sa.name);
    }
    ensure!(!fixture.client.log_since(mark).contains("initiating IKE_SA"), "a client reconnected");

    let seen = CapturedTraffic::read(&fixture, capture.stop()?)?;
    i1_no_repeats::check(&seen.outside).must_hold("I1")?;
    i8_closed::check_outside(&seen.outside, &inner_networks()?).must_hold("I8")?;
    let once = seen.deliveries(&fixture)?;
    once.finish(DUPLICATES_MAX).must_hold("I7")
}

/// Runs `recover`, kills the daemon `delay` after its point of no return, and waits until the next one is ready.
fn recover_with_crash(cluster: &mut Cluster, survivor: Edge, delay: Duration) -> Result {
    let _command = cluster.node(survivor).spawn_cli(&["recover", "--accept-risk", "lose-quorum"])?;
    wait_until!(
        TIMEOUT,
        cluster.node(survivor).log().contains("cluster recovered"),
        "{survivor} has not recovered"
    )?;
    std::thread::sleep(delay);
    cluster.kill(survivor)?;
    cluster.start_daemon(survivor)?;
    eventually(TIMEOUT, || {
        let status = cluster.node(survivor).json(&["status"])?;
        let nodes = status["nodes"].as_array().context("no list of nodes")?;
        let serves = nodes.len() == 1 && !status["health"].to_string().contains("segments-unowned");
        ensure!(serves && status["leader"].is_string(), "{survivor} is not a cluster of one: {status}");
        Ok(())
    })
}
