//! BGP through two tunnels to strongSwan and BIRD, with 1,000 prefixes, and OSPF through one (docs/clients/bgp.md).

use testbed_net::fixtures::cloud::{self, Cloud, EXTRA, HOST, PREFIXES, SERVER_TABLE, TUNNELS, table};
use testbed_net::world::cluster::LINK_DEVICE;

use crate::config::enforceable::run_on_file;
use crate::firewall::{self, DROP_INVALID};
use crate::prelude::*;
use crate::routing::ping;

scenarios! {
    /// learned routes outlast a takeover; redundant tunnels are separated; a dead tunnel's traffic takes the other
    "bgp::failover" => failover,
    /// refused, limited, withdrawn and forgotten routes, with the guard and the published table
    "bgp::routes" => routes,
    /// a default route and a summary of the inside are learned only on request, and stay guarded; a blackhole conflicts
    "bgp::wide_routes" => wide_routes,
    /// replies through the other tunnel meet `ct state invalid drop`: the health code, and the manual's remedy
    "bgp::asymmetric" => asymmetric,
    /// the manual's example for AWS
    "bgp::aws" => |env| provider(env, "AWS", &manual_block("clients/bgp.md", "Setting up", "toml")?),
    /// the manual's example for Azure, with one link address and peers outside its subnet
    "bgp::azure" => |env| provider(env, "Azure", &manual_block(PROVIDERS, "Azure", "toml")?),
    /// the manual's example for Google Cloud
    "bgp::google" => |env| provider(env, "Google Cloud", &manual_block(PROVIDERS, "Google Cloud", "toml")?),
    /// the manual's OSPF with a configured neighbour: routes in both directions, also after a move and a takeover
    "bgp::ospf" => ospf,
}

const TIMEOUT: Duration = Duration::from_secs(30);
const PROVIDERS: &str = "clients/providers.md";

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
    // A node's conflict with one network, that of a link, delays no other route.
    let third = cloud.cluster.other_than(&owners)?;
    let on_third = |verb: &str, address: &str| {
        cloud.cluster.machine(third).ip(&format!("address {verb} {address} dev {LINK_DEVICE}"))
    };
    cloud.birdc("router", "disable extra")?;
    cloud.cluster.any()?.apply(&cloud::gateway())?;
    on_third("add", "169.254.11.3/24")?;
    cloud.birdc("router", "enable extra")?;
    wait_published(&cloud, PREFIXES + 1)?;
    let route = || cloud.cluster.machine(third).ip(&format!("route show {EXTRA}"));
    eventually(TIMEOUT, || expect_text(&route()?, &["pontoon0"]))?;
    on_third("del", "169.254.11.3/24")?;
    reports(None)?;
    on_third("add", "10.40.1.1/16")?;
    cloud.cluster.node(third).wait_health("dynamic-routes", Some("not used on this node"), TIMEOUT)?;
    wait_eq(TIMEOUT, "a route within a connected network", String::new(), route)?;
    on_third("del", "10.40.1.1/16")?;
    cloud
        .cluster
        .machine(third)
        .ip_all(&["link add unused type veth", "address add 10.40.1.1/16 dev unused"])?;
    eventually(TIMEOUT, || expect_text(&route()?, &["pontoon0"])).context("beside a device that is down")?;
    cloud.birdc("router", "disable extra")?;
    wait_published(&cloud, PREFIXES)?;

    // The node's default route leads to the outside network.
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
    let log = cloud.cluster.node(third).log();
    ensure!(
        log.rfind("configuration in force") < log.rfind("raft started"),
        "{third} started before its routes"
    );
    ensure!(cloud.wait_converged()? == owners, "rebalancing has moved a tunnel");
    let node = cloud.cluster.any()?;
    write_files(cloud.cluster.dir(), &[("clients.psk", PSK)])?;
    let renamed = cloud::gateway().replace("children.net", "children.all");
    let summarised = renamed.replace("learn.table", "routes = ['10.16.0.0/12', '10.32.0.0/11']\nlearn.table");
    let with_default = format!(
        "{renamed}[connections.tunnel1.children.other]\nlocal_ts = '10.50.0.0/24'\nremote_ts = '0.0.0.0/0'\n\
         routes = '0.0.0.0/0'\n"
    );
    for (toml, warns) in
        [(cloud::gateway(), false), (renamed, true), (summarised, false), (with_default, true)]
    {
        let file = cloud.cluster.path("changed.toml");
        std::fs::write(&file, &toml)?;
        let diff = node.cli_ok(&["config", "diff", &file.to_string_lossy()])?;
        ensure!(diff.contains("lose their routes") == warns, "{diff}");
    }
    for name in TUNNELS {
        expect_exit(node, &["routes", "forget", name], 6, "in clear")?;
        node.cli_ok(&["routes", "forget", name, "--accept-risk", "cleartext"])?;
    }
    wait_eq(TIMEOUT, "cleartext to a forgotten prefix", true, || leaks(&cloud.cluster))?;

    node.cli_ok(&["terminate", "--connection", TUNNELS[0]])?;
    wait_eq(TIMEOUT, "routes without an SA", [0, PREFIXES], || cloud.counts(0))?;
    env.note(node.cli_ok(&["routes"])?);
    lagging_node_keeps_routes(&mut cloud, third, owners[1])?;
    cloud.cluster.any()?.apply(&Gateway::default().toml())?;
    wait_published(&cloud, 0)?;
    for edge in cloud.cluster.edges() {
        let routes = || cloud.cluster.machine(edge).ip("route show table all");
        let remains = |all: String| all.contains("169.254.") || all.contains("10.27.");
        wait_eq(TIMEOUT, "routes of a removed link", false, || routes().map(remains))?;
    }
    Ok(())
}

