//! A host on the outside link cannot pose as a client or as a server (docs/deploy/host.md#forged-sources).

use std::net::{IpAddr, SocketAddr, UdpSocket};

use socket2::{Domain, Protocol, Socket, Type};
use testbed_net::world::pontoon;

use crate::host_reconcile::{TIMEOUT, wait_warning};
use crate::prelude::*;

scenarios! {
    /// cleartext from the outside with the source of a client or of a server is dropped, unless verify_source = false
    "host::forged_sources" => forged_sources,
}

const PORT: u16 = 5_005;
/// An unused address of the pool, one of the protected network, and one behind the outside router.
const OTHER_CLIENT: &str = "10.99.0.77";
const OTHER_SERVER: &str = "10.10.0.77";
const INTERNET: &str = "203.0.113.9";
const OTHER_CLIENT6: &str = "fd00:99::77";
const OTHER_SERVER6: &str = "fd00:10::77";
/// The node's address on the outside link.
const NODE6: &str = "2001:db8:7::2";

const DEFAULT_ROUTE: &str = "
[connections.hub]
local  = { id = 'gw', auth = 'psk' }
remote = { id = 'hub', address = '198.51.100.99', auth = 'psk' }
children.all = { local_ts = '10.10.0.0/24', remote_ts = '0.0.0.0/0', routes = '0.0.0.0/0' }
";

