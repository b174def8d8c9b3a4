//! Loss of as many nodes as the cluster tolerates, and loss of quorum.

use std::time::{Duration, Instant};

use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck};
use testbed_net::fixtures::single_node::ALICE;
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::ClusterSpec;
use testbed_net::world::probe::EchoProbe;
use testbed_net::world::{TestEnv, eventually};
use testbed_support::ensure;
use testbed_support::outcome::Result;

use super::Scenario;
use super::steps::expect_exit;

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "quorum_loss::two_of_five",
        description: "two of five nodes killed at once: no SA is lost",
        run: two_of_five,
    },
    Scenario {
        name: "quorum_loss::majority_lost",
        description: "two of three killed: service stops and status reports it; the SAs resume with quorum",
        run: majority_lost,
    },
    Scenario {
        name: "quorum_loss::partition",
        description: "a partitioned owner stops serving",
        run: partition,
    },
];

const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for a node without quorum to stop serving; far longer than any lease.
const SILENT_WITHIN: Duration = Duration::from_secs(2);
const ALIVE_REPLIES: usize = 50;

fn two_of_five(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec { nodes: 5, ..ClusterSpec::default() })?;
    let mut proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let probe = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let (owner, leader) = (bridge.owner()?, bridge.cluster.leader()?);
    // Kill the owner and the leader, or any second node if the owner is the leader.
    let other = if leader == owner {
        bridge.cluster.edges().find(|edge| *edge != owner).unwrap_or(leader)
    } else {
        leader
    };
    let injected_at = Instant::now();
    bridge.cluster.kill(owner)?;
    bridge.cluster.kill(other)?;
    probe.wait_for(injected_at + Duration::from_millis(20), ALIVE_REPLIES, TIMEOUT)?;
    env.note(format_args!(
        "owner and one more of five nodes killed at once: outage of {} ms",
        probe.longest_silence(injected_at).as_millis()
    ));
    bridge.cluster.wait_settled()?;
    proof.sample(&bridge.cluster);
    for edge in [owner, other] {
        bridge.cluster.restart(edge)?;
    }
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    drop(probe);
    proof.finish(env, &bridge, Allowed::default()).map(drop)
}

fn majority_lost(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::default())?;
    let proof = InvariantCheck::start(&bridge, SnapLen::Whole)?;
    let probe = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    // Only the owner stays up.
    let owner = bridge.owner()?;
    let others: Vec<_> = bridge.cluster.edges().filter(|edge| *edge != owner).collect();
    for &edge in &others {
        bridge.cluster.kill(edge)?;
    }
    std::thread::sleep(SILENT_WITHIN);
    ensure!(
        probe.wait_for(Instant::now(), 1, Duration::from_secs(1)).is_err(),
        "a node without quorum keeps serving"
    );
    let alone = bridge.cluster.node(owner);
    let output = alone.cli(&["status", "--check"])?;
    ensure!(output.code != Some(0), "`status --check` succeeds without quorum");
    let first = output.stdout.lines().next().unwrap_or_default().to_owned();
    ensure!(first.to_lowercase().contains("quorum"), "the first line of status is {first:?}");
    expect_exit(alone, &["wait", "--for", "ready", "--timeout", "1s"], 7, "")?;
    let mark = bridge.client.log_length();
    ensure!(bridge.client.rekey_child(ALICE).is_err(), "an IKE request was answered without quorum");
    let log = bridge.client.log_since(mark);
    ensure!(!log.contains("parsed CREATE_CHILD_SA response"), "a response was sent without quorum");

    let back = Instant::now();
    for &edge in &others {
        bridge.cluster.restart(edge)?;
    }
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_settled()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    env.note(format_args!("serving {} ms after the other nodes restarted", back.elapsed().as_millis()));
    drop(probe);
    // A retransmission now completes the client's rekey, which replaces the Child SA.
    eventually(TIMEOUT, || bridge.ping())?;
    proof.finish(env, &bridge, Allowed { new_sas: true, ..Allowed::default() }).map(drop)
}

fn partition(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::default())?;
    let mut proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let probe = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let owner = bridge.owner()?;
    let injected_at = Instant::now();
    bridge.cluster.partition(&[owner])?;
    probe.wait_for(injected_at + Duration::from_millis(20), ALIVE_REPLIES, TIMEOUT)?;
    bridge.cluster.wait_settled()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    env.note(format_args!(
        "owner partitioned: outage of {} ms",
        probe.longest_silence(injected_at).as_millis()
    ));
    let output = bridge.cluster.node(owner).cli(&["status", "--check"])?;
    ensure!(output.code != Some(0), "`status --check` succeeds on the partitioned node");
    proof.sample(&bridge.cluster);
    bridge.cluster.heal()?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    drop(probe);
    proof.finish(env, &bridge, Allowed::default()).map(drop)
}
