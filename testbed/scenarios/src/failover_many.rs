//! Many tunnels carry traffic while random nodes are killed and restarted; every tunnel must survive. Also covers one
//! user connecting many devices at once.

use std::collections::HashSet;

use crypto::rng::{Rng, SeededRng};
use testbed_support::parallel::parallel_map;

use crate::prelude::*;

scenarios! {
    /// many tunnels with traffic while random nodes are killed and restarted
    "failover_many::random_kills" => |env| random_kills(env, 3, env.choose((16, 6), (100, 50))),
    /// random kills and restarts with five nodes
    "failover_many::five_nodes" => |env| random_kills(env, 5, env.choose((16, 2), (100, 50))),
    /// kill -9 and restart within 300 ms: fresh incarnation, epoch and block
    "failover_many::same_node_again" => same_node_again,
    /// many devices of one user connect at once: each gets its own address without delay
    "failover_many::one_user" => one_user,
}

/// Probe interval in each tunnel.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum downtime of a killed node, which may restart before its failure is detected or long after.
const DOWNTIME_MS_MAX: u32 = 1_500;
/// Time allowed for a tunnel to recover.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Consecutive replies after which a tunnel counts as alive.
const ALIVE_REPLIES: usize = 5;

fn random_kills(env: &TestEnv, nodes: usize, (tunnels, kills): (usize, usize)) -> Result {
    let mut fixture = ClusterFixture::without_tunnel(env, ClusterSpec { nodes, ..ClusterSpec::default() })?;
    let tunnels = Tunnels::connect(&fixture.client, tunnels)?;
    let mut check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probes = EchoProbe::start_all(&fixture.cluster.client, tunnels.addresses(), PROBE_INTERVAL)?;
    wait_all_alive(&probes, Instant::now())?;
    let mut random = SeededRng::new(3);
    let started = Instant::now();
    for number in 0..kills {
        let edges: Vec<Edge> = fixture.cluster.edges().collect();
        let edge = edges[random.u32() as usize % edges.len()];
        fixture.cluster.kill(edge)?;
        std::thread::sleep(Duration::from_millis(u64::from(random.u32() % DOWNTIME_MS_MAX)));
        fixture.cluster.restart(edge)?;
        let what = || format!("kill {number}, of {edge}");
        fixture.cluster.wait_ready().context(what())?;
        fixture.cluster.wait_settled().context(what())?;
        wait_all_alive(&probes, Instant::now()).context(what())?;
        check.sample(&fixture.cluster);
    }
    let mut outages: Vec<Duration> = probes.iter().map(|probe| probe.longest_silence(started)).collect();
    outages.sort();
    env.note(format_args!(
        "{} tunnels, {kills} kills: longest outage per tunnel: median {} ms, maximum {} ms",
        probes.len(),
        outages[outages.len() / 2].as_millis(),
        outages[outages.len() - 1].as_millis()
    ));
    drop(probes);
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

fn wait_all_alive(probes: &[EchoProbe], since: Instant) -> Result {
    for (number, probe) in probes.iter().enumerate() {
        probe.wait_for(since, ALIVE_REPLIES, TIMEOUT).context(format!("tunnel {number}"))?;
    }
    Ok(())
}

/// Kills the owner and restarts it before or after another node takes over. In both cases its segments get a new epoch
/// or another owner, and no nonce or sequence number is reused.
fn same_node_again(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    let check = InvariantCheck::start(&fixture, SnapLen::Headers)?;
    let probe = fixture.probe(Duration::from_millis(5))?;
    for away_ms in [0, 100, 280] {
        let owner = fixture.owner()?;
        let before = epochs(&fixture.cluster, owner)?;
        fixture.cluster.kill(owner)?;
        std::thread::sleep(Duration::from_millis(away_ms));
        fixture.cluster.restart_and_wait(owner)?;
        fixture.cluster.wait_settled()?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        let placement = fixture.cluster.placement()?;
        for (segment, epoch) in before {
            let now = placement[segment].epoch;
            ensure!(now > epoch, "segment {segment} is still in epoch {epoch} after {away_ms} ms");
        }
    }
    drop(probe);
    check.finish(env, &fixture, Allowed::default()).map(drop)
}

/// Returns the segments that `owner` owns, with their epochs.
fn epochs(cluster: &Cluster, owner: Edge) -> Result<Vec<(usize, u64)>> {
    let placement = cluster.placement()?;
    let own = placement.iter().enumerate().filter(|(_, place)| place.owner == Some(owner));
    Ok(own.map(|(segment, place)| (segment, place.epoch)).collect())
}

/// Must be below charon's thread count, because each pending connection blocks one thread.
const DEVICES: usize = 24;
/// Long enough that a client that has to retransmit misses `CONNECT_TIMEOUT`.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The search for a free address starts at the same point for all devices of a user, so the owners of their segments
/// propose the same address. The state machine assigns it to one client; the others must get another one immediately.
fn one_user(env: &TestEnv) -> Result {
    let gateway = Gateway { unique: "never", ..Gateway::default() };
    let settings = Settings {
        retransmit_timeout: RETRANSMIT_TIMEOUT.as_secs_f64(),
        shares_ike_sas: false,
        dos_protection: false,
        ..Settings::default()
    };
    let fixture = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &settings)?;
    let devices: Vec<String> = (0..DEVICES).map(|number| format!("device{number}")).collect();
    for (host, device) in (100..).zip(&devices) {
        // Logins from one address and port are one device.
        let address = Ipv4Addr::new(198, 51, 100, host);
        fixture.cluster.client.address("eth0", &format!("{address}/24"))?;
        let (local_id, local_address) = (ALICE.to_owned(), Some(address.into()));
        fixture.client.load(&Connection { local_id, local_address, ..Connection::ipv4_client(device) })?;
    }
    let (started, mark) = (Instant::now(), fixture.client.log_length());
    let connect = |device: &String| fixture.client.initiate_within(device, CONNECT_TIMEOUT).context(device);
    parallel_map(DEVICES, devices.iter(), connect).into_iter().collect::<Result>()?;
    let took = started.elapsed();
    ensure!(!fixture.client.log_since(mark).contains("retransmit 1 of"), "a client had to retransmit");
    let sas = fixture.client.sas()?;
    let addresses: HashSet<&String> = sas.iter().flat_map(|sa| &sa.virtual_addresses).collect();
    let found = (sas.len(), addresses.len());
    ensure!(found == (DEVICES, DEVICES), "tunnels and addresses of {DEVICES} devices: {found:?}");
    env.note(format_args!("{} devices of one user connected in {} ms", devices.len(), took.as_millis()));
    Ok(())
}
