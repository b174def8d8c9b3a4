//! No cleartext leaves by the default route, whatever happens to the routes, the firewall or the daemon; and pontoon
//! touches only its own routes.

use testbed_net::world::networkd::Networkd;
use testbed_net::world::{echo, pontoon};

use super::sources::Outside;
use crate::host_reconcile::{TIMEOUT, wait_healthy, wait_unhealthy, wait_warning};
use crate::prelude::*;
use crate::wire::send_probes;

scenarios! {
    /// address ranges in remote_ts are routed and guarded
    "host::ranges" => ranges,
    /// removed routes and a changed guard are restored
    "host::repair" => repair,
    /// after a boot without a majority, the saved guard holds and replaces an outdated copy
    "host::boot" => boot,
    /// systemd-networkd removes the blackholes, also after a crash
    "host::networkd" => networkd,
    /// routes of other programs inside a tunnel network
    "host::other_routes" => other_routes,
    /// a default route guards only forwarded packets from local_ts: without a tunnel, after a crash and at boot
    "host::default_route" => default_route,
    /// routes with protocol 80 stay; old blackholes and `leave` clean up
    "host::calico" => calico,
}

const GUARD: &str = "inet pontoon_guard";
const IN_POOLS: [&str; 2] = ["10.99.0.77", "fd00:99::77"];

fn ranges(env: &TestEnv) -> Result {
    const GUARDED: [&str; 6] =
        ["10.20.0.10", "10.20.0.17", "10.20.0.20", "fd00:20::a", "fd00:20::11", "fd00:20::14"];
    let world = World::new(env)?;
    let mut node = Pontoon::start(&world, &site(&["10.20.0.10-10.20.0.20", "fd00:20::a-fd00:20::14"]))?;
    let wire = Wire::watch(&world)?;
    wire.expect_blocked(&GUARDED, "without a tunnel")?;
    wire.expect_forwarded(&["10.20.0.9", "10.20.0.21", "fd00:20::9", "fd00:20::15"])?;

    let hosts = ["10.20.0.15/32", "fd00:20::f/128"];
    hosts.iter().try_for_each(|host| world.client.address("lo", host))?;
    let client = world.start_client(&Settings::default())?;
    let local_ts = hosts.map(str::to_owned).to_vec();
    client.connect(&Connection { vips: Vec::new(), local_ts, ..Connection::client(ALICE) })?;
    for (server, from) in [(IpAddr::V4(SERVER), "10.20.0.15"), (SERVER6.into(), "fd00:20::f")] {
        eventually(TIMEOUT, || echo_from(&world.client, server, Some(ip(from)?), 3))?;
    }
    wire.expect_blocked(&["10.20.0.15", "fd00:20::f"], "with a tunnel")?;
    wait_healthy(&node)?;

    node.kill()?;
    wire.expect_blocked(&GUARDED, "after a crash")?;
    remove_blackholes(&world.gateway)?;
    wire.expect_blocked(&GUARDED, "after a crash, without blackholes")
}

fn repair(env: &TestEnv) -> Result {
    let mut connected = Connected::new(env)?;
    let (gateway, wire) = (&connected.world.gateway, Wire::watch(&connected.world)?);
    let installed = kernel_state(gateway)?;
    let restored = |what: &str| wait_eq(TIMEOUT, what, installed.clone(), || kernel_state(gateway));
    for command in [
        "route flush type blackhole".to_owned(),
        "-6 route flush type blackhole".to_owned(),
        format!("route del {POOL} dev pontoon0"),
        format!("route del {POOL6} dev pontoon0"),
    ] {
        gateway.ip(&command)?;
        restored(&command)?;
    }
    for command in [
        "flush ruleset".to_owned(),
        format!("flush table {GUARD}"),
        format!("flush set {GUARD} protected6"),
        format!("add element {GUARD} direct_forward4 {{ {POOL} }}"),
        format!("insert rule {GUARD} forward accept"),
        format!("add table {GUARD} {{ flags dormant; }}"),
    ] {
        gateway.run("nft", &[&command])?;
        restored(&command)?;
    }
    eventually(TIMEOUT, || connected.ping())?;
    wait_healthy(&connected.node)?;
    let repairs = connected.node.log().matches("guard was changed or removed").count();
    ensure!(repairs == 6, "6 changes to the guard caused {repairs} repairs");

    connected.node.stop()?;
    remove_blackholes(gateway)?;
    wire.expect_blocked(&IN_POOLS, "after a stop, without blackholes")?;
    gateway.run("nft", &["flush ruleset"])?;
    wire.expect_forwarded(&IN_POOLS)?;

    let node_toml = connected.node.data_dir().with_file_name("node.toml");
    exec::run(gateway.command(pontoon::program()?).args(["guard", "--config"]).arg(node_toml))?;
    wait_blackholes(gateway, 2)?;
    remove_blackholes(gateway)?;
    wire.expect_blocked(&IN_POOLS, "after `pontoon guard`, without blackholes")
}

