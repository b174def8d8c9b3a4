//! Catching up over a link so slow that one transfer outlasts the transport's timeouts (10 s in profile `ci`).

use crate::partial::expect_none_was_faulty;
use crate::prelude::*;
use crate::spare_voters::{member_row, padded_gateway, wait_spare};

scenarios! {
    /// a join by a 3 MB snapshot at 1.6 Mbit/s completes in one transfer and shows progress (tc)
    "catch_up::slow_snapshot" => slow_snapshot,
    /// a log entry of 1 MB reaches a voter at 800 kbit/s, which is no fault of that voter (tc)
    "catch_up::slow_append" => slow_append,
    /// a third node joins over 384 kbit/s, which its probes must not overload (tc)
    "catch_up::thin_join" => thin_join,
}

const TIMEOUT: Duration = Duration::from_secs(90);
/// Bytes in one revision of the configuration, just below the limit.
const REVISION_LEN: usize = 1_000_000;
/// An unpaced transfer fills this queue, and heartbeats then time out behind it.
const DEEP_QUEUE: Duration = Duration::from_secs(3);

/// One voter, because an election on a busy host would restart the transfer.
fn slow_snapshot(env: &TestEnv) -> Result {
    let shape = ClusterSpec { nodes: 2, members: Some(1), build: Build::Tiny, ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, shape, &Gateway::default().toml())?;
    let (first, joiner) = (Edge::named("edge-1")?, Edge::named("edge-2")?);
    for _ in 0..3 {
        cluster.node(first).apply(&padded_gateway(REVISION_LEN))?;
    }
    force_snapshots(&cluster)?;
    cluster.throttle(joiner, "1600kbit", DEEP_QUEUE)?;

    let token = cluster.node(first).cli_ok(&["token", "create"])?;
    let address = first.advertised();
    let args = ["join", &address, "--token", token.trim()];
    let started = Instant::now();
    expect_exit(cluster.node(joiner), &[&args[..], &["--deadline", "1s"]].concat(), 7, "")?;
    let mut join = cluster.node(joiner).spawn_cli(&args)?;
    // Reported last, so that a transfer that never ends is not taken for a missing report.
    let shown = eventually(TIMEOUT / 3, || shows_progress(&cluster, first, joiner));
    ensure!(join.wait_exit(TIMEOUT).context("join")?.success(), "the join failed: {}", join.log());
    env.note(format_args!("joined after {:.1} s", started.elapsed().as_secs_f64()));
    shown?;
    ensure!(join.log().contains("is receiving a snapshot: "), "the join shows no progress: {}", join.log());
    let log = cluster.node(joiner).log();
    let transfers = log.lines().filter(|line| line.contains("receiving a snapshot bytes=")).count();
    ensure!(transfers == 1, "the snapshot was sent {transfers} times");
    cluster.join(joiner)?;
    eventually(TIMEOUT, || {
        let row = member_row(cluster.node(first), joiner)?;
        ensure!(row["vote"] == "voter" && row["replicating"] == true, "{first} shows {row}");
        Ok(())
    })?;
    cluster.wait_settled()
}

/// Commits entries until every member has a snapshot; a tiny build then purges the start of its log.
fn force_snapshots(cluster: &Cluster) -> Result {
    let has_snapshot = |edge: &Edge| {
        let files = std::fs::read_dir(cluster.node(*edge).data_dir().join("snapshots"));
        files.is_ok_and(|files| files.flatten().any(|file| file.path().extension().is_none()))
    };
    for _ in 0..1_000 {
        if cluster.present().iter().all(has_snapshot) {
            return Ok(());
        }
        cluster.any()?.cli_ok(&["undrain"])?;
    }
    Err("no snapshot after 1,000 commits".into())
}

fn shows_progress(cluster: &Cluster, member: Edge, joiner: Edge) -> Result {
    for queried in [member, joiner] {
        let row = member_row(cluster.node(queried), joiner)?;
        let (received, total) = (&row["snapshot"]["received_bytes"], &row["snapshot"]["total_bytes"]);
        ensure!(received.as_u64() > Some(0) && received.as_u64() < total.as_u64(), "{queried} shows {row}");
        ensure!(row["vote"] == "learner" && row["replicating"] == false, "{queried} shows {row}");
    }
    expect_text(&cluster.node(joiner).health_text("catching-up")?, &[" of 3.0 MB"])?;
    ensure!(cluster.node(joiner).cli(&["status", "--check"])?.code == Some(8), "`status --check` passes");
    Ok(())
}

/// The one frame takes longer than the append's base deadline and than the timeouts of both ends of the connection:
/// probes and heartbeats take about 450 kbit/s of the link.
fn slow_append(env: &TestEnv) -> Result {
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    let (leader, slow) = (cluster.leader()?, cluster.follower()?);
    cluster.throttle(slow, "800kbit", Duration::from_millis(200))?;
    let started = Instant::now();
    // The command may report that one node lags; the revision is committed in any case.
    let applied = cluster.node(leader).apply(&padded_gateway(REVISION_LEN));
    let has_revision = |edge: Edge| {
        let revision = &cluster.node(edge).json(&["status"])?["config_revision"];
        ensure!(*revision == 2, "{edge} has revision {revision}; the apply ended with {applied:?}");
        Ok(())
    };
    has_revision(leader)?;
    let reported = eventually(TIMEOUT / 3, || cluster.node(leader).health_text("no-spare-node"));
    eventually(TIMEOUT, || has_revision(slow))?;
    env.note(format_args!("replicated after {:.1} s", started.elapsed().as_secs_f64()));
    reported?;
    wait_spare(&cluster, 1)?;
    expect_none_was_faulty(&cluster)
}

fn thin_join(env: &TestEnv) -> Result {
    let spec = ClusterSpec { members: Some(2), ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, spec, &Gateway::default().toml())?;
    let joiner = Edge::named("edge-3")?;
    cluster.throttle(joiner, "384kbit", Duration::from_millis(100))?;
    cluster.join(joiner)
}
