//! A node's requirements on its host and switch: the shipped sysctls, capabilities, and MLD snooping.

use testbed_net::world::pontoon;

use crate::host_reconcile::{TIMEOUT, wait_healthy, wait_traffic, wait_warning};
use crate::prelude::*;

scenarios! {
    /// kernel defaults and the shipped sysctl file give a correct cluster
    "host::sysctl_file" => sysctl_file,
    /// CAP_NET_BIND_SERVICE is missing: harmless, then reported
    "host::capability" => capability,
    /// an IPv6 service address behind a snooping bridge with a querier
    "host::mld" => mld,
}

const KERNEL_DEFAULTS: [&str; 4] = [
    "net.ipv4.ip_forward",
    "net.ipv6.conf.all.forwarding",
    "net.ipv4.conf.all.arp_ignore",
    "net.ipv4.conf.all.arp_announce",
];

fn sysctl_file(env: &TestEnv) -> Result {
    let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../node/dist/pontoon-sysctl.conf");
    let shipped = std::fs::read_to_string(&shipped).context(shipped.display())?;
    // The limits under net.core are not per namespace.
    let lines: Vec<&str> = shipped.lines().filter(|line| !line.starts_with("net.core.")).collect();
    let file = env.path("60-pontoon.conf");
    std::fs::write(&file, lines.join("\n")).context(file.display())?;

    let mut fixture = ClusterFixture::without_tunnel(env, ClusterSpec::relaxed())?;
    let cluster = &mut fixture.cluster;
    let edges: Vec<Edge> = cluster.edges().collect();
    for &edge in &edges {
        cluster.kill(edge)?;
        KERNEL_DEFAULTS.iter().try_for_each(|key| cluster.machine(edge).sysctl(key, "0"))?;
    }
    let config = cluster.path("edge-1/node.toml");
    let findings = sysctl_findings(cluster.node(edges[0]), &config)?;
    expect_text(&findings, &["forwarding", "arp_ignore", "arp_announce"]).context("with kernel defaults")?;
    for &edge in &edges {
        cluster.machine(edge).run("sysctl", &["-q", "-p", &file.to_string_lossy()])?;
        cluster.restart(edge)?;
    }
    cluster.wait_ready()?;
    let findings = sysctl_findings(cluster.node(edges[0]), &config)?;
    ensure!(findings.is_empty(), "with the shipped file doctor reports {findings}");
    edges.iter().try_for_each(|edge| wait_healthy(cluster.node(*edge)))?;
    cluster.wait_rebalanced()?;

    // The kernel sends redirects for packets between two tunnels if either key is set.
    let keys = ["-n", "net.ipv4.conf.all.send_redirects", "net.ipv4.conf.pontoon0.send_redirects"];
    let redirects = cluster.machine(edges[0]).run("sysctl", &keys)?;
    ensure!(redirects.lines().eq(["0", "0"]), "the TUN device sends redirects: {redirects:?}");

    // Only the holder may use the service address in ARP, although the owner of the tunnel sends from it.
    let holder = cluster.holder()?;
    fixture.client.initiate(ALICE)?;
    fixture.reconnect_until(|owner| Ok(owner != holder))?;
    let cluster = &mut fixture.cluster;
    for edge in edges.iter().filter(|edge| **edge != holder) {
        let port = Port::new(Net::Outside, &edge.to_string());
        cluster.fabric.add_rule(&format!("iifname {port} arp saddr ip {SERVICE} counter"))?;
        cluster.machine(*edge).ip("neigh flush dev eth0")?;
    }
    cluster.client.ip("neigh flush dev eth0")?;
    wait_traffic(&cluster.client)?;
    let claims = cluster.fabric.matched_frames()?;
    ensure!(claims == 0, "{claims} ARP frames of other nodes claim the service address");
    cluster.kill(holder)?;
    env.note(format_args!("failover took {} ms", wait_traffic(&cluster.client)?.as_millis()));
    Ok(())
}

/// Returns the texts of doctor's failed sysctl checks.
fn sysctl_findings(node: &Pontoon, config: &Path) -> Result<String> {
    let output = node.cli(&["-o", "json", "doctor", "--config", &config.to_string_lossy()])?;
    let document: Value = serde_json::from_str(&output.stdout).context(&output.stderr)?;
    let checks = document["checks"].as_array().context("no checks")?;
    let bad = checks.iter().filter(|check| check["name"] == "sysctl" && check["state"] != "ok");
    Ok(bad.map(|check| check["text"].to_string()).collect())
}

fn capability(env: &TestEnv) -> Result {
    const PORT_START: &str = "net.ipv4.ip_unprivileged_port_start";
    exec::require("setpriv")?;
    let world = World::new(env)?;
    let mut node = Pontoon::start(&world, &Gateway::default().toml())?;
    node.stop()?;
    // As in a container.
    world.gateway.sysctl(PORT_START, "0")?;
    let mut command = world.gateway.command("setpriv");
    command.args(["--bounding-set", "-net_bind_service", "--inh-caps", "-net_bind_service"]);
    command.arg(pontoon::program()?).args(["run", "--config"]).arg(world.path("node/node.toml"));
    let _daemon = Daemon::start(&mut command, &world.path("node/log"))?;
    eventually(TIMEOUT, || node.wait_ready())?;
    wait_healthy(&node)?;
    // The next start would fail.
    world.gateway.sysctl(PORT_START, "1024")?;
    wait_warning(&node, "capability-missing", "CAP_NET_BIND_SERVICE")
}

fn mld(env: &TestEnv) -> Result {
    /// The bridge forgets a group that is not reported for this long.
    const MEMBERSHIP: Duration = Duration::from_secs(2);
    let world = World::new(env)?;
    let server = &world.server;
    let timers = format!(
        "mcast_query_interval 50 mcast_startup_query_interval 50 mcast_query_response_interval 20 mcast_membership_interval {}",
        MEMBERSHIP.as_millis() / 10
    );
    server.ip_all(&[
        "address flush dev eth0",
        &format!("link add br0 type bridge mcast_snooping 1 {timers}"),
    ])?;
    server.ip_all(&[
        "link set eth0 master br0",
        "link set br0 up",
        "link set br0 type bridge mcast_querier 1",
    ])?;
    server.address("br0", &format!("{SERVER6}/64"))?;
    let _node = Pontoon::start(&world, &Gateway::default().toml())?;

    // Run for longer than one MLD report is valid, so that the node must also answer queries.
    let start = Instant::now();
    while start.elapsed() < 2 * MEMBERSHIP {
        eventually(TIMEOUT, || {
            server.ip("-6 neigh flush dev br0")?;
            server.run("ping", &["-nqc2", "-i0.2", "-W1", &INSIDE6.to_string()])
        })?;
    }
    let groups = || server.run("bridge", &["mdb", "show"]);
    eventually(TIMEOUT, || expect_text(&groups()?, &["port eth0 grp ff02::1:ff00:1 "]))
}
