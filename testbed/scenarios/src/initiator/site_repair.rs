//! A site tunnel repairs itself (docs/clients/sites.md), with strongSwan as the branch gateway.

use ipsec::types::Segment;

use crate::initiator::{
    BRANCH, branch, default_branch, echo, expect_tunnel, owner, psk_config, start_branch,
};
use crate::prelude::*;

scenarios! {
    /// on the peer's IKE SA at another node: a closed child returns, and `initiate` reports a refused pair
    "initiator::repair_children" => children,
    /// a peer that has opened the tunnel with MOBIKE reboots, and is called again
    "initiator::repair_reboot" => reboot,
    /// the peer has three parts of our network: each is requested by its traffic, and ESP that is filtered is diagnosed
    "initiator::repair_narrowed" => narrowed,
    /// the peer knows the gateway by its second service address
    "initiator::local_address" => local_address,
}

const TIMEOUT: Duration = Duration::from_secs(45);
const FIRST: &str = "10.20.0.0/24";
const ADDED: &str = "10.21.0.0/24";

fn children(env: &TestEnv) -> Result {
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &psk_config("none"))?;
    let (node, peer) = (cluster.any()?, default_branch(&cluster.client, &cluster.path("branch"))?);
    cluster.wait_no_moves()?;
    peer.initiate(BRANCH)?;
    expect_tunnel(&peer, node, &cluster.client)?;
    let opened = peer.only_sa(BRANCH)?;
    let (segment, home) = (cluster.segment_of(&opened)?, owner(&cluster)?);
    if cluster.owner_of(&opened)? == home && segment != u64::from(Segment::of_connection(BRANCH).0) {
        cluster.move_segment(segment, cluster.other_than(&[home])?)?;
    }
    node.apply(&psk_config("always"))?;
    peer.swanctl(&["--terminate", "--child", "net"])?;
    peer.wait_child_replaced(&opened, TIMEOUT)?;
    eventually(TIMEOUT, || echo(&cluster.client))?;

    node.apply(&psk_config("always").replace(FIRST, &format!("{FIRST}\", \"{ADDED}")))?;
    expect_exit(node, &["initiate", BRANCH, "--timeout", "30s"], 1, ADDED)?;
    cluster.client.address("lo", "10.21.0.1/32")?;
    peer.load(&Connection { local_ts: vec![FIRST.to_owned(), ADDED.to_owned()], ..branch() })?;
    eventually(TIMEOUT, || cluster.server.run("ping", &["-n", "-c", "1", "-W", "1", "10.21.0.1"]))?;
    node.cli_ok(&["initiate", BRANCH, "--timeout", "30s"])?;
    eventually(TIMEOUT, || {
        let sa = node.only_sa()?;
        let children = sa["children"].as_array().map_or(0, Vec::len);
        ensure!(sa["spi_i"] == *opened.spi_i && children == 2, "expected two children on {opened:?}: {sa}");
        Ok(())
    })
}

fn narrowed(env: &TestEnv) -> Result {
    let toml = |start| psk_config(start).replace(FIRST, "10.20.0.0/16").replace("\"5s\"", "\"2s\"");
    let cluster = Cluster::start(env, ClusterSpec::relaxed(), &toml("trap"))?;
    let (node, peer) = (cluster.any()?, default_branch(&cluster.client, &cluster.path("branch"))?);
    let mut children = String::new();
    for part in 1..=3 {
        cluster.client.address("lo", &format!("10.20.{part}.1/32"))?;
        children += &format!(
            "part{part} {{\nlocal_ts = 10.20.{part}.0/24\nremote_ts = {NET}\nesp_proposals = {ESP}\n}}\n"
        );
    }
    let conf = format!(
        "connections {{\n{BRANCH} {{\nproposals = {IKE}\nlocal {{\nauth = psk\nid = {BRANCH}\n}}\n\
         remote {{\nauth = psk\nid = gw\n}}\nchildren {{\n{children}}}\n}}\n}}\n"
    );
    let file = cluster.path("parts.conf");
    std::fs::write(&file, conf).context("parts.conf")?;
    peer.swanctl(&["--load-conns", "--file", &file.display().to_string()])?;
    cluster.wait_no_moves()?;
    let ping =
        |part: u8| cluster.server.run("ping", &["-n", "-c", "1", "-W", "1", &format!("10.20.{part}.1")]);
    let children = || Ok(node.only_sa()?["children"].as_array().map_or(0, Vec::len));

    eventually(TIMEOUT, || ping(2))?;
    ensure!(children()? == 1, "the first request did not name the packet's network");
    eventually(TIMEOUT, || ping(1))?;
    node.apply(&toml("always"))?;
    eventually(TIMEOUT, || ping(3))?;
    wait_eq(TIMEOUT, "Child SAs", 3, children)?;

    // IKE messages begin with four zero bytes.
    cluster.fabric.add_rule("iifname out-client udp sport 4500 @th,64,32 != 0 drop")?;
    eventually(TIMEOUT, || {
        ensure!(ping(1).is_err(), "ESP is not filtered");
        let attempts = &node.json(&["diagnose", BRANCH])?["attempts"];
        ensure!(attempts[0]["cause"] == "no-esp", "{attempts}");
        Ok(())
    })
}

fn reboot(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let node = Pontoon::start(&world, &psk_config("trap").replace("\"5s\"", "\"2s\""))?;
    let mut peer = start_branch(&world.client, &world.path("branch"), &Settings::default())?;
    peer.connect(&Connection { mobike: true, ..branch() })?;
    expect_tunnel(&peer, &node, &world.client)?;
    peer.kill()?;
    drop(peer);
    let _peer = default_branch(&world.client, &world.path("branch-again"))?;
    eventually(TIMEOUT, || {
        let sas = node.sas()?;
        let up: Vec<&Value> = sas.iter().filter(|sa| sa["state"] == "established").collect();
        ensure!(up.len() == 1 && up[0]["initiator"] == "us", "the old IKE SA is not replaced: {sas:?}");
        echo(&world.client)
    })
}

fn local_address(env: &TestEnv) -> Result {
    const SECOND: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
    let spec = ClusterSpec { nodes: 1, ..ClusterSpec::relaxed() };
    let mut cluster = Cluster::start(env, spec, &psk_config("none"))?;
    let first = format!("\"{SERVICE}/24\"");
    let edge = Edge::named("edge-1")?;
    cluster
        .restart_with_node_toml(edge, |text| text.replace(&first, &format!("{first}, \"{SECOND}/24\"")))?;
    cluster.wait_ready()?;
    let node = cluster.any()?;
    let peer = start_branch(&cluster.client, &cluster.path("branch"), &Settings::default())?;
    peer.load(&Connection { remote_address: Some(SECOND.into()), ..branch() })?;
    eventually(TIMEOUT, || expect_exit(node, &["initiate", BRANCH], 1, "NO_PROPOSAL_CHOSEN"))?;
    let attempts = &node.json(&["diagnose", BRANCH])?["attempts"];
    ensure!(attempts[0]["cause"] == "source-address", "{attempts}");
    node.apply(&psk_config("always").replace("local  = {", &format!("local  = {{ address = \"{SECOND}\",")))?;
    expect_tunnel(&peer, node, &cluster.client)
}
