//! Nodes in different subnets behind two routers, which learn their next hops from BIRD. The nodes run the shipped
//! bird.conf and pontoon-announce; the routers run the configuration of docs/deploy/networks.md.
//!
//! ```text
//!   client ── 198.51.100.2 router 172.16.N.1 ── .2 edge-N .2 ── 172.17.N.1 router 10.10.0.2 ── server
//! ```
//!
//! The nodes share no link: they reach each other through the inside router.

use rustix::process::Signal;
use testbed_net::fixtures::cloud::bird;
use testbed_net::world::pontoon;
use testbed_support::{netns, root};

use crate::cloud::manual_example;
use crate::prelude::*;

scenarios! {
    /// BIRD announces a node only while it is ready: silence, kill, loss of quorum
    "ecmp::failures" => failures,
    /// BIRD withdraws a node that is drained, stopped or hung
    "ecmp::maintenance" => maintenance,
    /// `ct state invalid drop` on nodes in different subnets, with the manual's exemption
    "ecmp::firewall" => firewall,
}

const TIMEOUT: Duration = Duration::from_secs(40);
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// Enough connections that, in all but one of a million runs, the inside router sends one past the owner.
const CONNECTIONS: u32 = 14;

/// Fields drop in order: the processes first, then the namespaces.
struct Routed {
    _daemons: Vec<Daemon>,
    fixture: ClusterFixture,
    /// The outside and the inside router.
    routers: [Netns; 2],
}

fn failures(env: &TestEnv) -> Result {
    let mut routed = Routed::start(env)?;
    // The metrics follow the workers' counters with a delay.
    let relayed = || routed.fixture.cluster.total("pontoon_esp_relayed_packets_total", "");
    wait_until!(TIMEOUT, relayed()? > 0, "nothing was relayed")?;
    // A silent machine keeps its carrier, and BGP alone would wait for minutes.
    let (all, cluster) = (routed.fixture.cluster.present(), &routed.fixture.cluster);
    let silence = "table inet silence { chain o { type filter hook output priority 0; policy drop; }; }";
    cluster.machine(all[2]).run("nft", &[silence])?;
    routed.wait_next_hops(&all[..2]).context("while a machine is silent")?;
    cluster.machine(all[2]).run("nft", &["delete table inet silence"])?;
    routed.check_serving(&all).context("after the machine has returned")?;

    let first = routed.fixture.owner()?;
    routed.fixture.cluster.kill(first)?;
    routed.check_serving(&routed.fixture.cluster.present()).context("after a crash")?;

    // The survivor still has its TUN device, so only its readiness can withdraw it.
    let second = routed.fixture.owner()?;
    routed.fixture.cluster.kill(second)?;
    routed.wait_next_hops(&[]).context("without a quorum")?;
    routed.fixture.cluster.restart(first)?;
    routed.check_serving(&routed.fixture.cluster.present()).context("after the quorum has returned")
}

fn maintenance(env: &TestEnv) -> Result {
    let mut routed = Routed::start(env)?;
    let (owner, all) = (routed.fixture.owner()?, routed.fixture.cluster.present());
    let others: Vec<Edge> = all.iter().copied().filter(|edge| *edge != owner).collect();
    routed.fixture.cluster.drain(owner)?;
    routed.check_serving(&others).context("after a drain")?;
    routed.fixture.cluster.undrain(owner)?;
    routed.wait_next_hops(&all).context("after an undrain")?;
    routed.fixture.cluster.pause(owner)?;
    routed.check_serving(&others).context("while a daemon hangs")?;
    routed.fixture.cluster.resume(owner)?;
    routed.wait_next_hops(&all).context("after the daemon has resumed")?;

    // A stopping node relays for some seconds while packets arrive. It must not be ready during that time.
    let probe = routed.fixture.probe(PROBE_INTERVAL)?;
    let pinned = format!("{} via 172.17.{}.2", routed.fixture.inner()?, number(owner));
    routed.routers[1].ip(&format!("route add {pinned}"))?;
    probe.wait_for(Instant::now(), 10, TIMEOUT)?;
    let node = routed.fixture.cluster.node(owner);
    routed.fixture.cluster.signal(owner, Signal::TERM)?;
    eventually(TIMEOUT, || {
        expect_exit(node, &["wait", "--for", "ready", "--timeout", "10ms"], 7, "is stopping")
    })?;
    routed.wait_next_hops(&others).context("during a stop")?;
    routed.routers[1].ip(&format!("route del {pinned}"))?;
    routed.fixture.cluster.stop(owner)?;
    routed.check_serving(&routed.fixture.cluster.present()).context("after a stop")
}

fn firewall(env: &TestEnv) -> Result {
    let mut routed = Routed::start(env)?;
    let install = |cluster: &Cluster, rules: &str| {
        cluster.edges().try_for_each(|edge| cluster.machine(edge).run("nft", &[rules]).map(drop))
    };
    let cluster = &routed.fixture.cluster;
    install(
        cluster,
        "table inet filter { chain f { type filter hook forward priority 0; ct state invalid drop; }; }",
    )?;
    // The control: a reply that enters another node than the owner is dropped.
    let owner = routed.fixture.owner()?;
    let other = cluster.other_than(&[owner])?;
    let past_owner = format!("{} via 172.17.{}.2", routed.fixture.inner()?, number(other));
    routed.routers[1].ip(&format!("route add {past_owner}"))?;
    ensure!(cluster.ping(server(false), 1).is_err(), "the firewall accepts a reply without its request");
    install(cluster, &manual_example("Connection tracking", "text")?)?;
    routed.check_serving(&cluster.present()).context("with the exemption")?;
    routed.routers[1].ip(&format!("route del {past_owner}"))?;
    routed.fixture.cluster.kill(owner)?;
    routed.check_serving(&routed.fixture.cluster.present()).context("after a takeover")
}

