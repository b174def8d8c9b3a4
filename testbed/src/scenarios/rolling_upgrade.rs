//! A rolling upgrade under load: three nodes go from one cluster version to the next, one by one, and one of them back
//! and forth again. Nothing is lost, and what is new begins when an administrator says so.
//!
//! The next version is this one with the build feature `next-version` and told so: it knows a command that this one does not.

use std::time::Duration;

use super::Scenario;
use super::membership::{all_flow, counted, loaded};
use crate::ensure;
use crate::net::world::cluster::{Cluster, Edge};
use crate::net::world::pontoon::Build;
use crate::net::world::probe::Pulse;
use crate::net::world::{Bed, eventually};
use crate::support::outcome::{Context, Result};

const NAME: &str = "g3-upgrade";

pub(super) const LIST: &[Scenario] = &[Scenario {
    name: NAME,
    what: "three nodes upgraded one by one under load, one of them back and again: 0 lost, 0 twice",
    run: upgrade,
}];

const PATIENCE: Duration = Duration::from_secs(40);
/// What a node of the next version logs when it uses what is new.
const NEWS: &str = "expired tokens are forgotten";

fn upgrade(bed: &Bed) -> Result {
    let (mut bridge, tunnels) = loaded(bed, 3, 4, bed.choose(8, 100))?;
    counted(bed, &mut bridge, &tunnels, |cluster, pulses| {
        let [first, second, third, newcomer] = cluster.edges().collect::<Vec<_>>()[..] else {
            return Err("four machines".into());
        };
        // Two versions side by side, whoever leads; and the way back, as long as the older one is in force.
        for (edge, build) in
            [(third, Build::Next), (first, Build::Next), (third, Build::Current), (third, Build::Next)]
        {
            put(cluster, pulses, edge, build)?;
            cluster.any()?.must(&["token", "create", "--ttl", "1ms"])?;
        }
        let told = cluster.node(first).tell(&["upgrade"])?;
        ensure!(told.code == Some(1), "an upgrade ended with {:?} while one node is old", told.code);
        ensure!(told.stderr.contains("edge-2 runs"), "it does not name the old one: {}", told.stderr);
        put(cluster, pulses, second, Build::Next)?;
        ensure!(version(cluster)? == 1, "the next version has begun by itself");
        let news = |cluster: &Cluster| cluster.logs().iter().any(|(_, log)| log.contains(NEWS));
        ensure!(!news(cluster), "a command of the next version was used before it was in force");

        cluster.node(second).must(&["upgrade"])?;
        ensure!(version(cluster)? == 2, "the next version is not in force");
        let again = cluster.node(third).must(&["upgrade"])?;
        ensure!(again.contains("nothing was done"), "a second upgrade says {again}");
        eventually(PATIENCE, || {
            ensure!(news(cluster), "nothing new happens");
            Ok(())
        })?;
        all_flow(pulses)?;

        too_old(cluster, third, newcomer)?;
        cluster.wait_balanced()?;
        all_flow(pulses)
    })
}

/// Another build on a machine: stopped, replaced, started.
fn put(cluster: &mut Cluster, pulses: &[Pulse], edge: Edge, build: Build) -> Result {
    cluster.stop(edge)?;
    cluster.install(edge, build);
    cluster.restart(edge)?;
    cluster.wait_ready().context(format!("{edge} with another build"))?;
    cluster.wait_balanced()?;
    all_flow(pulses)
}

fn version(cluster: &Cluster) -> Result<u64> {
    cluster.any()?.json(&["members"])?["cluster_version"].as_u64().context("no cluster version")
}

/// The older program neither goes on with the data of a member nor joins. Both sides say why, and the newer one finds all
/// as it was.
fn too_old(cluster: &mut Cluster, member: Edge, newcomer: Edge) -> Result {
    const WHY: &str = "speaks up to 1";
    cluster.stop(member)?;
    cluster.install(member, Build::Current);
    cluster.restart(member)?;
    cluster.wait_end(member)?;
    let log = cluster.node(member).log();
    ensure!(
        log.contains(WHY),
        "it does not say that it is too old: {}",
        crate::support::exec::tail(&log, 10)
    );
    cluster.install(member, Build::Next);
    cluster.restart(member)?;
    cluster.wait_ready()?;

    let host = cluster.present()[0];
    let token = cluster.node(host).must(&["token", "create"])?;
    let told = cluster.node(newcomer).tell(&["join", &host.advertised(), "--token", token.trim()])?;
    ensure!(told.code == Some(1), "the join of an older program ended with {:?}", told.code);
    for (of, text) in [("tool", told.stderr), ("member", cluster.node(host).log())] {
        ensure!(text.contains("does not speak cluster version 2"), "the {of} does not say why: {text}");
    }
    Ok(())
}
