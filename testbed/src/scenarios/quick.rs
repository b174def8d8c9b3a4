//! Connect, failover, drain, join, leave and partition for the quick test tier.
//!
//! The verdicts rest on the invariants and on eventual convergence, so they hold on a slow host. The scenarios `c1`, `c7`, `g2`
//! and `n1` of the full tier judge how long an outage lasts and whether a planned move loses packets.

use std::time::{Duration, Instant};

use super::Scenario;
use crate::checkers::i7_once;
use crate::ensure;
use crate::fixtures::cluster;
use crate::fixtures::cluster::{Allowed, Bridge, Proof};
use crate::fixtures::single_node::{ALICE, Gateway, MIB, both_ways, server};
use crate::net::charon::Settings;
use crate::net::world::capture::Extent;
use crate::net::world::cluster::{Cluster, Edge, Shape};
use crate::net::world::probe::Pulse;
use crate::net::world::{Bed, echo, eventually};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario { name: "q1-connect", what: "three nodes: connect, transfer, rekey, disconnect", run: connect },
    Scenario {
        name: "q2-failover",
        what: "the owner, then the leader is killed: the same SAs continue",
        run: failover,
    },
    Scenario {
        name: "q3-drain",
        what: "the owner is drained, then stopped: the same SAs continue",
        run: drain,
    },
    Scenario {
        name: "q4-join-leave",
        what: "a node joins and the owner leaves: the same SAs continue",
        run: join_leave,
    },
    Scenario {
        name: "q5-partition",
        what: "five nodes: owner and leader in a minority, then a one-way cut; the majority serves",
        run: partition,
    },
];

const EVERY: Duration = Duration::from_millis(20);
const FLOWING: usize = 10;
const PATIENCE: Duration = Duration::from_secs(60);
/// A slow host can suspend an owner between its lease check and its write. One batch of packets then leaves late.
const LATE_MAX: u64 = 64;

fn connect(bed: &Bed) -> Result {
    let bridge = connected(bed, 3, 3)?;
    for ipv6 in [false, true] {
        both_ways(&bridge.cluster.client, server(ipv6), MIB)?;
    }
    let proof = Proof::begin(&bridge, Extent::Heads)?;
    cluster::rekey(&bridge.client, ALICE)?;
    bridge.client.rekey_ike(ALICE)?;
    eventually(PATIENCE, || bridge.ping())?;
    proof.end(bed, &bridge, Allowed { late_max: LATE_MAX, new_sas: true })?;
    bridge.client.terminate(ALICE)?;
    eventually(PATIENCE, || {
        let left = bridge.cluster.any()?.sas()?.len();
        ensure!(left == 0, "the gateway still has {left} IKE SAs");
        Ok(())
    })
}

fn failover(bed: &Bed) -> Result {
    under_traffic(bed, connected(bed, 3, 3)?, |bridge, pulse| {
        for kill_leader in [false, true] {
            let victim = if kill_leader { bridge.cluster.leader()? } else { owner(bridge)? };
            bridge.cluster.kill(victim)?;
            served(&bridge.cluster, pulse)?;
            bridge.cluster.restart(victim)?;
            converged(&mut bridge.cluster, pulse)?;
        }
        Ok(())
    })
}

fn drain(bed: &Bed) -> Result {
    under_traffic(bed, connected(bed, 3, 3)?, |bridge, pulse| {
        let drained = owner(bridge)?;
        bridge.cluster.drain(drained)?;
        served(&bridge.cluster, pulse)?;
        ensure!(owner(bridge)? != drained, "{drained} is drained and owns the tunnel");
        bridge.cluster.undrain(drained)?;
        converged(&mut bridge.cluster, pulse)?;

        let stopped = owner(bridge)?;
        bridge.cluster.stop(stopped)?;
        served(&bridge.cluster, pulse)?;
        bridge.cluster.restart(stopped)?;
        converged(&mut bridge.cluster, pulse)
    })
}

