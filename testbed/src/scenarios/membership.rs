//! A cluster grows, shrinks and is restarted node by node under load: no datagram is lost, no client makes a handshake.

use std::time::{Duration, Instant};

use super::Scenario;
use crate::ensure;
use crate::fixtures::cluster::{Allowed, Bridge, Proof};
use crate::fixtures::single_node::Gateway;
use crate::fixtures::tunnels::Tunnels;
use crate::net::charon::Settings;
use crate::net::world::capture::Extent;
use crate::net::world::cluster::{Cluster, Edge, Shape};
use crate::net::world::disk::{Strain, Trouble};
use crate::net::world::probe::{Counted, Pulse};
use crate::net::world::{Bed, eventually};
use crate::support::outcome::{Context, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "g2-grow-and-shrink",
        what: "3, 5, 7, 3 nodes by join and leave under load: 0 lost, 0 twice",
        run: grow_and_shrink,
    },
    Scenario {
        name: "g2-rolling-restart",
        what: "every node stopped and started under load: 0 lost, 0 twice",
        run: rolling_restart,
    },
    Scenario {
        name: "g2-leader-stops",
        what: "a leader that is stopped stays until another leads, also where their disks are slow (strace)",
        run: leader_stops,
    },
    Scenario {
        name: "g2-drain-and-remove",
        what: "a dead node removed, every other one drained and undrained under load: 0 lost, 0 twice",
        run: drain_and_remove,
    },
    Scenario {
        name: "g2-leave-again",
        what: "leave: refused where the quorum would go, cut off and given again, after a removal",
        run: leave_again,
    },
    Scenario {
        name: "g2-said-twice",
        what: "join, drain, undrain, members remove: cut off, given again, refused where dangerous",
        run: said_twice,
    },
    Scenario {
        name: "g2-leave-beside-hung",
        what: "leave while another node, the leader too, hangs: done before that one is back",
        run: leave_beside_hung,
    },
];

/// One datagram this often in each tunnel.
const EVERY: Duration = Duration::from_millis(20);
/// The same in each of a hundred: two processors carry as much through client, nodes and recorder only when optimised.
const EVERY_OF_MANY: Duration = if cfg!(debug_assertions) { Duration::from_millis(100) } else { EVERY };
const PATIENCE: Duration = Duration::from_secs(20);
const FLOWING: usize = 10;
/// A hung node is found silent in a moment, and what was asked of it is given up after 2 s.
const LEFT_WITHIN: Duration = Duration::from_secs(10);
/// A vote is on disk later than a drained node is quiet.
const SLOW_DISK: Trouble = Trouble::Slow(Duration::from_millis(150));
/// The exit code of what is refused because it is dangerous (CONTRACT).
const DANGEROUS: Option<i32> = Some(6);
const NOT_FOUND: Option<i32> = Some(5);

fn grow_and_shrink(bed: &Bed) -> Result {
    let tunnels = bed.choose(16, 100);
    let (mut bridge, tunnels) = loaded(bed, 3, 7, tunnels)?;
    counted(bed, &mut bridge, &tunnels, |cluster, pulses| {
        let all: Vec<Edge> = cluster.edges().collect();
        for wanted in [5, 7] {
            for &edge in &all[..wanted] {
                if !cluster.present().contains(&edge) {
                    cluster.join(edge)?;
                    all_flow(pulses)?;
                }
            }
            cluster.wait_balanced()?;
        }
        // The leader leaves too, whenever it is its turn.
        while cluster.present().len() > 3 {
            let edge = match cluster.present().len() % 2 {
                1 => cluster.leader()?,
                _ => *cluster.present().last().context("nobody is there")?,
            };
            cluster.leave(edge)?;
            cluster.wait_settled()?;
            all_flow(pulses)?;
        }
        Ok(())
    })
}

