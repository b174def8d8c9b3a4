//! A full tunnel with NAT on the next hop, set up by the commands of docs/deploy/networks.md, and `doctor`'s warning about NAT
//! on a node.
//!
//! ```text
//!   client ══ nodes ── 10.10.0.2 router 203.0.113.1 ── 203.0.113.9 web server, without a route to the pool
//! ```

use std::net::TcpStream;

use testbed_support::netns;

use crate::cloud::manual_example;
use crate::firewall::check_responds;
use crate::prelude::*;
use crate::steering::set_next_hops;

scenarios! {
    /// connections through NAT on the next hop survive a drain and a takeover
    "full_tunnel::announce" => |env| full_tunnel(env, "announce"),
    /// the same with steering by a shared MAC
    "full_tunnel::shared_mac" => |env| full_tunnel(env, "shared-mac"),
    /// the same with routers that spread packets over the nodes
    "full_tunnel::external" => |env| full_tunnel(env, "external"),
    /// doctor warns of source NAT in nftables and both kinds of iptables
    "full_tunnel::doctor_nat" => doctor,
}

const WEB_SERVER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 9);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

fn full_tunnel(env: &TestEnv, steering: &'static str) -> Result {
    let spec = ClusterSpec { steering, ..ClusterSpec::wan() };
    let mut fixture = ClusterFixture::without_tunnel(env, spec)?;
    fixture.cluster.any()?.apply(&Gateway::default().toml().replace(NET, "0.0.0.0/0"))?;
    fixture.client.load(&Connection { remote_ts: vec!["0.0.0.0/0".into()], ..Connection::client(ALICE) })?;
    let (router, internet) = (Netns::create("router")?, Netns::create("internet")?);
    fixture.cluster.fabric.connect(&Port::new(Net::Inside, "router"), &router, "lan")?;
    netns::add_veth(&router, "wan", &internet, "eth0")?;
    router.address("lan", "10.10.0.2/24")?;
    router.address("wan", "203.0.113.1/24")?;
    router.sysctl("net.ipv4.ip_forward", "1")?;
    internet.address("eth0", &format!("{WEB_SERVER}/24"))?;
    let _web = http::Server::start(&internet, http::PORT)?;
    router.run("sh", &["-ec", &manual_example("On the NAT router", "sh")?])?;
    for edge in fixture.cluster.edges() {
        fixture.cluster.machine(edge).run("sh", &["-ec", &manual_example("On the nodes", "sh")?])?;
    }
    let route_to_nodes = |fixture: &ClusterFixture| -> Result {
        if steering != "external" {
            return Ok(());
        }
        let edges = fixture.cluster.present();
        let hops: Vec<String> = edges.iter().map(|edge| format!("nexthop via {}", edge.inside())).collect();
        router.ip(&format!("route replace {POOL} {}", hops.join(" ")))?;
        set_next_hops(fixture, &edges)
    };
    route_to_nodes(&fixture)?;
    fixture.client.initiate(ALICE)?;
    fixture.ping().context("the protected network")?;
    let connect = |fixture: &ClusterFixture| -> Result<TcpStream> {
        let address = (WEB_SERVER, http::PORT).into();
        Ok(fixture.cluster.client.within(move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT))??)
    };

    let (mut connection, owner) = (connect(&fixture)?, fixture.owner()?);
    fixture.cluster.drain(owner)?;
    check_responds(&mut connection).context("a connection across a drain")?;
    fixture.cluster.undrain(owner)?;

    let (mut connection, owner) = (connect(&fixture)?, fixture.owner()?);
    fixture.cluster.kill(owner)?;
    route_to_nodes(&fixture)?;
    check_responds(&mut connection).context("a connection across a takeover")
}

fn doctor(env: &TestEnv) -> Result {
    let world = World::new(env)?;
    let node = Pontoon::start(&world, &Gateway::default().toml())?;
    let config = world.path("node/node.toml");
    let check = |commands: &str, state: &str, text: &str| -> Result {
        world.gateway.run("sh", &["-ec", commands])?;
        let output = node.cli(&["-o", "json", "doctor", "--config", &config.to_string_lossy()])?;
        let document: Value = serde_json::from_str(&output.stdout).context(&output.stderr)?;
        let checks = document["checks"].as_array().context("no checks")?;
        let nat = checks.iter().find(|check| check["name"] == "nat").context("no check of NAT")?;
        ensure!(nat["state"] == state && nat["text"].to_string().contains(text), "after `{commands}`: {nat}");
        Ok(())
    };
    let only = |hook: &str, rule: &str| {
        format!(
            "nft 'table inet t {{}}; delete table inet t; table inet t {{ chain c {{ type nat hook {hook} priority 0; {rule}; }}; }}'"
        )
    };
    check(&only("postrouting", "oifname eth1 masquerade"), "warn", "table t chain c")?;
    check(&only("postrouting", "snat ip to 10.10.0.2"), "warn", "table t chain c")?;
    check(&only("prerouting", "ip daddr 192.0.2.9 dnat ip to 10.10.0.9"), "ok", "no source NAT")?;
    for (program, text) in
        [("iptables-nft", "table nat chain POSTROUTING"), ("iptables-legacy", "iptables-legacy-save")]
    {
        exec::require(program)?;
        check(&format!("{program} -t nat -A POSTROUTING -o eth1 -j MASQUERADE"), "warn", text)?;
        check(&format!("{program} -t nat -F"), "ok", "no source NAT")?;
    }
    Ok(())
}
