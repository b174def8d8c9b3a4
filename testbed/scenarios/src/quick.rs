//! Connect, failover, drain, join, leave and partition for the quick test tier.
//!
//! These scenarios check only invariants and eventual convergence, so they pass on a slow host. The scenarios `failover`,
//! `drain`, `membership` and `chaos` check how long an outage lasts and whether a planned move loses packets.

use std::time::{Duration, Instant};

use testbed_checkers::i7_once;
use testbed_net::charon::Settings;
use testbed_net::fixtures::cluster;
use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck};
use testbed_net::fixtures::single_node::{ALICE, Gateway, MIB, server, transfer_both_ways};
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::probe::EchoProbe;
use testbed_net::world::{TestEnv, echo, eventually};
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::Scenario;
use crate::chaos::{self, Load, Nemesis, Plan};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "smoke::connect",
        description: "three nodes: connect, transfer, rekey, disconnect",
        run: connect,
    },
    Scenario {
        name: "smoke::failover",
        description: "the owner, then the leader is killed: the same SAs continue",
        run: failover,
    },
    Scenario {
        name: "smoke::drain",
        description: "the owner is drained, then stopped: the same SAs continue",
        run: drain,
    },
    Scenario {
        name: "smoke::join_leave",
        description: "a node joins and the owner leaves: the same SAs continue",
        run: join_leave,
    },
    Scenario {
        name: "smoke::partition",
        description: "five nodes: owner and leader in a minority, then a one-way cut; the majority serves",
        run: partition,
    },
    Scenario {
        name: "smoke::chaos",
        description: "three nodes under load: seeded partitions and a crash, with all checkers",
        run: |env| {
            let faults = vec![Nemesis::OwnerAlone, Nemesis::Bridge, Nemesis::LeaderAlone, Nemesis::Killed];
            chaos::run(
                env,
                &Plan { nodes: 3, seed: 1, faults, load: Load::Steady, witness: false, timed: false },
            )
        },
    },
];

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const ALIVE_REPLIES: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A slow host can suspend an owner between its lease check and its write. One batch of packets then leaves late.
const LATE_MAX: u64 = 64;

fn connect(env: &TestEnv) -> Result {
    let bridge = connected(env, 3, 3)?;
    for ipv6 in [false, true] {
        transfer_both_ways(&bridge.cluster.client, server(ipv6), MIB)?;
    }
    let proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    cluster::rekey(&bridge.client, ALICE)?;
    bridge.client.rekey_ike(ALICE)?;
    eventually(TIMEOUT, || bridge.ping())?;
    proof.finish(env, &bridge, Allowed { late_max: LATE_MAX, new_sas: true })?;
    bridge.client.terminate(ALICE)?;
    eventually(TIMEOUT, || {
        let left = bridge.cluster.any()?.sas()?.len();
        ensure!(left == 0, "the gateway still has {left} IKE SAs");
        Ok(())
    })
}

fn failover(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 3, 3)?, |bridge, probe| {
        for kill_leader in [false, true] {
            let victim = if kill_leader { bridge.cluster.leader()? } else { owner(bridge)? };
            bridge.cluster.kill(victim)?;
            wait_serving(&bridge.cluster, probe)?;
            bridge.cluster.restart(victim)?;
            wait_converged(&mut bridge.cluster, probe)?;
        }
        Ok(())
    })
}

fn drain(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 3, 3)?, |bridge, probe| {
        let drained = owner(bridge)?;
        bridge.cluster.drain(drained)?;
        wait_serving(&bridge.cluster, probe)?;
        ensure!(owner(bridge)? != drained, "{drained} is drained but still owns the tunnel");
        bridge.cluster.undrain(drained)?;
        wait_converged(&mut bridge.cluster, probe)?;

        let stopped = owner(bridge)?;
        bridge.cluster.stop(stopped)?;
        wait_serving(&bridge.cluster, probe)?;
        bridge.cluster.restart(stopped)?;
        wait_converged(&mut bridge.cluster, probe)
    })
}