fn boot(env: &TestEnv) -> Result {
    const FORMER: &str = "10.20.0.0/16";
    const CURRENT: &str = "10.30.0.0/16";
    let mut cluster =
        Cluster::start(env, ClusterSpec { nodes: 2, ..ClusterSpec::relaxed() }, &site(&[FORMER]))?;
    let edge = Edge::named("edge-2")?;
    let outdated = cluster.machine(edge).run("nft", &["list table", GUARD])?;
    cluster.any()?.apply(&site(&[CURRENT]))?;
    cluster.kill_all()?;
    for ruleset in ["flush ruleset", outdated.as_str()] {
        remove_protection(cluster.machine(edge))?;
        cluster.machine(edge).run("nft", &[ruleset])?;
        cluster.start_daemon(edge)?;
        eventually(TIMEOUT, || {
            let machine = cluster.machine(edge);
            for found in [machine.run("nft", &["list table", GUARD])?, routes(machine, "type blackhole")?] {
                ensure!(found.contains(CURRENT) && !found.contains(FORMER), "after {ruleset}: {found}");
            }
            Ok(())
        })?;
        cluster.kill(edge)?;
    }
    cluster.restart_all()?;
    cluster.wait_ready()
}

fn networkd(env: &TestEnv) -> Result {
    let mut connected = Connected::new(env)?;
    let (gateway, wire) = (&connected.world.gateway, Wire::watch(&connected.world)?);
    let mut networkd = Networkd::start(gateway, &connected.world.path("networkd.log"))?;
    networkd.remove_foreign_routes(gateway)?;
    wait_blackholes(gateway, 2)?;
    eventually(TIMEOUT, || connected.ping())?;
    wait_healthy(&connected.node)?;

    connected.node.kill()?;
    networkd.remove_foreign_routes(gateway)?;
    wait_blackholes(gateway, 0)?;
    wire.expect_blocked(&IN_POOLS, "after a crash, with the blackholes removed by networkd")?;
    connected.node.restart_and_wait()?;
    wait_blackholes(gateway, 2)?;
    eventually(TIMEOUT, || connected.ping())
}

