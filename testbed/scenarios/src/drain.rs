//! Planned moves under load must neither lose nor duplicate packets. Every datagram is counted.

use testbed_checkers::i7_once;
use testbed_net::world::echo;

use crate::prelude::*;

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
    run_under_load(env, shape, |fixture, probe| {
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
            let tunnel = fixture.client.only_sa(testbed_net::fixtures::single_node::ALICE)?;
            let segment = fixture.cluster.sa(&tunnel)?["segment"].as_u64().context("segment")?;
            let owner = fixture.owner()?;
            let to = fixture.cluster.edges().find(|edge| *edge != owner).context("another node")?;
            fixture.cluster.move_segment(segment, to)?;
            ensure!(fixture.owner()? == to, "the segment did not move to {to}");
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
    let mut fixture = ClusterFixture::connected(env, shape)?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let inner = fixture.inner()?;
    let probes: Vec<EchoProbe> = (0..STREAMS)
        .map(|_| EchoProbe::start(&fixture.cluster.client, inner, PROBE_INTERVAL))
        .collect::<Result<_>>()?;
    probes[0].wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let started = Instant::now();
    let before = fixture.cluster.overflowed()?;
    moves(&mut fixture, &probes[0])?;
    let outage = probes.iter().map(|probe| probe.longest_silence(started)).max().unwrap_or_default();
    let counted = ProbeCounts::all(&probes);
    drop(probes);
    let overflowed = fixture.cluster.overflowed()? - before;
    let seen = check.finish(env, &fixture, Allowed::default())?;
    let mut once = i7_once::Checker::default();
    seen.for_each_inside(&fixture, |frame| once.observe(frame, echo::PORT))?;
    let ProbeCounts { sent, lost, duplicated } = counted;
    env.note(format_args!(
        "{lost} of {sent} datagrams lost ({overflowed} to kernel queue overflow), {duplicated} duplicated; \
         longest outage {} ms",
        outage.as_millis()
    ));
    once.finish(0).must_hold("I7")?;
    fixture.cluster.check_lossless(counted, overflowed)
}
