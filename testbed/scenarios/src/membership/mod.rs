//! A cluster grows, shrinks and restarts node by node under load, without packet loss or new handshakes.

pub(crate) mod join_refusals;
pub(crate) mod removed_member;

use testbed_net::world::disk::{DiskFault, DiskFaultGuard};

use crate::chaos;
use crate::prelude::*;

scenarios! {
    /// 3, 5, 7, 3 nodes by join and leave under load: 0 lost, 0 duplicated
    "membership::grow_and_shrink" => grow_and_shrink,
    /// every node stopped and started under load: 0 lost, 0 duplicated
    "membership::rolling_restart" => rolling_restart,
    /// a stopping leader waits for a new leader, even if the other disks are slow (strace)
    "membership::leader_stops" => leader_stops,
    /// a dead node is removed, the rest drained and undrained under load: 0 lost, 0 duplicated
    "membership::drain_and_remove" => drain_and_remove,
    /// leave: refused if it would lose quorum, repeated after an interruption, run after a removal
    "membership::leave_again" => leave_again,
    /// join, drain, undrain, members remove: interrupted, repeated, refused when a precondition fails
    "membership::repeated_commands" => repeated_commands,
    /// leave completes while another node, leader or follower, is suspended
    "membership::leave_beside_hung" => leave_with_hung_node,
    /// a command that was forwarded to a suspended leader is repeated with the next leader
    "membership::undrain_hung_leader" => undrain_with_hung_leader,
}

/// Probe interval in each tunnel.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Probe interval with 100 tunnels. On two cores, only a release build sustains the full rate through client, nodes and
/// capture.
const PROBE_INTERVAL_MANY: Duration =
    if cfg!(debug_assertions) { Duration::from_millis(100) } else { PROBE_INTERVAL };
const TIMEOUT: Duration = Duration::from_secs(20);
/// A hung node is detected quickly, and RPCs to it time out after 2 s.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Slow enough that persisting a vote takes longer than a drained node needs to become idle.
const SLOW_DISK: DiskFault = DiskFault::Slow(Duration::from_millis(150));

fn grow_and_shrink(env: &TestEnv) -> Result {
    let tunnels = env.choose(16, 100);
    let (mut fixture, tunnels) = cluster_with_tunnels(env, 3, 7, tunnels)?;
    run_under_load(env, &mut fixture, &tunnels, |cluster, probes| {
        let all: Vec<Edge> = cluster.edges().collect();
        for wanted in [5, 7] {
            for &edge in &all[..wanted] {
                if !cluster.present().contains(&edge) {
                    cluster.join(edge)?;
                    wait_all_alive(probes)?;
                }
            }
            cluster.wait_balanced()?;
        }
        // Every other node to leave is the leader.
        while cluster.present().len() > 3 {
            let edge = match cluster.present().len() % 2 {
                1 => cluster.leader()?,
                _ => *cluster.present().last().context("no node is present")?,
            };
            cluster.leave(edge)?;
            cluster.wait_settled()?;
            wait_all_alive(probes)?;
        }
        Ok(())
    })
}

fn rolling_restart(env: &TestEnv) -> Result {
    let (mut fixture, tunnels) = cluster_with_tunnels(env, 3, 3, env.choose(16, 100))?;
    run_under_load(env, &mut fixture, &tunnels, |cluster, probes| {
        for edge in cluster.edges() {
            stop_as_follower(cluster, edge)?;
            cluster.wait_settled()?;
            wait_all_alive(probes)?;
            cluster.restart_and_rebalance(edge)?;
            wait_all_alive(probes)?;
        }
        Ok(())
    })
}

fn leader_stops(env: &TestEnv) -> Result {
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    let leader = cluster.leader()?;
    cluster.drain(leader)?;
    let others = cluster.edges().filter(|edge| *edge != leader);
    let disk_faults =
        others.map(|edge| cluster.inject_disk_fault(edge, SLOW_DISK)).collect::<Result<Vec<_>>>()?;
    ensure!(cluster.leader()? == leader, "rejected: {leader} lost leadership before it was stopped");
    stop_as_follower(&mut cluster, leader)?;
    disk_faults.into_iter().try_for_each(DiskFaultGuard::end)
}

/// Stops a node. If it is the leader, it must see a new leader before it exits.
fn stop_as_follower(cluster: &mut Cluster, edge: Edge) -> Result {
    let led = cluster.leader()? == edge;
    cluster.stop(edge)?;
    let moved = cluster.node(edge).log().contains("leadership transferred");
    ensure!(moved || !led, "{edge} exited before another node became leader");
    Ok(())
}

