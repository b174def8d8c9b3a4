//! Connect, failover, drain, join, leave and partition for the quick test tier.
//!
//! These scenarios check only invariants and eventual convergence, so they pass on a slow host. The scenarios `failover`,
//! `drain`, `membership` and `chaos` check how long an outage lasts and whether a planned move loses packets.

pub(crate) mod crash_detection;

use testbed_net::fixtures::cluster;

use crate::chaos::{self, Load, Nemesis, Plan};
use crate::prelude::*;

scenarios! {
    /// three nodes: connect, transfer, rekey, disconnect
    "smoke::connect" => connect,
    /// the owner, then the leader is killed: the same SAs continue
    "smoke::failover" => failover,
    /// the owner is drained, then stopped: the same SAs continue
    "smoke::drain" => drain,
    /// a node joins and the owner leaves: the same SAs continue
    "smoke::join_leave" => join_leave,
    /// five nodes: owner and leader in a minority, then a one-way cut; the majority serves
    "smoke::partition" => partition,
    /// three nodes under load: seeded partitions and a crash, with all checkers
    "smoke::chaos" => partitions,
}

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const ALIVE_REPLIES: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A slow host can suspend an owner between its lease check and its write. One batch of packets then leaves late.
const LATE_MAX: u64 = 64;

fn connect(env: &TestEnv) -> Result {
    let fixture = connected(env, 3, 3)?;
    for ipv6 in [false, true] {
        transfer_both_ways(&fixture.cluster.client, server(ipv6), MIB)?;
    }
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    cluster::rekey(&fixture.client, ALICE)?;
    fixture.client.rekey_ike(ALICE)?;
    eventually(TIMEOUT, || fixture.ping())?;
    check.finish(env, &fixture, Allowed { late_max: LATE_MAX, new_sas: true })?;
    fixture.client.terminate(ALICE)?;
    wait_eq(TIMEOUT, "IKE SAs of the gateway", 0, || Ok(fixture.cluster.any()?.sas()?.len()))
}

fn failover(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 3, 3)?, |fixture, probe| {
        for kill_leader in [false, true] {
            let victim = if kill_leader { fixture.cluster.leader()? } else { owner(fixture)? };
            fixture.cluster.kill(victim)?;
            wait_serving(&fixture.cluster, probe)?;
            fixture.cluster.restart(victim)?;
            wait_converged(&mut fixture.cluster, probe)?;
        }
        Ok(())
    })
}

fn drain(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 3, 3)?, |fixture, probe| {
        let drained = owner(fixture)?;
        fixture.cluster.drain(drained)?;
        wait_serving(&fixture.cluster, probe)?;
        ensure!(owner(fixture)? != drained, "{drained} is drained but still owns the tunnel");
        fixture.cluster.undrain(drained)?;
        wait_converged(&mut fixture.cluster, probe)?;

        let stopped = owner(fixture)?;
        fixture.cluster.stop(stopped)?;
        wait_serving(&fixture.cluster, probe)?;
        fixture.cluster.restart(stopped)?;
        wait_converged(&mut fixture.cluster, probe)
    })
}

fn join_leave(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 4, 3)?, |fixture, probe| {
        fixture.cluster.join(fixture.cluster.edges().last().context("four nodes")?)?;
        wait_converged(&mut fixture.cluster, probe)?;
        fixture.cluster.any()?.wait_voters(4, TIMEOUT)?;
        fixture.cluster.leave(owner(fixture)?)?;
        wait_converged(&mut fixture.cluster, probe)?;
        fixture.cluster.any()?.wait_voters(3, TIMEOUT)
    })
}

fn partition(env: &TestEnv) -> Result {
    under_traffic(env, connected(env, 5, 5)?, |fixture, probe| {
        let first = owner(fixture)?;
        let mut candidates = [fixture.cluster.leader()?].into_iter().chain(fixture.cluster.edges());
        let minority = [first, candidates.find(|edge| *edge != first).context("five nodes")?];
        fixture.cluster.partition(&minority)?;
        wait_serving(&fixture.cluster, probe)?;
        minority.into_iter().try_for_each(|edge| wait_unhealthy(&fixture.cluster, edge))?;
        fixture.cluster.heal()?;
        wait_converged(&mut fixture.cluster, probe)?;

        let mute = owner(fixture)?;
        let directions: Vec<_> =
            fixture.cluster.edges().filter(|edge| *edge != mute).map(|to| (mute, to)).collect();
        fixture.cluster.sever(&directions, &[mute])?;
        wait_serving(&fixture.cluster, probe)?;
        wait_unhealthy(&fixture.cluster, mute)?;
        fixture.cluster.heal()?;
        wait_converged(&mut fixture.cluster, probe)
    })
}

/// Starts a cluster on the first `members` of `nodes` machines and connects a client. `wan` tolerates the longest
/// pauses.
fn connected(env: &TestEnv, nodes: usize, members: usize) -> Result<ClusterFixture> {
    let shape = ClusterSpec { nodes, members: Some(members), ..ClusterSpec::wan() };
    let fixture = ClusterFixture::without_tunnel(env, shape)?;
    fixture.client.initiate_within(ALICE, TIMEOUT)?;
    eventually(TIMEOUT, || fixture.ping())?;
    Ok(fixture)
}

/// Runs `script` while datagrams flow through the tunnel, then checks the invariants over everything that was recorded.
fn under_traffic(
    env: &TestEnv,
    mut fixture: ClusterFixture,
    script: impl FnOnce(&mut ClusterFixture, &EchoProbe) -> Result,
) -> Result {
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    let started = Instant::now();
    wait_converged(&mut fixture.cluster, &probe)?;
    script(&mut fixture, &probe)?;
    env.note(format_args!("longest outage {} ms", probe.longest_silence(started).as_millis()));
    drop(probe);
    let seen = check.finish(env, &fixture, Allowed { late_max: LATE_MAX, new_sas: false })?;
    seen.deliveries(&fixture)?.finish(0).must_hold("I7")
}

/// Returns the tunnel's owner, waiting while its segment moves.
fn owner(fixture: &ClusterFixture) -> Result<Edge> {
    eventually(TIMEOUT, || fixture.owner())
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
    eventually(TIMEOUT, || expect_check_fails(cluster.node(edge)))
}

fn partitions(env: &TestEnv) -> Result {
    let faults = vec![Nemesis::OwnerAlone, Nemesis::Bridge, Nemesis::LeaderAlone, Nemesis::Killed];
    chaos::run(env, &Plan { nodes: 3, seed: 1, faults, load: Load::Steady, witness: false, timed: false })
}