/// Replaces `learn` by `routes` while the node `late` is paused, and back by a revision that it has to skip.
fn lagging_node_keeps_routes(cloud: &mut Cloud, late: Edge, other: Edge) -> Result {
    let with_routes = |line| if str::starts_with(line, "learn.") { "routes = '10.16.0.0/12'" } else { line };
    let learning = cloud::gateway();
    let summarised = Vec::from_iter(learning.lines().map(with_routes)).join("\n");
    let cluster = &mut cloud.cluster;
    let mut monitor = cluster.machine(late).command("ip");
    let monitor = exec::Daemon::start(monitor.args(["-4", "monitor", "route"]), &cluster.path("routes.log"))?;
    cluster.pause(late)?;
    cluster.wait_served()?;
    cluster.node(other).apply(&summarised)?;
    wait_eq(TIMEOUT, "prefixes of a child without learn", [[0, 0]; 2], || {
        Ok([cloud.counts(0)?, cloud.counts(1)?])
    })?;
    let cluster = &mut cloud.cluster;
    cluster.resume(late)?;
    let first_removal =
        eventually(TIMEOUT, || monitor.log().find("Deleted blackhole 10.").context("no removal"))?;
    expect_text(&monitor.log()[..first_removal], &["blackhole 10.16.0.0/12"])
        .context("before the first removal")?;

    let diff = run_on_file(cluster.node(other), &["config", "diff"], &learning)?;
    expect_text(&diff.stdout, &["unless they are learned: 10.16.0.0/12"])?;
    cluster.stop(late)?;
    cluster.machine(late).address(LINK_DEVICE, "172.16.5.1/24")?;
    cluster.node(other).apply(&format!("{learning}[pools.conflicting]\naddresses = '172.16.5.0/24'\n"))?;
    cluster.restart(late)?;
    eventually(TIMEOUT, || cluster.node(late).wait_health("config-not-enforced", Some("serving"), TIMEOUT))?;
    let diff = run_on_file(cluster.node(late), &["config", "diff"], &learning)?;
    expect_text(&diff.stdout, &["unless they are learned: 172.16.5.0/24"])
        .context("against the skipped revision")?;
    cloud.birdc("router", "enable extra")?;
    let route = || cloud.cluster.machine(late).ip(&format!("route show {EXTRA}"));
    eventually(TIMEOUT, || expect_text(&route()?, &["pontoon0"])).context("learned under a skipped revision")
}

