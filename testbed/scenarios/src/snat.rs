//! Source NAT on the nodes: with port blocks of the service address, and with `snat = "node"`.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use socket2::{Domain, Protocol, Socket, Type};
use testbed_net::fixtures::internet::{self, REMOTE, gateway_toml};
use testbed_net::world::cluster::Placement;
use testbed_net::world::disk::DiskFault;
use testbed_net::world::spray;

use crate::narrow_path::add_chain;
use crate::prelude::*;
use crate::steering::set_next_hops;

scenarios! {
    /// translated connections survive a drain and two kills; fragments and ICMP errors find the owner; every node is reachable
    "snat::announce" => |env| handovers(env, "announce"),
    /// the same with steering by a shared MAC
    "snat::shared_mac" => |env| handovers(env, "shared-mac"),
    /// the same with routers that spread packets over the nodes
    "snat::external" => |env| handovers(env, "external"),
    /// translated connections survive if a node returns while the owner's disk stalls
    "snat::stalled_owner" => stalled_owner,
    /// a client is confined to its block, strays get no reset, and the history knows who had a port
    "snat::blocks" => blocks,
    /// diff and apply name the peers whose connections a new pool ends
    "snat::pool_added" => pool_added,
    /// masqueraded tunnels work on every owner, and move neither for balance nor for a failed link of the leader
    "snat::node" => node,
}

const TIMEOUT: Duration = Duration::from_secs(15);
const SMALL_POOL: &str = "10.99.0.0/23";
const BLOCK_PORTS: usize = 108;

fn handovers(env: &TestEnv, steering: &'static str) -> Result {
    let spec = ClusterSpec { steering, ..ClusterSpec::wan() };
    let (mut fixture, remote) = internet::start(env, spec, &gateway_toml(SMALL_POOL, &SERVICE.to_string()))?;
    let _web = http::Server::start(&remote, http::PORT)?;
    let route = |fixture: &ClusterFixture| -> Result {
        let edges = fixture.cluster.present();
        if steering == "external" {
            set_next_hops(fixture, &edges)?;
            spray::over(
                &remote,
                &format!("{SERVICE}/32"),
                &Vec::from_iter(edges.iter().map(|it| it.outside())),
            )?;
        }
        Ok(())
    };
    route(&fixture)?;
    fixture.client.initiate(ALICE)?;
    check_nodes(&fixture)?;
    let firewall = crate::host_firewall::manual_ruleset()?;
    fixture.cluster.edges().try_for_each(|edge| fixture.cluster.machine(edge).load_ruleset(&firewall))?;
    let owner = fixture.reconnect_until(|owner| Ok(fixture.cluster.placement()?[0].owner != Some(owner)))?;
    let mut idle = Stream::open(&fixture, &remote, REMOTE)?;
    ensure!(idle.public.ip() == SERVICE, "translated to {}", idle.public);
    check_datagrams(&fixture, &remote)?;
    let transfer = http::download(&fixture.cluster.client, Job::new(REMOTE.into(), 2 * MIB, 1))?;
    env.note(format_args!("{:.0} Mbit/s", transfer.megabits_per_second()));

    let download =
        http::download_in_background(&fixture.cluster.client, Job::new(REMOTE.into(), 16 * MIB, 2))?;
    fixture.cluster.drain(owner)?;
    idle.check().context("after a drain")?;
    wait_eq(TIMEOUT, "entries on the old owner", 0, || Ok(entries(&fixture, owner)?.lines().count()))?;
    fixture.cluster.undrain(owner)?;
    for _ in 0..2 {
        fixture.cluster.wait_rebalanced()?;
        let owner = fixture.owner()?;
        // Only connections of this age are certain to have a copy.
        std::thread::sleep(Duration::from_secs(1));
        fixture.cluster.fail_over(owner)?;
        if steering == "external" {
            // A reply reaches the dead node while its kernel has the service address and the connection.
            let (machine, service) = (fixture.cluster.machine(owner), format!("{SERVICE}/32"));
            machine.ip(&format!("address add {service} dev lo"))?;
            spray::over(&remote, &service, &[owner.outside()])?;
            idle.ends[0].write_all(&[7])?;
            machine.ip(&format!("address del {service} dev lo"))?;
        }
        route(&fixture)?;
        idle.check().context("after a kill")?;
        check_datagrams(&fixture, &remote)?;
        eventually(TIMEOUT, || {
            let port = format!("sport={} ", idle.ends[1].local_addr()?.port());
            let listed = entries(&fixture, fixture.owner()?)?;
            let mut timeouts = listed
                .lines()
                .filter(|line| line.contains(&port))
                .filter_map(|line| line.split_whitespace().nth(2)?.parse::<u32>().ok());
            ensure!(
                timeouts.any(|seconds| seconds > 3_600),
                "the idle connection has a short timeout: {listed}"
            );
            Ok(())
        })?;
        fixture.cluster.restart_and_wait(owner)?;
        route(&fixture)?;
    }
    http::finish(download).map(drop)
}

