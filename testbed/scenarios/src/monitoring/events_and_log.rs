//! `pontoon events --all -f` through failures and restarts, and `pontoon log`.

use std::collections::BTreeSet;

use testbed_support::exec::tail;

use crate::prelude::*;

scenarios! {
    /// events of all nodes through restarts, each once; log levels at run time; a quiet debug level
    "monitoring::events_and_log" => events_and_log,
}

const TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which an idle cluster is observed, and the debug lines that a node may write in it.
const IDLE: (Duration, usize) = (Duration::from_secs(3), 5);

fn events_and_log(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let edges: Vec<Edge> = fixture.cluster.edges().collect();
    follow_events(&mut fixture, edges[0], edges[2])?;
    change_levels(env, &fixture, edges[0])
}

fn follow_events(fixture: &mut ClusterFixture, local: Edge, remote: Edge) -> Result {
    let output = fixture.cluster.path("events.out");
    let mut follower =
        fixture.cluster.node(local).spawn_cli_to(&["-o", "json", "events", "--all", "-f"], &output)?;
    for edge in fixture.cluster.edges() {
        wait_for(&follower, &edge.to_string(), "started", 1)?;
    }

    fixture.cluster.kill(remote)?;
    wait_for(&follower, &remote.to_string(), "no-answer", 1)?;
    let table = fixture.cluster.node(local).cli_ok(&["events", "--all", "--kind", "raft"])?;
    expect_text(&table, &["edge-2  raft started", "edge-3  notice no-answer"])?;
    expect_exit(fixture.cluster.node(local), &["log", "reset", "--all"], FAILED, "edge-3")?;
    fixture.cluster.supervise(remote, vec![("RUST_LOG", "debug".to_owned())]);
    fixture.cluster.restart(remote)?;
    wait_for(&follower, &remote.to_string(), "restarted", 1)?;
    wait_for(&follower, &remote.to_string(), "started", 2)?;
    fixture.cluster.wait_ready()?;

    fixture.cluster.kill(local)?;
    wait_for(&follower, "-", "disconnected", 1)?;
    fixture.cluster.restart(local)?;
    wait_for(&follower, &local.to_string(), "started", 2)?;
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_settled()?;

    // Every event of a running process was printed exactly as often as its node has it.
    let stored = fixture.cluster.events()?;
    eventually(TIMEOUT, || {
        let printed = printed(&follower);
        for (edge, event) in &stored {
            let fields = event.as_object().context("an event is an object")?;
            let is_same =
                |it: &&Value| it["source"] == edge.to_string() && fields.iter().all(|(k, v)| it[k] == *v);
            let seen = printed.iter().filter(is_same).count();
            let has = stored.iter().filter(|(node, other)| node == edge && other == event).count();
            ensure!(seen == has, "{edge} has {event} {has} times, and it was printed {seen} times");
        }
        Ok(())
    })?;
    follower.still_running()
}

fn change_levels(env: &TestEnv, fixture: &ClusterFixture, local: Edge) -> Result {
    let node = fixture.cluster.node(local);
    let levels = || -> Result<BTreeSet<String>> {
        let shown = node.json(&["log", "--all"])?;
        let nodes = shown["nodes"].as_array().context("nodes")?;
        Ok(nodes.iter().map(|it| format!("{} {}", it["node"], it["level"])).collect())
    };
    let initial = levels()?;
    let mistyped = node.cli(&["log", "degub"])?;
    ensure!(mistyped.code == Some(2) && levels()? == initial, "a mistyped level: {mistyped:?}");
    let changed = node.cli_ok(&["log", "debug", "--all"])?;
    let is_explained = changed.contains("undo:  pontoon log reset --all");
    ensure!(is_explained && changed.matches("at level debug").count() == 3, "{changed}");

    fixture.cluster.wait_rebalanced()?;
    let before = fixture.cluster.logs();
    std::thread::sleep(IDLE.0);
    for ((edge, old), (_, new)) in before.iter().zip(fixture.cluster.logs()) {
        let added = new.get(old.len()..).unwrap_or_default();
        let lines = added.matches("DEBUG").count();
        ensure!(lines <= IDLE.1, "idle {edge} wrote {lines} debug lines:\n{}", tail(added, 20));
        env.note(format_args!("idle {edge} wrote {lines} debug lines"));
    }

    fixture.client.rekey_child(ALICE)?;
    let log = fixture.cluster.node(fixture.owner()?).log();
    for wanted in ["received CREATE_CHILD_SA request", "sent CREATE_CHILD_SA response"] {
        let line = log.lines().find(|line| line.contains(wanted) && line.contains(ALICE));
        env.note(line.context(format!("no line with {wanted:?}:\n{}", tail(&log, 20)))?);
    }

    let mark = node.log().lines().count();
    node.cli_ok(&["log", "openraft=debug"])?;
    wait_until!(TIMEOUT, node.log().lines().count() > mark + 100, "openraft=debug has no effect")?;
    node.cli_ok(&["log", "reset", "--all"])?;
    ensure!(levels()? == initial, "reset gave {:?}, not {initial:?}", levels()?);
    Ok(())
}

/// Returns the complete lines of the follower.
fn printed(follower: &Daemon) -> Vec<Value> {
    follower.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn wait_for(follower: &Daemon, source: &str, what: &str, times: usize) -> Result {
    eventually(TIMEOUT, || {
        let seen = printed(follower).iter().filter(|it| it["source"] == source && it["what"] == what).count();
        ensure!(seen >= times, "{seen} of {times} times {what} of {source}:\n{}", tail(&follower.log(), 20));
        Ok(())
    })
}
