//! The Raft side of a restore: a node with an older log is detected, does not vote based on it, and catches up
//! automatically.

use std::time::Duration;

use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck};
use testbed_net::fixtures::single_node::Gateway;
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::restore::Backup;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::pontoon::Build;
use testbed_net::world::{TestEnv, eventually};
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};
use testbed_support::released::Release;

use super::Scenario;
use super::spare_voters::health_text;
use super::steps::restart_and_rebalance;

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "restore::one_restored",
        description: "one node of three gets an older data_dir: it catches up, and the next failure costs no SA",
        run: one_restored,
    },
    Scenario {
        name: "restore::no_vote",
        description: "a restored node does not elect a lagging one; the third returns and nothing is lost",
        run: no_vote,
    },
    Scenario {
        name: "restore::diverged",
        description: "two nodes are restored behind a partition; the third discards its log when it returns",
        run: diverged,
    },
    Scenario {
        name: "restore::beside_first_release",
        description: "a rolling upgrade from the released program keeps the SAs; it reads a log with a discontinuity",
        run: beside_release,
    },
];

const TIMEOUT: Duration = Duration::from_secs(60);

fn one_restored(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    for reboots in [false, true] {
        let leader = bridge.cluster.leader()?;
        let [restored, _] = others(&bridge.cluster, leader)?;
        let backup = back_up(&mut bridge.cluster, restored)?;
        eventually(TIMEOUT, || bridge.ping())?;
        bridge.cluster.kill(restored)?;
        restore_and_restart(&mut bridge.cluster, &backup, reboots)?;
        bridge.cluster.wait_ready()?;
        bridge.cluster.wait_settled()?;

        bridge.cluster.kill(leader)?;
        bridge.cluster.wait_settled()?;
        eventually(TIMEOUT, || bridge.ping())?;
        start(&mut bridge.cluster, leader)?;
    }
    require_no_discontinuity(&bridge.cluster)?;
    proof.finish(env, &bridge, Allowed::default()).map(drop)
}

fn no_vote(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let complete = bridge.cluster.leader()?;
    let [restored, lagging] = others(&bridge.cluster, complete)?;
    let backup = back_up(&mut bridge.cluster, restored)?;
    bridge.cluster.kill(lagging)?;
    bridge.cluster.wait_settled()?;
    let revision = change_configuration(&bridge.cluster, complete)?;
    bridge.cluster.kill(complete)?;
    bridge.cluster.kill(restored)?;

    restore_and_restart(&mut bridge.cluster, &backup, false)?;
    bridge.cluster.restart(lagging)?;
    eventually(TIMEOUT, || {
        let log = bridge.cluster.node(lagging).log();
        ensure!(log.contains("waiting for the voters"), "{lagging} has not noticed the missing entries");
        health_text(bridge.cluster.node(restored), "log-unverified")
    })?;
    for edge in [restored, lagging] {
        let output = bridge.cluster.node(edge).cli(&["status", "--check"])?;
        ensure!(output.code != Some(0), "`status --check` on {edge} reports no problem");
    }

    start(&mut bridge.cluster, complete)?;
    require_revision(&bridge.cluster, revision)?;
    require_no_discontinuity(&bridge.cluster)?;
    eventually(TIMEOUT, || bridge.ping())
}

fn diverged(env: &TestEnv) -> Result {
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let survivor = bridge.cluster.leader()?;
    let restored = others(&bridge.cluster, survivor)?;
    let backups = [back_up(&mut bridge.cluster, restored[0])?, back_up(&mut bridge.cluster, restored[1])?];
    let lost_revision = change_configuration(&bridge.cluster, survivor)?;
    eventually(TIMEOUT, || bridge.ping())?;

    bridge.cluster.partition(&[survivor])?;
    restored.iter().try_for_each(|edge| bridge.cluster.kill(*edge))?;
    backups.iter().try_for_each(|backup| restore_and_restart(&mut bridge.cluster, backup, true))?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_settled()?;
    eventually(TIMEOUT, || bridge.ping())?;

    bridge.cluster.heal()?;
    eventually(TIMEOUT, || {
        let log = bridge.cluster.node(survivor).log();
        ensure!(log.contains("discarded a log"), "{survivor} still has the lost history");
        Ok(())
    })?;
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;
    require_revision(&bridge.cluster, lost_revision - 1)?;
    bridge.cluster.kill(restored[0])?;
    bridge.cluster.wait_settled()?;
    eventually(TIMEOUT, || bridge.ping())
}

