//! Source NAT under many short connections: the ports of DNS, `snat_connections`, and a full connection tracking table.

use std::cell::Cell;
use std::net::UdpSocket;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use testbed_net::fixtures::internet::{self, REMOTE, gateway_toml};
use testbed_support::netns::Repeater;

use crate::prelude::*;
use crate::snat::{check_echo, entries, expect_shortage, udp};

scenarios! {
    /// a /24 pool serves 30 DNS queries a second across a drain and a kill; a late answer arrives
    "snat_load::dns" => dns,
    /// snat_connections limits one client exactly, also after a handover, and counts the drops
    "snat_load::limit" => |env| limit(env, &SERVICE.to_string()),
    /// the same with snat = "node"
    "snat_load::limit_node" => |env| limit(env, "node"),
    /// clients without a limit fill at most three quarters of connection tracking, and a node can restart
    "snat_load::table" => table,
}

const TIMEOUT: Duration = Duration::from_secs(60);
const SMALL_POOL: &str = "10.99.0.0/24";
const BLOCK_PORTS: u64 = 218;
const DROPS: &str = "pontoon_esp_dropped_packets_total";

fn dns(env: &TestEnv) -> Result {
    let (mut fixture, remote) =
        internet::start(env, ClusterSpec::wan(), &gateway_toml(SMALL_POOL, &SERVICE.to_string()))?;
    fixture.client.initiate(ALICE)?;
    let (inner, resolver) = (fixture.inner()?, remote.within(|| UdpSocket::bind((REMOTE, 53)))??);
    resolver.set_read_timeout(Some(TIMEOUT))?;

    let (slow, other) = (udp(&fixture.cluster.client, inner)?, udp(&remote, REMOTE.into())?);
    slow.send_to(b"x", (REMOTE, 53))?;
    let asker = resolver.recv_from(&mut [0])?.1;
    std::thread::sleep(Duration::from_secs(5));
    resolver.send_to(b"x", asker)?;
    slow.recv(&mut [0]).context("an answer after 5 s")?;

    // Each query has a socket of its own, and is not repeated.
    let answered = Arc::new(AtomicU64::new(0));
    let _resolver = Repeater::start(&remote, {
        resolver.set_read_timeout(Some(Duration::from_millis(100)))?;
        move || drop(resolver.recv_from(&mut [0]).and_then(|(_, from)| resolver.send_to(b"x", from)))
    })?;
    let _browser = Repeater::start(&fixture.cluster.client, {
        let (answered, mut open) = (answered.clone(), Vec::<UdpSocket>::new());
        move || {
            let socket = UdpSocket::bind((inner, 0));
            open.extend(
                socket
                    .and_then(|it| it.set_nonblocking(true).and(it.send_to(b"x", (REMOTE, 53))).map(|_| it)),
            );
            std::thread::sleep(Duration::from_secs(1) / 30);
            answered.fetch_add(open.extract_if(.., |it| it.recv(&mut [0]).is_ok()).count() as u64, Relaxed);
        }
    })?;
    let keeps_resolving = |fixture: &ClusterFixture| -> Result {
        let wanted = answered.load(Relaxed) + BLOCK_PORTS + 60;
        wait_eq(TIMEOUT, "more answers than ports", true, || Ok(answered.load(Relaxed) >= wanted))?;
        let refused = fixture.cluster.counter("pontoon_snat_exhausted_total", "")?;
        ensure!(refused == 0, "{refused} queries found no port");
        Ok(())
    };
    // Other UDP keeps the host's timeout, which a handover must restore.
    let check_other_timeout = |fixture: &ClusterFixture| {
        eventually(TIMEOUT, || {
            let (listed, port) =
                (entries(fixture, fixture.owner()?)?, format!("dport={} ", other.local_addr()?.port()));
            let line = listed.lines().find(|line| line.contains(&port)).context("no entry")?;
            let seconds: u32 =
                line.split_whitespace().nth(2).and_then(|it| it.parse().ok()).context("no timeout")?;
            ensure!((7..=30).contains(&seconds), "{line}");
            Ok(())
        })
    };
    keeps_resolving(&fixture)?;
    check_echo(&slow, &other)?;
    check_other_timeout(&fixture)?;
    let owner = fixture.owner()?;
    fixture.cluster.drain(owner)?;
    check_other_timeout(&fixture).context("after a drain")?;
    keeps_resolving(&fixture).context("after a drain")?;
    fixture.cluster.undrain(owner)?;
    fixture.cluster.wait_rebalanced()?;
    fixture.cluster.fail_over(fixture.owner()?)?;
    keeps_resolving(&fixture).context("after a kill")?;
    fixture
        .cluster
        .present()
        .into_iter()
        .try_for_each(|edge| fixture.cluster.node(edge).wait_health("snat", None, TIMEOUT))
}

