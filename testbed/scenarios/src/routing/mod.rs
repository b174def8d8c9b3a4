//! The choice of tunnel for a packet (docs/clients/routing.md), in each steering mode, with the tunnels on different nodes,
//! before and after a takeover. Every peer is a strongSwan on the outside network.

pub(crate) mod default;
pub(crate) mod mapping;
pub(crate) mod transit;

use crate::prelude::*;

scenarios! {
    /// routes and priority; one remote_ts with two local_ts; connections from the nodes
    "routing::sites_announce" => |env| sites(env, "announce"),
    /// routes and priority; one remote_ts with two local_ts; connections from the nodes
    "routing::sites_shared_mac" => |env| sites(env, "shared-mac"),
    /// routes and priority; one remote_ts with two local_ts; connections from the nodes
    "routing::sites_external" => |env| sites(env, "external"),
    /// client to client, without a pool, host to host, and a peer inside its remote_ts
    "routing::hosts_announce" => |env| hosts(env, "announce"),
    /// client to client, without a pool, host to host, and a peer inside its remote_ts
    "routing::hosts_shared_mac" => |env| hosts(env, "shared-mac"),
    /// client to client, without a pool, host to host, and a peer inside its remote_ts
    "routing::hosts_external" => |env| hosts(env, "external"),
}

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const ANY: &str = "0.0.0.0/0";
/// A host behind both route-based tunnels, and one behind both partners.
const CLOUD: &str = "10.20.0.9";
const PARTNER: &str = "10.30.0.9";
/// The server's address in the upper half of its network.
const UPPER: &str = "10.10.0.200";

fn sites(env: &TestEnv, steering: &'static str) -> Result {
    let cloud = |priority| {
        format!("local_ts = '{ANY}', remote_ts = '{ANY}', routes = '10.20.0.0/16', priority = {priority}")
    };
    let toml = |first: u32| {
        gateway(&[
            ("primary", "", &cloud(first)),
            ("backup", "", &cloud(20)),
            ("lower", "", "local_ts = '10.10.0.0/25', remote_ts = '10.30.0.0/16'"),
            ("upper", "", "local_ts = '10.10.0.128/25', remote_ts = '10.30.0.0/16'"),
        ])
    };
    let (mut cluster, [entry, second, third]) = start(env, steering, &toml(10))?;
    cluster.server.address("eth0", &format!("{UPPER}/24"))?;
    let mut site = |name, host, behind: &str, local: &str, remote: &str| -> Result<Peer> {
        let peer = Peer::start(&mut cluster, steering, name, host)?;
        peer.machine.address("lo", &format!("{behind}/32"))?;
        peer.charon.load(&connection(name, local, remote))?;
        Ok(peer)
    };
    let (primary, backup) = (site("primary", 51, CLOUD, ANY, ANY)?, site("backup", 52, CLOUD, ANY, ANY)?);
    let lower = site("lower", 53, PARTNER, "10.30.0.0/16", "10.10.0.0/25")?;
    let upper = site("upper", 54, PARTNER, "10.30.0.0/16", "10.10.0.128/25")?;
    // The backup is the newer tunnel, which would win without a priority.
    connect(&cluster, &[(&primary, second), (&backup, third), (&lower, second), (&upper, third)])?;

    let server = SERVER.to_string();
    let check = |cluster: &Cluster| -> Result {
        carries(&primary, &backup, || ping(&cluster.server, &server, CLOUD))?;
        // The request is accepted on the backup, and the reply takes the primary.
        carries(&primary, &backup, || {
            ensure!(ping(&backup.machine, CLOUD, &server).is_err(), "the reply took the backup");
            Ok(())
        })?;
        carries(&lower, &upper, || ping(&cluster.server, &server, PARTNER))?;
        carries(&upper, &lower, || ping(&cluster.server, UPPER, PARTNER))?;
        for edge in cluster.present() {
            carries(&primary, &backup, || ping(cluster.machine(edge), "", CLOUD)).context(edge)?;
            carries(&lower, &upper, || ping(cluster.machine(edge), "", PARTNER)).context(edge)?;
        }
        primary.charon.terminate(primary.name)?;
        eventually(TIMEOUT, || ping(&cluster.server, &server, CLOUD)).context("without the primary")?;
        connect(cluster, &[(&primary, entry)])?;
        carries(&primary, &backup, || ping(&cluster.server, &server, CLOUD)).context("after its return")
    };
    check(&cluster)?;
    place(&cluster, &primary, second)?;
    if steering == "external" {
        is_forwarded_in_kernel(&cluster, entry, third)?;
    }
    cluster.fail_over(second)?;
    check(&cluster).context("after the takeover")?;

    cluster.any()?.apply(&toml(30))?;
    carries(&backup, &primary, || ping(&cluster.server, &server, CLOUD)).context("with a new priority")?;
    expect_no_cleartext(&cluster)
}