fn rolling_restart(bed: &Bed) -> Result {
    let (mut bridge, tunnels) = loaded(bed, 3, 3, bed.choose(16, 100))?;
    counted(bed, &mut bridge, &tunnels, |cluster, pulses| {
        for edge in cluster.edges() {
            stop_as_follower(cluster, edge)?;
            cluster.wait_settled()?;
            all_flow(pulses)?;
            cluster.restart(edge)?;
            cluster.wait_ready()?;
            cluster.wait_balanced()?;
            all_flow(pulses)?;
        }
        Ok(())
    })
}

fn leader_stops(bed: &Bed) -> Result {
    let mut cluster = Cluster::start(bed, Shape::unhurried(), &Gateway::default().toml())?;
    let leader = cluster.leader()?;
    cluster.drain(leader)?;
    let others = cluster.edges().filter(|edge| *edge != leader);
    let strains = others.map(|edge| cluster.strain_disk(edge, SLOW_DISK)).collect::<Result<Vec<_>>>()?;
    ensure!(cluster.leader()? == leader, "rejected: {leader} has lost the lead before its stop");
    stop_as_follower(&mut cluster, leader)?;
    strains.into_iter().try_for_each(Strain::end)
}

/// Stops a node. Where it leads, it must have seen another one do so before it ends.
fn stop_as_follower(cluster: &mut Cluster, edge: Edge) -> Result {
    let led = cluster.leader()? == edge;
    cluster.stop(edge)?;
    let moved = cluster.node(edge).log().contains("the lead has moved");
    ensure!(moved || !led, "{edge} has ended before another node led");
    Ok(())
}

/// What is lost when a node dies is not counted: that is what `c1` and `c3` are about.
fn drain_and_remove(bed: &Bed) -> Result {
    let (mut bridge, tunnels) = loaded(bed, 4, 4, bed.choose(16, 100))?;
    let dead = bridge.cluster.edges().last().context("four nodes")?;
    bridge.cluster.kill(dead)?;
    bridge.cluster.wait_settled()?;
    counted(bed, &mut bridge, &tunnels, |cluster, pulses| {
        cluster.any()?.must(&["members", "remove", &dead.to_string()])?;
        let voters = cluster.any()?.json(&["status"])?["quorum"]["voters"].clone();
        ensure!(voters == 3, "{voters} voters are left of 4, of which one was removed");
        // The leader among them.
        for edge in cluster.present() {
            cluster.drain(edge)?;
            all_flow(pulses)?;
            cluster.undrain(edge)?;
            cluster.wait_balanced()?;
            all_flow(pulses)?;
        }
        Ok(())
    })
}

/// A cluster of the first `members` of `nodes` machines, with so many tunnels.
pub(super) fn loaded(bed: &Bed, members: usize, nodes: usize, tunnels: usize) -> Result<(Bridge, Tunnels)> {
    let shape = Shape { nodes, members: Some(members), ..Shape::unhurried() };
    let bridge = Bridge::loaded(bed, shape, &Gateway::default(), &Settings::default())?;
    let tunnels = Tunnels::connect(&bridge.client, tunnels)?;
    Ok((bridge, tunnels))
}

/// Does it while a counted stream flows in every tunnel.
pub(super) fn counted(
    bed: &Bed,
    bridge: &mut Bridge,
    tunnels: &Tunnels,
    steps: impl FnOnce(&mut Cluster, &[Pulse]) -> Result,
) -> Result {
    let proof = Proof::begin(bridge, Extent::Heads)?;
    let pulses: Vec<Pulse> = tunnels
        .addresses()
        .iter()
        .map(|&from| Pulse::start(&bridge.cluster.client, from, bed.choose(EVERY, EVERY_OF_MANY)))
        .collect::<Result<_>>()?;
    all_flow(&pulses)?;
    let (begun, before) = (Instant::now(), bridge.cluster.overflowed()?);
    steps(&mut bridge.cluster, &pulses)?;
    let silence = pulses.iter().map(|pulse| pulse.longest_silence(begun)).max().unwrap_or_default();
    let counted = Counted::all(&pulses);
    let overflowed = bridge.cluster.overflowed()?.saturating_sub(before);
    let Counted { sent, lost, doubled } = counted;
    bed.note(format_args!(
        "{} tunnels: {lost} of {sent} datagrams lost ({overflowed} by a full queue of a kernel), {doubled} answered twice; \
         {} ms without an answer at most",
        pulses.len(),
        silence.as_millis()
    ));
    drop(pulses);
    proof.end(bed, bridge, Allowed::default())?;
    bridge.cluster.nothing_lost(counted, overflowed)
}

