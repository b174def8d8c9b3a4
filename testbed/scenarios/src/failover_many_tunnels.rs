//! Many tunnels carry traffic while random nodes are killed and restarted; every tunnel must survive. Also covers one
//! user connecting many devices at once.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crypto::rng::{Rng, SeededRng};
use testbed_net::charon::{Connection, Settings};
use testbed_net::fixtures::cluster::{Allowed, ClusterFixture, InvariantCheck};
use testbed_net::fixtures::single_node::{ALICE, Gateway};
use testbed_net::fixtures::tunnels::Tunnels;
use testbed_net::world::TestEnv;
use testbed_net::world::capture::SnapLen;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::probe::EchoProbe;
use testbed_support::ensure;
use testbed_support::outcome::{Context, Result};

use super::Scenario;

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "failover_many::random_kills",
        description: "many tunnels with traffic while random nodes are killed and restarted",
        run: random_kills,
    },
    Scenario {
        name: "failover_many::five_nodes",
        description: "random kills and restarts with five nodes",
        run: five_nodes,
    },
    Scenario {
        name: "failover_many::same_node_again",
        description: "kill -9 and restart within 300 ms: fresh incarnation, epoch and block",
        run: same_node_again,
    },
    Scenario {
        name: "failover_many::one_user",
        description: "many devices of one user connect at once: each gets its own address without delay",
        run: one_user,
    },
];

/// Probe interval in each tunnel.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum downtime of a killed node, which may restart before its failure is detected or long after.
const DOWNTIME_MS_MAX: u32 = 1_500;
/// Time allowed for a tunnel to recover.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Consecutive replies after which a tunnel counts as alive.
const ALIVE_REPLIES: usize = 5;

fn random_kills(env: &TestEnv) -> Result {
    run_random_kills(env, ClusterSpec::default(), env.choose((16, 6), (100, 50)))
}

fn five_nodes(env: &TestEnv) -> Result {
    run_random_kills(env, ClusterSpec { nodes: 5, ..ClusterSpec::default() }, env.choose((16, 2), (100, 50)))
}

fn run_random_kills(env: &TestEnv, shape: ClusterSpec, (tunnels, kills): (usize, usize)) -> Result {
    let mut bridge = ClusterFixture::loaded(env, shape, &Gateway::default(), &Settings::default())?;
    let tunnels = Tunnels::connect(&bridge.client, tunnels)?;
    let mut proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let probes: Vec<EchoProbe> = tunnels
        .addresses()
        .iter()
        .map(|&from| EchoProbe::start(&bridge.cluster.client, from, PROBE_INTERVAL))
        .collect::<Result<_>>()?;
    wait_all_alive(&probes, Instant::now())?;
    let mut random = SeededRng::new(3);
    let started = Instant::now();
    for number in 0..kills {
        let edges: Vec<Edge> = bridge.cluster.edges().collect();
        let edge = edges[random.u32() as usize % edges.len()];
        bridge.cluster.kill(edge)?;
        std::thread::sleep(Duration::from_millis(u64::from(random.u32() % DOWNTIME_MS_MAX)));
        bridge.cluster.restart(edge)?;
        let what = || format!("kill {number}, of {edge}");
        bridge.cluster.wait_ready().context(what())?;
        bridge.cluster.wait_settled().context(what())?;
        wait_all_alive(&probes, Instant::now()).context(what())?;
        proof.sample(&bridge.cluster);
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
    proof.finish(env, &bridge, Allowed::default()).map(drop)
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
    let mut bridge = ClusterFixture::connected(env, ClusterSpec::default())?;
    let proof = InvariantCheck::start(&bridge, SnapLen::Headers)?;
    let probe = EchoProbe::start(&bridge.cluster.client, bridge.inner()?, Duration::from_millis(5))?;
    for away_ms in [0, 100, 280] {
        let owner = bridge.owner()?;
        let before = epochs(&bridge.cluster, owner)?;
        bridge.cluster.kill(owner)?;
        std::thread::sleep(Duration::from_millis(away_ms));
        bridge.cluster.restart(owner)?;
        bridge.cluster.wait_ready()?;
        bridge.cluster.wait_settled()?;
        probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
        let placement = bridge.cluster.placement()?;
        for (segment, epoch) in before {
            let now = placement[segment].epoch;
            ensure!(now > epoch, "segment {segment} is still in epoch {epoch} after {away_ms} ms");
        }
    }
    drop(probe);
    proof.finish(env, &bridge, Allowed::default()).map(drop)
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
    let bridge = ClusterFixture::loaded(env, ClusterSpec::relaxed(), &gateway, &settings)?;
    let devices: Vec<String> = (0..DEVICES).map(|number| format!("device{number}")).collect();
    for device in &devices {
        let connection =
            Connection { local_id: ALICE.to_owned(), vips: vec!["0.0.0.0"], ..Connection::client(device) };
        bridge.client.load(&connection)?;
    }
    let (started, mark) = (Instant::now(), bridge.client.log_length());
    std::thread::scope(|scope| {
        let connect = |device: &String| {
            bridge
                .client
                .initiate_within(device, CONNECT_TIMEOUT)
                .context(format!("{device} did not connect on the first attempt"))
        };
        let threads: Vec<_> = devices.iter().map(|device| scope.spawn(move || connect(device))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a thread panicked")?)
    })?;
    let took = started.elapsed();
    ensure!(!bridge.client.log_since(mark).contains("retransmit 1 of"), "a client had to retransmit");
    let sas = bridge.client.sas()?;
    let addresses: HashSet<&String> = sas.iter().flat_map(|sa| &sa.virtual_addresses).collect();
    ensure!(
        sas.len() == devices.len() && addresses.len() == devices.len(),
        "{} devices have {} tunnels with {} addresses",
        devices.len(),
        sas.len(),
        addresses.len()
    );
    env.note(format_args!("{} devices of one user connected in {} ms", devices.len(), took.as_millis()));
    Ok(())
}
