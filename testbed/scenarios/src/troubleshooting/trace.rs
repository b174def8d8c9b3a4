//! `pontoon trace` with one real fault for each cause. Each trace is started on another node.

use std::cell::Cell;
use std::net::TcpListener;

use testbed_net::fixtures::internet;

use crate::initiator::{self, BRANCH, SITE_HOST};
use crate::prelude::*;

scenarios! {
    /// each fault between a client and a host is named; the probe leaves nothing behind
    "troubleshooting::trace" => faults,
    /// traces to and from a site, and its attempts without an identity
    "troubleshooting::trace_site" => site,
    /// a trace works with a shared MAC address, with own addresses, with both kinds of snat, and between two tunnels
    "troubleshooting::trace_modes" => modes,
}

const TIMEOUT: Duration = Duration::from_secs(20);
const PORT: u16 = 8_443;

struct Tracer<'a> {
    cluster: &'a Cluster,
    turn: Cell<usize>,
}

impl<'a> Tracer<'a> {
    fn new(cluster: &'a Cluster) -> Tracer<'a> {
        Tracer { cluster, turn: Cell::new(0) }
    }

    /// Requires the exit code, the cause, and `parts` in the steps or the fix.
    fn expect(&self, arguments: &str, (code, cause): (i32, Option<&str>), parts: &[&str]) -> Result {
        let edges = self.cluster.present();
        let node = self.cluster.node(edges[self.turn.replace(self.turn.get() + 1) % edges.len()]);
        let output =
            node.cli(&Vec::from_iter(["-o", "json", "trace"].into_iter().chain(arguments.split(' '))))?;
        let trace: Value = serde_json::from_str(&output.stdout).context(format!("{output:?}"))?;
        ensure!(
            output.code == Some(code) && trace["cause"].as_str() == cause,
            "trace {arguments}: {output:?}"
        );
        expect_text(&output.stdout, parts).context(arguments)
    }

    fn replies(&self, arguments: &str, parts: &[&str]) -> Result {
        self.expect(arguments, (0, None), parts)
    }

    fn fails(&self, arguments: &str, cause: &str, parts: &[&str]) -> Result {
        self.expect(arguments, (1, Some(cause)), parts)
    }
}

/// Runs `check` while `machines` have a chain at `hook` with these rules.
fn with_rules(machines: &[&Netns], hook: &str, rules: &str, check: impl FnOnce() -> Result) -> Result {
    let table = format!(
        "add table inet fault {{ chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}"
    );
    machines.iter().try_for_each(|machine| machine.run("nft", &[&table]).map(drop))?;
    check().context(rules)?;
    machines.iter().try_for_each(|machine| machine.run("nft", &["delete table inet fault"]).map(drop))
}

fn faults(env: &TestEnv) -> Result {
    let fixture = ClusterFixture::connected(env, ClusterSpec::wan())?;
    let (cluster, server) = (&fixture.cluster, &fixture.cluster.server);
    cluster.wait_rebalanced()?;
    let (tracer, gateways) =
        (Tracer::new(cluster), Vec::from_iter(cluster.edges().map(|it| cluster.machine(it))));
    let _listener = server.within(|| TcpListener::bind(("::", PORT)))?.context("listen")?;
    let (echo, syn) = (format!("alice {SERVER}"), format!("alice {SERVER}:{PORT}"));

    let packets = || -> Result<u64> { cluster.counter("pontoon_esp_packets_total", "") };
    let before = packets()?;
    tracer.replies(&echo, &["echo reply from", "bytes pass too"])?;
    tracer.replies(&syn, &["SYN-ACK from", &format!("by {INNER_DEVICE} to")])?;
    tracer.replies(&format!("{} [{SERVER6}]:{PORT}", fixture.inner()?), &["SYN-ACK from"])?;
    tracer.replies(&format!("clients {SERVER6}"), &["echo reply from"])?;
    tracer.replies(&format!("alice {INSIDE}"), &["itself"])?;
    ensure!(packets()? == before, "a probe has counted as the peer's packet, or a reply has reached it");
    tracer.replies(&format!("alice {}", fixture.inner()?), &["in ESP to", "bytes pass too"])?;
    expect_text(
        &cluster.any()?.cli_ok(&["trace", ALICE, &SERVER.to_string()])?,
        &["ok      reply      echo"],
    )?;
    expect_text(&cluster.any()?.cli_ok(&["audit"])?, &["trace"])?;

    tracer.expect(&format!("bob {SERVER}"), (5, Some("no-tunnel")), &["pontoon diagnose bob"])?;
    expect_exit(cluster.any()?, &["trace", ALICE, "169.254.0.1"], 2, "not a routable")?;
    tracer.fails("alice 192.0.2.7", "outside-selectors", &["add the host's network to local_ts"])?;
    tracer.fails(&format!("{echo} --from 10.99.200.1"), "outside-selectors", &["--from"])?;
    tracer.fails(&format!("alice {SERVER}:9"), "port-closed", &["refuses the connection"])?;
    tracer.fails("alice 10.10.0.200", "no-neighbour", &["does not answer ARP requests"])?;
    gateways.iter().try_for_each(|it| it.ip("route add unreachable 10.10.0.201").map(drop))?;
    tracer.fails("alice 10.10.0.201", "no-route", &["has no route to 10.10.0.201"])?;

    let after = packets()?;
    with_rules(&[server], "input", "meta l4proto icmp drop", || {
        tracer.fails(&echo, "host-silent", &["nor to"])
    })?;
    with_rules(&[server], "input", "meta l4proto tcp reject with icmpx admin-prohibited", || {
        tracer.fails(&syn, "unreachable", &["it rejects the probe"])
    })?;
    server.ip(&format!("route add {POOL} via {INSIDE} mtu 600"))?;
    tracer.replies(&echo, &["bytes pass too"])?;
    server.ip(&format!("route del {POOL} via {INSIDE} mtu 600"))?;
    ensure!(packets()? == after, "an ICMP error or a fragment of a reply has reached the peer");
    with_rules(&[server], "input", "meta length > 1000 drop", || {
        tracer.expect(&syn, (0, Some("small-packets-only")), &["vanish"])
    })?;
    with_rules(&gateways, "forward", "policy drop; meta ipsec exists accept", || {
        tracer.fails(&syn, "firewall", &["chain forward of table inet fault"])?;
        cluster.any()?.wait_health("firewall-drops", Some("table inet fault"), TIMEOUT)
    })?;
    with_rules(&gateways, "forward", "oifname pontoon0 drop", || {
        tracer.fails(&syn, "firewall", &["none in 2 s"])
    })?;
    with_rules(&gateways, "forward", "meta l4proto tcp reject with tcp reset", || {
        tracer.fails(&syn, "firewall", &[])
    })?;
    with_rules(&gateways, "forward", "ip ttl < 200 drop", || {
        tracer.fails(&syn, "firewall", &["has not left"])
    })?;

    server.ip(&format!("route add blackhole {POOL}"))?;
    for probe in [&echo, &syn] {
        tracer.fails(probe, "no-route-back", &[&format!("add a route to {POOL} via {INSIDE}")])?;
    }
    server.ip(&format!("route del blackhole {POOL}"))?;
    let open = server.run("ss", &["-Htn", "state", "connected", &format!("sport = :{PORT}")])?;
    ensure!(open.trim().is_empty(), "the host still has connections:\n{open}");

    let rules = format!("[access.wiki]\ngroups = [\"*\"]\nto = [\"{SERVER}[tcp/{PORT}]\"]\n");
    cluster
        .any()?
        .apply(&(Gateway::default().toml().replace("\nunique", "\naccess = \"rules\"\nunique") + &rules))?;
    tracer.replies(&syn, &["rule wiki"])?;
    tracer.fails(&echo, "denied", &["no rule lets alice reach"])?;
    tracer.fails(&format!("alice {}", fixture.inner()?), "denied", &["`from`"])?;
    let found = cluster.any()?.json(&["diagnose", &fixture.inner()?.to_string()])?;
    ensure!(found["attempts"][0]["peer_id"] == ALICE, "by the inner address: {found}");
    ensure!(found["denied"] == json!([]), "a probe has counted as denied traffic: {found}");
    let is_refused = |_| {
        cluster.any()?.cli(&["trace", ALICE, &SERVER.to_string()]).map(|it| it.stderr.contains("30 traces"))
    };
    ensure!((0..30).map(is_refused).any(|it: Result<bool>| it.unwrap_or(false)), "the rate is not limited");
    Ok(())
}

fn site(env: &TestEnv) -> Result {
    let second =
        "[connections.branch.children.lab]\nlocal_ts = [\"10.20.0.0/24\"]\nremote_ts = [\"10.21.0.0/24\"]\n";
    let cluster = Cluster::start(env, ClusterSpec::wan(), &initiator::psk_config("none"))?;
    let branch = initiator::default_branch(&cluster.client, &cluster.path("branch"))?;
    cluster.wait_rebalanced()?;
    cluster.any()?.apply(&(initiator::psk_config("always") + second))?;
    initiator::wait_established(&branch, cluster.any()?)?;
    let (tracer, host) = (Tracer::new(&cluster), format!("{BRANCH} {SITE_HOST}"));

    with_rules(&[&cluster.client], "input", "meta l4proto icmp drop", || {
        tracer.fails(&host, "no-esp", &["UDP port 4500"])
    })?;
    tracer.replies(&host, &[&format!("from {INSIDE} to {SITE_HOST}")])?;
    tracer.replies(&format!("{host} --from {SERVER}"), &[&format!("from {SERVER} to")])?;
    tracer.replies(&format!("{BRANCH} {SERVER}"), &["echo reply from", "to test the way to the peer"])?;
    let gateways = Vec::from_iter(cluster.edges().map(|it| cluster.machine(it)));
    with_rules(&gateways, "forward", "policy drop; meta ipsec exists accept", || {
        tracer.fails(&format!("{host} --from {SERVER}"), "firewall", &["drops such packets from a host"])
    })?;
    tracer.fails(&format!("{host}:9"), "port-closed", &[])?;
    with_rules(&[&cluster.client], "input", "meta l4proto icmp drop", || {
        tracer.fails(&host, "host-silent", &[])
    })?;
    let route = |verb: &str| {
        gateways.iter().try_for_each(|it| it.ip(&format!("route {verb} {SITE_HOST} via {SERVER}")).map(drop))
    };
    route("add")?;
    eventually(TIMEOUT, || tracer.fails(&host, "no-route", &["a route of the node leads elsewhere"]))?;
    route("del")?;
    eventually(TIMEOUT, || tracer.replies(&host, &[]))?;
    cluster.fabric.add_rule("iifname out-client meta length > 1000 drop")?;
    tracer.expect(&host, (0, Some("small-packets-only")), &["on the way to the peer"])?;
    cluster.fabric.heal()?;
    tracer.fails(&format!("{BRANCH} 10.21.0.1"), "child-missing", &["the child lab", "TS_UNACCEPTABLE"])?;
    tracer.fails(&format!("{BRANCH} 10.21.0.1 --from {SERVER}"), "outside-selectors", &["--from"])?;

    branch.load(&Connection { name: "old".into(), ikev1: true, ..initiator::branch() })?;
    ensure!(branch.initiate_within("old", Duration::from_secs(1)).is_err(), "IKEv1 was answered");
    eventually(TIMEOUT, || expect_text(&cluster.any()?.cli_ok(&["diagnose", BRANCH])?, &["IKEv1"]))
}

fn modes(env: &TestEnv) -> Result {
    for (steering, snat) in [("shared-mac", "node"), ("announce", &INSIDE.to_string()[..]), ("own", "node")] {
        let toml = internet::gateway_toml("10.99.0.0/24", snat);
        let (fixture, remote) = if steering == "own" {
            let fixture = ClusterFixture::own(env, ClusterSpec::wan(), &toml)?;
            fixture
                .client
                .connect(&testbed_net::fixtures::own::client_of(fixture.cluster.follower()?, ALICE))?;
            (fixture, None)
        } else {
            let (fixture, remote) =
                internet::start(env, ClusterSpec { steering, ..ClusterSpec::wan() }, &toml)?;
            fixture.client.initiate(ALICE)?;
            (fixture, Some(remote))
        };
        fixture.cluster.wait_rebalanced()?;
        let tracer = Tracer::new(&fixture.cluster);
        let _listener =
            fixture.cluster.server.within(|| TcpListener::bind((SERVER, PORT)))?.context("listen")?;
        tracer.replies(&format!("alice {SERVER}"), &["bytes pass too"]).context(steering)?;
        tracer.replies(&format!("alice {SERVER}:{PORT}"), &["SYN-ACK"]).context(steering)?;
        if steering == "announce" {
            replies_at_another_gateway(&fixture, &tracer)?;
        }
        if let Some(remote) = &remote {
            let second = Charon::start(remote, &fixture.cluster.path("bob"), &Settings::default())?;
            second.connect(&Connection {
                remote_ts: vec!["10.99.0.0/24".into()],
                ..Connection::client("bob")
            })?;
            let bob = second.only_sa("bob")?.inner()?;
            tracer.replies(&format!("alice {bob}"), &["by another tunnel"])?;
            let used = [bob, fixture.inner()?].map(|it| it.to_string());
            let free = (1..4)
                .map(|it| format!("10.99.0.{it}"))
                .find(|it| !used.contains(it))
                .context("no free address")?;
            tracer.fails(&format!("alice {free}"), "no-route", &["belongs to the pool"])?;
            if steering == "announce" {
                translated_between_tunnels(&fixture.cluster, &tracer, &second)?;
                remote.address("lo", "10.30.0.5/32")?;
                site_behind_second_tunnel(&fixture.cluster, &tracer, &second, &toml)?;
            }
            with_rules(&[remote], "input", "meta l4proto icmp drop", || {
                tracer.fails(
                    &format!("alice {bob}"),
                    "other-tunnel",
                    &[&format!("pontoon trace bob {bob} --from")],
                )
            })?;
        }
    }
    Ok(())
}

/// The second tunnel admits only an address to which the gateways translate the first one's.
fn translated_between_tunnels(cluster: &Cluster, tracer: &Tracer, second: &Charon) -> Result {
    second.connect(&Connection { remote_ts: vec![format!("{SERVER}/32")], ..Connection::client("carol") })?;
    let probe = format!("alice {}", second.only_sa("carol")?.inner()?);
    tracer.fails(&probe, "other-tunnel", &["unless NAT translates it", "pontoon trace carol"])?;
    let owner = cluster.follower()?;
    for sa in cluster.any()?.json(&["sas"])?["sas"].as_array().context("no SAs")? {
        cluster.move_segment(sa["segment"].as_u64().context("no segment")?, owner)?;
    }
    let chain =
        format!("chain c {{ type nat hook postrouting priority 90; oifname pontoon0 snat to {SERVER}; }}");
    cluster.machine(owner).run("nft", &[&format!("add table ip partner {{ {chain}; }}")])?;
    tracer.replies(&probe, &["by another tunnel"])?;
    cluster.machine(owner).run("nft", &["delete table ip partner"]).map(drop)
}

/// The site has one child for the inside network and one for the pool, and requests only the first.
fn site_behind_second_tunnel(cluster: &Cluster, tracer: &Tracer, second: &Charon, toml: &str) -> Result {
    const SITE: &str = "10.30.0.0/24";
    let child = |name: &str, local: &str| {
        format!("[connections.partner.children.{name}]\nlocal_ts = [\"{local}\"]\nremote_ts = [\"{SITE}\"]\n")
    };
    let partner = "[connections.partner]\nlocal = { id = \"gw\", auth = \"psk\" }\nremote = { id = \"partner\", auth = \"psk\" }\n";
    // The clients' connection accepts any identity, so it comes second.
    let sections = [partner, &child("net", NET), &child("vpn", "10.99.0.0/24"), "[connections."].concat();
    cluster.any()?.apply(&toml.replacen("[connections.", &sections, 1))?;
    let probe = "alice 10.30.0.5";
    eventually(TIMEOUT, || tracer.fails(probe, "no-route", &["belongs to the connection partner"]))?;
    let (local_ts, remote_ts) = (vec![SITE.to_owned()], vec![NET.to_owned()]);
    second.connect(&Connection { vips: Vec::new(), local_ts, remote_ts, ..Connection::client("partner") })?;
    tracer.fails(probe, "child-missing", &["the child vpn"])
}

/// With `snat` to the inside service address, and a full tunnel.
fn replies_at_another_gateway(fixture: &ClusterFixture, tracer: &Tracer) -> Result {
    let cluster = &fixture.cluster;
    let (holder, owner) = (cluster.leader()?, cluster.follower()?);
    cluster.move_segment(0, holder)?;
    cluster.move_segment(cluster.movable_segment(&fixture.client, ALICE)?, owner)?;
    let stateful = "policy drop; ct state established accept; iifname pontoon0 accept";
    with_rules(&[cluster.machine(holder)], "forward", stateful, || {
        [format!("alice {SERVER}"), format!("alice {SERVER}:{PORT}")].iter().try_for_each(|probe| {
            tracer.fails(probe, "firewall", &[&format!("arrived at {holder}"), "any connection state"])
        })
    })?;
    cluster.machine(owner).ip(&format!("route add 10.77.0.0/16 via {}", internet::ROUTER))?;
    tracer.fails("alice 10.77.0.1", "no-route", &["left through the outside device"])
}