fn join_leave(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 4, 3)?, |bridge, probe| {
        let voters = |cluster: &Cluster, wanted: u64| {
            eventually(TIMEOUT, || {
                let voters = &cluster.any()?.json(&["status"])?["quorum"]["voters"];
                ensure!(*voters == wanted, "{voters} voters, not {wanted}");
                Ok(())
            })
        };
        bridge.cluster.join(bridge.cluster.edges().last().context("four nodes")?)?;
        wait_converged(&mut bridge.cluster, probe)?;
        voters(&bridge.cluster, 4)?;
        bridge.cluster.leave(owner(bridge)?)?;
        wait_converged(&mut bridge.cluster, probe)?;
        voters(&bridge.cluster, 3)
    })
}

fn partition(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 5, 5)?, |bridge, probe| {
        let first = owner(bridge)?;
        let mut candidates = [bridge.cluster.leader()?].into_iter().chain(bridge.cluster.edges());
        let minority = [first, candidates.find(|edge| *edge != first).context("five nodes")?];
        bridge.cluster.partition(&minority)?;
        wait_serving(&bridge.cluster, probe)?;
        minority.into_iter().try_for_each(|edge| wait_unhealthy(&bridge.cluster, edge))?;
        bridge.cluster.heal()?;
        wait_converged(&mut bridge.cluster, probe)?;

        let mute = owner(bridge)?;
        let directions: Vec<_> =
            bridge.cluster.edges().filter(|edge| *edge != mute).map(|to| (mute, to)).collect();
        bridge.cluster.sever(&directions, &[mute])?;
        wait_serving(&bridge.cluster, probe)?;
        wait_unhealthy(&bridge.cluster, mute)?;
        bridge.cluster.heal()?;
        wait_converged(&mut bridge.cluster, probe)
    })
}

/// Starts a cluster on the first `members` of `nodes` machines and connects a client. `wan` tolerates the longest
/// pauses.
fn connected(env: &TestEnv, nodes: usize, members: usize) -> Result<ClusterFixture> {
    let shape = ClusterSpec { nodes, members: Some(members), profile: "wan", ..ClusterSpec::default() };
    let bridge = ClusterFixture::loaded(env, shape, &Gateway::default(), &Settings::default())?;
    bridge.client.initiate_within(ALICE, TIMEOUT)?;
    eventually(TIMEOUT, || bridge.ping())?;
    Ok(bridge)
}

/// Runs `script` while datagrams flow through the tunnel, then checks the invariants over everything that was recorded.
fn under_traffic(
    env: &TestEnv,
    mut bridge: ClusterFixture,
    script: impl FnOnce(&mut ClusterFixture, &EchoProbe) -> Result,
) -> Result {
    let proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let probe = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, PROBE_INTERVAL)?;
    let started = Instant::now();
    wait_converged(&mut bridge.cluster, &probe)?;
    script(&mut bridge, &probe)?;
    env.note(format_args!("longest outage {} ms", probe.longest_silence(started).as_millis()));
    drop(probe);
    let seen = proof.finish(env, &bridge, Allowed { late_max: LATE_MAX, new_sas: false })?;
    let mut once = i7_once::Checker::default();
    seen.for_each_inside(&bridge, |frame| once.observe(frame, echo::PORT))?;
    once.finish(0).must_hold("I7")
}

/// Returns the tunnel's owner, waiting while its segment moves.
fn owner(bridge: &ClusterFixture) -> Result<Edge> {
    eventually(TIMEOUT, || bridge.owner())
}

/// Waits until the nodes that are present serve every segment and the tunnel carries traffic.
fn wait_serving(cluster: &Cluster, probe: &EchoProbe) -> Result {
    cluster.wait_served()?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)
}

/// Waits until every node that is present is ready and owns segments, and the tunnel carries traffic.
fn wait_converged(cluster: &mut Cluster, probe: &EchoProbe) -> Result {
    cluster.wait_ready()?;
    cluster.wait_balanced()?;
    wait_serving(cluster, probe)
}

fn wait_unhealthy(cluster: &Cluster, edge: Edge) -> Result {
    eventually(TIMEOUT, || {
        let code = cluster.node(edge).cli(&["status", "--check"])?.code;
        ensure!(code != Some(0), "`status --check` succeeds on {edge}, which has no majority");
        Ok(())
    })
}
