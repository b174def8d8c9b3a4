//! Planned moves under load must neither lose nor duplicate packets. Every datagram is counted.

use std::time::{Duration, Instant};

use testbed_checkers::i7_once;
use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck};
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::ClusterSpec;
use testbed_net::world::probe::{EchoProbe, ProbeCounts};
use testbed_net::world::{TestEnv, echo};
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::Scenario;

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "drain::announce",
        description: "repeated drains under load: 0 lost, 0 duplicated",
        run: drain,
    },
    Scenario {
        name: "drain::move_segment",
        description: "one segment moved back and forth under load: 0 lost, 0 duplicated",
        run: move_segment,
    },
    Scenario {
        name: "drain::shared_mac",
        description: "drains with steering by a shared MAC: 0 lost, 0 duplicated",
        run: drain_shared_mac,
    },
];

/// Number of concurrent probe streams.
const STREAMS: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(20);
const ALIVE_REPLIES: usize = 50;

fn drain(env: &TestEnv) -> Result {
    drains(env, ClusterSpec::relaxed())
}

fn drain_shared_mac(env: &TestEnv) -> Result {
    drains(env, ClusterSpec { steering: "shared-mac", ..ClusterSpec::relaxed() })
}

fn drains(env: &TestEnv, shape: ClusterSpec) -> Result {
    let rounds = env.choose(3, 30);
    run_under_load(env, shape, |bridge, probe| {
        for _ in 0..rounds {
            let owner = bridge.owner()?;
            bridge.cluster.drain(owner)?;
            ensure!(bridge.owner()? != owner, "{owner} is drained but still owns the tunnel");
            probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
            bridge.cluster.undrain(owner)?;
            bridge.cluster.wait_balanced()?;
        }
        Ok(())
    })
}

fn move_segment(env: &TestEnv) -> Result {
    let rounds = env.choose(6, 60);
    run_under_load(env, ClusterSpec::relaxed(), |bridge, probe| {
        for _ in 0..rounds {
            let tunnel = bridge.client.only_sa(testbed_net::fixtures::single_node::ALICE)?;
            let segment = bridge.cluster.sa(&tunnel)?["segment"].as_u64().context("segment")?;
            let owner = bridge.owner()?;
            let to = bridge.cluster.edges().find(|edge| *edge != owner).context("another node")?;
            bridge.cluster.move_segment(segment, to)?;
            ensure!(bridge.owner()? == to, "the segment did not move to {to}");
            probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        }
        Ok(())
    })
}

/// Runs `moves` under several counted streams. They use much of a debug build's capacity without filling its queues, so
/// any loss is caused by a move. `c1-drained` covers a drain during a download.
fn run_under_load(
    env: &TestEnv,
    shape: ClusterSpec,
    moves: impl FnOnce(&mut ClusterFixture, &EchoProbe) -> Result,
) -> Result {
    let mut bridge = ClusterFixture::connected(env, shape)?;
    let proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let inner = bridge.inner()?;
    let probes: Vec<EchoProbe> = (0..STREAMS)
        .map(|_| EchoProbe::start(&bridge.cluster.client, inner, PROBE_INTERVAL))
        .collect::<Result<_>>()?;
    probes[0].wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let started = Instant::now();
    let before = bridge.cluster.overflowed()?;
    moves(&mut bridge, &probes[0])?;
    let outage = probes.iter().map(|probe| probe.longest_silence(started)).max().unwrap_or_default();
    let counted = ProbeCounts::all(&probes);
    drop(probes);
    let overflowed = bridge.cluster.overflowed()? - before;
    let seen = proof.finish(env, &bridge, Allowed::default())?;
    let mut once = i7_once::Checker::default();
    seen.for_each_inside(&bridge, |frame| once.observe(frame, echo::PORT))?;
    let ProbeCounts { sent, lost, duplicated } = counted;
    env.note(format_args!(
        "{lost} of {sent} datagrams lost ({overflowed} to kernel queue overflow), {duplicated} duplicated; \
         longest outage {} ms",
        outage.as_millis()
    ));
    once.finish(0).must_hold("I7")?;
    bridge.cluster.check_lossless(counted, overflowed)
}
