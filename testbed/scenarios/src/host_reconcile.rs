//! The host changes under a running node. The node repairs what it can; otherwise it hands over its segments and
//! reports why.

use testbed_net::world::pontoon::Machine;

use crate::prelude::*;

scenarios! {
    /// devices, MAC, TUN, addresses and routes change
    "host_reconcile::announce" => |env| repairs(env, "announce"),
    /// host changes in mode shared-mac
    "host_reconcile::shared_mac" => |env| repairs(env, "shared-mac"),
    /// host changes in mode external
    "host_reconcile::external" => |env| repairs(env, "external"),
    /// a node that cannot forward gives up its segments and the address
    "host_reconcile::hand_over" => hand_over,
}

/// Well below the 30 s or more after which a neighbour cache would recover on its own.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15);

/// The health codes about the host.
const CODES: [&str; 7] = [
    "cut-off",
    "tun-down",
    "steering",
    "steering-settings",
    "guard-missing",
    "route-conflict",
    "capability-missing",
];

/// Uses one node, so that only a repair can restore traffic. Its outer device is a macvlan and its inner device a
/// bridge, each on top of a link that is never removed.
fn repairs(env: &TestEnv, steering: &'static str) -> Result {
    let world = World::new(env)?;
    let gateway = &*world.gateway;
    for (device, port) in [("eth0", "port0"), ("eth1", "port1")] {
        gateway.ip_all(&[&format!("link set {device} down"), &format!("address flush dev {device}")])?;
        gateway.ip_all(&[&format!("link set {device} name {port}"), &format!("link set {port} up")])?;
        // The underlying link must not answer ARP for the addresses on top of it.
        gateway.sysctl(&format!("net.ipv4.conf.{port}.arp_ignore"), "8")?;
    }
    create_outside(gateway)?;
    create_inside(gateway)?;
    // Set per device, so that a new device lacks them.
    for device in ["eth0", "eth1"] {
        gateway.sysctl(&format!("net.ipv4.conf.{device}.arp_ignore"), "1")?;
        gateway.sysctl(&format!("net.ipv4.conf.{device}.arp_announce"), "2")?;
    }
    if steering == "external" {
        world.client.ip(&format!("route add {SERVICE} via {NODE}"))?;
        world.server.ip_all(&[
            &format!("route add {POOL} via 10.10.0.2"),
            &format!("route add {POOL6} via fd00:10::2"),
        ])?;
    }
    let mut node = Pontoon::start_on(Machine { steering, ..world.machine() }, &Gateway::default().toml())?;
    gateway.sysctl("net.ipv4.conf.default.forwarding", "0")?;
    let client = world.start_client(&Settings::default())?;
    client.connect(&Connection::client(ALICE))?;
    wait_traffic(&world.client)?;

    let recovers = |what: &str| -> Result {
        let took = wait_traffic(&world.client).context(format!("after {what}"))?;
        env.note(format_args!("{what}: traffic is back after {} ms", took.as_millis()));
        wait_healthy(&node)
    };
    for (device, create) in [("eth0", create_outside as fn(&Netns) -> Result), ("eth1", create_inside)] {
        gateway.ip(&format!("link delete {device}"))?;
        wait_unhealthy(&node, "cut-off", device)?;
        create(gateway)?;
        recovers(&format!("{device} deleted and created again"))?;
        let arp_ignore = gateway.run("sysctl", &["-n", &format!("net.ipv4.conf.{device}.arp_ignore")])?;
        ensure!(arp_ignore.trim() == "1", "arp_ignore of the new {device} is {arp_ignore}");
    }
    let addresses = [format!("{SERVICE}/32"), format!("{INSIDE}/32"), format!("{INSIDE6}/128")];
    let addresses = addresses.map(|address| format!("address del {address} dev pontoon0"));
    let routes = [POOL, POOL6].map(|pool| format!("route del {pool} dev pontoon0"));
    for (what, commands) in [
        ("new MAC outside", &["link set eth0 address 02:00:00:00:07:00"][..]),
        ("new MAC inside", &["link set eth1 address 02:00:00:00:07:01"]),
        ("TUN down and up", &["link set pontoon0 down", "link set pontoon0 up"]),
        ("TUN down", &["link set pontoon0 down"]),
        ("TUN deleted", &["link delete pontoon0"]),
        ("TUN MTU below that of IPv6", &["link set pontoon0 mtu 1000"]),
        ("service addresses removed", &addresses.each_ref().map(String::as_str)),
        ("routes removed", &routes.each_ref().map(String::as_str)),
    ] {
        gateway.ip_all(commands)?;
        recovers(what)?;
    }
    if steering == "external" {
        ensure!(!node.health()?.contains_key("address-lost"), "a routed address counts as lost");
        let change = |verb: &str| gateway.ip(&format!("address {verb} {SERVICE}/32 dev eth0"));
        change("add")?;
        let file = node.data_dir().join("host-addresses");
        wait_until!(TIMEOUT, file.exists(), "the host's address is not noticed")?;
        node.kill()?;
        change("del")?;
        gateway.sysctl("net.ipv4.conf.default.forwarding", "1")?;
        node.restart_and_wait()?;
        node.wait_health("address-lost", Some(&SERVICE.to_string()), TIMEOUT)?;
        std::fs::remove_file(file)?;
        node.wait_health("address-lost", None, TIMEOUT)?;
    }
    node.still_running()
}