fn hosts(env: &TestEnv, steering: &'static str) -> Result {
    let toml = gateway(&[
        ("alice", "pool = 'staff'", &format!("local_ts = ['{NET}', '{POOL}']")),
        ("bob", "pool = 'staff'", &format!("local_ts = ['{NET}', '{POOL}']")),
        ("carol", "", &format!("local_ts = '{NET}'")),
        ("host", "remote.address = '198.51.100.54'", ""),
        ("branch", "", &format!("local_ts = '{NET}', remote_ts = '203.0.113.0/24'")),
    ]);
    let (mut cluster, [entry, second, third]) = start(env, steering, &toml)?;
    let mut peer = |name, host| Peer::start(&mut cluster, steering, name, host);
    let [alice, bob, carol] = [peer("alice", 51)?, peer("bob", 52)?, peer("carol", 53)?];
    let [host, branch] = [peer("host", 54)?, peer("branch", 55)?];
    for client in [&alice, &bob] {
        client
            .charon
            .load(&Connection { vips: vec!["0.0.0.0"], ..connection(client.name, "dynamic", POOL) })?;
    }
    carol.charon.load(&connection("carol", "dynamic", NET))?;
    host.charon.load(&connection("host", "dynamic", "dynamic"))?;
    // The branch is reached by the default route, from an address in its own network.
    let in_branch = IpAddr::from([203, 0, 113, 7]);
    branch.machine.address("lo", &format!("{in_branch}/32"))?;
    for edge in cluster.edges() {
        cluster.machine(edge).ip(&format!("route replace default via {}", branch.address))?;
    }
    let from_branch =
        |name, local| Connection { local_address: Some(in_branch), ..connection(name, local, NET) };
    branch.charon.load(&from_branch("branch", "203.0.113.0/24"))?;

    // The replies to a client's very first packets must already take the tunnel.
    let server = SERVER.to_string();
    carol.charon.initiate("carol")?;
    eventually(TIMEOUT, || ping(&carol.machine, "", &server))?;
    place(&cluster, &carol, second)?;
    connect(&cluster, &[(&alice, second), (&bob, third), (&host, second), (&branch, second)])?;
    let bobs = bob.charon.only_sa("bob")?.virtual_addresses.pop().context("bob has no address")?;
    let check = |cluster: &Cluster| -> Result {
        eventually(TIMEOUT, || ping(&alice.machine, "", &bobs)).context("client to client")?;
        eventually(TIMEOUT, || ping(&cluster.server, "", &carol.address.to_string())).context("no pool")?;
        eventually(TIMEOUT, || ping(&host.machine, "", &SERVICE.to_string())).context("host to host")?;
        eventually(TIMEOUT, || ping(&cluster.server, "", &in_branch.to_string())).context("branch")
    };
    check(&cluster)?;
    cluster.fail_over(second)?;
    place(&cluster, &alice, entry)?;
    check(&cluster).context("after the takeover")?;
    if steering == "shared-mac" {
        // Neither side's frames come by the shared address now.
        cluster.server.ip(&format!("route add 203.0.113.0/24 via {}", entry.inside()))?;
        branch.machine.ip(&format!("route add {SERVICE}/32 via {}", entry.outside()))?;
        place(&cluster, &branch, third)?;
        check(&cluster).context("with unicast frames")?;
        // After a boot without a link to the others, the old owner's log still gives it the client's segment.
        cluster.machine(second).ip("route flush table 214")?;
        cluster.set_links(second, &[Net::Link], false)?;
        cluster.restart(second)?;
        eventually(TIMEOUT, || cluster.node(second).json(&["status"]))?;
        cluster.server.run("ping", &["-nq", "-i0.01", "-c100", &carol.address.to_string()])?;
        cluster.kill(second)?;
    }
    // With `remote.address`, the client's route moves to the main table, and back without it.
    let fixed = format!("[connections.carol]\nremote.address = '{}'\n", carol.address);
    let (node, fixed) = (cluster.any()?, toml.replace("[connections.carol]\n", &fixed));
    for toml in [&fixed, &toml] {
        std::thread::scope(|scope| -> Result {
            let applying = scope.spawn(|| node.apply(toml));
            while !applying.is_finished() {
                cluster.server.run("ping", &["-nq", "-i0.002", "-c200", &carol.address.to_string()])?;
            }
            applying.join().map_err(|_| "the apply has panicked")?.map(drop)
        })?;
    }
    expect_no_cleartext(&cluster)?;

    // A client at an address in the branch's network cannot take that address over.
    branch.charon.load(&from_branch("carol", "dynamic"))?;
    let mark = branch.charon.log_length();
    ensure!(branch.charon.initiate("carol").is_err(), "a client took an address of another tunnel");
    branch.charon.wait_for_log(mark, "TS_UNACCEPTABLE", TIMEOUT)?;
    carol.charon.force_terminate("carol")?;
    let routes = || cluster.machine(entry).ip("route show table 214");
    wait_eq(TIMEOUT, "routes to a disconnected client", String::new(), routes)
}