fn wide_routes(env: &TestEnv) -> Result {
    const BEHIND: [&str; 2] = ["203.0.113.9", "10.77.0.9"];
    let cloud = Cloud::start(env, ClusterSpec::relaxed(), false)?;
    let (cluster, [owner, _]) = (&cloud.cluster, cloud.wait_converged()?);
    let reports = |code, text| cluster.node(owner).wait_health(code, text, TIMEOUT);
    BEHIND.iter().try_for_each(|address| cloud.router.address("lo", &format!("{address}/32")))?;
    cloud.birdc("router", "enable wide")?;
    reports("dynamic-routes", Some("needs learn.default = true (2 refused)"))?;
    ensure!(BEHIND.iter().all(|to| ping(&cluster.server, "", to).is_err()), "a route was learned unasked");

    cluster.any()?.apply(&cloud::gateway().replace("learn.table", "learn.default = true\nlearn.table"))?;
    reports("dynamic-routes", None)?;
    wait_published(&cloud, PREFIXES + 2)?;
    BEHIND.iter().try_for_each(|to| eventually(TIMEOUT, || ping(&cluster.server, "", to)))?;
    // The nodes still reach their LAN, and each session still reaches its own link address.
    cloud.birdc("router", &format!("restart {}", TUNNELS[1]))?;
    wait_eq(TIMEOUT, "routes of the new session", [PREFIXES + 2, 0], || cloud.counts(1))?;
    carries(&cloud, 0)?;

    for kind in ["blackhole", "unreachable"] {
        cluster.machine(owner).ip(&format!("route add {kind} 10.0.0.0/8"))?;
        reports("route-conflict", Some("10.0.0.0/8 with metric 0"))?;
        cluster.machine(owner).ip(&format!("route del {kind} 10.0.0.0/8"))?;
        reports("route-conflict", None)?;
    }
    for edge in cluster.edges() {
        cluster
            .machine(edge)
            .run("sh", &["-c", &manual_block("clients/bgp.md", "Prefixes that were never learned", "sh")?])?;
    }
    eventually(TIMEOUT, || ping(&cluster.server, "", BEHIND[1])).context("with the manual's blackhole")?;

    cloud.birdc("router", "disable wide")?;
    wait_published(&cloud, PREFIXES)?;
    cluster.fabric.add_rule(&format!("oifname \"out-*\" ip daddr {} counter", BEHIND[0]))?;
    let leaks = || {
        ensure!(ping(&cluster.server, "", BEHIND[0]).is_err(), "a withdrawn default route is used");
        Ok(cluster.fabric.matched_frames()? > 0)
    };
    ensure!(!leaks()?, "cleartext after the default route was withdrawn");
    for name in TUNNELS {
        cluster.any()?.cli_ok(&["routes", "forget", name, "--accept-risk", "cleartext"])?;
    }
    wait_eq(TIMEOUT, "cleartext after the default route was forgotten", true, leaks)
}

fn asymmetric(env: &TestEnv) -> Result {
    let cloud = Cloud::start(env, ClusterSpec::relaxed(), false)?;
    let (cluster, [_, backup]) = (&cloud.cluster, cloud.wait_converged()?);
    let _server = http::Server::start(&cloud.router, http::PORT)?;
    let reports = |text: Option<&str>| {
        eventually(2 * TIMEOUT, || {
            let answered = ping(&cluster.server, "", &HOST.to_string()).is_ok();
            ensure!(answered == text.is_none(), "the ping was answered: {answered}");
            cluster.node(backup).wait_health("asymmetric-routing", text, Duration::from_millis(300))
        })
    };
    cloud.router.ip(&format!("route add {NET} dev {}", TUNNELS[1]))?;
    reports(None).context("without a firewall")?;
    firewall::install(cluster, DROP_INVALID)?;
    reports(Some(&format!("{HOST} answers {SERVER}")))?;
    env.note(cluster.node(backup).health_text("asymmetric-routing")?);
    cluster.machine(backup).load_ruleset(&cluster.machine(backup).run("nft", &["list ruleset"])?)?;

    let remedy = manual_block("deploy/firewalls.md", "Redundant tunnels", "text")?;
    cluster.edges().try_for_each(|edge| cluster.machine(edge).run("nft", &[&remedy]).map(drop))?;
    reports(None).context("with the remedy")?;
    transfer_both_ways(&cluster.server, HOST, MIB).map(drop)
}

