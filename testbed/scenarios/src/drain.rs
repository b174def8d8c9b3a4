//! Planned moves under load must neither lose nor duplicate packets. Every datagram is counted.

use crate::prelude::*;

scenarios! {
    /// repeated drains under load: 0 lost, 0 duplicated
    "drain::announce" => |env| drains(env, "announce"),
    /// one segment moved back and forth under load: 0 lost, 0 duplicated
    "drain::move_segment" => move_segment,
    /// drains with steering by a shared MAC: 0 lost, 0 duplicated
    "drain::shared_mac" => |env| drains(env, "shared-mac"),
}

/// Number of concurrent probe streams.
const STREAMS: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(20);
const ALIVE_REPLIES: usize = 50;

fn drains(env: &TestEnv, steering: &'static str) -> Result {
    let rounds = env.choose(3, 30);
    run_under_load(env, ClusterSpec { steering, ..ClusterSpec::relaxed() }, |fixture, probe| {
        for _ in 0..rounds {
            let owner = fixture.owner()?;
            fixture.cluster.drain(owner)?;
            ensure!(fixture.owner()? != owner, "{owner} is drained but still owns the tunnel");
            probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
            fixture.cluster.undrain(owner)?;
            fixture.cluster.wait_balanced()?;
        }
        Ok(())
    })
}

fn move_segment(env: &TestEnv) -> Result {
    let rounds = env.choose(6, 60);
    run_under_load(env, ClusterSpec::relaxed(), |fixture, probe| {
        for _ in 0..rounds {
            let segment = fixture.segment()?;
            let owner = fixture.owner()?;
            let to = fixture.cluster.other_than(&[owner])?;
            fixture.cluster.move_segment(segment, to)?;
            ensure!(fixture.owner()? == to, "the segment did not move to {to}");
            probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        }
        Ok(())
    })
}

/// Runs `moves` under several counted streams. They use much of a debug build's capacity without filling its queues, so
/// any loss is caused by a move. `failover::drained` covers a drain during a download.
fn run_under_load(
    env: &TestEnv,
    shape: ClusterSpec,
    moves: impl FnOnce(&mut ClusterFixture, &EchoProbe) -> Result,
) -> Result {
    let mut fixture = ClusterFixture::connected(env, shape)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probes = EchoProbe::start_all(&fixture.cluster.client, &[fixture.inner()?; STREAMS], PROBE_INTERVAL)?;
    probes[0].wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let losses = LossCheck::start(&fixture.cluster)?;
    moves(&mut fixture, &probes[0])?;
    let lossless = losses.finish(env, &fixture.cluster, probes);
    check.finish(env, &fixture, Allowed::default())?.deliveries(&fixture)?.finish(0).must_hold("I7")?;
    lossless
}