fn forged_sources(env: &TestEnv) -> Result {
    let Connected { client, mut node, world } = Connected::new(env)?;
    let outsider = &world.client;
    // The forged packets take the link, and not the tunnel that ends on the same machine.
    outsider.ip(&format!("route add default via {NODE} table 50"))?;
    for source in [OTHER_CLIENT, OTHER_SERVER, INTERNET] {
        outsider.address("lo", &format!("{source}/32"))?;
        outsider.ip(&format!("rule add pref 1 from {source} lookup 50"))?;
    }
    world.gateway.address(OUTER_DEVICE, &format!("{NODE6}/64"))?;
    outsider.address(OUTER_DEVICE, "2001:db8:7::10/64")?;
    // With the neighbour known, no later packet waits for it.
    outsider.run("ping", &["-nqc1", "-W5", NODE6])?;
    outsider.ip(&format!("-6 route add default via {NODE6} table 50"))?;
    for source in [OTHER_CLIENT6, OTHER_SERVER6] {
        outsider.address("lo", &format!("{source}/128"))?;
        outsider.ip(&format!("-6 rule add pref 1 from {source} lookup 50"))?;
    }
    let outside = Outside::watch(&world)?;
    let is_forwarded = |from, to| outside.forwards_datagram(from, to);
    let forged = [
        (OTHER_CLIENT, "10.10.0.78"),
        (OTHER_SERVER, "10.99.0.78"),
        (OTHER_CLIENT6, "fd00:10::78"),
        (OTHER_SERVER6, "fd00:99::78"),
    ];

    wait_until!(TIMEOUT, is_forwarded(INTERNET, "10.99.0.78")?, "a reply to a full tunnel is not forwarded")?;
    for (from, to) in forged {
        ensure!(!is_forwarded(from, to)?, "cleartext from {from} to {to} was forwarded");
    }
    wait_warning(&node, "forged-sources", "4 packets")?;
    let dropped = node.metric("pontoon_esp_dropped_packets_total", "forged_source")?;
    ensure!(dropped == 4.0, "{dropped} drops are counted");
    world.client.run("ping", &["-nqc1", "-W5", &SERVER.to_string()])?;

    let check_errors = |when: &str| -> Result {
        for (from, to, quoted, passes) in [
            (INTERNET, "10.10.0.78", "10.99.0.78", false),
            (OTHER_CLIENT, "10.10.0.78", "10.99.0.78", false),
            (OTHER_CLIENT6, "fd00:10::78", "fd00:99::78", false),
            // The router's own address does not matter.
            (OTHER_CLIENT, "10.10.0.78", INTERNET, true),
            (OTHER_CLIENT6, "fd00:10::78", "2001:db8:9::9", true),
        ] {
            let has_passed = outside.forwards_error(from, to, Some(quoted))?;
            ensure!(has_passed == passes, "{when}, an error from {from} about {quoted} passes: {has_passed}");
        }
        ensure!(
            !outside.forwards_error(INTERNET, "10.10.0.78", None)?,
            "{when}, an error without a quote passes"
        );
        Ok(())
    };
    check_errors("while the node runs")?;
    for (quoted, passes) in [(INTERNET, true), (OTHER_SERVER, false)] {
        let has_passed = outside.forwards_error(OTHER_SERVER, "10.99.0.78", Some(quoted))?;
        ensure!(has_passed == passes, "an error to a client about {quoted} passes: {has_passed}");
    }

    for (from, own, lease, host) in [
        (INTERNET, &*NODE.to_string(), "10.99.0.78", INTERNET),
        (OTHER_CLIENT6, NODE6, "fd00:99::78", "2001:db8:9::9"),
    ] {
        ensure!(!outside.forwards_error(from, own, Some(lease))?, "{own} accepts an error about a client");
        ensure!(outside.forwards_error(from, own, Some(host))?, "{own} drops an error about {host}");
    }

    // The quoted packet has Destination Options, and behind them its payload or a routing header.
    for (next, passes) in [(17, true), (43, false)] {
        let options = [next, 0, 1, 4, 0, 0, 0, 0];
        let has_passed = outside.forwards_error_with(
            OTHER_CLIENT6,
            "fd00:10::78",
            "fd00:10::78",
            Some("2001:db8:9::9"),
            &options,
        )?;
        ensure!(has_passed == passes, "an error about options before header {next} passes: {has_passed}");
    }

    // The node publishes a container's port, and forwards other addresses to servers.
    world.gateway.ip_all(&[
        "link add docker0 type bridge",
        "link add dmz0 type veth peer name container",
        "address add 172.18.0.1/24 dev dmz0",
        "link set dmz0 up",
        "address add 172.17.0.1/24 dev docker0",
        "address add 198.51.100.201/32 dev lo",
        "address add 198.51.100.202/32 dev lo",
        "address add 198.51.100.203/32 dev lo",
        "address add 198.51.100.200/32 dev lo",
        "link set docker0 up",
        "link set container up",
        "route add 10.10.0.79 dev docker0",
    ])?;
    outsider.ip(&format!("route add 198.51.100.200/30 via {NODE} table 50"))?;
    let targets = ["172.18.0.2", "172.17.0.2", "10.10.0.78", "10.10.0.79"];
    let rules = String::from_iter(
        (200..).zip(targets).map(|(own, to)| format!("ip daddr 198.51.100.{own} dnat to {to};")),
    );
    let table =
        format!("table ip docker {{ chain ports {{ type nat hook prerouting priority -100; {rules} }}; }}");
    world.gateway.run("nft", &[&table])?;
    wait_until!(TIMEOUT, is_forwarded(OTHER_CLIENT, "198.51.100.201")?, "a published port is not reached")?;
    for to in ["198.51.100.200", "198.51.100.202", "198.51.100.203", "172.17.0.2"] {
        ensure!(!is_forwarded(OTHER_CLIENT, to)?, "beside DNAT, a client's source is forwarded to {to}");
    }

    world.gateway.run("nft", &["flush set inet pontoon_source_guard protected4"])?;
    let list = || world.gateway.run("nft", &["list set inet pontoon_source_guard protected4"]);
    wait_until!(TIMEOUT, list()?.contains("elements"), "the emptied set is not restored")?;

    node.kill()?;
    world.gateway.load_ruleset(&world.gateway.run("nft", &["list ruleset"])?)?;
    let node_toml = node.data_dir().with_file_name("node.toml");
    exec::run(world.gateway.command(pontoon::program()?).args(["guard", "--config"]).arg(&node_toml))?;
    ensure!(!is_forwarded(OTHER_CLIENT, "10.10.0.78")?, "after a crash, a client's source is forwarded");
    check_errors("after a crash")?;
    // An alternative name of the device works too.
    world.gateway.ip(&format!("link property add dev {OUTER_DEVICE} altname uplink"))?;
    let renamed = std::fs::read_to_string(&node_toml)?.replace(&format!("\"{OUTER_DEVICE}\""), "\"uplink\"");
    ensure!(renamed.contains("uplink"), "node.toml names another device");
    std::fs::write(&node_toml, renamed)?;
    node.restart_and_wait()?;
    ensure!(
        !is_forwarded(OTHER_SERVER, "10.99.0.78")?,
        "with an alternative name, a server's source is forwarded"
    );

    node.apply(&format!("{}\n[routing]\nverify_source = false\n", Gateway::default().toml()))?;
    for (from, to) in forged {
        wait_until!(
            TIMEOUT,
            is_forwarded(from, to)?,
            "with verify_source = false, {from} does not reach {to}"
        )?;
    }
    node.wait_health("forged-sources", None, TIMEOUT)?;

    // Without a pool, the tunnel carries the client's outer address, to which the node itself still sends in clear.
    client.terminate(ALICE)?;
    let without_pool = Gateway::default().toml().replace("pool   = \"clients\"\n", "");
    node.apply(&without_pool)?;
    client.connect(&Connection { vips: Vec::new(), ..Connection::client(ALICE) })?;
    let (peer, own) = (CLIENT.to_string(), NODE.to_string());
    for quoted_source in ["10.10.0.78", INTERNET] {
        wait_until!(
            TIMEOUT,
            !outside.forwards_error_about(INTERNET, "10.10.0.78", quoted_source, Some(&peer))?,
            "a server gets an error about a packet from {quoted_source} to the peer"
        )?;
    }
    ensure!(outside.forwards_error(INTERNET, "10.10.0.78", Some(INTERNET))?, "an honest error is dropped");
    ensure!(
        outside.forwards_error(INTERNET, &own, Some(&peer))?,
        "the node drops an error about its own ESP"
    );

    // A default route into a tunnel exempts the outside link, but not the peer on it.
    node.apply(&format!("{without_pool}{DEFAULT_ROUTE}"))?;
    let passes = |quoted| outside.forwards_error(OTHER_CLIENT, "10.10.0.78", Some(quoted));
    wait_until!(TIMEOUT, !passes(INTERNET)?, "the default route is not in force")?;
    ensure!(passes("198.51.100.77")? && !passes(&peer)?, "errors about the outside link are misjudged");
    Ok(())
}

