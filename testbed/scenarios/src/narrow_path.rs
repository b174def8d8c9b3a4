//! A path of 1,300 bytes that drops fragments or ICMP: the defaults work on either, and `mtu` where both are dropped.
//!
//! ```text
//!   strongSwan 203.0.113.10 ── MTU 1300 ── router ── three nodes ── server
//! ```

use testbed_support::netns;

use crate::prelude::*;

scenarios! {
    /// downloads over a narrow path; the holder passes ICMP to the owner, also after a takeover
    "narrow_path::pmtu_announce" => |env| discovery(env, "announce"),
    /// downloads over a narrow path with shared-mac steering
    "narrow_path::pmtu_shared_mac" => |env| discovery(env, "shared-mac"),
    /// downloads over a narrow path; the router sends ICMP to a node that is not the owner
    "narrow_path::pmtu_external" => |env| discovery(env, "external"),
    /// downloads over a narrow path; the holder sends for the owner, and reports the MTU that its kernel knows
    "narrow_path::pmtu_hook" => discovery_with_hook,
    /// a narrow path that passes fragments but no ICMP: downloads work with the defaults
    "narrow_path::fragments_only" => fragments_only,
    /// a narrow path over IPv6: inner packets of 1,280 bytes arrive in outer fragments, also after a takeover
    "narrow_path::ipv6_fragments" => ipv6_fragments,
    /// a narrow path without ICMP: with mtu, TCP works in both directions and families
    "narrow_path::mtu_clamp" => clamping,
    /// the client's MTU exceeds that of the TUN device and the server ignores ICMP: downloads work with the defaults
    "narrow_path::default_clamp" => default_clamping,
}

/// The address of the peer behind the router.
pub(super) const PEER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
const TIMEOUT: Duration = Duration::from_secs(20);
const TOO_BIG_DROPPED: &str = "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop";

fn discovery(env: &TestEnv, steering: &'static str) -> Result {
    let spec = ClusterSpec { steering, ..ClusterSpec::relaxed() };
    check_discovery(Cluster::start(env, spec, &Gateway::default().toml())?, steering)
}

fn discovery_with_hook(env: &TestEnv) -> Result {
    let steering = "announce";
    let mut cluster = Cluster::build(env, ClusterSpec { steering, ..ClusterSpec::relaxed() })?;
    for edge in cluster.edges() {
        cluster.restart_with_node_toml(edge, |text| {
            text.replace("[outside]", "[outside]\nhook = \"/bin/true\"")
        })?;
    }
    cluster.form(3, &Gateway::default().toml())?;
    check_discovery(cluster, steering)
}

fn check_discovery(mut cluster: Cluster, steering: &str) -> Result {
    cluster.wait_balanced()?;
    let entry = cluster.holder()?;
    if steering == "external" {
        cluster.client.ip(&format!("route add {SERVICE}/32 via {}", entry.outside()))?;
        cluster.server.ip(&format!("route add {POOL} via {}", entry.inside()))?;
    }
    let (peer, client) = connect(&cluster)?;
    drop_fragments(&cluster, &peer)?;
    cluster.movable_segment(&client, ALICE)?;
    let others = cluster.others(entry);
    move_tunnel(&cluster, &client, others[0])?;
    download(&cluster, &peer).context("before the takeover")?;
    cluster.fail_over(others[0])?;
    download(&cluster, &peer).context("after the takeover")?;
    let owner = cluster.owner_of(&client.only_sa(ALICE)?)?;
    move_tunnel(&cluster, &client, if owner == entry { others[1] } else { entry })?;
    download(&cluster, &peer).context("after a planned move")
}

fn fragments_only(env: &TestEnv) -> Result {
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &Gateway::default().toml())?;
    add_chain(&cluster.client, "output priority 0", "icmp type destination-unreachable drop")?;
    let (peer, client) = connect(&cluster)?;
    let transfer = || -> Result {
        wait_for_traffic(&peer)?;
        for ipv6 in [false, true] {
            let before = peer.snmp_counter("Ip:", "ReasmOKs")?;
            http::download(&peer, job(server(ipv6))).context(format!("download from {}", server(ipv6)))?;
            ensure!(peer.snmp_counter("Ip:", "ReasmOKs")? > before, "the router fragmented no packet");
        }
        Ok(())
    };
    transfer()?;
    cluster.fail_over(cluster.owner_of(&client.only_sa(ALICE)?)?)?;
    transfer().context("after the takeover")
}