pub(super) fn all_flow(pulses: &[Pulse]) -> Result {
    let since = Instant::now();
    for (number, pulse) in pulses.iter().enumerate() {
        pulse.wait_for(since, FLOWING, PATIENCE).context(format!("tunnel {number}"))?;
    }
    Ok(())
}

fn leave_again(bed: &Bed) -> Result {
    let mut bridge = Bridge::connected(bed, Shape::default())?;
    let proof = Proof::begin(&bridge, Extent::Heads)?;
    let cluster = &mut bridge.cluster;
    let [first, second, third] = cluster.edges().collect::<Vec<_>>()[..] else {
        return Err("three nodes".into());
    };
    let id_of = |cluster: &Cluster, edge: Edge| -> Result<u64> {
        cluster.digest(edge)?;
        let status = cluster.node(edge).json(&["status"])?;
        let nodes = status["nodes"].as_array().context("no list of nodes")?;
        let own =
            nodes.iter().find(|node| node["name"] == *edge.to_string()).context("not in its own list")?;
        own["id"].as_u64().context("id")
    };

    // One of two that are left cannot go.
    cluster.kill(third)?;
    cluster.wait_settled()?;
    let told = cluster.node(second).tell(&["leave"])?;
    ensure!(told.code == DANGEROUS, "leave ended with {:?}: {}{}", told.code, told.stdout, told.stderr);
    ensure!(told.stderr.contains("members remove edge-3"), "it does not say the way out: {}", told.stderr);
    cluster.restart(third)?;
    cluster.wait_ready()?;

    // Killed in the middle, at moments of it; given again, it goes on. At the last it is out, and told so.
    let id = id_of(cluster, third)?;
    for ms in [20, 60, 120, 250] {
        let mut command = cluster.node(third).begin(&["leave"])?;
        std::thread::sleep(Duration::from_millis(ms));
        cluster.kill(third)?;
        command.kill()?;
        cluster.wait_settled()?;
        cluster.restart(third)?;
        told_in_status(cluster, third, "edge-3")?;
    }
    cluster.leave(third)?;
    let routes = cluster.machine(third).ip("route show")?;
    ensure!(!routes.contains("10.99."), "a node that has left keeps routes: {routes}");
    cluster.wait_settled()?;
    let again = cluster.node(third).must(&["leave"])?;
    ensure!(again.contains("nothing was done"), "a second leave says {again}");
    cluster.join(third)?;
    cluster.wait_balanced()?;
    let new = id_of(cluster, third)?;
    ensure!(new > id, "{third} was node {id} and is node {new}: an id is never used again");

    // Removed while it was away: the members tell it so, and it clears its directory.
    cluster.kill(third)?;
    eventually(PATIENCE, || cluster.node(first).must(&["members", "remove", &third.to_string()]).map(drop))?;
    cluster.restart(third)?;
    // Its daemon says so, and what is to be done.
    told_in_status(cluster, third, "pontoon leave")?;
    cluster.leave(third)?;
    cluster.join(third)?;
    cluster.wait_balanced()?;
    bridge.ping()?;
    proof.end(bed, &bridge, Allowed::default()).map(drop)
}

