//! The Raft side of a restore: a node with an older log is detected, does not vote based on it, and catches up
//! automatically.

use testbed_net::world::cluster::restore::Backup;

use crate::prelude::*;

scenarios! {
    /// one node of three gets an older data_dir: it catches up, and the next failure costs no SA
    "restore::one_restored" => one_restored,
    /// a restored node does not elect a lagging one; the third returns and nothing is lost
    "restore::no_vote" => no_vote,
    /// two nodes are restored behind a partition; the third discards its log when it returns
    "restore::diverged" => diverged,
    /// the first node runs alone on a copy from before the joins; it stops when the others reach it
    "restore::before_joins" => before_joins,
    /// as before, but only one other node runs: it keeps its state unless the loss is accepted
    "restore::before_joins_no_majority" => before_joins_no_majority,
    /// a rolling upgrade from the released program keeps the SAs; it reads a log with a discontinuity
    "restore::beside_first_release" => beside_release,
}

const TIMEOUT: Duration = Duration::from_secs(60);

fn one_restored(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    for reboots in [false, true] {
        let leader = fixture.cluster.leader()?;
        let [restored, _] = others(&fixture.cluster, leader)?;
        let backup = back_up(&mut fixture.cluster, restored)?;
        eventually(TIMEOUT, || fixture.ping())?;
        fixture.cluster.kill(restored)?;
        restore_and_restart(&mut fixture.cluster, &backup, reboots)?;
        fixture.cluster.wait_ready()?;
        fixture.cluster.wait_settled()?;

        fixture.cluster.kill_and_settle(leader)?;
        eventually(TIMEOUT, || fixture.ping())?;
        start(&mut fixture.cluster, leader)?;
    }
    require_no_discontinuity(&fixture.cluster)?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn no_vote(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let complete = fixture.cluster.leader()?;
    let [restored, lagging] = others(&fixture.cluster, complete)?;
    let backup = back_up(&mut fixture.cluster, restored)?;
    fixture.cluster.kill_and_settle(lagging)?;
    let revision = change_configuration(&fixture.cluster, complete)?;
    fixture.cluster.kill(complete)?;
    fixture.cluster.kill(restored)?;

    restore_and_restart(&mut fixture.cluster, &backup, false)?;
    fixture.cluster.restart(lagging)?;
    eventually(TIMEOUT, || {
        expect_text(&fixture.cluster.node(lagging).log(), &["waiting for the voters"])?;
        fixture.cluster.node(restored).health_text("log-unverified")
    })?;
    for edge in [restored, lagging] {
        expect_check_fails(fixture.cluster.node(edge))?;
    }

    start(&mut fixture.cluster, complete)?;
    require_revision(&fixture.cluster, revision)?;
    require_no_discontinuity(&fixture.cluster)?;
    eventually(TIMEOUT, || fixture.ping())
}

fn diverged(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let survivor = fixture.cluster.leader()?;
    let restored = others(&fixture.cluster, survivor)?;
    let backups = [back_up(&mut fixture.cluster, restored[0])?, back_up(&mut fixture.cluster, restored[1])?];
    let lost_revision = change_configuration(&fixture.cluster, survivor)?;
    eventually(TIMEOUT, || fixture.ping())?;

    fixture.cluster.partition(&[survivor])?;
    restored.iter().try_for_each(|edge| fixture.cluster.kill(*edge))?;
    backups.iter().try_for_each(|backup| restore_and_restart(&mut fixture.cluster, backup, true))?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_settled()?;
    eventually(TIMEOUT, || fixture.ping())?;

    fixture.cluster.heal()?;
    eventually(TIMEOUT, || expect_text(&fixture.cluster.node(survivor).log(), &["discarded a log"]))?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_balanced()?;
    require_revision(&fixture.cluster, lost_revision - 1)?;
    fixture.cluster.kill_and_settle(restored[0])?;
    eventually(TIMEOUT, || fixture.ping())
}

/// Returns three nodes, of which the first is cut off and runs on a copy from before the others joined.
fn with_reverted_founder(env: &TestEnv) -> Result<ClusterFixture> {
    let spec = ClusterSpec { members: Some(1), steering: "shared-mac", ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::without_tunnel(env, spec)?;
    let cluster = &mut fixture.cluster;
    let [first, second, third] = edges(cluster)?;
    let backup = cluster.back_up_running(first, "alone")?;
    [second, third].into_iter().try_for_each(|edge| cluster.join(edge))?;
    let (_, joined, _) = cluster.digest(third)?;

    cluster.kill_and_settle(first)?;
    cluster.partition(&[first])?;
    restore_and_restart(cluster, &backup, true)?;
    cluster.node(first).wait_ready()?;
    // Its log passes the entries at which the others joined.
    eventually(TIMEOUT, || {
        cluster.node(first).cli_ok(&["token", "create", "--ttl", "1s"])?;
        ensure!(cluster.digest(first)?.1 > joined, "the log is still short");
        Ok(())
    })?;
    Ok(fixture)
}

fn before_joins(env: &TestEnv) -> Result {
    let mut fixture = with_reverted_founder(env)?;
    let cluster = &mut fixture.cluster;
    let [first, second, third] = edges(cluster)?;
    cluster.fabric.heal()?;
    cluster.wait_failure_exit(first)?;
    expect_text(&cluster.node(first).log(), &["has run as a second cluster", "rejoin the cluster"])?;
    cluster.node(cluster.leader()?).wait_health("node-reverted", Some("edge-1"), TIMEOUT)?;
    for edge in [second, third] {
        ensure!(cluster.node(edge).get("/readyz")?.0 == 200, "{edge} is not ready");
        ensure!(!cluster.node(edge).log().contains("has removed this node"), "{edge} believed {first}");
    }
    cluster.restart(first)?;
    cluster.wait_failure_exit(first)?;

    cluster.node(first).delete_data()?;
    cluster.start_daemon(first)?;
    cluster.join(first)?;
    cluster.node(second).wait_health("node-reverted", None, TIMEOUT)?;
    fixture.client.initiate(ALICE)?;
    fixture.ping()
}

fn before_joins_no_majority(env: &TestEnv) -> Result {
    let mut fixture = with_reverted_founder(env)?;
    let cluster = &mut fixture.cluster;
    let [first, second, third] = edges(cluster)?;
    // After its restart, the second node cannot greet the first as the leader of a majority.
    [second, third].into_iter().try_for_each(|edge| cluster.kill(edge))?;
    cluster.fabric.heal()?;
    cluster.restart(second)?;

    let node = cluster.node(second);
    node.wait_health("node-reverted", Some("edge-1"), TIMEOUT)?;
    expect_exit(node, &["leave"], DANGEROUS, "only current state")?;
    expect_exit(node, &["recover"], DANGEROUS, "a recovery may lose data")?;
    ensure!(!node.log().contains("has removed this node"), "{second} believed {first}");
    node.cli_ok(&["leave", "--accept-risk", "lose-data"]).map(drop)
}

fn beside_release(env: &TestEnv) -> Result {
    Release::FIRST.program()?;
    let mut fixture = ClusterFixture::connected(
        env,
        ClusterSpec { build: Build::Released(Release::FIRST), ..ClusterSpec::relaxed() },
    )?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let edges: Vec<Edge> = fixture.cluster.edges().collect();
    for &edge in &edges {
        // The others elect a leader and take over, in each mix of the two programs.
        fixture.cluster.kill_and_settle(edge)?;
        eventually(TIMEOUT, || fixture.ping())?;
        fixture.cluster.install(edge, Build::Current);
        start(&mut fixture.cluster, edge)?;
    }
    require_no_discontinuity(&fixture.cluster)?;
    check.finish(env, &fixture, Allowed::default())?;

    edges.iter().try_for_each(|edge| fixture.cluster.kill(*edge))?;
    edges.iter().try_for_each(|edge| fixture.cluster.reboot(*edge))?;
    edges.iter().try_for_each(|edge| fixture.cluster.restart(*edge))?;
    fixture.cluster.wait_ready()?;
    eventually(TIMEOUT, || fixture.ping())?;
    fixture.cluster.stop(edges[0])?;
    fixture.cluster.install(edges[0], Build::Released(Release::FIRST));
    start(&mut fixture.cluster, edges[0])?;
    let digests = fixture.cluster.digests()?;
    ensure!(digests.iter().all(|(.., digest)| *digest == digests[0].2), "the states differ: {digests:?}");
    eventually(TIMEOUT, || fixture.ping())
}

fn others(cluster: &Cluster, edge: Edge) -> Result<[Edge; 2]> {
    cluster.others(edge).try_into().ok().context("three nodes")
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
    cluster.restart_and_rebalance(edge)?;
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