/// Loss caused by the crash itself is not counted; `failover` and `crash_in_exchange` cover that.
fn drain_and_remove(env: &TestEnv) -> Result {
    let (mut fixture, tunnels) = cluster_with_tunnels(env, 4, 4, env.choose(16, 100))?;
    let dead = fixture.cluster.edges().last().context("four nodes")?;
    fixture.cluster.kill_and_settle(dead)?;
    run_under_load(env, &mut fixture, &tunnels, |cluster, probes| {
        cluster.any()?.cli_ok(&["members", "remove", &dead.to_string()])?;
        let voters = cluster.any()?.json(&["status"])?["quorum"]["voters"].clone();
        ensure!(voters == 3, "{voters} voters remain after removing one of 4");
        // This includes the leader.
        for edge in cluster.present() {
            cluster.drain(edge)?;
            wait_all_alive(probes)?;
            cluster.undrain(edge)?;
            cluster.wait_balanced()?;
            wait_all_alive(probes)?;
        }
        Ok(())
    })
}

/// Starts a cluster on the first `members` of `nodes` machines and connects `tunnels` tunnels.
pub(crate) fn cluster_with_tunnels(
    env: &TestEnv,
    members: usize,
    nodes: usize,
    tunnels: usize,
) -> Result<(ClusterFixture, Tunnels)> {
    let shape = ClusterSpec { nodes, members: Some(members), ..ClusterSpec::relaxed() };
    let fixture = ClusterFixture::without_tunnel(env, shape)?;
    let tunnels = Tunnels::connect(&fixture.client, tunnels)?;
    Ok((fixture, tunnels))
}

/// Runs `steps` while a counted probe stream flows in every tunnel.
pub(crate) fn run_under_load(
    env: &TestEnv,
    fixture: &mut ClusterFixture,
    tunnels: &Tunnels,
    steps: impl FnOnce(&mut Cluster, &[EchoProbe]) -> Result,
) -> Result {
    let check = InvariantCheck::start(fixture, SnapLen::Headers)?;
    let probes = EchoProbe::start_all(
        &fixture.cluster.client,
        tunnels.addresses(),
        env.choose(PROBE_INTERVAL, PROBE_INTERVAL_MANY),
    )?;
    wait_all_alive(&probes)?;
    let losses = LossCheck::start(&fixture.cluster)?;
    steps(&mut fixture.cluster, &probes)?;
    let lossless = losses.finish(env, &fixture.cluster, probes);
    check.finish(env, fixture, Allowed::default()).and(lossless)
}

pub(crate) fn wait_all_alive(probes: &[EchoProbe]) -> Result {
    chaos::wait_all_alive(probes, Instant::now(), TIMEOUT)
}

