//! A node gets a new `advertise` address, by the commands of "Changing a node's address" in docs/operate/operations.md.

use crate::prelude::*;
use crate::spare_voters::{member_row, wait_spare};

scenarios! {
    /// the manual's procedure moves the leader, then a follower, to new addresses; the tunnel stays
    "address_change::one_node" => by_the_manual,
    /// the leader crashes and returns at a new address while another voter is down
    "address_change::majority" => needed_for_majority,
    /// a node that the others cannot reach says so, although it reaches them
    "address_change::unreachable" => unreachable,
}

const TIMEOUT: Duration = Duration::from_secs(20);

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/operations.md");
const HEADING: &str = "## Changing a node's address";

/// The values in the manual's example.
const OLD: &str = "198.18.0.12";
const NEW: &str = "198.18.0.22";
const CONFIG: &str = "/etc/pontoon/node.toml";

fn by_the_manual(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let leader = fixture.cluster.leader()?;
    follow_manual(&mut fixture.cluster, leader)?;
    wait_moved(&fixture.cluster, leader)?;
    wait_spare(&fixture.cluster, 1)?;
    fixture.ping()?;
    let leads_now = fixture.cluster.leader()?;
    let other = fixture.cluster.other_than(&[leader, leads_now])?;
    follow_manual(&mut fixture.cluster, other)?;
    wait_moved(&fixture.cluster, other)?;
    wait_spare(&fixture.cluster, 1)?;
    fixture.cluster.wait_balanced()?;
    fixture.ping()?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn needed_for_majority(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    fixture.ping()?;
    let cluster = &mut fixture.cluster;
    let (leader, down) = (cluster.leader()?, cluster.follower()?);
    cluster.fail_over(down)?;
    cluster.kill(leader)?;
    // The node is already down, so the procedure starts after its stop.
    for command in
        commands()?.into_iter().skip_while(|command| !command.starts_with("systemctl stop")).skip(1)
    {
        run(cluster, leader, &command)?;
    }
    wait_moved(cluster, leader)?;
    cluster.wait_served()?;
    fixture.ping()?;

    // This node's log still has the old address.
    fixture.cluster.restart_and_wait(down)?;
    wait_moved(&fixture.cluster, leader)?;
    wait_spare(&fixture.cluster, 1)?;
    fixture.ping()?;
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn unreachable(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let cluster = &mut fixture.cluster;
    wait_spare(cluster, 1)?;
    let edge = cluster.follower()?;
    for (protocol, symptom) in [("tcp", "cannot connect to this node"), ("udp", "heartbeats between")] {
        cluster.fabric.add_rule(&format!("ip daddr {} {protocol} dport 7400 drop", edge.link()))?;
        let node = cluster.node(edge);
        let text = eventually(TIMEOUT, || {
            let text = node.health_text("unreachable")?;
            ensure!(text.matches(symptom).count() == 2, "{edge} reports: {text}");
            Ok(text)
        })?;
        env.note(format_args!("without {protocol}: {text}"));
        ensure!(node.cli(&["status", "--check"])?.code == Some(8), "`status --check` passes on {edge}");
        let quorum = &node.json(&["status"])?["quorum"];
        ensure!(protocol == "udp" || quorum["spare"] == 0, "{edge} counts itself as a replica: {quorum}");
        cluster.heal()?;
        cluster.node(edge).wait_health("unreachable", None, TIMEOUT)?;
        wait_spare(cluster, 1)?;
    }
    fixture.ping()
}

/// Returns the commands of the procedure, without their comments.
fn commands() -> Result<Vec<String>> {
    let manual = std::fs::read_to_string(MANUAL).context(MANUAL)?;
    let (_, section) = manual.split_once(HEADING).context("the manual lacks the procedure")?;
    let block = section.split("```").nth(1).context("the procedure has no commands")?;
    let without_comment =
        |line: &str| line.split_once("  #").map_or(line, |(command, _)| command).trim().to_owned();
    Ok(block.lines().skip(1).map(without_comment).collect())
}

fn follow_manual(cluster: &mut Cluster, edge: Edge) -> Result {
    commands()?.iter().try_for_each(|command| run(cluster, edge, command))
}

/// Runs one command of the manual on `edge`, with that node's addresses and files.
fn run(cluster: &mut Cluster, edge: Edge, command: &str) -> Result {
    let config = cluster.path(&format!("{edge}/node.toml"));
    let command = command
        .replace(OLD, &edge.link().to_string())
        .replace(NEW, &new_address(edge))
        .replace(CONFIG, &config.to_string_lossy());
    let words: Vec<&str> = command.split_whitespace().collect();
    let done = match words[..] {
        ["systemctl", "stop", "pontoon"] => cluster.stop(edge),
        // The unit reports its start once the control socket answers.
        ["systemctl", "start", "pontoon"] => cluster.start_daemon(edge).map(|()| cluster.mark_present(edge)),
        ["pontoon", ..] => cluster.node(edge).cli_ok(&words[1..]).map(drop),
        _ => cluster.machine(edge).run("sh", &["-c", &command]).map(drop),
    };
    done.context(format!("{edge}: {command}"))
}

fn new_address(edge: Edge) -> String {
    format!("198.18.0.{}", edge.link().octets()[3] + 100)
}

/// Waits until every present node shows `moved` as up at its new address.
fn wait_moved(cluster: &Cluster, moved: Edge) -> Result {
    eventually(TIMEOUT, || {
        cluster.present().into_iter().try_for_each(|edge| {
            let row = member_row(cluster.node(edge), moved)?;
            let is_there = row["address"] == format!("{}:7400", new_address(moved));
            ensure!(is_there && row["state"] == "up" && row["replicating"] == true, "{edge} shows {row}");
            Ok(())
        })
    })
}
