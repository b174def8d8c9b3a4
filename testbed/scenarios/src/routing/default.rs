//! A branch that sends its Internet traffic through the head office (docs/clients/routing.md). `host::default_route` tests
//! the guard.

use crate::firewall::{self, DROP_INVALID};
use crate::prelude::*;
use crate::routing::{ANY, Peer, TIMEOUT, connect, connection, gateway, ping, start};

scenarios! {
    /// forwarded packets from local_ts take the tunnel through a stateful firewall; all others keep their routes
    "routing::default_announce" => |env| default_route(env, "announce"),
    /// forwarded packets from local_ts take the tunnel through a stateful firewall; all others keep their routes
    "routing::default_shared_mac" => |env| default_route(env, "shared-mac"),
    /// forwarded packets from local_ts take the tunnel through a stateful firewall; all others keep their routes
    "routing::default_external" => |env| default_route(env, "external"),
}

/// A host behind the head office, and one behind the nodes' own default route.
const INTERNET: &str = "203.0.113.9";
const DIRECT: &str = "203.0.113.77";

fn default_route(env: &TestEnv, steering: &'static str) -> Result {
    let toml = gateway(&[
        ("hq", "", &format!("local_ts = ['{NET}', '{POOL}'], remote_ts = '{ANY}', routes = '{ANY}'")),
        ("alice", "pool = 'staff'", &format!("local_ts = ['{NET}', '{INTERNET}']")),
    ]);
    let (mut cluster, [_, second, third]) = start(env, steering, &toml)?;
    let (hq, alice) =
        (Peer::start(&mut cluster, steering, "hq", 51)?, Peer::start(&mut cluster, steering, "alice", 52)?);
    hq.machine.address("lo", &format!("{INTERNET}/32"))?;
    let _server = http::Server::start(&hq.machine, http::PORT)?;
    hq.charon.load(&Connection { remote_ts: vec![NET.into(), POOL.into()], ..connection("hq", ANY, NET) })?;
    let remote_ts = vec![NET.into(), format!("{INTERNET}/32")];
    alice.charon.load(&Connection {
        vips: vec!["0.0.0.0"],
        remote_ts,
        ..connection("alice", "dynamic", NET)
    })?;
    cluster.client.address("lo", &format!("{DIRECT}/32"))?;
    connect(&cluster, &[(&hq, second), (&alice, third)])?;
    firewall::install(&cluster, DROP_INVALID)?;
    let clear = "table ip clear { chain in { type filter hook prerouting priority 0;";
    cluster.client.run("nft", &[&format!("{clear} ip daddr {INTERNET} counter; }}; }}")])?;

    let check = |cluster: &Cluster| -> Result {
        if steering != "shared-mac" {
            cluster.wait_forwarding("inside")?;
        }
        for (from, to) in
            [(&cluster.server, INTERNET), (&alice.machine, INTERNET), (&alice.machine, &SERVER.to_string())]
        {
            eventually(TIMEOUT, || ping(from, "", to)).context(format!("from {} to {to}", from.name()))?;
            transfer_both_ways(from, to.parse().context(to)?, MIB / 4)?;
        }
        let received = hq.received()?;
        for edge in cluster.present() {
            ping(&cluster.server, "", &edge.inside().to_string()).context(format!("to {edge}"))?;
            ping(cluster.machine(edge), "", DIRECT).context(format!("from {edge}"))?;
            let route = cluster.machine(edge).ip(&format!("route get {DIRECT} from {}", edge.inside()))?;
            ensure!(!route.contains("pontoon0"), "{edge} routes its own packets into the tunnel: {route}");
        }
        ensure!(hq.received()? == received, "the nodes' own traffic has entered the tunnel");
        Ok(())
    };
    check(&cluster)?;
    let machine = cluster.machine(third);
    machine.load_ruleset(&machine.run("nft", &["list ruleset"])?)?;
    cluster.fail_over(second)?;
    check(&cluster).context("after the takeover")?;

    hq.charon.terminate("hq")?;
    for from in [&cluster.server, &alice.machine] {
        ensure!(ping(from, "", INTERNET).is_err(), "{} reaches the Internet without the tunnel", from.name());
    }
    let leaked = cluster.client.counted_packets("table ip clear")?;
    ensure!(leaked == 0, "{leaked} packets left in clear");
    Ok(())
}