fn other_routes(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let node = Pontoon::start(&world, &site(&["10.20.0.0/16"]))?;
    let (gateway, wire) = (&world.gateway, Wire::watch(&world)?);

    // A more specific route on the inside keeps working.
    world.server.address("lo", "10.20.5.9/32")?;
    gateway.ip(&format!("route add 10.20.5.0/24 via {SERVER}"))?;
    eventually(TIMEOUT, || gateway.run("ping", &["-nqc1", "-W1", "-I", "10.10.0.2", "10.20.5.9"]))?;
    wait_healthy(&node)?;

    // One through the outside does not carry forwarded packets.
    gateway.ip(&format!("route add 10.20.6.0/24 via {CLIENT}"))?;
    let leaked = wire.leaked(&world.server, "10.20.6.1")?;
    ensure!(leaked == 0, "{leaked} packets left in clear by a more specific route");
    wait_warning(&node, "route-conflict", "10.20.6.0/24")?;
    gateway.ip(&format!("route add 10.12.0.0/24 via {SERVER}"))?;
    let is_checked =
        |route| std::fs::read_to_string(node.data_dir().join("checks")).is_ok_and(|it| it.contains(route));
    wait_until!(
        TIMEOUT,
        is_checked("10.12.0.0/24") && !is_checked("10.20.6.0/24"),
        "removing the reported route would fail a network check"
    )?;
    gateway.ip("route del 10.20.6.0/24")?;
    wait_healthy(&node)?;

    // A foreign route that displaces pontoon's is neither replaced nor used, and does not block the other networks.
    let occupant = format!("10.21.0.0/16 via {CLIENT} dev eth0 metric 50");
    gateway.ip(&format!("route add {occupant}"))?;
    // Whether `apply` reports success is not the subject here.
    let _ = node.apply(&site(&["10.20.0.0/16", "10.21.0.0/16", "10.22.0.0/16"]));
    wait_unhealthy(&node, "cut-off", "10.21.0.0/16")?;
    ensure!(gateway.ip("route get 10.22.0.1")?.contains("pontoon0"), "10.22.0.0/16 is not routed");
    wire.expect_blocked(&["10.21.0.1"], "behind another program's route")?;
    gateway.ip(&format!("route del {occupant}"))?;
    wait_healthy(&node)?;
    ensure!(gateway.ip("route get 10.21.0.1")?.contains("pontoon0"), "10.21.0.0/16 is not routed");
    Ok(())
}

