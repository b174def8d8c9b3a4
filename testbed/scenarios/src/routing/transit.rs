//! Flows between two tunnels on different nodes, through stateful firewalls and an administrator's NAT rule
//! (docs/clients/routing.md).

use crate::firewall::{self, DROP_INVALID};
use crate::prelude::*;
use crate::routing::{Peer, TIMEOUT, connect, connection, expect_no_cleartext, gateway, ping, place, start};

scenarios! {
    /// client to site, site to site and client to client with `ct state invalid drop`; NAT towards a partner
    "routing::transit_announce" => |env| transit(env, "announce"),
    /// client to site, site to site and client to client with `ct state invalid drop`; NAT towards a partner
    "routing::transit_shared_mac" => |env| transit(env, "shared-mac"),
}

const ALL: &str = "10.0.0.0/8";
const LYON: &str = "10.20.0.9";
const PARIS: &str = "10.21.0.9";
const PARTNER: &str = "10.30.0.9";
/// The only source that the partner accepts.
const TRANSLATED: &str = "172.31.0.1";

fn transit(env: &TestEnv, steering: &'static str) -> Result {
    let site = |local: &str, behind: &str| format!("local_ts = '{local}', remote_ts = '{behind}'");
    let toml = gateway(&[
        ("alice", "pool = 'staff'", &format!("local_ts = '{ALL}'")),
        ("bob", "pool = 'staff'", &format!("local_ts = '{ALL}'")),
        ("lyon", "", &site(ALL, LYON)),
        ("paris", "", &site(ALL, PARIS)),
        ("partner", "", &site(TRANSLATED, PARTNER)),
    ]);
    let (mut cluster, [first, second, third]) = start(env, steering, &toml)?;
    let mut servers = Vec::new();
    let mut peer = |name, host, behind: Option<&str>, remote: &str| -> Result<Peer> {
        let peer = Peer::start(&mut cluster, steering, name, host)?;
        behind.iter().try_for_each(|address| peer.machine.address("lo", &format!("{address}/32")))?;
        let vips = if behind.is_some() { Vec::new() } else { vec!["0.0.0.0"] };
        peer.charon.load(&Connection { vips, ..connection(name, behind.unwrap_or("dynamic"), remote) })?;
        servers.push(http::Server::start(&peer.machine, http::PORT)?);
        Ok(peer)
    };
    let [alice, bob] = [peer("alice", 51, None, ALL)?, peer("bob", 52, None, ALL)?];
    let [lyon, paris] = [peer("lyon", 53, Some(LYON), ALL)?, peer("paris", 54, Some(PARIS), ALL)?];
    let partner = peer("partner", 56, Some(PARTNER), TRANSLATED)?;
    connect(
        &cluster,
        &[(&alice, first), (&bob, third), (&lyon, second), (&paris, third), (&partner, third)],
    )?;
    firewall::install(&cluster, DROP_INVALID)?;
    let nat = format!(
        "table ip partner {{ chain out {{ type nat hook postrouting priority srcnat; \
         ip daddr {PARTNER} snat to {TRANSLATED}; }}; }}"
    );
    cluster.edges().try_for_each(|edge| cluster.machine(edge).run("nft", &[&nat]).map(drop))?;

    let bobs = bob.charon.only_sa("bob")?.virtual_addresses.pop().context("bob has no address")?;
    let alices = alice.charon.only_sa("alice")?.virtual_addresses.pop().context("alice has no address")?;
    let check = || {
        let flows = [
            (&alice, LYON),
            (&lyon, &alices),
            (&lyon, PARIS),
            (&paris, LYON),
            (&alice, &bobs),
            (&bob, &alices),
        ];
        flows.into_iter().chain([(&alice, PARTNER), (&lyon, PARTNER)]).try_for_each(|(from, to)| {
            let what = format!("from {} to {to}", from.machine.name());
            eventually(TIMEOUT, || ping(&from.machine, "", to)).context(&what)?;
            from.machine.run("ping", &["-nqc1", "-W3", "-s3000", to]).context(format!("fragments {what}"))?;
            transfer_both_ways(&from.machine, to.parse().context(to)?, MIB / 4).map(drop).context(what)
        })
    };
    check()?;
    let counters = alice.machine.run("nstat", &["-as", "IcmpInRedirects"])?;
    ensure!(!counters.contains("IcmpInRedirects"), "a client has received redirects: {counters}");
    // The client's node has seen none of its connections to the sites.
    let tracked = cluster.machine(first).run("conntrack", &["-L", "-d", LYON])?;
    ensure!(tracked.is_empty(), "{first} tracks connections to the site: {tracked}");
    eventually(TIMEOUT, || ping(&alice.machine, "", &SERVER.to_string())).context("to the inside")?;

    cluster.fail_over(second)?;
    for (peer, owner) in [(&alice, third), (&bob, first), (&lyon, first), (&paris, third), (&partner, first)]
    {
        place(&cluster, peer, owner)?;
    }
    check().context("after a takeover and moves")?;
    expect_no_cleartext(&cluster)
}
