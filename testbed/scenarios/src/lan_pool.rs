//! A pool inside the subnet of the inside link: the server has no route to the clients, and resolves their addresses.

use testbed_net::world::spray;

use crate::prelude::*;
use crate::steering::set_next_hops;

scenarios! {
    /// ARP and ND for leased addresses only, through a move, a rekey and a takeover
    "lan_pool::announce" => |env| lan_pool(env, "announce"),
    /// the same with steering by a shared MAC
    "lan_pool::shared_mac" => |env| lan_pool(env, "shared-mac"),
    /// the same with a router on the outside
    "lan_pool::external" => |env| lan_pool(env, "external"),
}

const POOLS: [&str; 2] = ["10.10.0.129-10.10.0.200", "fd00:10::100/120"];
const TIMEOUT: Duration = Duration::from_secs(20);

fn lan_pool(env: &TestEnv, steering: &'static str) -> Result {
    let spec = ClusterSpec { steering, ..ClusterSpec::wan() };
    let gateway = Gateway { pools: POOLS.map(str::to_owned).into(), ..Gateway::default() };
    let mut fixture = ClusterFixture::loaded(env, spec, &gateway, &Settings::default())?;
    let second = Netns::create("client2")?;
    fixture.cluster.fabric.connect(&Port::new(Net::Outside, "client2"), &second, "eth0")?;
    second.address("eth0", "198.51.100.20/24")?;
    let bob = Charon::start(&second, &fixture.cluster.path("client2"), &Settings::default())?;
    bob.load(&Connection::client(BOB))?;
    let route_outside = |fixture: &ClusterFixture| -> Result {
        if steering != "external" {
            return Ok(());
        }
        let edges = fixture.cluster.present();
        set_next_hops(fixture, &edges)?;
        spray::over(
            &second,
            &format!("{SERVICE}/32"),
            &edges.iter().map(|it| it.outside()).collect::<Vec<_>>(),
        )
    };
    route_outside(&fixture)?;
    let server = &fixture.cluster.server;
    for family in ["-4", "-6"] {
        server.ip(&format!("{family} route del default"))?;
    }
    // The server never refreshes an entry by itself, so only an announcement can correct one.
    for family in ["ipv4", "ipv6"] {
        server.sysctl(&format!("net.{family}.neigh.eth0.delay_first_probe_time"), "3600")?;
    }

    fixture.cluster.wait_rebalanced()?;
    fixture.client.initiate(ALICE)?;
    bob.initiate(BOB)?;
    let (of_alice, of_bob) = (addresses(&fixture.client.only_sa(ALICE)?)?, addresses(&bob.only_sa(BOB)?)?);
    let all = [&of_alice[..], &of_bob].concat();
    wait_reachable(&fixture.cluster, &all).context("after connecting")?;

    let bobs_owner = fixture.cluster.owner_of(&bob.only_sa(BOB)?)?;
    let taken = [bobs_owner, fixture.owner()?];
    let third = fixture.cluster.other_than(&taken)?;
    fixture.cluster.move_segment(fixture.segment()?, third)?;
    wait_reachable(&fixture.cluster, &all).context("after a move")?;
    fixture.client.rekey_ike(ALICE)?;
    fixture.cluster.server.ip("neigh flush dev eth0")?;
    wait_reachable(&fixture.cluster, &all).context("after a rekey")?;

    fixture.cluster.fail_over(fixture.owner()?)?;
    route_outside(&fixture)?;
    wait_reachable(&fixture.cluster, &all).context("after a takeover, with cached entries")?;
    fixture.cluster.server.ip("neigh flush dev eth0")?;
    wait_reachable(&fixture.cluster, &all).context("after a takeover, with an empty cache")?;

    bob.terminate(BOB)?;
    let unused = ["10.10.0.129", "10.10.0.130", "10.10.0.131"].into_iter().filter_map(|ip| ip.parse().ok());
    for ip in unused.filter(|ip| !all.contains(ip)).take(1).chain(of_bob) {
        eventually(TIMEOUT, || check_unresolved(&fixture.cluster.server, ip))?;
    }
    wait_reachable(&fixture.cluster, &of_alice)
}

fn addresses(sa: &IkeSa) -> Result<Vec<IpAddr>> {
    let addresses = sa.inner_addresses()?;
    ensure!(addresses.len() == 2, "expected an address of each family: {addresses:?}");
    Ok(addresses)
}

fn ping(server: &Netns, ip: IpAddr) -> Result {
    server.run("ping", &["-nqc1", "-W1", &ip.to_string()]).map(drop)
}

fn wait_reachable(cluster: &Cluster, ips: &[IpAddr]) -> Result {
    ips.iter().try_for_each(|ip| eventually(TIMEOUT, || ping(&cluster.server, *ip)))
}

fn check_unresolved(server: &Netns, ip: IpAddr) -> Result {
    server.ip(&format!("neigh flush to {ip}"))?;
    ensure!(ping(server, ip).is_err(), "{ip} responds without a tunnel");
    let entry = server.ip(&format!("neigh show to {ip}"))?;
    ensure!(entry.contains("INCOMPLETE") || entry.contains("FAILED"), "a node answers for {ip}: {entry}");
    Ok(())
}
