//! A node that is alive but cannot carry traffic gives up its segments, and the checks that find it cause no outage.

use testbed_net::world::silent_fault::SilentFault::{
    self, DeadPort, HeavyLoss, NoDefaultRoute, NoLargeFrames, NoReception, NoTransmission,
};

use crate::prelude::*;

scenarios! {
    /// the holder's outside port drops all frames, then those from it, then large ones
    "checks::outside" => |env| each(env, ClusterSpec::relaxed(), &[DeadPort(Net::Outside), NoTransmission(Net::Outside), NoLargeFrames(Net::Outside)]),
    /// with a shared MAC, an inside port drops the frames to the node, then many frames; the default route is removed
    "checks::inside_and_route" => |env| each(env, ClusterSpec { steering: "shared-mac", ..ClusterSpec::relaxed() }, &[NoReception(Net::Inside), HeavyLoss(Net::Inside), NoDefaultRoute]),
    /// two gateways and a witness decide by the next hop or `monitor`; an evacuated node takes over from a dead one
    "checks::two_gateways" => two_gateways,
    /// nothing moves for one failed path, a next hop that fails for all, or a saturated port
    "checks::no_false_moves" => no_false_moves,
    /// on a private VLAN only the next hop counts, and its failure is remembered across a restart
    "checks::private_vlan_and_restart" => private_vlan_and_restart,
    /// a node that joins with a dead port, and so has never passed a check, is evacuated until the port works; one that starts without a carrier gets no segment
    "checks::join_with_dead_port" => join_with_dead_port,
    /// two nodes that join on the same wrong VLAN, where they reach each other, are both evacuated
    "checks::join_on_wrong_vlan" => join_on_wrong_vlan,
    /// a founder whose inside port has never worked warns of it, and the later nodes do not
    "checks::miswired_founder" => miswired_founder,
    /// a node with a dead port whose planned move stalls is fenced
    "checks::stalled_move" => stalled_move,
}

const TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than any check takes to fail.
const OBSERVATION: Duration = Duration::from_secs(4);

fn start(env: &TestEnv, spec: ClusterSpec) -> Result<ClusterFixture> {
    let fixture = ClusterFixture::connected(env, spec)?;
    fixture.cluster.wait_rebalanced()?;
    fixture.cluster.wait_checks_proven()?;
    Ok(fixture)
}