fn limit(env: &TestEnv, snat: &str) -> Result {
    const LIMIT: usize = 50;
    let toml =
        gateway_toml(SMALL_POOL, snat).replacen("\nsnat", &format!("\nsnat_connections = {LIMIT}\nsnat"), 1);
    let (fixture, remote) = internet::start(env, ClusterSpec::wan(), &toml)?;
    let cluster = &fixture.cluster;
    cluster.edges().try_for_each(|edge| keep_udp(cluster.machine(edge)))?;
    fixture.client.initiate(ALICE)?;
    let (socket, server) = (udp(&cluster.client, fixture.inner()?)?, udp(&remote, REMOTE.into())?);
    let tracked = || Ok(entries(&fixture, fixture.owner()?)?.lines().count());
    check_echo(&socket, &server)?;
    open(&socket, 101..180)?;
    wait_eq(TIMEOUT, "counted drops", 30, || cluster.counter(DROPS, "snat_limited"))?;
    wait_eq(TIMEOUT, "connections", LIMIT, tracked)?;
    expect_shortage(&fixture, "snat-limit", "has reached snat_connections = 50")?;
    env.note(format_args!("{}", cluster.any()?.cli_ok(&["diagnose", ALICE])?));
    check_echo(&socket, &server).context("an open connection")?;
    for to in [SERVER, fixture.owner()?.inside()] {
        socket.send_to(b"x", (to, 9))?;
    }
    wait_eq(TIMEOUT, "drops to the inside and to the node", 32, || cluster.counter(DROPS, "snat_limited"))?;
    for machine in cluster.edges().map(|edge| cluster.machine(edge)) {
        machine.load_ruleset(&machine.run("nft", &["list ruleset"])?)?;
    }
    check_echo(&udp(&cluster.client, connect(&fixture, "b")?.inner()?)?, &server)
        .context("another client")?;
    fixture.client.terminate("b")?;

    cluster.drain(fixture.owner()?)?;
    let (owner, next) = (fixture.owner()?, Cell::new(300));
    if snat != "node" {
        // The new owner counts the copies.
        eventually(TIMEOUT, || {
            expect_text(
                &cluster.machine(owner).run("nft", &["list ruleset"])?,
                &[&format!("{} counter", fixture.inner()?)],
            )
        })?;
    }
    open(&socket, 200..280)?;
    expect_shortage(&fixture, "snat-limit", "has reached")?;
    wait_eq(TIMEOUT, "connections after a drain", LIMIT, tracked)?;

    // The client's connections end, and it can open as many new ones.
    cluster.machine(owner).run("conntrack", &["-D", "-s", POOL])?;
    wait_eq(TIMEOUT, "new connections", LIMIT, || {
        open(&socket, next.replace(next.get() + 5)..next.get())?;
        tracked()
    })?;

    // Untranslated connections have the same limit, which outlasts each census.
    let (machine, node) = (cluster.machine(owner), owner.inside());
    let untranslated = || -> Result<usize> {
        Ok(machine.run("conntrack", &["-L", "-s", POOL, "-d", &node.to_string()])?.lines().count())
    };
    let open_more = || -> Result<usize> {
        for port in next.replace(next.get() + 5)..next.get() {
            socket.send_to(b"x", (node, port))?;
        }
        untranslated()
    };
    machine.run("conntrack", &["-D", "-s", POOL])?;
    wait_eq(TIMEOUT, "untranslated connections", LIMIT, open_more)?;
    for _ in 0..4 {
        std::thread::sleep(Duration::from_secs(1));
        ensure!(open_more()? == LIMIT, "the untranslated connections exceed the limit");
    }

    // They survive a reconnect, and end when another peer gets the address.
    let address: &'static str = fixture.inner()?.to_string().leak();
    let settle = || std::thread::sleep(Duration::from_secs(2));
    fixture.client.terminate(ALICE)?;
    settle();
    fixture.client.initiate(ALICE)?;
    settle();
    ensure!(untranslated()? == LIMIT, "a reconnect has deleted untranslated connections");
    fixture.client.terminate(ALICE)?;
    settle();
    fixture.client.connect(&Connection {
        vips: vec![address],
        remote_ts: vec![format!("{REMOTE}/32")],
        ..Connection::client("c")
    })?;
    wait_eq(TIMEOUT, "entries of the previous holder", 0, untranslated)
}