fn stalled_owner(env: &TestEnv) -> Result {
    let toml = gateway_toml(SMALL_POOL, &SERVICE.to_string());
    let (fixture, remote) = internet::start(env, ClusterSpec::relaxed(), &toml)?;
    let cluster = &fixture.cluster;
    let (leader, returning) = (cluster.leader()?, cluster.follower()?);
    cluster.wait_rebalanced()?;
    cluster.drain(returning)?;
    fixture.client.initiate(ALICE)?;
    // The node that returns becomes the standby of the upper half of each owner's segments.
    let owner = fixture.reconnect_until(|owner| {
        let placement = cluster.placement()?;
        let count = |places: &[Placement]| places.iter().filter(|it| it.owner == Some(owner)).count();
        let (below, above) = placement.split_at(fixture.segment()? as usize);
        Ok(owner != leader && count(below) > count(above))
    })?;
    let mut stream = Stream::open(&fixture, &remote, REMOTE)?;
    wait_eq(TIMEOUT, "the standby has a copy", true, || Ok(!entries(&fixture, leader)?.is_empty()))?;

    let stall = cluster.inject_disk_fault(owner, DiskFault::Slow(20 * TIMEOUT))?;
    cluster.node(leader).cli_ok(&["undrain", &returning.to_string()])?;
    cluster.node(owner).wait_health("taken-out", Some("cannot flush its log"), 2 * TIMEOUT)?;
    stream.check().context("after the takeover")?;
    stall.end()
}