fn default_route(env: &TestEnv) -> Result {
    const INTERNET: [&str; 2] = ["203.0.113.9", "2001:db8:9::9"];
    const ANY: [&str; 2] = ["0.0.0.0/0", "::/0"];
    let world = World::new(env)?;
    let routed = site(&ANY).replace("esp  ", &format!("routes = {ANY:?}\nesp  "));
    // Rules without a priority, and with pontoon's own, lead the node's packets to a management network.
    let (gateway, wire) = (&world.gateway, Wire::watch(&world)?);
    let manage =
        |host: u8, priority: &str| gateway.ip(&format!("rule add {priority} to 192.0.2.{host} lookup 50"));
    gateway.ip(&format!("route add default via {SERVER} table 50"))?;
    (1..=4).try_for_each(|host| manage(host, "").map(drop))?;
    let mut node = Pontoon::start(&world, &routed)?;
    manage(5, "pref 32765")?;
    manage(6, "")?;
    let check = |when: &str| {
        for host in 1..=6 {
            let route = || gateway.ip(&format!("route get 192.0.2.{host}"));
            eventually(TIMEOUT, || expect_text(&route()?, &["table 50"])).context(when)?;
        }
        INTERNET.iter().try_for_each(|address| {
            let leaked = wire.leaked(&world.server, address)?;
            ensure!(leaked == 0, "{when}, {leaked} forwarded packets to {address} left in clear");
            wait_until!(
                TIMEOUT,
                wire.leaked(gateway, address)? > 0,
                "{when}, the node cannot reach {address}"
            )
        })
    };
    check("without a tunnel")?;

    // A more specific route of the host wins, and so does its default route for a source outside local_ts.
    gateway.ip_all(&[
        &format!("route add 203.0.113.64/26 via {CLIENT}"),
        "-6 route add 2001:db8:8::/48 via 2001:db8:1::10",
    ])?;
    wire.expect_forwarded(&["203.0.113.70", "2001:db8:8::9"])?;
    for route in ["203.0.113.64/26", "2001:db8:8::/48"] {
        wait_warning(&node, "route-conflict", route)?;
        gateway.ip(&format!("route del {route}"))?;
    }
    world.server.address("lo", "10.11.0.9/32")?;
    gateway.ip(&format!("route add 10.11.0.0/24 via {SERVER}"))?;
    world.server.ip("route add 203.0.113.10 via 10.10.0.2 src 10.11.0.9")?;
    wire.expect_forwarded(&["203.0.113.10"])?;

    // The error about an expired packet would quote it in clear. One about a packet to the node itself is still sent.
    world.client.address("lo", &format!("{}/32", INTERNET[0]))?;
    world.client.ip(&format!("route add {NET} via {NODE}"))?;
    let reply = |to: &str| -> Result<String> {
        let mut ping = world.client.command("ping");
        let output = ping.args(["-nc1", "-W1", "-t1", "-I", INTERNET[0], to]).output()?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    world.client.ip(&format!("route add 10.11.0.0/24 via {NODE}"))?;
    expect_text(&reply("10.11.0.9")?, &["Time to live exceeded"])?;
    ensure!(
        !reply(&SERVER.to_string())?.contains("Time to live"),
        "an error has quoted a packet to local_ts"
    );
    wait_healthy(&node)?;

    node.kill()?;
    let (outside, server) = (Outside::watch(&world)?, "10.10.0.78");
    ensure!(
        !outside.forwards_datagram(INTERNET[0], server)?,
        "after a crash, cleartext from the Internet passes"
    );
    ensure!(outside.forwards_datagram(INTERNET[0], "10.11.0.9")?, "cleartext outside local_ts is dropped");
    let neighbour = CLIENT.to_string();
    ensure!(
        !outside.forwards_error(&neighbour, server, Some(INTERNET[0]))?,
        "an error about a tunnel's packet passes"
    );
    ensure!(
        outside.forwards_error(&neighbour, server, Some(&neighbour))?,
        "an error about the link is dropped"
    );
    world.client.ip(&format!("address del {}/32 dev lo", INTERNET[0]))?;
    gateway.load_ruleset(&gateway.run("nft", &["list ruleset"])?)?;
    gateway.run("nft", &["flush ruleset"])?;
    check("after a crash, without the guard")?;
    let remove_rules =
        "for v in -4 -6; do while ip $v rule del protocol 213; do :; done; ip $v route flush table 215; done";
    gateway.run("sh", &["-c", remove_rules])?;
    wire.expect_forwarded(&INTERNET)?;
    let node_toml = node.data_dir().with_file_name("node.toml");
    let guard =
        || exec::run(gateway.command(pontoon::program()?).args(["guard", "--config"]).arg(&node_toml));
    guard()?;
    gateway.run("nft", &["flush ruleset"])?;
    check("at boot, without the guard")?;
    guard()?;
    gateway.run("sh", &["-c", remove_rules])?;
    check("at boot, without the rules")?;

    node.restart_and_wait()?;
    check("after a restart")?;
    node.apply(&site(&["10.20.0.0/16"]))?;
    wire.expect_forwarded(&INTERNET)?;
    let left = || {
        Ok((gateway.ip("-4 rule")? + &gateway.ip("-6 rule")? + &routes(gateway, "table all")?)
            .contains(" 215"))
    };
    wait_eq(TIMEOUT, "rules and routes of the removed default route", false, left)
}

fn calico(env: &TestEnv) -> Result {
    let mut cluster =
        Cluster::start(env, ClusterSpec { nodes: 2, ..ClusterSpec::relaxed() }, &Gateway::default().toml())?;
    let edge = Edge::named("edge-2")?;
    cluster.stop(edge)?;
    let machine = cluster.machine(edge);
    remove_blackholes(machine)?;
    for route in [
        "blackhole 10.244.1.0/26",
        "10.244.1.5 dev eth1",
        "10.244.2.0/26 dev eth1 metric 50",
        "blackhole fd00:244::/122",
    ] {
        machine.ip(&format!("route add {route} proto 80"))?;
    }
    let calico = routes(machine, "proto 80")?;
    // Routes left by an earlier version: one network is still configured, the other is not.
    for network in [POOL, "10.98.0.0/16"] {
        machine.ip(&format!("route add blackhole {network} proto 80 metric 4000000"))?;
    }
    let only_calico = |cluster: &Cluster, when: &str| {
        let found = routes(cluster.machine(edge), "proto 80")?;
        ensure!(found == calico, "{when} the routes with protocol 80 are\n{found}\ninstead of\n{calico}");
        Ok(())
    };

    cluster.restart_and_wait(edge)?;
    only_calico(&cluster, "after a start")?;
    wait_blackholes(cluster.machine(edge), 2)?;

    cluster.leave(edge)?;
    wait_blackholes(cluster.machine(edge), 0)?;
    let tables = || cluster.machine(edge).run("nft", &["list tables"]);
    wait_eq(TIMEOUT, "tables after `leave`", String::new(), tables)?;
    let saved = cluster.node(edge).data_dir().join("guard");
    wait_until!(TIMEOUT, !saved.exists(), "the saved guard remains after `leave`")?;
    only_calico(&cluster, "after `leave`")
}

/// A gateway for one site with these networks behind it.
fn site(remote_ts: &[&str]) -> String {
    format!(
        r#"version = 1
[connections.site]
local  = {{ id = "gw", auth = "psk" }}
remote = {{ id = "{ALICE}", auth = "psk" }}
ike    = ["{IKE}"]

[connections.site.children.net]
local_ts  = ["{NET}", "{NET6}"]
remote_ts = {remote_ts:?}
esp       = ["{ESP}"]

[secrets.site]
ids = ["{ALICE}"]
psk = {{ file = "clients.psk" }}
"#
    )
}

/// Counts datagrams to the echo port that arrive in clear at the far end of the outer link.
struct Wire<'a> {
    world: &'a World,
}