/// A strongSwan host, named like its connection.
pub(crate) struct Peer {
    pub charon: Charon,
    pub machine: Netns,
    name: &'static str,
    address: Ipv4Addr,
}

impl Peer {
    pub fn start(cluster: &mut Cluster, steering: &str, name: &'static str, host: u8) -> Result<Peer> {
        let (machine, address) = (Netns::create(name)?, Ipv4Addr::new(198, 51, 100, host));
        cluster.fabric.connect(&Port::new(Net::Outside, name), &machine, "eth0")?;
        machine.address("eth0", &format!("{address}/24"))?;
        if steering == "external" {
            machine.ip(&format!("route add {SERVICE}/32 via {}", Edge::named("edge-1")?.outside()))?;
        }
        let settings = Settings { tunnels_gateway: true, ..Settings::default() };
        Ok(Peer { charon: Charon::start(&machine, &cluster.path(name), &settings)?, machine, name, address })
    }

    pub fn received(&self) -> Result<u64> {
        Ok(self.charon.only_sa(self.name)?.child()?.packets_in)
    }

    fn segment(&self, cluster: &Cluster) -> Result<u64> {
        cluster.segment_of(&self.charon.only_sa(self.name)?)
    }
}

/// Returns a `gateway.toml` with these connections: the peer's name, further keys, and the keys of the only child.
pub(crate) fn gateway(connections: &[(&str, &str, &str)]) -> String {
    let connection = |(name, keys, child): &(&str, &str, &str)| {
        format!(
            "[connections.{name}]\nlocal = {{ id = 'gw', auth = 'psk' }}\nremote.id = '{name}'\nremote.auth = 'psk'\n\
             unique = 'never'\n{keys}\nchildren.net = {{ {child} }}\n"
        )
    };
    let connections: String = connections.iter().map(connection).collect();
    format!(
        "version = 1\npools.staff.addresses = '{POOL}'\nsecrets.all = {{ ids = ['*'], psk = {{ file = 'clients.psk' }} }}\n\
         {connections}"
    )
}

pub(crate) fn connection(name: &str, local_ts: &str, remote_ts: &str) -> Connection {
    let (local_ts, remote_ts) = (vec![local_ts.to_owned()], vec![remote_ts.to_owned()]);
    Connection { vips: Vec::new(), local_ts, remote_ts, ..Connection::client(name) }
}

