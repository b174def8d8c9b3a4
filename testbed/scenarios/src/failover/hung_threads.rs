//! Nodes whose heartbeats continue while a packet worker or the IKE runtime is stopped, without a service manager.

use testbed_net::world::cluster::hang::Threads;

use crate::prelude::*;

scenarios! {
    /// one of the holder's two workers hangs; the others take over, and the node returns when it recovers
    "failover::hung_worker" => hung_worker,
    /// the leader's IKE runtime hangs; it resigns, the others take over, and it returns when it recovers
    "failover::hung_runtime" => hung_runtime,
    /// the IKE runtimes of all nodes hang; all report it and keep their leases
    "failover::all_hung" => all_hung,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const WITHDRAWN: &str = "giving up the lease";

fn hung_worker(env: &TestEnv) -> Result {
    let mut fixture =
        ClusterFixture::connected(env, ClusterSpec { workers: &[2, 2, 2], ..ClusterSpec::default() })?;
    fixture.cluster.wait_rebalanced()?;
    let holder = fixture.reconnect_until(|owner| Ok(fixture.cluster.placement()?[0].owner == Some(owner)))?;
    let threads = Threads::WorkerOf(fixture.segment()?);
    hang_and_recover(env, &mut fixture, holder, threads)
}

fn hung_runtime(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    fixture.cluster.wait_rebalanced()?;
    let leader = fixture.reconnect_until(|owner| Ok(fixture.cluster.leader()? == owner))?;
    hang_and_recover(env, &mut fixture, leader, Threads::IkeRuntime)
}

fn hang_and_recover(env: &TestEnv, fixture: &mut ClusterFixture, edge: Edge, threads: Threads) -> Result {
    let check = InvariantCheck::start(fixture, SnapLen::Headers)?;
    fixture.ping()?;
    let hang = fixture.cluster.hang(edge, threads)?;
    let (started, probe) = (Instant::now(), fixture.probe(PROBE_INTERVAL)?);
    let log = || fixture.cluster.node(edge).log();
    fixture.cluster.wait_served().map_err(|stop| format!("{stop}\n{}", exec::tail(&log(), 20)))?;
    env.note(format_args!("taken over after {:.0?}", started.elapsed()));
    fixture.ping()?;
    expect_text(&log(), &[WITHDRAWN])?;
    if threads != Threads::IkeRuntime {
        let node = fixture.cluster.node(edge);
        node.wait_health("hung", Some("packet worker"), TIMEOUT)?;
        ensure!(node.get("/readyz")?.0 != 200, "{edge} is ready although its worker hangs");
    }

    fixture.cluster.end_hang(hang)?;
    fixture.cluster.node(edge).wait_health("hung", None, TIMEOUT)?;
    fixture.cluster.wait_rebalanced()?;
    fixture.ping()?;
    drop(probe);
    check.finish(env, fixture, Allowed::default()).map(drop)
}

fn all_hung(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    fixture.cluster.wait_rebalanced()?;
    let epochs = fixture.cluster.epochs()?;
    let mut hangs = Vec::new();
    for edge in fixture.cluster.edges() {
        hangs.push(fixture.cluster.hang(edge, Threads::IkeRuntime)?);
    }
    for edge in fixture.cluster.edges() {
        let node = fixture.cluster.node(edge);
        eventually(TIMEOUT, || expect_text(&node.log(), &["the IKE runtime made no progress"]))?;
    }
    fixture.ping()?;

    hangs.into_iter().try_for_each(|hang| fixture.cluster.end_hang(hang))?;
    fixture.cluster.wait_ready()?;
    for (edge, log) in fixture.cluster.logs() {
        ensure!(!log.contains(WITHDRAWN), "{edge} gave up its lease:\n{}", exec::tail(&log, 20));
    }
    ensure!(fixture.cluster.epochs()? == epochs, "segments moved: {:?}", fixture.cluster.events()?);
    fixture.ping()
}