/// Runs an example with the names, outer addresses and secret of the test network. Here the peers initiate.
fn provider(env: &TestEnv, name: &str, example: &str) -> Result {
    let prefix = name.split(' ').next().unwrap_or(name).to_lowercase();
    let mut toml = example
        .replace(&format!("connections.{prefix}"), "connections.tunnel")
        .replace("\"always\"", "\"none\"");
    toml = toml.replace(&format!("{prefix}.psk"), "clients.psk");
    for (n, address) in ["203.0.113.10", "203.0.113.20"].into_iter().enumerate() {
        toml = toml.replace(&format!("address = \"{address}"), &format!("address = \"198.51.100.5{n}"));
        toml = toml.replace(address, TUNNELS[n]);
    }
    let defines = manual_block(PROVIDERS, name, "text")?;
    let mut cloud = Cloud::start_with(env, ClusterSpec::relaxed(), true, &toml, &defines)?;
    cloud.birdc("router", "enable vnet")?;
    wait_published(&cloud, PREFIXES + 1)?;
    carries(&cloud, 0)?;
    for edge in cloud.cluster.edges() {
        cloud.cluster.node(edge).wait_health("dynamic-routes", None, TIMEOUT)?;
    }
    cloud.cluster.fail_over(cloud.owner(0)?)?;
    cloud.wait_converged().context("after a takeover")?;
    carries(&cloud, 0)
}

/// The peer's `bird.conf` for OSPF. It announces the network of `HOST`, and `EXTRA`, which the manual's filter rejects.
const OSPF_ROUTER: &str = r#"
    log stderr all;
    router id 169.254.10.1;
    protocol device {}
    protocol kernel { ipv4 { export where source = RTS_OSPF; }; }
    protocol static { ipv4; route 10.27.206.0/24 unreachable; route 10.40.0.0/24 unreachable; }
    protocol ospf v2 {
        ipv4 { export where source = RTS_STATIC; };
        area 0 { interface "tunnel1" { type ptmp; neighbors { 169.254.10.2; }; hello 1; dead 10; }; };
    }
"#;

fn ospf(env: &TestEnv) -> Result {
    exec::require("bird")?;
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &cloud::gateway())?;
    cluster.wait_rebalanced()?;
    let router = Netns::create("router")?;
    let end = cloud::establish(&mut cluster, &router, 0)?;
    router.address("lo", &format!("{HOST}/32"))?;
    router.address(TUNNELS[0], "169.254.10.1/30")?;
    router.ip(&format!("link set {} up", TUNNELS[0]))?;
    let config = manual_block("clients/bgp.md", "OSPF", "text")?;
    let mut birds = vec![cloud::bird(&router, &cluster.path("router"), OSPF_ROUTER)?];
    for edge in cluster.edges() {
        birds.push(cloud::bird(cluster.machine(edge), &cluster.path(&format!("{edge}/bird")), &config)?);
    }
    let sa = end.0.only_sa(TUNNELS[0])?;
    let first = wait_ospf_routes(env, &cluster, &sa)?;

    cluster.move_segment(cluster.segment_of(&sa)?, cluster.other_than(&[first])?)?;
    let second = wait_ospf_routes(env, &cluster, &sa).context("after a move")?;
    ensure!(second != first, "the tunnel has stayed on {first}");

    cluster.fail_over(second)?;
    wait_ospf_routes(env, &cluster, &sa).context("after a takeover").map(drop)
}

/// Waits until BIRD on the tunnel's owner has the peer's network, and the server reaches it. Returns the owner.
fn wait_ospf_routes(env: &TestEnv, cluster: &Cluster, sa: &IkeSa) -> Result<Edge> {
    let started = Instant::now();
    let owner = eventually(TIMEOUT, || {
        // Retained routes would carry the ping without an adjacency, so the owner's own table is checked too.
        let owner = cluster.owner_of(sa)?;
        expect_text(&table(cluster.machine(owner), 100)?, &["10.27.206.0/24 via 169.254.10.1"])?;
        let routes = cluster.any()?.json(&["routes", "--connection", TUNNELS[0]])?;
        let learned = &routes["children"][0]["announced"];
        ensure!(*learned == json!(["10.27.206.0/24"]), "the learned routes are {learned}");
        ping(&cluster.server, "", &HOST.to_string())?;
        Ok(owner)
    })?;
    env.note(format_args!("{owner} has the routes after {:.1?}", started.elapsed()));
    cluster.node(owner).wait_health("dynamic-routes", None, TIMEOUT)?;
    Ok(owner)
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