fn ipv6_fragments(env: &TestEnv) -> Result {
    const SERVICE6: &str = "2001:db8:7::1";
    const ROUTER6: &str = "2001:db8:7::254";
    const FAR_ROUTER6: &str = "2001:db8:8::254";
    let mut cluster = Cluster::build(env, ClusterSpec::relaxed())?;
    for (host, edge) in (11..).zip(cluster.edges()) {
        cluster.machine(edge).address(OUTER_DEVICE, &format!("2001:db8:7::{host}/64"))?;
        cluster.machine(edge).ip(&format!("-6 route add default via {ROUTER6}"))?;
        let ipv4 = format!("\"{SERVICE}/24\"");
        cluster.restart_with_node_toml(edge, |text| {
            text.replace(&ipv4, &format!("{ipv4}, \"{SERVICE6}/64\""))
        })?;
    }
    let peer = behind_router(&cluster)?;
    cluster.client.sysctl("net.ipv6.conf.all.forwarding", "1")?;
    cluster.client.address("eth0", &format!("{ROUTER6}/64"))?;
    for (machine, device, address) in
        [(&cluster.client, "far", FAR_ROUTER6), (&peer, "eth0", "2001:db8:8::10")]
    {
        machine.ip(&format!("link set {device} mtu 1280"))?;
        machine.address(device, &format!("{address}/64"))?;
    }
    peer.ip(&format!("-6 route add default via {FAR_ROUTER6}"))?;
    cluster.form(3, &Gateway::default().toml())?;
    let client = Charon::start(&peer, &cluster.path("client"), &Settings::default())?;
    let remote_address = Some(SERVICE6.parse().context(SERVICE6)?);
    client.connect(&Connection { remote_address, ..Connection::client(ALICE) })?;

    let sa = client.only_sa(ALICE)?;
    let inner = sa.inner_addresses()?.into_iter().find(IpAddr::is_ipv6).context("no inner IPv6 address")?;
    // The first packet of each owner is lost, and brings the router's report of the MTU.
    let ping = |server: &Netns| {
        eventually(TIMEOUT, || server.run("ping", &["-nqc1", "-W1", "-s1232", &inner.to_string()]))
    };
    ping(&cluster.server)?;
    expect_text(&peer.run("nstat", &["-as", "Ip6ReasmOKs"])?, &["Ip6ReasmOKs"])?;
    cluster.fail_over(cluster.owner_of(&sa)?)?;
    ping(&cluster.server).context("after the takeover").map(drop)
}

fn clamping(env: &TestEnv) -> Result {
    let toml = Gateway::default().toml();
    let mut cluster = Cluster::start(env, ClusterSpec::relaxed(), &toml)?;
    let (peer, client) = connect(&cluster)?;
    drop_fragments(&cluster, &peer)?;
    // The server must not learn the MTU either: only the MSS can make its segments fit.
    add_chain(&cluster.client, "output priority 0", TOO_BIG_DROPPED)?;
    add_chain(&cluster.server, "input priority 0", TOO_BIG_DROPPED)?;
    add_chain(&peer, "input priority 0", TOO_BIG_DROPPED)?;
    // The established tunnel follows the new revision.
    cluster.any()?.apply(&toml.replace("[connections.clients]\n", "[connections.clients]\nmtu = 1300\n"))?;
    let transfer = || {
        wait_for_traffic(&peer)?;
        [false, true].into_iter().try_for_each(|ipv6| {
            http::download(&peer, job(server(ipv6))).context("download")?;
            http::upload(&peer, job(server(ipv6))).context("upload").map(drop)
        })
    };
    transfer()?;
    cluster.fail_over(cluster.owner_of(&client.only_sa(ALICE)?)?)?;
    transfer().context("after the takeover")
}