fn each(env: &TestEnv, spec: ClusterSpec, faults: &[SilentFault]) -> Result {
    let fixture = start(env, spec)?;
    let (cluster, check) = (&fixture.cluster, InvariantCheck::start(&fixture, SnapLen::Headers)?);
    for (edge, fault) in cluster.edges().zip(faults) {
        cluster.wait_no_moves()?;
        [0, fixture.segment()?].into_iter().try_for_each(|segment| cluster.move_segment(segment, edge))?;
        evacuate(&fixture, *fault, edge).context(format!("{fault:?}"))?;
        env.note(format_args!("{fault:?}: {}", cluster.node(edge).wait_raised("check-failed", "warning")?));
        fault.repair(cluster, edge)?;
        cluster.wait_balanced()?;
        cluster.edges().try_for_each(|edge| cluster.node(edge).wait_cleared("check-failed"))?;
    }
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

/// Injects the fault, and checks that only this node leaves service and that the tunnel works.
fn evacuate(fixture: &ClusterFixture, fault: SilentFault, edge: Edge) -> Result {
    let cluster = &fixture.cluster;
    fault.inject(cluster, edge)?;
    cluster.wait_evacuated(edge)?;
    cluster.node(edge).wait_raised("evacuated", "critical")?;
    ensure!(cluster.node(edge).get("/readyz")?.0 == 503, "{edge} is still ready");
    cluster.others(edge).into_iter().try_for_each(|other| cluster.node(other).wait_ready())?;
    fixture.ping()?;
    cluster.client.run("ping", &["-nq", "-c", "1", "-w", "9", "-s", "1300", &SERVER.to_string()]).map(drop)
}

fn two_gateways(env: &TestEnv) -> Result {
    let mut fixture = start(env, ClusterSpec { witness: true, ..ClusterSpec::relaxed() })?;
    let (first, second) = (Edge::named("edge-1")?, Edge::named("edge-2")?);
    // The inside has no next hop, so nothing shows which end has failed.
    DeadPort(Net::Inside).inject(&fixture.cluster, first)?;
    alarm_only(&fixture.cluster, &[first, second], "inside: edge-")?;
    for edge in [first, second] {
        let monitor = |text: &str| text.replace("[inside]", &format!("[inside]\nmonitor = [\"{SERVER6}\"]"));
        fixture.cluster.restart_with_node_toml(edge, monitor)?;
        fixture.cluster.wait_rebalanced()?;
    }
    evacuate(&fixture, DeadPort(Net::Inside), first)?;
    fixture.cluster.node(first).wait_health(
        "check-failed",
        Some("the monitored address fd00:10::9"),
        TIMEOUT,
    )?;
    let last = fixture.cluster.node(second);
    last.wait_health("node-cut-off", Some("edge-1"), TIMEOUT)?;
    last.wait_raised("no-spare-node", "warning")?;
    expect_exit(last, &["drain"], FAILED, "no node can take")?;
    expect_exit(last, &["segments", "move", "7", "edge-1"], FAILED, "cannot serve")?;
    // The second node fails while the first is held down.
    fixture.cluster.fabric.heal()?;
    evacuate(&fixture, DeadPort(Net::Outside), second)?;
    fixture.cluster.fail_over(first)?;
    fixture.cluster.node(second).wait_ready()?;
    fixture.cluster.fabric.heal()?;
    fixture.ping()
}

fn no_false_moves(env: &TestEnv) -> Result {
    let fixture = start(env, ClusterSpec::relaxed())?;
    let (cluster, edges) = (&fixture.cluster, fixture.cluster.present());
    cluster.fabric.cut_paths(&[(edges[0].port(Net::Inside), edges[1].port(Net::Inside))])?;
    alarm_only(cluster, &edges[..2], "inside: edge-")?;
    cluster.fabric.add_rule("iifname out-client drop")?;
    alarm_only(cluster, &edges, "the next hop")?;

    cluster.fabric.throttle(&edges[0].port(Net::Inside), "10mbit", Duration::from_millis(50))?;
    let socket = cluster.server.within(|| std::net::UdpSocket::bind("0.0.0.0:0"))??;
    std::thread::scope(|scope| {
        let observer = scope.spawn(|| alarm_only_while(cluster, &edges[..1], "saturated link"));
        while !observer.is_finished() {
            (0..8).for_each(|_| drop(socket.send_to(&[0; 1_400], (edges[0].inside(), 9))));
            std::thread::sleep(Duration::from_millis(2));
        }
        observer.join().map_err(|_| "the observer panicked")?
    })
}

/// Like `alarm_only_while`, and then ends the loss in the switch.
fn alarm_only(cluster: &Cluster, edges: &[Edge], text: &str) -> Result {
    alarm_only_while(cluster, edges, text)?;
    cluster.fabric.heal()?;
    edges.iter().try_for_each(|edge| cluster.node(*edge).wait_cleared("check-failed"))?;
    none_evacuated(cluster)
}

/// Checks that `edges` raise the alarm and stay ready, and that no node is evacuated.
fn alarm_only_while(cluster: &Cluster, edges: &[Edge], text: &str) -> Result {
    std::thread::sleep(OBSERVATION);
    for node in edges.iter().map(|edge| cluster.node(*edge)) {
        node.wait_health("check-failed", Some(text), TIMEOUT)?;
        node.wait_ready()?;
    }
    none_evacuated(cluster)
}

fn none_evacuated(cluster: &Cluster) -> Result {
    let found = cluster
        .events()?
        .into_iter()
        .find(|(_, event)| event["code"] == "evacuated" || event["cause"] == "drained");
    ensure!(found.is_none(), "{found:?}");
    Ok(())
}

fn private_vlan_and_restart(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    cluster.isolate_nodes()?;
    cluster.form(3, &Gateway::default().toml())?;
    std::thread::sleep(OBSERVATION);
    let alarm = cluster.events()?.into_iter().find(|(_, event)| event["code"] == "check-failed");
    ensure!(alarm.is_none(), "{alarm:?}");

    let edge = cluster.holder()?;
    for was_evacuated in [false, true] {
        cluster.fail_over(edge)?;
        DeadPort(Net::Outside).inject(&cluster, edge)?;
        cluster.restart(edge)?;
        cluster.node(edge).wait_health("check-failed", Some("the next hop"), TIMEOUT)?;
        cluster.node(edge).wait_raised("evacuated", "critical")?;
        cluster.wait_evacuated(edge)?;
        cluster.wait_no_moves()?;
        if was_evacuated {
            ensure_got_no_segment(&cluster, edge).context("a restart ended the evacuation")?;
        }
    }
    Ok(())
}

fn join_with_dead_port(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    let (edge, fault) = (cluster.edges().last().context("no node")?, DeadPort(Net::Outside));
    fault.inject(&cluster, edge)?;
    cluster.form(2, &Gateway::default().toml())?;
    cluster.join(edge)?;
    cluster.node(edge).wait_raised("evacuated", "critical")?;
    cluster.wait_evacuated(edge)?;
    fault.repair(&cluster, edge)?;
    cluster.node(edge).wait_cleared("evacuated")?;
    cluster.wait_balanced()?;

    cluster.stop(edge)?;
    cluster.set_links(edge, &[Net::Outside], false)?;
    cluster.restart(edge)?;
    cluster.node(edge).wait_raised("cut-off", "critical")?;
    std::thread::sleep(OBSERVATION);
    ensure_got_no_segment(&cluster, edge)
}

fn join_on_wrong_vlan(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    let later = [Edge::named("edge-2")?, Edge::named("edge-3")?];
    let [one, other] = later.map(|edge| edge.port(Net::Outside));
    for [inside, outside] in [["iifname", "oifname"], ["oifname", "iifname"]] {
        cluster
            .fabric
            .add_rule(&format!("{inside} {{ {one}, {other} }} {outside} != {{ {one}, {other} }} drop"))?;
    }
    cluster.form(1, &Gateway::default().toml())?;
    for edge in later {
        cluster.join(edge)?;
        cluster.node(edge).wait_raised("evacuated", "critical")?;
    }
    std::thread::sleep(OBSERVATION);
    later.into_iter().try_for_each(|edge| cluster.wait_evacuated(edge))?;
    cluster.fabric.heal()?;
    cluster.wait_balanced()
}

fn miswired_founder(env: &TestEnv) -> Result {
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    let founder = Edge::named("edge-1")?;
    DeadPort(Net::Inside).inject(&cluster, founder)?;
    cluster.form(3, &Gateway::default().toml())?;
    cluster.node(founder).wait_health("check-failed", Some("inside: no reply has ever arrived"), TIMEOUT)?;
    for edge in cluster.others(founder) {
        ensure!(!cluster.node(edge).health()?.contains_key("check-failed"), "{edge} reports a failed check");
    }
    DeadPort(Net::Inside).repair(&cluster, founder)?;
    cluster.node(founder).wait_cleared("check-failed")
}

/// Checks that the running process of `edge` has never been given a segment.
fn ensure_got_no_segment(cluster: &Cluster, edge: Edge) -> Result {
    let events = cluster.node(edge).events()?;
    let got = events.iter().find(|it| it["kind"] == "handover" && it["to"] == *edge.to_string());
    ensure!(got.is_none(), "{edge} has got a segment: {got:?}");
    Ok(())
}

fn stalled_move(env: &TestEnv) -> Result {
    let fixture = start(env, ClusterSpec::relaxed())?;
    let (cluster, edge) = (&fixture.cluster, fixture.cluster.follower()?);
    // The owner needs a connection to each next owner, and heartbeats do not.
    let leader = cluster.leader()?;
    let third = cluster.other_than(&[edge, leader])?;
    cluster.fabric.add_rule(&format!(
        "iifname {} oifname {} ip protocol tcp drop",
        edge.port(Net::Link),
        third.port(Net::Link)
    ))?;
    // A drain avoids the third node. A move stalls only when that is the last target.
    cluster.drain(edge)?;
    cluster.undrain(edge)?;
    cluster.drain(leader)?;
    DeadPort(Net::Outside).inject(cluster, edge)?;
    cluster.wait_evacuated(edge)?;
    ensure!(cluster.logs().iter().any(|(_, log)| log.contains("has stalled")), "the move did not stall");
    fixture.ping()?;
    cluster.fabric.heal()?;
    cluster.undrain(leader)?;
    cluster.wait_balanced()?;
    fixture.ping()
}
