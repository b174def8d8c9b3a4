//! Packets that belong to a tunnel although their own headers do not match its selectors.
//!
//! ```text
//!   strongSwan ══ three nodes ── server, also a router ── MTU 1300 ── host
//!                                outside local_ts                     in local_ts
//! ```

use std::net::{Ipv6Addr, UdpSocket};

use testbed_net::world::echo;
use testbed_net::world::site::Site;
use testbed_support::netns;

use crate::prelude::*;

scenarios! {
    /// ICMP errors of a router outside local_ts reach the client, whichever node is the owner
    "narrow_selectors::icmp_errors" => icmp_errors,
    /// fragmented datagrams pass a port selector in both directions and families, whichever node is the owner
    "narrow_selectors::fragments" => fragments,
}

const FAR: &str = "10.11.0.0/24";
const FAR6: &str = "fd00:11::/64";
const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 11, 0, 9));
const HOST6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 0x11, 0, 0, 0, 0, 0, 9));
const WORKERS: &[usize] = &[2, 4, 3];
const TIMEOUT: Duration = Duration::from_secs(20);

fn icmp_errors(env: &TestEnv) -> Result {
    let local_ts = format!(r#"["{FAR}", "{FAR6}"]"#);
    let toml = Gateway::default().toml().replace(&format!(r#"["{NET}", "{NET6}"]"#), &local_ts);
    let cluster = Cluster::start(env, ClusterSpec { workers: WORKERS, ..ClusterSpec::relaxed() }, &toml)?;
    let host = behind_server(&cluster)?;
    let _services = (http::Server::start(&host, http::PORT)?, echo::serve(&host)?);
    cluster.wait_balanced()?;
    let client = Charon::start(&cluster.client, &cluster.path("client"), &Settings::default())?;
    let remote_ts = [FAR, FAR6].map(String::from).to_vec();
    client.connect(&Connection { remote_ts, ..Connection::client(ALICE) })?;
    for owner in cluster.edges() {
        crate::narrow_path::move_tunnel(&cluster, &client, owner)?;
        for to in [HOST, HOST6] {
            upload(&cluster.client, to).context(format!("upload to {to} through {owner}"))?;
        }
    }
    Ok(())
}

/// Makes the server a router, and returns a new machine behind it.
fn behind_server(cluster: &Cluster) -> Result<Netns> {
    let (router, host) = (&cluster.server, Netns::create("far")?);
    netns::add_veth(&host, "eth0", router, "far")?;
    // The host keeps its MTU, so that its MSS does not make the client's segments fit.
    router.ip("link set far mtu 1300")?;
    router.sysctl("net.ipv4.ip_forward", "1")?;
    router.sysctl("net.ipv6.conf.all.forwarding", "1")?;
    for (network, address, via, prefix) in [(FAR, HOST, "10.11.0.1", 24), (FAR6, HOST6, "fd00:11::1", 64)] {
        router.address("far", &format!("{via}/{prefix}"))?;
        host.address("eth0", &format!("{address}/{prefix}"))?;
        host.ip(&format!("route add default via {via}"))?;
        let route = format!("route add {network} via {} dev {INNER_DEVICE}", server(address.is_ipv6()));
        for edge in cluster.edges() {
            cluster.machine(edge).ip(&route)?;
        }
    }
    Ok(host)
}

/// Uploads from a client that has forgotten the path MTU, and checks that it has learned it again.
fn upload(client: &Netns, to: IpAddr) -> Result {
    eventually(TIMEOUT, || echo_from(client, to, None, 1))?;
    client.ip(if to.is_ipv6() { "-6 route flush cache table all" } else { "route flush cache" })?;
    http::upload(client, Job::new(to, 100_000, 3))?;
    let route = client.ip(&format!("route get {to}"))?;
    ensure!(route.contains("mtu 1300"), "the client has not learned the router's MTU: {route}");
    Ok(())
}

/// The peer is a second pontoon, because strongSwan's user-space ESP matches no later fragment with a port selector.
fn fragments(env: &TestEnv) -> Result {
    let spec = ClusterSpec { workers: WORKERS, ..ClusterSpec::relaxed() };
    let cluster = Cluster::start(env, spec, &site_toml(Site::First))?;
    let spec = ClusterSpec { nodes: 1, site: Site::Second, ..ClusterSpec::relaxed() };
    let peer = Cluster::start(env, spec, &site_toml(Site::Second))?;
    cluster.fabric.join(&peer.fabric)?;
    cluster.wait_balanced()?;
    peer.any()?.cli_ok(&["initiate", "site"])?;
    for owner in cluster.edges() {
        eventually(TIMEOUT, || {
            let sas = cluster.any()?.sas()?;
            let sa = sas.first().context("no IKE SA")?;
            if sa["owner"] != *owner.to_string() {
                cluster.move_segment(sa["segment"].as_u64().context("the SA has no segment")?, owner)?;
            }
            Ok(())
        })?;
        for to in [false, true].map(server) {
            eventually(TIMEOUT, || echo_in_fragments(&peer.server, to))
                .context(format!("to {to} through {owner}"))?;
        }
    }
    Ok(())
}

/// Returns one end of a tunnel that carries only the echo service of the first site.
fn site_toml(site: Site) -> String {
    let end = |site: Site| match site {
        Site::First => ("gw", [NET, NET6].map(|net| format!("{net}[udp/{}]", echo::PORT))),
        Site::Second => ("branch", [site.net().to_owned(), site.at6(SERVER6).to_string()]),
    };
    let ((us, ours), (them, theirs)) = (end(site), end(site.other()));
    let address = site.other().at(SERVICE);
    format!(
        r#"version = 1
[connections.site]
local  = {{ id = "{us}", auth = "psk" }}
remote = {{ address = "{address}", id = "{them}", auth = "psk" }}
children.net = {{ local_ts = {ours:?}, remote_ts = {theirs:?} }}
[secrets.all]
ids = ["*"]
psk = {{ file = "clients.psk" }}
"#
    )
}

fn echo_in_fragments(client: &Netns, to: IpAddr) -> Result {
    let any = if to.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let socket = client.within(move || UdpSocket::bind(any))??;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let (sent, mut buffer) = ([0x55_u8; 2_000], [0_u8; 2_048]);
    socket.send_to(&sent, (to, echo::PORT))?;
    let len = socket.recv(&mut buffer).context("no echo")?;
    ensure!(buffer[..len] == sent, "the echo of {len} bytes differs");
    Ok(())
}