fn leave_again(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let cluster = &mut fixture.cluster;
    let [first, second, third] = edges(cluster)?;
    let id_of = |cluster: &Cluster, edge: Edge| cluster.own_status(edge)?["id"].as_u64().context("id");

    // With only two nodes up, neither may leave.
    cluster.kill_and_settle(third)?;
    expect_exit(cluster.node(second), &["leave"], DANGEROUS, "members remove edge-3")?;
    cluster.restart_and_wait(third)?;

    // Kill the node at several points during `leave`. Each repeat resumes, and the last one completes and reports it.
    let id = id_of(cluster, third)?;
    for ms in [20, 60, 120, 250] {
        let mut command = cluster.node(third).spawn_cli(&["leave"])?;
        std::thread::sleep(Duration::from_millis(ms));
        cluster.kill(third)?;
        command.kill()?;
        cluster.wait_settled()?;
        cluster.restart(third)?;
        cluster.node(third).wait_status("edge-3", TIMEOUT)?;
    }
    cluster.leave(third)?;
    let routes = cluster.machine(third).ip("route show")?;
    ensure!(!routes.contains("10.99."), "a node that has left keeps routes: {routes}");
    cluster.wait_settled()?;
    expect_text(&cluster.node(third).cli_ok(&["leave"])?, &["nothing was done"])?;
    cluster.join(third)?;
    cluster.wait_balanced()?;
    let new = id_of(cluster, third)?;
    ensure!(new > id, "{third} was node {id} and is node {new}: IDs must not be reused");

    // A node removed while it was down learns that from the members, and clears its directory.
    cluster.kill(third)?;
    eventually(TIMEOUT, || cluster.node(first).cli_ok(&["members", "remove", &third.to_string()]).map(drop))?;
    cluster.restart(third)?;
    // Its status reports the removal and the command to run.
    cluster.node(third).wait_status("pontoon leave", TIMEOUT)?;
    cluster.leave(third)?;
    cluster.join(third)?;
    cluster.wait_balanced()?;
    fixture.ping()?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn repeated_commands(env: &TestEnv) -> Result {
    let shape = ClusterSpec { nodes: 4, members: Some(3), ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, shape, &Gateway::default().toml())?;
    let [first, second, third, new_node] = edges(&cluster)?;

    let interrupt_and_repeat = |cluster: &Cluster, at: Edge, args: &[&str]| -> Result {
        for ms in [10, 30, 90] {
            let mut command = cluster.node(at).spawn_cli(args)?;
            std::thread::sleep(Duration::from_millis(ms));
            command.kill()?;
        }
        (0..2).try_for_each(|_| cluster.node(at).cli_ok(args).map(drop))
    };

    let token = cluster.node(third).cli_ok(&["token", "create"])?;
    interrupt_and_repeat(&cluster, new_node, &["join", &second.advertised(), "--token", token.trim()])?;
    cluster.join(new_node)?;
    cluster.node(second).wait_voters(4, TIMEOUT)?;

    interrupt_and_repeat(&cluster, new_node, &["drain", "edge-1"])?;
    ensure!(cluster.placement()?.iter().all(|place| place.owner != Some(first)), "{first} is not drained");
    interrupt_and_repeat(&cluster, third, &["undrain", "edge-1"])?;
    cluster.wait_balanced()?;

    let remove = ["members", "remove", "edge-4"];
    expect_exit(cluster.node(second), &remove, DANGEROUS, "pontoon leave")?;
    cluster.kill_and_settle(new_node)?;
    cluster.node(second).cli_ok(&remove)?;
    // Same result as for a mistyped name: no record of a removed node is kept.
    expect_exit(cluster.node(second), &remove, NOT_FOUND, "there is no node edge-4")?;
    cluster.node(second).wait_voters(3, TIMEOUT)?;

    cluster.kill_and_settle(third)?;
    let remove = ["members", "remove", "edge-1", "--accept-risk", "node-is-up"];
    expect_exit(cluster.node(second), &remove, DANGEROUS, "restart the other voters")?;
    expect_exit(cluster.node(second), &remove, DANGEROUS, "stays a voter")?;
    expect_exit(cluster.node(second), &["leave"], DANGEROUS, "stays a voter")?;
    cluster.node(second).wait_voters(3, TIMEOUT)
}

/// Suspends another node at several points of `leave`: before, during and near the end of the drain.
fn leave_with_hung_node(env: &TestEnv) -> Result {
    let shape = ClusterSpec { nodes: 5, ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, shape, &Gateway::default().toml())?;
    let delays = env.choose(&[30][..], &[0, 30, 80]);
    for (ms, hung_leads) in delays.iter().flat_map(|&ms| [(ms, true), (ms, false)]) {
        cluster.wait_balanced()?;
        let leader = cluster.leader()?;
        let [leaving, follower, ..] = cluster.edges().filter(|edge| *edge != leader).collect::<Vec<_>>()[..]
        else {
            return Err("five nodes".into());
        };
        let hung = if hung_leads { leader } else { follower };
        let started = Instant::now();
        let mut command = cluster.node(leaving).spawn_cli(&["leave"])?;
        std::thread::sleep(Duration::from_millis(ms));
        cluster.pause(hung)?;
        let status = command.wait_exit(LEAVE_TIMEOUT).context(format!("{hung} hangs after {ms} ms"))?;
        env.note(format_args!(
            "{hung} suspended {ms} ms after {leaving} started to leave, which took {} ms",
            started.elapsed().as_millis()
        ));
        ensure!(status.success(), "leave exited with {status}: {}", command.log());
        cluster.resume(hung)?;
        // A second `leave` reports that there is nothing to do.
        cluster.leave(leaving)?;
        cluster.join(leaving)?;
    }
    Ok(())
}

fn undrain_with_hung_leader(env: &TestEnv) -> Result {
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    let leader = cluster.leader()?;
    let follower = cluster.other_than(&[leader])?;
    cluster.drain(follower)?;
    cluster.pause(leader)?;
    // The follower forwards the proposal before it suspects the leader, and never receives a response.
    cluster.node(follower).cli_ok(&["undrain"])?;
    cluster.resume(leader)?;
    cluster.wait_balanced()
}