fn blocks(env: &TestEnv) -> Result {
    let service = SERVICE.to_string();
    let (fixture, remote) = internet::start(env, ClusterSpec::wan(), &gateway_toml(SMALL_POOL, &service))?;
    let (cluster, node) = (&fixture.cluster, fixture.cluster.any()?);
    for (pool, snat, text) in
        [(POOL, &service[..], "ports per client"), (SMALL_POOL, "192.0.2.7", "service addresses")]
    {
        let refusal =
            node.apply(&gateway_toml(pool, snat)).err().context("the configuration was accepted")?;
        expect_text(&refusal.to_string(), &[text])?;
    }
    fixture.client.initiate(ALICE)?;
    let mut stream = Stream::open(&fixture, &remote, REMOTE)?;
    let (inside, public) = (Stream::open(&fixture, &cluster.server, SERVER)?, stream.public);
    ensure!(inside.public.ip() == fixture.inner()?, "translated on the inside, to {}", inside.public);
    for machine in cluster.edges().map(|edge| cluster.machine(edge)) {
        machine.load_ruleset(&machine.run("nft", &["list ruleset"])?)?;
    }
    stream.check().context("after a reload of the firewall")?;

    let server = udp(&remote, REMOTE.into())?;
    let sockets: Vec<UdpSocket> =
        (0..BLOCK_PORTS + 5).map(|_| udp(&cluster.client, inside.public.ip())).collect::<Result<_>>()?;
    sockets.iter().try_for_each(|socket| socket.send_to(b"x", server.local_addr()?).map(drop))?;
    let mut ports: Vec<u16> =
        (0..BLOCK_PORTS).map(|_| Ok(server.recv_from(&mut [0])?.1.port())).collect::<Result<_>>()?;
    ports.sort_unstable();
    ensure!(
        ports.is_sorted_by(|a, b| a + 1 == *b) && ports.contains(&public.port()),
        "not one block: {ports:?}"
    );
    wait_eq(TIMEOUT, "refused connections", 5, || cluster.counter("pontoon_snat_exhausted_total", ""))?;

    let named = format!("run out of its {BLOCK_PORTS} ports for UDP to {}", server.local_addr()?);
    expect_shortage(&fixture, "snat-ports", &named)?;

    // Replies find several blocks on each node, while the first client's is exhausted.
    for name in ["b", "c", "d", "e"] {
        fixture
            .client
            .connect(&Connection { remote_ts: vec![format!("{REMOTE}/32")], ..Connection::client(name) })?;
        check_echo(&udp(&cluster.client, fixture.client.only_sa(name)?.inner()?)?, &server).context(name)?;
    }
    ["b", "c", "d", "e"].iter().try_for_each(|name| fixture.client.terminate(name))?;

    let stray = remote.within(move || TcpStream::connect_timeout(&public, Duration::from_millis(500)))?;
    ensure!(stray.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut), "a stray got {stray:?}");
    wait_eq(TIMEOUT, "strays", 1, || cluster.counter("pontoon_esp_dropped_packets_total", "snat_unmatched"))?;
    let holder = cluster.machine(cluster.placement()?[0].owner.context("no holder")?);
    check_echo(&udp(holder, SERVICE.into())?, &server).context("the node's own connection")?;

    // Each new IKE SA has a random segment.
    let first_owner = fixture.owner()?;
    eventually(2 * TIMEOUT, || {
        let before = fixture.client.only_sa(ALICE)?;
        fixture.client.reauthenticate(ALICE)?;
        fixture.client.wait_ike_replaced(&before, TIMEOUT)?;
        ensure!(fixture.owner()? != first_owner, "the tunnel stays on {first_owner}");
        Ok(())
    })?;
    stream.check().context("after a reauthentication")?;

    fixture.client.terminate(ALICE)?;
    for edge in cluster.edges() {
        wait_eq(TIMEOUT, "entries after the lease", 0, || Ok(entries(&fixture, edge)?.lines().count()))?;
        cluster.node(edge).wait_health("snat", None, TIMEOUT)?;
    }
    node.apply(&Gateway::default().toml())?;
    let peer_of = |port: u16| -> Result<Value> {
        Ok(node.json(&["sessions", "--address", &service, "--port", &port.to_string()])?["sessions"][0]["peer_id"].clone())
    };
    expect_text(&peer_of(public.port())?.to_string(), &[ALICE])?;
    ensure!(
        peer_of(if ports[0] == 10_000 { 20_000 } else { ports[0] - 1 })? != peer_of(public.port())?,
        "another block has the same peer"
    );
    wait_eq(TIMEOUT, "rules or a route remain", false, || {
        Ok(holder.run("nft", &["list tables"])?.contains("pontoon_nat")
            || holder.ip("route")?.contains("255.0.0.0"))
    })
}

