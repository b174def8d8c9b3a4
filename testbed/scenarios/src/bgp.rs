//! BGP through two tunnels to strongSwan and BIRD, with 1,000 prefixes (docs/clients/bgp.md).

use testbed_net::fixtures::cloud::{self, Cloud, EXTRA, HOST, PREFIXES, SERVER_TABLE, TUNNELS, table};

use crate::prelude::*;

scenarios! {
    /// learned routes outlast a takeover; redundant tunnels are separated; a dead tunnel's traffic takes the other
    "bgp::failover" => failover,
    /// refused, limited, withdrawn and forgotten routes, with the guard and the published table
    "bgp::routes" => routes,
}

const TIMEOUT: Duration = Duration::from_secs(30);

fn failover(env: &TestEnv) -> Result {
    let mut cloud = Cloud::start(env, ClusterSpec::relaxed(), true)?;
    let [_, second] = check_serving(&cloud)?;
    let segment = cloud.cluster.segment_of(&cloud.ends[0].0.only_sa(TUNNELS[0])?)?;
    cloud.cluster.move_segment(segment, second)?;
    cloud.cluster.wait_no_moves()?;
    let [first, stayed] = check_serving(&cloud).context("after a move to the other tunnel's node")?;
    ensure!(stayed == second, "the tunnel with the older session has moved");

    // The next owner's table stays empty until its session is enabled.
    let others = cloud.cluster.others(first);
    let on_others = |cloud: &Cloud, command| {
        others.iter().try_for_each(|edge| cloud.birdc(&format!("{edge}/bird"), command))
    };
    on_others(&cloud, "disable tunnel1")?;
    cloud.cluster.fail_over(first)?;
    wait_link_addresses(&cloud)?;
    carries(&cloud, 0).context("without a session")?;
    ensure!(cloud.counts(0)? == [PREFIXES, 0], "an empty table has withdrawn routes");
    on_others(&cloud, "enable tunnel1")?;
    check_serving(&cloud).context("after a takeover")?;

    cloud.cut(0)?;
    wait_eq(TIMEOUT, "routes of the dead tunnel", [0, PREFIXES], || cloud.counts(0))?;
    carries(&cloud, 1)
}

fn routes(env: &TestEnv) -> Result {
    let mut cloud =
        Cloud::start(env, ClusterSpec { steering: "shared-mac", ..ClusterSpec::relaxed() }, false)?;
    let owners = check_serving(&cloud)?;
    let reports =
        |text: Option<&str>| cloud.cluster.node(owners[0]).wait_health("dynamic-routes", text, TIMEOUT);
    cloud.birdc("router", "enable bad")?;
    reports(Some("(3 refused)"))?;
    carries(&cloud, 0)?;
    cloud.birdc("router", "disable bad")?;
    let limited =
        cloud::gateway().replace("learn.table", &format!("learn.max_routes = {PREFIXES}\nlearn.table"));
    cloud.cluster.any()?.apply(&limited)?;
    cloud.birdc("router", "enable extra")?;
    reports(Some(&format!("{EXTRA} exceeds learn.max_routes")))?;
    cloud.cluster.any()?.apply(&cloud::gateway())?;
    wait_published(&cloud, PREFIXES + 1)?;
    reports(None)?;
    cloud.birdc("router", "disable extra")?;
    wait_published(&cloud, PREFIXES)?;

    // The node's default route leads to the outside network.
    let third = cloud.cluster.other_than(&owners)?;
    cloud.cluster.server.ip(&format!("route add {EXTRA} via {}", third.inside()))?;
    cloud.cluster.fabric.add_rule(&format!("oifname \"out-*\" ip daddr {EXTRA} counter"))?;
    let leaks = |cluster: &Cluster| -> Result<bool> {
        let sent = cluster.server.run("ping", &["-nqc1", "-W0.3", "10.40.0.9"]);
        ensure!(sent.is_err(), "a withdrawn prefix is reachable");
        Ok(cluster.fabric.matched_frames()? > 0)
    };
    ensure!(!leaks(&cloud.cluster)?, "cleartext to a withdrawn prefix");
    cloud.cluster.kill(third)?;
    cloud.cluster.machine(third).ip(&format!("route del blackhole {EXTRA}"))?;
    ensure!(!leaks(&cloud.cluster)?, "cleartext after a crash");
    cloud.cluster.restart_and_rebalance(third)?;
    ensure!(!leaks(&cloud.cluster)?, "cleartext after a restart");
    ensure!(cloud.wait_converged()? == owners, "rebalancing has moved a tunnel");
    let node = cloud.cluster.any()?;
    for name in TUNNELS {
        expect_exit(node, &["routes", "forget", name], 6, "in clear")?;
        node.cli_ok(&["routes", "forget", name, "--accept-risk", "cleartext"])?;
    }
    wait_eq(TIMEOUT, "cleartext to a forgotten prefix", true, || leaks(&cloud.cluster))?;

    node.cli_ok(&["terminate", "--connection", TUNNELS[0]])?;
    wait_eq(TIMEOUT, "routes without an SA", [0, PREFIXES], || cloud.counts(0))?;
    env.note(node.cli_ok(&["routes"])?);
    node.apply(&Gateway::default().toml())?;
    wait_published(&cloud, 0)?;
    for edge in cloud.cluster.edges() {
        let routes = || cloud.cluster.machine(edge).ip("route show table all");
        let remains = |all: String| all.contains("169.254.") || all.contains("10.27.");
        wait_eq(TIMEOUT, "routes of a removed link", false, || routes().map(remains))?;
    }
    Ok(())
}