fn table(env: &TestEnv) -> Result {
    const BURST: u16 = 500;
    let (mut fixture, remote) =
        internet::start(env, ClusterSpec::wan(), &gateway_toml(SMALL_POOL, &SERVICE.to_string()))?;
    let read = |fixture: &ClusterFixture, edge, name: &str| -> Result<u64> {
        let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
        fixture.cluster.machine(edge).within(|| std::fs::read_to_string(path))??.trim().parse().context(name)
    };
    fixture.cluster.edges().try_for_each(|edge| keep_udp(fixture.cluster.machine(edge)))?;
    fixture.client.initiate(ALICE)?;
    let (owner, server) = (fixture.owner()?, udp(&remote, REMOTE.into())?);
    let capacity = read(&fixture, owner, "max")?;
    // Opens about 32,000 connections in each round. A namespace cannot have a smaller table than the host.
    let flood =
        |fixture: &ClusterFixture, sources: &[IpAddr], is_done: &dyn Fn() -> Result<bool>| -> Result {
            for &source in sources.iter().cycle().take(capacity as usize / 4_000) {
                let socket = udp(&fixture.cluster.client, source)?;
                for first in (100..32_000).step_by(BURST.into()) {
                    open(&socket, first..first + BURST)?;
                    std::thread::sleep(Duration::from_millis(50));
                }
                if is_done()? {
                    return Ok(());
                }
            }
            Err("the connections were never refused".into())
        };
    let has_cause = |text: &str| Ok(fixture.cluster.any()?.cli_ok(&["diagnose"])?.contains(text));
    flood(&fixture, &[fixture.inner()?], &|| has_cause("its share of connection tracking"))?;
    expect_shortage(&fixture, "snat-limit", "its share of connection tracking")?;
    fixture.cluster.node(owner).wait_health("conntrack-full", Some("source NAT may use"), TIMEOUT)?;
    ensure!(
        fixture.cluster.counter("pontoon_conntrack_entries", "")? > capacity / 2,
        "the metric is too low"
    );

    // Other clients can still connect, until their connections reach the node's limit.
    let mut others = Vec::new();
    for name in ["b", "c", "d"] {
        let sa = connect(&fixture, name)?;
        eventually(TIMEOUT, || match fixture.cluster.owner_of(&sa)? == owner {
            true => Ok(()),
            false => fixture.cluster.move_segment(fixture.cluster.segment_of(&sa)?, owner),
        })?;
        others.push(sa.inner()?);
    }
    check_echo(&udp(&fixture.cluster.client, others[0])?, &server).context("another client")?;
    flood(&fixture, &others, &|| Ok(read(&fixture, owner, "count")? >= capacity / 4 * 3))?;
    flood(&fixture, &others, &|| Ok(fixture.cluster.counter(DROPS, "snat_table_full")? > 0))?;
    for edge in fixture.cluster.edges() {
        let translated = entries(&fixture, edge)?.lines().count() as u64;
        env.note(format_args!("{edge}: {translated} translated entries of {capacity}"));
        ensure!(translated <= capacity / 4 * 3, "{edge} has {translated} translated entries of {capacity}");
    }
    let restarted = fixture.cluster.other_than(&[owner])?;
    fixture.cluster.kill(restarted)?;
    fixture.cluster.restart_and_wait(restarted)?;
    for code in ["evacuated", "snat"] {
        fixture
            .cluster
            .edges()
            .try_for_each(|edge| fixture.cluster.node(edge).wait_health(code, None, TIMEOUT))?;
    }
    Ok(())
}

fn connect(fixture: &ClusterFixture, name: &str) -> Result<IkeSa> {
    fixture
        .client
        .connect(&Connection { remote_ts: vec![format!("{REMOTE}/32")], ..Connection::client(name) })?;
    fixture.client.only_sa(name)
}

/// Keeps UDP entries from expiring during the scenario.
fn keep_udp(machine: &Netns) -> Result {
    machine.sysctl("net.netfilter.nf_conntrack_udp_timeout", "1000")
}

/// Sends one datagram to each of these ports of `REMOTE`.
fn open(socket: &UdpSocket, mut ports: Range<u16>) -> Result {
    ports.try_for_each(|port| socket.send_to(b"x", (REMOTE, port)).map(drop))?;
    Ok(())
}
