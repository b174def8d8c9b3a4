//! Starts that wait or fail: a node without a majority, and a joining node whose actors cannot start.

use std::os::unix::net::UnixDatagram;

use crate::prelude::*;
use crate::spare_voters::{member_row, wait_spare};

scenarios! {
    /// after a power cut one node is alone for 65 s: it waits, reports why, and can be stopped
    "startup::cold_start" => cold_start,
    /// a joining node whose actors cannot start exits and gets no vote
    "startup::half_started" => half_started,
}

const TIMEOUT: Duration = Duration::from_secs(40);
/// Longer than one minute, the longest timeout during start-up.
const ALONE_FOR: Duration = Duration::from_secs(65);

fn cold_start(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let before = fixture.client.only_sa(ALICE)?;
    let cluster = &mut fixture.cluster;
    let [alone, second, third] = edges(cluster)?;
    [alone, second, third].into_iter().try_for_each(|edge| cluster.kill(edge))?;

    cluster.restart(alone)?;
    eventually(TIMEOUT, || cluster.node(alone).health_text("no-quorum"))?;
    cluster.stop(alone).context("a stop while it waits")?;

    let path = cluster.path("notify");
    let manager = UnixDatagram::bind(&path).context("a socket for notifications")?;
    manager.set_read_timeout(Some(TIMEOUT))?;
    let path = path.to_string_lossy().into_owned();
    cluster.supervise(alone, vec![("NOTIFY_SOCKET", path), ("WATCHDOG_USEC", "5000000".into())]);
    cluster.restart(alone)?;
    let (started, mut ready) = (Instant::now(), false);
    // systemd needs READY=1 to end its start timeout, and then periodic WATCHDOG=1.
    while started.elapsed() < ALONE_FOR {
        let mut message = [0; 256];
        let received = manager.recv(&mut message);
        if let Some(ended) = cluster.node(alone).unexpected_exit() {
            return Err(format!("{alone}: {ended}").into());
        }
        let message = &message[..received.context("no notification for the service manager")?];
        ensure!(message != b"STOPPING=1", "{alone} stops after {:?}", started.elapsed());
        ready |= message == b"READY=1";
    }
    ensure!(ready, "{alone} did not send READY=1");
    ensure!(cluster.ping(server(false), 1).is_err(), "{alone} forwards without a majority");
    reports_waiting(cluster.node(alone))?;

    cluster.restart(second)?;
    cluster.node(alone).wait_ready()?;
    // Scripts run `doctor` or `status --check` now, before the next periodic health check.
    let health = cluster.node(alone).health()?;
    ensure!(!health.contains_key("starting"), "{alone} is ready, but reports {health:?}");
    cluster.restart_and_wait(third)?;
    wait_spare(cluster, 1)?;
    fixture.ping()?;
    ensure!(fixture.client.only_sa(ALICE)?.spi_r == before.spi_r, "the client had to reconnect");
    restarts_with_time_of_a_start(&mut fixture.cluster, alone, &manager)
}

/// `leave` executes the process again, while systemd's watchdog keeps running.
fn restarts_with_time_of_a_start(cluster: &mut Cluster, edge: Edge, manager: &UnixDatagram) -> Result {
    let next = || {
        let mut message = [0; 256];
        manager.recv(&mut message).ok().map(|len| String::from_utf8_lossy(&message[..len]).into_owned())
    };
    // The socket's queue is short.
    manager.set_nonblocking(true)?;
    std::iter::from_fn(next).for_each(drop);
    manager.set_nonblocking(false)?;
    cluster.leave(edge)?;
    let timeouts = std::iter::from_fn(next).take(20).filter(|message| message.starts_with("WATCHDOG_USEC="));
    let timeouts = Vec::from_iter(timeouts.take(2));
    ensure!(timeouts == ["WATCHDOG_USEC=600000000", "WATCHDOG_USEC=5000000"], "{edge} sent {timeouts:?}");
    Ok(())
}

fn reports_waiting(node: &Pontoon) -> Result {
    node.health_text("no-quorum")?;
    expect_text(&node.health_text("starting")?, &["waiting for a majority"])?;
    ensure!(node.cli(&["status", "--check"])?.code == Some(8), "`status --check` passes");
    expect_exit(node, &["wait", "--for", "ready", "--timeout", "1s"], 7, "")?;
    node.cli_ok(&["members"]).map(drop)
}

/// Start-up reads the node's credentials again after the catch-up. The leader is kept from reaching the node until that
/// file has been removed.
fn half_started(env: &TestEnv) -> Result {
    let shape = ClusterSpec { members: Some(2), ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, shape, &Gateway::default().toml())?;
    let [first, _, joiner] = edges(&cluster)?;
    cluster.fabric.add_rule(&format!("ip daddr {} tcp dport 7400 drop", joiner.link()))?;
    let token = cluster.node(first).cli_ok(&["token", "create"])?;
    let mut join = cluster.node(joiner).spawn_cli(&["join", &first.advertised(), "--token", token.trim()])?;
    // It lists segments once Raft runs.
    eventually(TIMEOUT, || cluster.node(joiner).cli_ok(&["segments"]))?;
    ensure!(cluster.node(joiner).cli(&["status", "--check"])?.code == Some(8), "`status --check` passes");
    let (credentials, aside) =
        (cluster.node(joiner).data_dir().join("credentials"), cluster.path("credentials"));
    std::fs::rename(&credentials, &aside).context(credentials.display())?;
    cluster.fabric.heal()?;

    ensure!(!join.wait_exit(TIMEOUT)?.success(), "the join succeeded: {}", join.log());
    let ended = cluster.wait_failure_exit(joiner);
    let vote = &member_row(cluster.node(first), joiner)?["vote"];
    ensure!(vote == "learner", "{joiner} is a {vote} without its actors");
    ended?;

    std::fs::rename(&aside, &credentials).context(credentials.display())?;
    cluster.restart(joiner)?;
    wait_spare(&cluster, 1)?;
    cluster.wait_balanced()
}