fn pool_added(env: &TestEnv) -> Result {
    let service = SERVICE.to_string();
    let (fixture, remote) = internet::start(env, ClusterSpec::wan(), &gateway_toml(SMALL_POOL, &service))?;
    let (cluster, node) = (&fixture.cluster, fixture.cluster.any()?);
    fixture.client.initiate(ALICE)?;
    let mut stream = Stream::open(&fixture, &remote, REMOTE)?;
    // A pool with lower addresses moves every block. One that is masqueraded moves none.
    let with_pool = |snat: &str| {
        gateway_toml(SMALL_POOL, &service)
            + &format!("[pools.new]\naddresses = '10.98.0.0/24'\nsnat = '{snat}'\n")
    };
    let file = cluster.path("more-pools.toml");
    std::fs::write(cluster.path("clients.psk"), PSK)?;
    let change = |verb: &str, toml: &str| -> Result<String> {
        std::fs::write(&file, toml)?;
        node.cli_ok(&["config", verb, &file.display().to_string()])
    };
    node.apply(&with_pool("node"))?;
    stream.check().context("after a change that moves no block")?;
    for verb in ["diff", "apply"] {
        let printed = change(verb, &with_pool(&service))?;
        env.note(format_args!("{printed}"));
        expect_text(
            &printed,
            &["ends the connections in 1 tunnel", &format!("ends the affected connections of {ALICE}")],
        )?;
    }
    wait_eq(TIMEOUT, "entries of the old block", 0, || {
        Ok(entries(&fixture, fixture.owner()?)?.lines().count())
    })?;
    let printed = change("diff", &with_pool(&service).replace("0.0.0.0/0", "0.0.0.0/0\", \"10.7.0.0/16"))?;
    ensure!(!printed.contains("ends the "), "{printed}");
    Stream::open(&fixture, &remote, REMOTE)?.check().context("with the new block")
}

fn node(env: &TestEnv) -> Result {
    let (mut fixture, remote) = internet::start(env, ClusterSpec::wan(), &gateway_toml(POOL, "node"))?;
    let check = |fixture: &ClusterFixture| -> Result<Stream> {
        let (owner, mut outside) = (fixture.owner()?, Stream::open(fixture, &remote, REMOTE)?);
        let seen = [outside.public.ip(), Stream::open(fixture, &fixture.cluster.server, SERVER)?.public.ip()];
        ensure!(seen == [owner.outside(), owner.inside()], "{owner} translates to {seen:?}");
        check_datagrams(fixture, &remote)?;
        outside.check().map(|()| outside)
    };
    fixture.client.initiate(ALICE)?;
    check(&fixture)?;
    check_own_ports(&fixture, &remote)?;
    fixture.cluster.fail_over(fixture.owner()?)?;
    let (mut stream, owner) = (check(&fixture)?, fixture.owner()?);
    let killed = fixture
        .cluster
        .edges()
        .find(|edge| !fixture.cluster.present().contains(edge))
        .context("no node is down")?;
    fixture.cluster.restart_and_rebalance(killed)?;
    // Rebalancing moves the oldest assignments, and these rounds would reach every one.
    for other in fixture.cluster.others(owner) {
        fixture.cluster.drain(other)?;
        fixture.cluster.undrain(other)?;
        fixture.cluster.wait_rebalanced()?;
    }
    stream.check().context("after rebalancing")?;
    check_link_of_leader(&fixture, &remote)?;
    check_exception(&fixture, &remote)?;
    let machine = fixture.cluster.machine(owner);
    machine.load_ruleset(&machine.run("nft", &["list ruleset"])?)
}

/// Checks that a masqueraded connection survives if only the leader no longer reaches its node.
fn check_link_of_leader(fixture: &ClusterFixture, remote: &Netns) -> Result {
    let (cluster, leader) = (&fixture.cluster, fixture.cluster.leader()?);
    let owner = fixture.reconnect_until(|owner| Ok(owner != leader))?;
    let mut stream = Stream::open(fixture, remote, REMOTE)?;
    let (a, b) = (leader.port(Net::Link), owner.port(Net::Link));
    cluster.fabric.cut_paths(&[(a.clone(), b.clone()), (b, a)])?;
    let third = cluster.other_than(&[leader, owner])?;
    let leader_of_third = || Ok(cluster.node(third).json(&["status"])?["leader"].clone());
    wait_eq(TIMEOUT, "the leader", json!(third.to_string()), leader_of_third)?;
    stream.check().context("beside a failed link")?;
    cluster.fabric.heal()?;
    cluster.wait_rebalanced()
}

