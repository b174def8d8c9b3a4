//! A member is removed while its daemon runs. Its certificate, its session keys and its join token then open nothing.
//!
//! A removed daemon has no lease and so relays no packets. Its earlier datagrams are therefore recorded and sent again:
//! a node that still has the session key drops them as replayed, and one without it as of an unknown session.

use std::net::{SocketAddr, UdpSocket};

use testbed_checkers::pcap;

use crate::prelude::*;

scenarios! {
    /// a running member is removed: no Raft link, RPC, heartbeat, relayed packet or join is accepted
    "membership::removed_credentials" => removed,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const DROPPED: &str = "pontoon_esp_dropped_packets_total";
const LINKS_REFUSED: &str = "pontoon_link_refused_total";

/// The number of datagrams of each kind that are sent again.
const COPIES: usize = 5;

/// The position of a mesh datagram's kind, after its session id.
const KIND_AT: usize = 8;

/// The kinds of datagram that must have been recorded.
const KINDS: [(&str, u8); 3] =
    [("probe", PROBE), ("bundle of inner packets", INNER), ("bundle of ESP", INNER + 1)];
const PROBE: u8 = node_daemon::cluster::mesh::Kind::Probe as u8;
const INNER: u8 = node_daemon::cluster::mesh::Kind::Packet as u8 + 1;

fn removed(env: &TestEnv) -> Result {
    let spec = ClusterSpec { members: Some(2), ..ClusterSpec::relaxed() };
    let mut fixture = ClusterFixture::without_tunnel(env, spec)?;
    let [member, _, removed] = edges(&fixture.cluster)?;
    let token = fixture.cluster.node(member).cli_ok(&["token", "create"])?;
    let join = ["join", &member.advertised(), "--token", token.trim()];
    fixture.cluster.node(removed).cli_ok(&join)?;
    fixture.cluster.heal()?;
    fixture.client.initiate(ALICE)?;
    let datagrams = record_datagrams(&fixture, removed, member)?;
    let cluster = &mut fixture.cluster;
    expect_dropped(cluster, removed, member, &datagrams, "mesh_replayed")?;

    // The partition keeps the removal from the node, so it continues to use its credentials.
    cluster.partition(&[removed])?;
    cluster.wait_served()?;
    eventually(TIMEOUT, || cluster.node(member).cli_ok(&["members", "remove", "edge-3"]).map(drop))?;
    // Entries from before the removal may still arrive: the leader's kernel retransmits them on the closed connection.
    let (_, removal, _) = cluster.digest(member)?;
    cluster.fabric.heal()?;
    for edge in cluster.present() {
        eventually(TIMEOUT, || {
            let node = cluster.node(edge);
            ensure!(node.metric(LINKS_REFUSED, "not-member")? > 0.0, "{edge} has refused no connection");
            ensure!(node.metric(DROPPED, "mesh_session")? > 0.0, "{edge} has dropped no heartbeat");
            Ok(())
        })?;
    }
    check_excluded(cluster, removed, member, removal)?;
    fixture.ping()?;

    let cluster = &mut fixture.cluster;
    cluster.leave(removed)?;
    expect_exit(cluster.node(removed), &join, 1, "the cluster refused the join")?;
    expect_dropped(cluster, removed, member, &datagrams, "mesh_session")?;
    let members = cluster.node(member).json(&["members"])?;
    ensure!(members["members"].as_array().is_some_and(|all| all.len() == 2), "the members are {members}");
    Ok(())
}

/// Checks that the removed node can neither write the log nor read it from index `removal` on, and that its RPCs get no
/// response.
fn check_excluded(cluster: &Cluster, removed: Edge, member: Edge, removal: u64) -> Result {
    let node = cluster.node(removed);
    ensure!(node.cli(&["token", "create"])?.code != Some(0), "the removed node committed a command");
    cluster.node(member).apply(&format!("{}# after the removal\n", Gateway::default().toml()))?;
    let status = node.json(&["status"])?;
    ensure!(
        status["quorum"]["up"] == 1 && status["config_revision"] == 1,
        "the removed node reports {status}"
    );
    node.health_text("removed")?;
    eventually(TIMEOUT, || {
        let blamed =
            ["no-quorum", "no-leader", "node-down"].into_iter().find(|it| node.health_text(it).is_ok());
        ensure!(blamed.is_none(), "the removed node raises {blamed:?} for a cluster that works");
        Ok(())
    })?;
    let text = node.cli_ok(&["status"])?;
    ensure!(text.starts_with("REMOVED") && !text.contains("recover"), "the removed node prints:\n{text}");
    let (_, applied, _) = cluster.digest(removed)?;
    ensure!(applied < removal, "the node has applied entry {applied}, but was removed by entry {removal}");
    Ok(())
}

/// Makes `from` relay the tunnel's packets to `to`, and returns `COPIES` datagrams of each of `KINDS`.
fn record_datagrams(fixture: &ClusterFixture, from: Edge, to: Edge) -> Result<Vec<Vec<u8>>> {
    let cluster = &fixture.cluster;
    cluster.wait_rebalanced()?;
    cluster.block_forwarding()?;
    let segment = cluster.movable_segment(&fixture.client, ALICE)?;
    cluster.move_segment(0, from)?;
    cluster.move_segment(segment, to)?;
    let capture = cluster.capture(SnapLen::Whole)?;
    (0..COPIES).try_for_each(|_| fixture.ping())?;

    let (addresses, mut all) = ([from.link().octets(), to.link().octets()].concat(), Vec::new());
    pcap::for_each_frame(&capture.stop()?, |frame| {
        const UDP: u8 = 17;
        if frame.ip.get(12..20) == Some(&addresses[..]) && frame.ip[9] == UDP {
            all.extend(frame.ip.get(20 + 8..).map(<[u8]>::to_vec));
        }
        Ok(())
    })?;
    let mut chosen = Vec::new();
    for (name, kind) in KINDS {
        let found: Vec<_> =
            all.iter().filter(|datagram| datagram.get(KIND_AT) == Some(&kind)).take(COPIES).collect();
        ensure!(found.len() == COPIES, "rejected: only {} datagrams of the kind {name:?}", found.len());
        chosen.extend(found.into_iter().cloned());
    }
    Ok(chosen)
}

/// Sends `datagrams` from the machine `from`, and checks that `to` drops each of them for `reason`.
fn expect_dropped(cluster: &Cluster, from: Edge, to: Edge, datagrams: &[Vec<u8>], reason: &str) -> Result {
    let dropped = || cluster.node(to).metric(DROPPED, reason).unwrap_or(0.0) as usize;
    // The counter is exported twice a second.
    std::thread::sleep(Duration::from_secs(1));
    let (before, copies) = (dropped(), datagrams.to_vec());
    let target: SocketAddr = to.advertised().parse().context("address")?;
    let send = move || {
        let socket = UdpSocket::bind((from.link(), 0))?;
        copies.iter().try_for_each(|datagram| socket.send_to(datagram, target).map(drop))
    };
    cluster.machine(from).within(send)?.context("send")?;
    let what = format!("datagrams that {to} dropped as {reason}");
    wait_eq(TIMEOUT, &what, datagrams.len(), || Ok(dropped().saturating_sub(before)))
}