fn beside_release(env: &TestEnv) -> Result {
    Release::FIRST.program()?;
    let mut bridge = ClusterFixture::connected(
        env,
        ClusterSpec { build: Build::Released(Release::FIRST), ..ClusterSpec::relaxed() },
    )?;
    let proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let edges: Vec<Edge> = bridge.cluster.edges().collect();
    for &edge in &edges {
        // The others elect a leader and take over, in each mix of the two programs.
        bridge.cluster.kill(edge)?;
        bridge.cluster.wait_settled()?;
        eventually(TIMEOUT, || bridge.ping())?;
        bridge.cluster.install(edge, Build::Current);
        start(&mut bridge.cluster, edge)?;
    }
    require_no_discontinuity(&bridge.cluster)?;
    proof.finish(env, &bridge, Allowed::default())?;

    edges.iter().try_for_each(|edge| bridge.cluster.kill(*edge))?;
    edges.iter().try_for_each(|edge| bridge.cluster.reboot(*edge))?;
    edges.iter().try_for_each(|edge| bridge.cluster.restart(*edge))?;
    bridge.cluster.wait_ready()?;
    eventually(TIMEOUT, || bridge.ping())?;
    bridge.cluster.stop(edges[0])?;
    bridge.cluster.install(edges[0], Build::Released(Release::FIRST));
    start(&mut bridge.cluster, edges[0])?;
    let digests = bridge.cluster.digests()?;
    ensure!(digests.iter().all(|(.., digest)| *digest == digests[0].2), "the states differ: {digests:?}");
    eventually(TIMEOUT, || bridge.ping())
}

fn others(cluster: &Cluster, edge: Edge) -> Result<[Edge; 2]> {
    let others: Vec<Edge> = cluster.edges().filter(|other| *other != edge).collect();
    others.try_into().ok().context("three nodes")
}

/// Stops a node, copies its `data_dir`, and starts it again, which makes the copy outdated.
fn back_up(cluster: &mut Cluster, edge: Edge) -> Result<Backup> {
    cluster.kill(edge)?;
    let backup = cluster.back_up(edge, "old")?;
    start(cluster, edge).map(|()| backup)
}

fn restore_and_restart(cluster: &mut Cluster, backup: &Backup, reboots: bool) -> Result {
    cluster.restore(backup)?;
    if reboots {
        cluster.reboot(backup.edge)?;
    }
    cluster.restart(backup.edge)
}

fn start(cluster: &mut Cluster, edge: Edge) -> Result {
    restart_and_rebalance(cluster, edge)?;
    cluster.wait_settled()
}

/// Applies a new revision through `edge`, and returns its number.
fn change_configuration(cluster: &Cluster, edge: Edge) -> Result<u64> {
    let changed = format!("{}\n[pools.spare]\naddresses = \"10.98.0.0/24\"\n", Gateway::default().toml());
    cluster.node(edge).apply(&changed)?;
    revision(cluster, edge)
}

fn revision(cluster: &Cluster, edge: Edge) -> Result<u64> {
    cluster.node(edge).json(&["status"])?["config_revision"].as_u64().context("no revision")
}

fn require_revision(cluster: &Cluster, wanted: u64) -> Result {
    for edge in cluster.edges() {
        let found = revision(cluster, edge)?;
        ensure!(found == wanted, "{edge} has revision {found}, not {wanted}");
    }
    Ok(())
}

fn require_no_discontinuity(cluster: &Cluster) -> Result {
    for (edge, log) in cluster.logs() {
        ensure!(!log.contains("discontinuity"), "{edge} has had a discontinuity");
    }
    Ok(())
}