/// Checks that the hosts in `snat_except` see the client's own address and can connect to it, also through another node.
fn check_exception(fixture: &ClusterFixture, remote: &Netns) -> Result {
    let (cluster, inner) = (&fixture.cluster, fixture.inner()?);
    let toml = gateway_toml(POOL, "node").replacen("\nsnat", &format!("\nsnat_except = '{NET}'\nsnat"), 1);
    cluster.any()?.apply(&toml)?;
    wait_eq(TIMEOUT, "the client's address on the LAN", inner, || {
        Ok(Stream::open(fixture, &cluster.server, SERVER)?.public.ip())
    })?;
    let _on_client = http::Server::start(&cluster.client, http::PORT)?;
    for edge in cluster.present() {
        cluster.server.ip(&format!("route replace {inner} via {}", edge.inside()))?;
        transfer_both_ways(&cluster.server, inner, MIB / 4).context(edge)?;
    }
    let public = Stream::open(fixture, remote, REMOTE)?.public.ip();
    ensure!(public == fixture.owner()?.outside(), "the Internet sees {public}");
    Ok(())
}

/// Checks that a masqueraded client keeps a reserved port for NFS, but gets neither another low port nor the node's ESP.
fn check_own_ports(fixture: &ClusterFixture, remote: &Netns) -> Result {
    let (cluster, inner) = (&fixture.cluster, fixture.inner()?);
    let server = udp(remote, REMOTE.into())?;
    // The client's IKE daemon has the ports 500 and 4500.
    for (port, expected) in [(501, 10_000..=u16::MAX), (800, 600..=1_023), (4_501, 10_000..=u16::MAX)] {
        let client = cluster.client.within(move || UdpSocket::bind((inner, port)))??;
        client.send_to(b"x", server.local_addr()?)?;
        let public = server.recv_from(&mut [0])?.1;
        ensure!(expected.contains(&public.port()), "port {port} is translated to {public}");
    }
    let esp = cluster.client.within(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(50))))??;
    esp.bind(&SocketAddr::from((inner, 0)).into())?;
    esp.send_to(&[7; 32], &SocketAddr::from((REMOTE, 0)).into())?;
    wait_eq(TIMEOUT, "dropped ESP", true, || {
        Ok(cluster.counter("pontoon_esp_dropped_packets_total", "snat_untranslated")? > 0)
    })
}

/// Both ends of a TCP connection through the tunnel.
pub(super) struct Stream {
    ends: [TcpStream; 2],
    /// The client's address as the server sees it.
    pub public: SocketAddr,
}

impl Stream {
    pub fn open(fixture: &ClusterFixture, host: &Netns, ip: Ipv4Addr) -> Result<Stream> {
        let listener = host.within(move || TcpListener::bind((ip, 0)))??;
        let address = listener.local_addr()?;
        let client = fixture
            .cluster
            .client
            .within(move || TcpStream::connect_timeout(&address, TIMEOUT))?
            .context("connect")?;
        let (server, public) = listener.accept()?;
        Ok(Stream { ends: [server, client], public })
    }

    /// The server sends first, so that no packet of the client can restore a lost entry.
    pub fn check(&mut self) -> Result {
        for (from, to) in [(0, 1), (1, 0)] {
            self.ends[from].write_all(&[7; 5_000])?;
            self.ends[to].set_read_timeout(Some(TIMEOUT))?;
            self.ends[to].read_exact(&mut [0; 5_000])?;
        }
        Ok(())
    }
}

/// Checks pings, fragments in both directions, and ICMP errors in both directions.
pub(super) fn check_datagrams(fixture: &ClusterFixture, remote: &Netns) -> Result {
    fixture.cluster.client.run("ping", &["-c1", "-w10", &REMOTE.to_string()])?;
    let (client, server) = (udp(&fixture.cluster.client, fixture.inner()?)?, udp(remote, REMOTE.into())?);
    let mut datagram = [7; 4_000];
    remote.ip("route flush cache")?;
    client.connect(server.local_addr()?)?;
    client.send(&datagram)?;
    server.connect(server.recv_from(&mut datagram).context("fragments of the client")?.1)?;
    server.send(&datagram)?;
    ensure!(client.recv(&mut datagram).context("fragments of the server")? == datagram.len(), "truncated");
    server.send(&datagram[..1_472])?;
    let error = server.recv(&mut datagram).err().context("no error")?;
    expect_text(&error.to_string(), &["Message too long"])?;
    drop(server);
    client.send(b"x")?;
    let outcome = client.recv(&mut datagram).map_err(|error| error.kind());
    ensure!(outcome == Err(ErrorKind::ConnectionRefused), "a closed port gives {outcome:?}");
    Ok(())
}