fn said_twice(bed: &Bed) -> Result {
    let shape = Shape { nodes: 4, members: Some(3), ..Shape::unhurried() };
    let mut cluster = Cluster::start(bed, shape, &Gateway::default().toml())?;
    let [first, second, third, newcomer] = cluster.edges().collect::<Vec<_>>()[..] else {
        return Err("four nodes".into());
    };
    let voters = |cluster: &Cluster, wanted: u64| {
        eventually(PATIENCE, || {
            let voters = &cluster.node(second).json(&["status"])?["quorum"]["voters"];
            ensure!(*voters == wanted, "{voters} voters, not {wanted}");
            Ok(())
        })
    };
    let cut_off_and_twice = |cluster: &Cluster, at: Edge, words: &[&str]| -> Result {
        for ms in [10, 30, 90] {
            let mut command = cluster.node(at).begin(words)?;
            std::thread::sleep(Duration::from_millis(ms));
            command.kill()?;
        }
        (0..2).try_for_each(|_| cluster.node(at).must(words).map(drop))
    };
    let ends_with = |cluster: &Cluster, words: &[&str], code: Option<i32>, way_out: &str| -> Result {
        let told = cluster.node(second).tell(words)?;
        ensure!(
            told.code == code && told.stderr.contains(way_out),
            "{words:?}: {:?} {}",
            told.code,
            told.stderr
        );
        Ok(())
    };

    let token = cluster.node(third).must(&["token", "create"])?;
    cut_off_and_twice(&cluster, newcomer, &["join", &second.advertised(), "--token", token.trim()])?;
    cluster.join(newcomer)?;
    voters(&cluster, 4)?;

    cut_off_and_twice(&cluster, newcomer, &["drain", "edge-1"])?;
    ensure!(cluster.placement()?.iter().all(|place| place.owner != Some(first)), "{first} is not drained");
    cut_off_and_twice(&cluster, third, &["undrain", "edge-1"])?;
    cluster.wait_balanced()?;

    let remove = ["members", "remove", "edge-4"];
    ends_with(&cluster, &remove, DANGEROUS, "pontoon leave")?;
    cluster.kill(newcomer)?;
    cluster.wait_settled()?;
    cluster.node(second).must(&remove)?;
    // As for a name that is mistyped: nothing is kept of who is gone.
    ends_with(&cluster, &remove, NOT_FOUND, "there is no node edge-4")?;
    voters(&cluster, 3)?;

    cluster.kill(third)?;
    cluster.wait_settled()?;
    let remove = ["members", "remove", "edge-1", "--accept-risk", "node-is-up"];
    ends_with(&cluster, &remove, DANGEROUS, "bring the others back")?;
    voters(&cluster, 3)
}

/// At several moments of it: before the drain, in the middle of it, near its end.
fn leave_beside_hung(bed: &Bed) -> Result {
    let shape = Shape { nodes: 5, ..Shape::unhurried() };
    let mut cluster = Cluster::start(bed, shape, &Gateway::default().toml())?;
    let moments = bed.choose(&[30][..], &[0, 30, 80]);
    for (ms, hung_leads) in moments.iter().flat_map(|&ms| [(ms, true), (ms, false)]) {
        cluster.wait_balanced()?;
        let leader = cluster.leader()?;
        let [leaving, follower, ..] = cluster.edges().filter(|edge| *edge != leader).collect::<Vec<_>>()[..]
        else {
            return Err("five nodes".into());
        };
        let hung = if hung_leads { leader } else { follower };
        let begun = Instant::now();
        let mut command = cluster.node(leaving).begin(&["leave"])?;
        std::thread::sleep(Duration::from_millis(ms));
        cluster.pause(hung)?;
        let status = command.wait_end(LEFT_WITHIN).context(format!("{hung} hangs after {ms} ms"))?;
        bed.note(format_args!(
            "{hung} hangs {ms} ms after {leaving} began to leave, which took {} ms",
            begun.elapsed().as_millis()
        ));
        ensure!(status.success(), "leave ended with {status}: {}", command.log());
        cluster.resume(hung)?;
        // It says that nothing is left to be done.
        cluster.leave(leaving)?;
        cluster.join(leaving)?;
    }
    Ok(())
}

fn told_in_status(cluster: &Cluster, edge: Edge, what: &str) -> Result {
    eventually(PATIENCE, || {
        let told = cluster.node(edge).tell(&["status"])?;
        ensure!(
            told.stdout.contains(what),
            "its status does not tell {what:?}: {}{}",
            told.stdout,
            told.stderr
        );
        Ok(())
    })
}