/// Sends from the outside link, and tells whether the gateway would have forwarded or received the packet.
pub(super) struct Outside<'a>(&'a World);

impl Outside<'_> {
    pub(super) fn watch(world: &World) -> Result<Outside<'_>> {
        let kinds = [&format!("udp dport {PORT}"), "icmp code frag-needed", "icmpv6 type packet-too-big"];
        let rules = kinds.map(|kind| format!("iif {OUTER_DEVICE} {kind} goto count;")).concat();
        let chain = |hook| format!("chain at_{hook} {{ type filter hook {hook} priority 0; {rules} }}");
        let out = ["postrouting", "input"].map(chain).join("; ");
        world
            .gateway
            .run("nft", &[&format!("table inet passed {{ chain count {{ counter drop; }}; {out}; }}")])?;
        Ok(Outside(world))
    }

    pub(super) fn forwards_datagram(&self, from: &'static str, to: &'static str) -> Result<bool> {
        self.forwards(move || UdpSocket::bind((from, 0))?.send_to(b"knock", (to, PORT)))
    }

    /// Sends "packet too big" about a datagram from port 4500 of `to` to `quoted`.
    pub(super) fn forwards_error(&self, from: &str, to: &str, quoted: Option<&str>) -> Result<bool> {
        self.forwards_error_about(from, to, to, quoted)
    }

    /// Like `forwards_error`, about a datagram from `source`.
    fn forwards_error_about(&self, from: &str, to: &str, source: &str, quoted: Option<&str>) -> Result<bool> {
        self.forwards_error_with(from, to, source, quoted, &[])
    }

    /// Like `forwards_error_about`. An IPv6 datagram has the Destination Options header `options`, unless that is empty.
    fn forwards_error_with(
        &self,
        from: &str,
        to: &str,
        source: &str,
        quoted: Option<&str>,
        options: &[u8],
    ) -> Result<bool> {
        let next = if options.is_empty() { 17 } else { 60 };
        let ip = |text: &str| text.parse::<IpAddr>().context("an address");
        let (from, to) = (SocketAddr::new(ip(from)?, 0), SocketAddr::new(ip(to)?, 0));
        let octets = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        // The ICMP header and the quoted header up to its addresses. A gateway does not verify the checksums.
        let (protocol, start) = if to.is_ipv4() {
            (Protocol::ICMPV4, &[3, 4, 0, 0, 0, 0, 2, 64, 0x45, 0, 5, 0, 0, 0, 0x40, 0, 64, 17, 0, 0][..])
        } else {
            (Protocol::ICMPV6, &[2, 0, 0, 0, 0, 0, 5, 0, 0x60, 0, 0, 0, 5, 0, next, 64][..])
        };
        let mut error = [start, &octets(ip(source)?)].concat();
        if let Some(quoted) = quoted {
            error.extend([&octets(ip(quoted)?), options, &[0x11, 0x94, 0, 9, 0, 8, 0, 0]].concat());
        }
        self.forwards(move || {
            let socket = Socket::new(Domain::for_address(to), Type::RAW, Some(protocol))?;
            socket.bind(&from.into())?;
            socket.send_to(&error, &to.into())
        })
    }

    fn forwards(&self, send: impl FnOnce() -> std::io::Result<usize> + Send + 'static) -> Result<bool> {
        let passed = || self.0.gateway.counted_packets("table inet passed");
        let before = passed()?;
        // A veth pair delivers the packet within the call.
        self.0.client.within(send)??;
        Ok(passed()? > before)
    }
}