/// Checks the sessions, the link addresses, the traffic and the announcements inside. Returns the tunnels' owners.
fn check_serving(cloud: &Cloud) -> Result<[Edge; 2]> {
    let owners = cloud.wait_converged()?;
    wait_link_addresses(cloud)?;
    wait_published(cloud, PREFIXES)?;
    carries(cloud, 0).map(|()| owners)
}

fn wait_link_addresses(cloud: &Cloud) -> Result {
    eventually(TIMEOUT, || {
        for tunnel in 0..TUNNELS.len() {
            let (owner, address) = (cloud.owner(tunnel)?, format!("169.254.1{tunnel}.2/30"));
            for edge in cloud.cluster.edges() {
                let has = cloud.cluster.machine(edge).ip("address")?.contains(&address);
                ensure!(has == (edge == owner), "{address} on {edge}: {has}, and the owner is {owner}");
            }
        }
        Ok(())
    })
}

/// Waits until every node publishes `count` routes, and the server has learned them.
fn wait_published(cloud: &Cloud, count: usize) -> Result {
    let nodes = cloud.cluster.present().into_iter().map(|edge| (cloud.cluster.machine(edge), 101));
    nodes.chain([(&cloud.cluster.server, SERVER_TABLE)]).try_for_each(|(machine, number)| {
        wait_eq(TIMEOUT, machine.name(), count, || Ok(table(machine, number)?.lines().count()))
    })
}

/// Waits until the server and each node reach the cloud, and the server's packets take this tunnel.
fn carries(cloud: &Cloud, tunnel: usize) -> Result {
    // More than a BGP session sends meanwhile.
    const DATAGRAMS: u32 = 30;
    let received =
        || -> Result<u64> { Ok(cloud.ends[tunnel].0.only_sa(TUNNELS[tunnel])?.child()?.packets_in) };
    eventually(TIMEOUT, || {
        for edge in cloud.cluster.present() {
            cloud.cluster.machine(edge).run("ping", &["-nqc1", "-W1", &HOST.to_string()]).context(edge)?;
        }
        let before = received()?;
        echo_from(&cloud.router, SERVER.into(), Some(HOST), DATAGRAMS)?;
        ensure!(received()? >= before + u64::from(DATAGRAMS), "the replies did not take {}", TUNNELS[tunnel]);
        Ok(())
    })
}