impl Routed {
    /// Builds the network, forms the cluster and connects the client.
    fn start(env: &TestEnv) -> Result<Routed> {
        exec::require("bird")?;
        let spec = ClusterSpec { steering: "external", ..ClusterSpec::wan() };
        let mut cluster = Cluster::build(env, spec)?;
        let routers = [Netns::create("outside")?, Netns::create("inside")?];
        let mut daemons = Vec::new();
        let sides = [(Net::Outside, "198.51.100.2/24", "172.16."), (Net::Inside, "10.10.0.2/24", "172.17.")];
        for (router, (net, address, subnets)) in routers.iter().zip(sides) {
            cluster.fabric.connect(&Port::new(net, "router"), router, "lan")?;
            router.address("lan", address)?;
            router.sysctl("net.ipv4.ip_forward", "1")?;
            router.sysctl("net.ipv4.fib_multipath_hash_policy", "1")?;
            // BIRD derives the router ID from the address above.
            let config = manual_example("The routers", "text")?.replace("172.16.", subnets);
            daemons.push(bird(router, &cluster.path(&format!("{net:?}")), &config)?);
        }
        cluster.client.ip(&format!("route add {SERVICE} via 198.51.100.2"))?;
        cluster.server.ip("route replace default via 10.10.0.2")?;
        for edge in cluster.edges() {
            rewire(cluster.machine(edge), edge, &routers)?;
            daemons.extend(announce(&cluster, edge)?);
        }
        cluster.form(spec.nodes, &Gateway::default().toml())?;
        let client = cluster.start_client(&Settings::default())?;
        client.load(&Connection::client(ALICE))?;
        let routed = Routed { _daemons: daemons, fixture: ClusterFixture { client, cluster }, routers };
        let all = routed.fixture.cluster.present();
        routed.wait_next_hops(&all)?;
        routed.fixture.client.initiate(ALICE)?;
        routed.check_serving(&all)?;
        Ok(routed)
    }

    /// Waits until each router has exactly these nodes as next hops.
    fn wait_next_hops(&self, edges: &[Edge]) -> Result {
        let wanted: Vec<String> = edges.iter().map(|edge| number(*edge).to_string()).collect();
        eventually(TIMEOUT, || {
            for (router, prefix) in self.routers.iter().zip([SERVICE.to_string(), POOL.to_owned()]) {
                let route = router.ip(&format!("route show {prefix}"))?;
                let mut hops: Vec<&str> =
                    route.split("via ").skip(1).filter_map(|hop| hop.split('.').nth(2)).collect();
                hops.sort_unstable();
                ensure!(hops == wanted, "expected the nodes {wanted:?} as next hops to {prefix}: {route}");
            }
            Ok(())
        })
    }

    /// Checks the next hops, and that the tunnel carries flows through all of them.
    fn check_serving(&self, edges: &[Edge]) -> Result {
        self.wait_next_hops(edges)?;
        self.fixture.cluster.wait_served()?;
        self.fixture.ping()?;
        let client = &self.fixture.cluster.client;
        (0..CONNECTIONS / 2).try_for_each(|_| transfer_both_ways(client, server(false), 10_000).map(drop))
    }
}

/// Returns the N of edge-N.
fn number(edge: Edge) -> u8 {
    edge.link().octets()[3] - 10
}

/// Replaces a node's three shared links by one link to each router.
fn rewire(machine: &Netns, edge: Edge, routers: &[Netns; 2]) -> Result {
    let (n, advertise) = (number(edge), edge.link());
    for (router, (device, subnet)) in routers.iter().zip([("eth0", 16), ("eth1", 17)]) {
        machine.ip(&format!("link del {device}"))?;
        netns::add_veth(machine, device, router, &edge.to_string())?;
        router.address(&edge.to_string(), &format!("172.{subnet}.{n}.1/24"))?;
        machine.address(device, &format!("172.{subnet}.{n}.2/24"))?;
    }
    routers[1].ip(&format!("route add {advertise} via 172.17.{n}.2"))?;
    machine.ip_all(&[
        &format!("address add {advertise}/32 dev eth1"),
        "link del eth2",
        &format!("route add default via 172.16.{n}.1"),
        &format!("route add {NET} via 172.17.{n}.1"),
        &format!("route add 198.18.0.0/24 via 172.17.{n}.1 src {advertise}"),
    ])
}

/// Starts BIRD and pontoon-announce on a node. Only the addresses of its routers differ from the shipped file.
fn announce(cluster: &Cluster, edge: Edge) -> Result<[Daemon; 2]> {
    let (machine, dist, dir) =
        (cluster.machine(edge), root().join("node/dist"), cluster.path(&edge.to_string()));
    let shipped = std::fs::read_to_string(dist.join("bird.conf")).context("bird.conf")?;
    let daemon =
        bird(machine, &dir.join("bird"), &shipped.replace(".1.1;", &format!(".{}.1;", number(edge))))?;
    let program = pontoon::program()?;
    let folder = program.parent().context("the program has no directory")?;
    let mut script = machine.command(dist.join("pontoon-announce"));
    script.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", folder.display()));
    script.env("PONTOON_SOCKET", dir.join("control.sock")).env("BIRD_SOCKET", dir.join("bird/bird.ctl"));
    Ok([daemon, Daemon::start(&mut script, &dir.join("bird/output"))?])
}