/// Starts three nodes, and counts the pings on the outside network. With `external`, the first is the next hop.
pub(crate) fn start(env: &TestEnv, steering: &'static str, toml: &str) -> Result<(Cluster, [Edge; 3])> {
    let cluster = Cluster::start(env, ClusterSpec { steering, ..ClusterSpec::relaxed() }, toml)?;
    let edges: [Edge; 3] = cluster.present().try_into().map_err(|_| "three nodes are needed")?;
    if steering == "external" {
        cluster.server.ip(&format!("route replace default via {}", edges[0].inside()))?;
    }
    // The probes of the network checks, between the nodes and to their next hop: the client or the branch.
    let own = format!("{{ {CLIENT}-{}, 198.51.100.55 }}", edges[2].outside());
    cluster.fabric.add_rule(&format!("ip saddr {own} ip daddr {own} ip length {{ 64, 1500 }} accept"))?;
    cluster.fabric.add_rule("oifname \"out-*\" icmp type { echo-request, echo-reply } counter")?;
    cluster.wait_no_moves()?;
    Ok((cluster, edges))
}

/// Establishes the tunnels, each in a segment of its own on the given node.
pub(crate) fn connect(cluster: &Cluster, tunnels: &[(&Peer, Edge)]) -> Result {
    for (peer, owner) in tunnels {
        eventually(TIMEOUT, || {
            peer.charon.initiate(peer.name)?;
            let segment = peer.segment(cluster)?;
            if cluster.any()?.sas()?.iter().filter(|sa| sa["segment"] == segment).count() > 1 {
                peer.charon.terminate(peer.name)?;
                return Err("two tunnels share a segment".into());
            }
            Ok(())
        })?;
        place(cluster, peer, *owner)?;
    }
    Ok(())
}

pub(crate) fn place(cluster: &Cluster, peer: &Peer, owner: Edge) -> Result {
    eventually(TIMEOUT, || {
        if cluster.owner_of(&peer.charon.only_sa(peer.name)?)? == owner {
            return Ok(());
        }
        cluster.move_segment(peer.segment(cluster)?, owner)
    })
}

/// Sends one ping, from the address that the kernel chooses if `from` is empty.
pub(crate) fn ping(machine: &Netns, from: &str, to: &str) -> Result {
    let source = if from.is_empty() { Vec::new() } else { vec!["-I", from] };
    machine.run("ping", &[&["-n", "-q", "-c", "1", "-W", "1", to], &source[..]].concat()).map(drop)
}

/// Waits until `send` succeeds and its packets reach `used` but not `unused`.
fn carries(used: &Peer, unused: &Peer, send: impl Fn() -> Result) -> Result {
    eventually(TIMEOUT, || {
        let before = (used.received()?, unused.received()?);
        send().context(format!("through {}", used.name))?;
        ensure!(used.received()? > before.0, "{} received nothing", used.name);
        ensure!(unused.received()? == before.1, "{} received packets for {}", unused.name, used.name);
        Ok(())
    })
}

/// Checks that the kernel of `entry` passes packets for the cloud to the right node, and none to the `backup`'s owner.
fn is_forwarded_in_kernel(cluster: &Cluster, entry: Edge, backup: Edge) -> Result {
    cluster.wait_forwarding("inside")?;
    let counts = || -> Result<(f64, f64)> {
        let forwarded = cluster.node(entry).metric("pontoon_kernel_forwarded_packets_total", "inside")?;
        Ok((forwarded, cluster.node(backup).metric("pontoon_esp_relayed_packets_total", "")?))
    };
    eventually(TIMEOUT, || {
        let before = counts()?;
        cluster.server.run("ping", &["-n", "-q", "-c", "4", "-i", "0.4", CLOUD])?;
        let after = counts()?;
        ensure!(
            after.0 > before.0 && after.1 == before.1,
            "forwarded and relayed: {before:?}, then {after:?}"
        );
        Ok(())
    })
}

pub(crate) fn expect_no_cleartext(cluster: &Cluster) -> Result {
    let leaked = cluster.fabric.matched_frames()?;
    ensure!(leaked == 0, "{leaked} pings crossed the outside network in cleartext");
    Ok(())
}