fn hand_over(env: &TestEnv) -> Result {
    let fixture = ClusterFixture::connected(env, ClusterSpec::relaxed())?;
    let cluster = &fixture.cluster;
    type Switch = fn(&Netns, Edge, bool) -> Result;
    let faults: [(&str, &str, Switch); 3] = [
        ("cut-off", "eth1.forwarding", |machine, _, broken| {
            machine.sysctl("net.ipv4.conf.eth1.forwarding", if broken { "0" } else { "1" })
        }),
        ("cut-off", "no address on eth1", |machine, edge, broken| {
            let verb = if broken { "del" } else { "add" };
            machine.ip(&format!("address {verb} {}/24 dev eth1", edge.inside())).map(drop)
        }),
        ("tun-down", "fd00:10::1", |machine, _, broken| {
            machine.sysctl("net.ipv6.conf.pontoon0.disable_ipv6", if broken { "1" } else { "0" })
        }),
    ];
    for (code, text, switch) in faults {
        let holder = eventually(TIMEOUT, || cluster.holder())?;
        let (machine, node) = (cluster.machine(holder), cluster.node(holder));
        let start = Instant::now();
        switch(machine, holder, true)?;
        let outage = wait_traffic(&cluster.client)?;
        wait_unhealthy(node, code, text)?;
        let owned = || Ok(cluster.placement()?.iter().filter(|place| place.owner == Some(holder)).count());
        wait_eq(TIMEOUT, "segments of a node that cannot forward", 0, owned)?;
        let (outage, all) = (outage.as_millis(), start.elapsed().as_millis());
        env.note(format_args!(
            "{code}, {text}: traffic is back after {outage} ms, all segments moved after {all} ms"
        ));
        wait_traffic(&cluster.client)?;
        let cached = || cluster.client.ip(&format!("neigh show {SERVICE}"));
        wait_until!(
            TIMEOUT,
            !cached()?.contains(&mac(machine)?),
            "{holder} still holds the service address"
        )?;
        ensure!(node.get("/readyz")?.0 != 200, "{holder} cannot forward and is ready");
        switch(machine, holder, false)?;
        wait_healthy(node)?;
        cluster.wait_balanced()?;
    }
    wait_traffic(&cluster.client).map(drop)
}

fn create_outside(gateway: &Netns) -> Result {
    gateway.ip_all(&["link add eth0 link port0 type macvlan", "link set eth0 up"])?;
    gateway.ip_all(&[&format!("address add {NODE}/24 dev eth0"), &format!("route add default via {CLIENT}")])
}

fn create_inside(gateway: &Netns) -> Result {
    gateway.ip_all(&[
        "link add eth1 type bridge mcast_snooping 0",
        "link set port1 master eth1",
        "link set eth1 up",
    ])?;
    ["10.10.0.2/24", "fd00:10::2/64"].iter().try_for_each(|address| gateway.address("eth1", address))
}

/// The Ethernet address of the outside device.
fn mac(machine: &Netns) -> Result<String> {
    Ok(machine.run("cat", &["/sys/class/net/eth0/address"])?.trim().to_owned())
}

/// Waits until the server answers through the tunnel in both families, and returns how long that took.
pub(super) fn wait_traffic(client: &Netns) -> Result<Duration> {
    let start = Instant::now();
    for server in [IpAddr::V4(SERVER), SERVER6.into()] {
        eventually(TIMEOUT, || client.run("ping", &["-nqc1", "-W0.2", &server.to_string()]))?;
    }
    Ok(start.elapsed())
}

/// Waits until the node raises no health code about its host.
pub(super) fn wait_healthy(node: &Pontoon) -> Result {
    eventually(TIMEOUT, || {
        let mut raised = node.health()?;
        raised.retain(|code, _| CODES.contains(&code.as_str()));
        ensure!(raised.is_empty(), "{} reports {raised:?}", node.name());
        Ok(())
    })
}

/// Waits until the node raises `code` with a text that contains `text`.
pub(super) fn wait_warning(node: &Pontoon, code: &str, text: &str) -> Result {
    node.wait_health(code, Some(text), TIMEOUT)
}

/// As `wait_warning`, and /healthz must fail.
pub(super) fn wait_unhealthy(node: &Pontoon, code: &str, text: &str) -> Result {
    wait_warning(node, code, text)?;
    let answer = node.get("/healthz")?;
    ensure!(answer.0 == 503, "/healthz answers {answer:?}");
    Ok(())
}