impl Wire<'_> {
    /// Starts counting. Also routes the server's packets via the machine's own addresses, so that they reach it without
    /// the daemon, and gives the machine an IPv6 default route.
    fn watch(world: &World) -> Result<Wire<'_>> {
        world.server.ip("route replace default via 10.10.0.2")?;
        world.server.ip("-6 route replace default via fd00:10::2")?;
        world.client.address("eth0", "2001:db8:1::10/64")?;
        world.gateway.address("eth0", "2001:db8:1::2/64")?;
        world.gateway.ip("-6 route add default via 2001:db8:1::10")?;
        let chain = "type filter hook prerouting priority 0";
        let rules = format!(
            "table inet wire {{ chain pre {{ {chain}; iifname eth0 udp dport {} counter drop; }}; }}",
            echo::PORT
        );
        world.client.run("nft", &[&rules])?;
        Ok(Wire { world })
    }

    /// Checks that neither forwarded nor locally generated packets to these addresses leave in clear.
    fn expect_blocked(&self, addresses: &[&str], when: &str) -> Result {
        for address in addresses {
            let leaked =
                self.leaked(&self.world.server, address)? + self.leaked(&self.world.gateway, address)?;
            ensure!(leaked == 0, "{when}, {leaked} packets to {address} left in clear");
        }
        Ok(())
    }

    /// Checks that packets to these addresses take the default route, which also shows that a leak would be detected.
    fn expect_forwarded(&self, addresses: &[&str]) -> Result {
        addresses.iter().try_for_each(|address| {
            wait_until!(
                TIMEOUT,
                self.leaked(&self.world.server, address)? > 0,
                "packets to {address} are not forwarded"
            )
        })
    }

    fn leaked(&self, from: &Netns, to: &str) -> Result<u64> {
        let (before, to) = (self.count()?, ip(to)?);
        from.within(move || send_probes(to))??;
        Ok(self.count()? - before)
    }

    fn count(&self) -> Result<u64> {
        self.world.client.counted_packets("table inet wire")
    }
}

fn ip(text: &str) -> Result<IpAddr> {
    text.parse().context(text)
}

fn routes(machine: &Netns, selector: &str) -> Result<String> {
    Ok(machine.ip(&format!("-4 route show {selector}"))?
        + &machine.ip(&format!("-6 route show {selector}"))?)
}

fn kernel_state(machine: &Netns) -> Result<String> {
    Ok(routes(machine, "type blackhole")?
        + &routes(machine, "dev pontoon0 metric 50")?
        + &machine.run("nft", &["list ruleset"])?)
}

/// Removes the guard and the blackholes, as a reboot does.
pub(crate) fn remove_protection(machine: &Netns) -> Result {
    machine.run("nft", &["flush ruleset"])?;
    remove_blackholes(machine)
}

fn remove_blackholes(machine: &Netns) -> Result {
    machine.ip_all(&["-4 route flush type blackhole", "-6 route flush type blackhole"])
}

fn wait_blackholes(machine: &Netns, count: usize) -> Result {
    let found = || Ok(routes(machine, "type blackhole metric 4000000")?.lines().count());
    wait_eq(TIMEOUT, "blackhole routes", count, found)
}