fn join_leave(bed: &Bed) -> Result {
    under_traffic(bed, connected(bed, 4, 3)?, |bridge, pulse| {
        let voters = |cluster: &Cluster, wanted: u64| {
            eventually(PATIENCE, || {
                let voters = &cluster.any()?.json(&["status"])?["quorum"]["voters"];
                ensure!(*voters == wanted, "{voters} voters, not {wanted}");
                Ok(())
            })
        };
        bridge.cluster.join(bridge.cluster.edges().last().context("four nodes")?)?;
        converged(&mut bridge.cluster, pulse)?;
        voters(&bridge.cluster, 4)?;
        bridge.cluster.leave(owner(bridge)?)?;
        converged(&mut bridge.cluster, pulse)?;
        voters(&bridge.cluster, 3)
    })
}

fn partition(bed: &Bed) -> Result {
    under_traffic(bed, connected(bed, 5, 5)?, |bridge, pulse| {
        let first = owner(bridge)?;
        let mut candidates = [bridge.cluster.leader()?].into_iter().chain(bridge.cluster.edges());
        let minority = [first, candidates.find(|edge| *edge != first).context("five nodes")?];
        bridge.cluster.partition(&minority)?;
        served(&bridge.cluster, pulse)?;
        minority.into_iter().try_for_each(|edge| unhealthy(&bridge.cluster, edge))?;
        bridge.cluster.heal()?;
        converged(&mut bridge.cluster, pulse)?;

        let mute = owner(bridge)?;
        let ways: Vec<_> = bridge.cluster.edges().filter(|edge| *edge != mute).map(|to| (mute, to)).collect();
        bridge.cluster.sever(&ways, &[mute])?;
        served(&bridge.cluster, pulse)?;
        unhealthy(&bridge.cluster, mute)?;
        bridge.cluster.heal()?;
        converged(&mut bridge.cluster, pulse)
    })
}

/// A cluster of the first `members` of `nodes` machines, with a connected client. `wan` tolerates the longest pauses.
fn connected(bed: &Bed, nodes: usize, members: usize) -> Result<Bridge> {
    let shape = Shape { nodes, members: Some(members), profile: "wan", ..Shape::default() };
    let bridge = Bridge::loaded(bed, shape, &Gateway::default(), &Settings::default())?;
    bridge.client.initiate_within(ALICE, PATIENCE)?;
    eventually(PATIENCE, || bridge.ping())?;
    Ok(bridge)
}

/// Runs `script` while datagrams flow through the tunnel, then checks the invariants over everything that was recorded.
fn under_traffic(
    bed: &Bed,
    mut bridge: Bridge,
    script: impl FnOnce(&mut Bridge, &Pulse) -> Result,
) -> Result {
    let proof = Proof::begin(&bridge, Extent::Heads)?;
    let pulse = Pulse::start(&bridge.cluster.client, bridge.inner()?, EVERY)?;
    let begun = Instant::now();
    converged(&mut bridge.cluster, &pulse)?;
    script(&mut bridge, &pulse)?;
    bed.note(format_args!("longest outage {} ms", pulse.longest_silence(begun).as_millis()));
    drop(pulse);
    let seen = proof.end(bed, &bridge, Allowed { late_max: LATE_MAX, new_sas: false })?;
    let mut once = i7_once::Checker::default();
    seen.for_each_inside(&bridge, |frame| once.see(frame, echo::PORT))?;
    once.finish(0).must_hold("I7")
}

/// The tunnel's owner; it has none for a moment while its segment moves.
fn owner(bridge: &Bridge) -> Result<Edge> {
    eventually(PATIENCE, || bridge.owner())
}

/// Waits until the nodes that are present serve every segment and the tunnel carries traffic.
fn served(cluster: &Cluster, pulse: &Pulse) -> Result {
    cluster.wait_served()?;
    pulse.wait_for(Instant::now(), FLOWING, PATIENCE)
}

/// Waits until every node that is present is ready and owns segments, and the tunnel carries traffic.
fn converged(cluster: &mut Cluster, pulse: &Pulse) -> Result {
    cluster.wait_ready()?;
    cluster.wait_balanced()?;
    served(cluster, pulse)
}

fn unhealthy(cluster: &Cluster, edge: Edge) -> Result {
    eventually(PATIENCE, || {
        let code = cluster.node(edge).tell(&["status", "--check"])?.code;
        ensure!(code != Some(0), "`status --check` succeeds on {edge}, which has no majority");
        Ok(())
    })
}