fn default_clamping(env: &TestEnv) -> Result {
    let fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let cluster = &fixture.cluster;
    cluster.client.ip("link set ipsec0 mtu 1438")?;
    add_chain(&cluster.server, "input priority 0", TOO_BIG_DROPPED)?;
    let download = |ipv6| http::download(&cluster.client, job(server(ipv6))).map(drop);
    [false, true].into_iter().try_for_each(download)?;
    // The clamp follows an administrator's change of the device.
    cluster.edges().try_for_each(|edge| cluster.machine(edge).ip("link set pontoon0 mtu 1300").map(drop))?;
    eventually(TIMEOUT, || {
        let address = (SERVER, http::PORT);
        let stream = cluster.client.within(move || std::net::TcpStream::connect(address))??;
        let mss = socket2::SockRef::from(&stream).tcp_mss()?;
        ensure!(mss <= 1_260, "the MSS is {mss}");
        Ok(())
    })?;
    download(false)
}

/// Makes the cluster's client machine a router, and returns a new machine behind it.
pub(super) fn behind_router(cluster: &Cluster) -> Result<Netns> {
    let (router, peer) = (&cluster.client, Netns::create("peer")?);
    netns::add_veth(&peer, "eth0", router, "far")?;
    router.address("far", "203.0.113.254/24")?;
    router.sysctl("net.ipv4.ip_forward", "1")?;
    peer.address("eth0", &format!("{PEER}/24"))?;
    peer.ip("route add default via 203.0.113.254")?;
    Ok(peer)
}

/// Adds a filter chain, named after its hook, with these rules.
pub(super) fn add_chain(machine: &Netns, hook: &str, rules: &str) -> Result {
    let name = hook.split(' ').next().unwrap_or(hook);
    let table = format!("table inet path {{\n chain {name} {{\n type filter hook {hook}; {rules}\n }}\n }}");
    machine.run("nft", &[&table]).map(drop)
}

/// Builds the narrow path and connects strongSwan over it.
fn connect(cluster: &Cluster) -> Result<(Netns, Charon)> {
    let peer = behind_router(cluster)?;
    cluster.turn_offloads_off()?;
    for (machine, device) in [(&cluster.client, "far"), (&peer, "eth0")] {
        machine.ip(&format!("link set {device} mtu 1300"))?;
        machine.turn_offloads_off(&[device])?;
    }
    let client = Charon::start(&peer, &cluster.path("client"), &Settings::default())?;
    client.connect(&Connection::client(ALICE))?;
    Ok((peer, client))
}

fn drop_fragments(cluster: &Cluster, peer: &Netns) -> Result {
    // This priority comes before reassembly.
    [&cluster.client, peer].into_iter().try_for_each(|machine| {
        add_chain(machine, "prerouting priority -450", "ip frag-off & 0x3fff != 0 drop")
    })
}

fn segment(cluster: &Cluster, client: &Charon) -> Result<u64> {
    cluster.segment_of(&client.only_sa(ALICE)?)
}

pub(super) fn move_tunnel(cluster: &Cluster, client: &Charon, to: Edge) -> Result {
    eventually(TIMEOUT, || {
        if cluster.owner_of(&client.only_sa(ALICE)?)? != to {
            cluster.move_segment(segment(cluster, client)?, to)?;
        }
        Ok(())
    })
}

/// Downloads from a server that has forgotten the path MTU, and checks that it has learned it again.
fn download(cluster: &Cluster, peer: &Netns) -> Result {
    wait_for_traffic(peer)?;
    cluster.server.ip("route flush cache")?;
    http::download(peer, job(server(false)))?;
    let learned = cluster.server.ip("route show cache")?;
    ensure!(learned.contains("mtu 1238"), "the server has not learned the tunnel's MTU: {learned}");
    Ok(())
}

fn wait_for_traffic(peer: &Netns) -> Result {
    eventually(TIMEOUT, || echo_from(peer, server(false), None, 3))
}

fn job(server: IpAddr) -> Job {
    Job::new(server, 100_000, 3)
}
