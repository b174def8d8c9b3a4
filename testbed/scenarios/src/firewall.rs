//! Stateful firewalls in the nodes' forward chain. They work only if both directions of a flow cross the owner's
//! connection tracking, although the neighbours send to another node.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::forwarding::separate_owner_from_holder;
use crate::prelude::*;
use crate::steering::set_next_hops;

scenarios! {
    /// `ct state invalid drop`, then a default-drop policy: before and after a takeover
    "firewall::announce" => |env| firewalls(env, "announce"),
    /// the same firewalls with steering by a shared MAC
    "firewall::shared_mac" => |env| firewalls(env, "shared-mac"),
    /// the same firewalls with routers that send only to other nodes than the owner
    "firewall::external" => |env| firewalls(env, "external"),
}

pub(super) const DROP_INVALID: &str = "policy accept; ct state invalid drop;";

/// Only clients may open connections. docs/deploy/deployment.md shows these rules.
const DEFAULT_DROP: &str = "policy drop; ct state established,related accept; ct state invalid drop; \
                            iifname pontoon0 oifname eth1 accept;";

const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const ALIVE_REPLIES: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(40);

fn firewalls(env: &TestEnv, steering: &'static str) -> Result {
    let shape = ClusterSpec { steering, ..ClusterSpec::wan() };
    let mut fixture = ClusterFixture::without_tunnel(env, shape)?;
    if steering == "external" {
        set_next_hops(&fixture, &fixture.cluster.present())?;
    }
    fixture.client.initiate(ALICE)?;
    fixture.reconnect_until(|owner| Ok(owner != fixture.cluster.holder()?))?;
    for rules in [DROP_INVALID, DEFAULT_DROP] {
        install(&fixture.cluster, rules)?;
        let owner = steer_past_owner(&fixture, steering)?;
        // The saved ruleset loads beside a running daemon, and later without one, when it is outdated.
        let saved = fixture.cluster.machine(owner).run("nft", &["list ruleset"])?;
        fixture.cluster.machine(owner).load_ruleset(&saved)?;
        check_new_flows(&fixture, steering, rules).context(format!("{rules} before the takeover"))?;
        let probe = fixture.probe(PROBE_INTERVAL)?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        let mut connection = fixture.cluster.client.within(|| TcpStream::connect((SERVER, http::PORT)))??;

        fixture.cluster.fail_over(owner)?;
        steer_past_owner(&fixture, steering)?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT).context("a UDP flow across the takeover")?;
        check_responds(&mut connection).context("a TCP connection across the takeover")?;
        check_new_flows(&fixture, steering, rules).context(format!("{rules} after the takeover"))?;
        fixture.cluster.machine(owner).load_ruleset(&saved)?;
        fixture.cluster.restart_and_rebalance(owner)?;
    }
    if steering != "shared-mac" {
        let forwarded = || fixture.cluster.total("pontoon_kernel_forwarded_packets_total", "outside");
        wait_until!(TIMEOUT, forwarded()? > 0, "no kernel has forwarded ESP")?;
        // The control: through the relay, the same firewall drops the replies.
        install(&fixture.cluster, DROP_INVALID)?;
        steer_past_owner(&fixture, steering)?;
        fixture.cluster.block_forwarding()?;
        ensure!(
            fixture.cluster.ping(server(false), 1).is_err(),
            "the firewall accepts a reply without its request"
        );
    }
    Ok(())
}

pub(super) fn install(cluster: &Cluster, rules: &str) -> Result {
    let table = format!(
        "table inet filter {{}}; delete table inet filter; \
         table inet filter {{ chain forward {{ type filter hook forward priority filter; {rules} }}; }}"
    );
    cluster.edges().try_for_each(|edge| cluster.machine(edge).run("nft", &[&table]).map(drop))
}

/// Makes the neighbours send to other nodes than the tunnel's owner, or in `shared-mac` to all. Returns the owner.
fn steer_past_owner(fixture: &ClusterFixture, steering: &str) -> Result<Edge> {
    let (owner, _) = separate_owner_from_holder(fixture)?;
    if steering == "external" {
        let others: Vec<Edge> = fixture.cluster.present().into_iter().filter(|edge| *edge != owner).collect();
        set_next_hops(fixture, &others)?;
    }
    if steering != "shared-mac" {
        ["outside", "inside"].iter().try_for_each(|side| fixture.cluster.wait_forwarding(side))?;
    }
    Ok(owner)
}

/// Checks ICMP, UDP and TCP from the client, and that the policy decides about flows from the server.
fn check_new_flows(fixture: &ClusterFixture, steering: &str, rules: &str) -> Result {
    fixture.ping()?;
    // The routers of the test network spread only IPv4.
    for ipv6 in [false, true].into_iter().filter(|ipv6| !ipv6 || steering != "external") {
        transfer_both_ways(&fixture.cluster.client, server(ipv6), MIB / 4)?;
    }
    let ping =
        |from: &Netns, to: IpAddr, size| from.run("ping", &["-nqc1", "-W3", "-s", size, &to.to_string()]);
    ping(&fixture.cluster.client, server(false), "3000").context("inner fragments")?;
    let is_reachable = ping(&fixture.cluster.server, fixture.inner()?, "56").is_ok();
    ensure!(is_reachable == (rules != DEFAULT_DROP), "the server reaches the client: {is_reachable}");
    Ok(())
}

pub(super) fn check_responds(connection: &mut TcpStream) -> Result {
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.write_all(b"GET /bytes/100/1 HTTP/1.1\r\n\r\n")?;
    let mut response = [0; 5];
    connection.read_exact(&mut response)?;
    ensure!(&response == b"HTTP/", "the response begins with {response:?}");
    Ok(())
}