/// Checks TCP and UDP to both addresses of each node through stateful firewalls, and that access rules still apply.
fn check_nodes(fixture: &ClusterFixture) -> Result {
    let (cluster, inner) = (&fixture.cluster, fixture.inner()?);
    for edge in cluster.edges() {
        for hook in ["input priority 0", "forward priority 0"] {
            add_chain(cluster.machine(edge), hook, "ct state invalid drop")?;
        }
    }
    for (edge, ip) in cluster.edges().flat_map(|edge| [(edge, edge.outside()), (edge, edge.inside())]) {
        let machine = cluster.machine(edge);
        cluster.client.run("ping", &["-c1", "-w15", "-I", &inner.to_string(), &ip.to_string()])?;
        let mut stream = Stream::open(fixture, machine, ip).context(ip)?;
        ensure!(stream.public.ip() == inner, "{edge} sees the client as {}", stream.public);
        stream.check().context(ip)?;
        check_echo(&udp(&cluster.client, inner)?, &udp(machine, ip.into())?).context(ip)?;
    }
    let [allowed, denied] = cluster.others(fixture.owner()?)[..] else {
        return Err("not three nodes".into());
    };
    let open = gateway_toml(SMALL_POOL, &SERVICE.to_string());
    let rule = format!("[access.ssh]\ngroups = '*'\nto = '{}[tcp]'\n", allowed.outside());
    cluster.any()?.apply(
        &(open.replace("[connections.clients]\n", "[connections.clients]\naccess = 'rules'\n") + &rule),
    )?;
    Stream::open(fixture, cluster.machine(allowed), allowed.outside())?.check()?;
    udp(&cluster.client, inner)?.send_to(b"x", (denied.outside(), 53))?;
    wait_eq(TIMEOUT, "denied", true, || {
        Ok(cluster.counter("pontoon_esp_dropped_packets_total", "access")? > 0)
    })?;
    cluster.any()?.apply(&open).map(drop)
}

/// Waits until `diagnose` and the owner's health name the client with this cause and text.
pub(super) fn expect_shortage(fixture: &ClusterFixture, cause: &str, text: &str) -> Result {
    let (cluster, owner) = (&fixture.cluster, fixture.owner()?);
    eventually(2 * TIMEOUT, || {
        expect_text(
            &cluster.node(cluster.other_than(&[owner])?).cli_ok(&["diagnose", ALICE])?,
            &[cause, text],
        )?;
        expect_text(&cluster.node(owner).health_text("snat-exhausted")?, &[ALICE, text])
    })
}

pub(super) fn check_echo(client: &UdpSocket, server: &UdpSocket) -> Result {
    client.send_to(b"x", server.local_addr()?)?;
    server.send_to(b"x", server.recv_from(&mut [0])?.1)?;
    client.recv(&mut [0])?;
    Ok(())
}

pub(super) fn udp(host: &Netns, ip: IpAddr) -> Result<UdpSocket> {
    let socket = host.within(move || UdpSocket::bind((ip, 0)))??;
    socket.set_read_timeout(Some(TIMEOUT))?;
    Ok(socket)
}

/// Lists the clients' connections to `REMOTE` in a node's kernel.
pub(super) fn entries(fixture: &ClusterFixture, edge: Edge) -> Result<String> {
    exec::require("conntrack")?;
    fixture.cluster.machine(edge).run("conntrack", &["-L", "-s", POOL, "-d", &REMOTE.to_string()])
}
