//! A bystander's loss and login time under floods that need no credentials (`testbed_net::world::flood`).
//!
//! Each run starts a new gateway and one tunnel, through which a datagram is echoed every `PROBE_INTERVAL`. During the
//! flood, `LOGINS` built-in clients log in at even intervals, from another address than the flood's. They retransmit after
//! 1 s, then 1.8 times later each time, and fail after `LOGIN_TIMEOUT`. The flood lasts until the last login has ended.
//!
//! A single node alternates with strongSwan. Both accept X25519 and MODP-4096, and keep their default defences. The
//! cluster's three nodes relay all packets, and the tunnel's owner does not hold the service address. Junk goes to that
//! owner. The flood shares the processors with the gateway, so the table shows the rate that it reached.

use std::time::{Duration, Instant};

use testbed_net::charon::{Charon, Connection, Settings};
use testbed_net::client::{ESP, IKE, Tunnel};
use testbed_net::fixtures::single_node::Gateway;
use testbed_net::world::cluster::{Cluster, ClusterSpec, Edge};
use testbed_net::world::flood::{Flooder, IDLE_JOINS, KeyExchange, Traffic};
use testbed_net::world::pontoon::Pontoon;
use testbed_net::world::probe::EchoProbe;
use testbed_net::world::test_client::TestClient;
use testbed_net::world::{SERVICE, TestEnv, World};
use testbed_support::netns::Netns;
use testbed_support::outcome::{Context, Result};
use testbed_support::parallel::parallel_map;
use testbed_support::wait_until;

use super::baseline::{self, BASELINE, MEASURED};
use super::nodes::{PLACEMENT_ATTEMPTS, Position};
use super::options::{Options, names_of};
use super::samples::Samples;
use super::site::gateway;
use super::table::{Cell, Table};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The logins of one run. strongSwan refuses an address that has more half-open SAs.
const LOGINS: u32 = 5;
/// Allows for three retransmissions.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time by which a join and the last login may prolong a flood.
const OVERTIME_MAX: Duration = Duration::from_secs(240);
/// The rate and the queue of the nodes' link in the case `unknown-spi`.
const LINK_RATE: &str = "50mbit";
const LINK_QUEUE: Duration = Duration::from_millis(100);

const STRONGSWAN: &str = "strongSwan";

// The figures of a run. A login or join that has failed takes an infinite time.
const RATE: &str = "flood packets/s";
const LOSS: &str = "loss %";
const LOGIN: &str = "login ms";
const RETURNED: &str = "bytes returned/byte";
const LINK: &str = "link MB/s";
const ELECTIONS: &str = "elections";
const JOIN: &str = "join ms";

type Figures = Vec<(&'static str, f64)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    OneNode,
    Cluster,
}

const CASES: [(&str, (Target, Option<Traffic>)); 10] = [
    ("no-flood", (Target::OneNode, None)),
    ("invalid-modp", (Target::OneNode, Some(Traffic::Init(KeyExchange::InvalidModp4096)))),
    ("valid-modp", (Target::OneNode, Some(Traffic::Init(KeyExchange::Modp4096)))),
    ("spoofed", (Target::OneNode, Some(Traffic::SpoofedInit))),
    ("half-open", (Target::OneNode, Some(Traffic::Init(KeyExchange::X25519)))),
    ("bare-header", (Target::OneNode, Some(Traffic::BareHeader))),
    ("cluster-no-flood", (Target::Cluster, None)),
    ("unknown-spi", (Target::Cluster, Some(Traffic::UnknownSpi))),
    ("cluster-junk", (Target::Cluster, Some(Traffic::Junk))),
    ("idle-joins", (Target::Cluster, Some(Traffic::IdleJoins))),
];

pub fn cases() -> Vec<&'static str> {
    names_of(&CASES)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let rounds = options.rounds(1, 3);
    let time = Duration::from_secs(options.seconds(2, 10).into());
    let has_strongswan =
        Charon::require().inspect_err(|stop| println!("   strongSwan is skipped: {stop}")).is_ok();
    let mut samples = Samples::new(&["case", "gateway", "figure"]);
    for (case, (target, traffic)) in options.select(&CASES) {
        let mut record = |gateway: &str, figures: Result<Figures>| -> Result {
            let figures = figures.context(format!("{case}, {gateway}"))?;
            figures.into_iter().for_each(|(figure, value)| samples.add(&[case, gateway, figure], value));
            env.note(format_args!("{case}, {gateway}: done"));
            Ok(())
        };
        baseline::alternate(options, rounds, |program| {
            if target == Target::Cluster {
                return record(program, on_cluster(env, traffic, time));
            }
            record(program, on_pontoon(env, traffic, time))?;
            if has_strongswan && program == MEASURED {
                record(STRONGSWAN, on_strongswan(env, traffic, time))?;
            }
            Ok(())
        })?;
    }
    options.write("floods.csv", &samples.csv())?;
    let size = format!("{rounds} rounds of {} s with {LOGINS} logins each", time.as_secs());
    let one_node = table(&samples, Target::OneNode, format!("one node, {size}"), &[RETURNED]).map(|table| {
        table.note("returned: UDP payload; the stored response is that to IKE_AUTH with a pre-shared key")
    });
    let cluster = table(&samples, Target::Cluster, format!("three nodes, {size}"), &[LINK, ELECTIONS, JOIN])
        .map(|table| {
            table.note(format!("link: sent by all nodes; unknown-spi limits each node's port to {LINK_RATE}"))
        });
    Ok(one_node.into_iter().chain(cluster).collect())
}

fn ike_proposal() -> String {
    format!("{IKE}-modp4096")
}

fn on_pontoon(env: &TestEnv, traffic: Option<Traffic>, time: Duration) -> Result<Figures> {
    let world = World::new(env)?;
    let _node = Pontoon::start(&world, &Gateway { ike: vec![ike_proposal()], ..gateway() }.toml())?;
    on_gateway(&world, traffic, time)
}

fn on_strongswan(env: &TestEnv, traffic: Option<Traffic>, time: Duration) -> Result<Figures> {
    let world = World::new(env)?;
    let charon = world.start_strongswan(&Settings::default())?;
    charon.load(&Connection::gateway().suites(&ike_proposal(), ESP))?;
    on_gateway(&world, traffic, time)
}

fn on_gateway(world: &World, traffic: Option<Traffic>, time: Duration) -> Result<Figures> {
    let tunnel = Tunnel::up(world)?;
    let start = |traffic| Flooder::start(&world.client, traffic, SERVICE, time + OVERTIME_MAX);
    let flooder = traffic.map(start).transpose()?;
    let mut figures = observe(&world.client, &tunnel, flooder.as_ref(), time)?;
    if let (Some(Traffic::BareHeader), Some(flooder)) = (traffic, flooder) {
        let counts = flooder.counts();
        figures.push((RETURNED, counts.bytes_returned as f64 / counts.bytes_sent as f64));
    }
    Ok(figures)
}

fn on_cluster(env: &TestEnv, traffic: Option<Traffic>, time: Duration) -> Result<Figures> {
    let mut cluster = Cluster::start_exposed(env, ClusterSpec::default(), &gateway().toml())?;
    let tunnel = Tunnel::open(&cluster.client)?;
    let owner = place_behind_relay(&cluster)?;
    let members = cluster.present();
    if traffic == Some(Traffic::UnknownSpi) {
        members.iter().try_for_each(|&edge| cluster.throttle(edge, LINK_RATE, LINK_QUEUE))?;
    }
    let to = match traffic {
        Some(Traffic::Junk) => owner.link(),
        // `Cluster::join` uses the first member.
        Some(Traffic::IdleJoins) => members[0].link(),
        _ => SERVICE,
    };
    let term = cluster.term()?;
    let start = |traffic| Flooder::start(&cluster.client, traffic, to, time + OVERTIME_MAX);
    let flooder = traffic.map(start).transpose()?;
    let mut figures = Figures::new();
    if matches!(traffic, None | Some(Traffic::IdleJoins)) {
        figures.push((JOIN, join(env, &mut cluster, flooder.as_ref())?));
    }
    let (started, bytes) = (Instant::now(), cluster.link_bytes()?);
    figures.extend(observe(&cluster.client, &tunnel, flooder.as_ref(), time)?);
    figures.push((LINK, (cluster.link_bytes()? - bytes) as f64 / 1e6 / started.elapsed().as_secs_f64()));
    drop(flooder);
    figures.push((ELECTIONS, (cluster.term()? - term) as f64));
    Ok(figures)
}

/// Moves the only tunnel away from the holder of the service address, and returns its owner.
fn place_behind_relay(cluster: &Cluster) -> Result<Edge> {
    for _ in 0..PLACEMENT_ATTEMPTS {
        let Position { holder, owner, .. } = Position::of(cluster)?;
        if owner != holder {
            return Ok(owner);
        }
        let segment = cluster.any()?.only_sa()?["segment"].as_u64().context("no segment")?;
        cluster.move_segment(segment, cluster.other_than(&[holder])?)?;
        // The leader may answer with other moves, also of the service address.
        cluster.wait_no_moves()?;
    }
    Err(format!("the holder owned the tunnel in {PLACEMENT_ATTEMPTS} attempts").into())
}

/// Joins the fourth node once the flood has opened its connections. Returns the time of `token create` and `join`.
fn join(env: &TestEnv, cluster: &mut Cluster, flooder: Option<&Flooder>) -> Result<f64> {
    let is_open = || flooder.is_none_or(|flooder| flooder.counts().packets >= IDLE_JOINS);
    wait_until!(LOGIN_TIMEOUT, is_open(), "the flood opened too few connections")?;
    let (spare, started) = (cluster.other_than(&cluster.present())?, Instant::now());
    if let Err(why) = cluster.join(spare) {
        env.note(why);
        return Ok(f64::INFINITY);
    }
    let took = started.elapsed();
    cluster.wait_rebalanced()?;
    Ok(took.as_secs_f64() * 1e3)
}

/// Measures the tunnel's loss, the logins and the rate of a running flood.
fn observe(client: &Netns, tunnel: &Tunnel, flooder: Option<&Flooder>, time: Duration) -> Result<Figures> {
    let (started, before) = (Instant::now(), flooder.map(Flooder::counts));
    let probe = EchoProbe::start(client, tunnel.inner, PROBE_INTERVAL)?;
    let logins = parallel_map(LOGINS as usize, 1..=LOGINS, |number| {
        std::thread::sleep(time * number / LOGINS);
        client.within(move || log_in(number))?
    });
    let mut figures: Figures = logins.into_iter().map(|ms| Ok((LOGIN, ms?))).collect::<Result<_>>()?;
    let echoes = probe.count();
    figures.push((LOSS, 100.0 * echoes.lost as f64 / echoes.sent as f64));
    if let Some((flooder, before)) = flooder.zip(before) {
        let packets = flooder.counts().packets - before.packets;
        figures.push((RATE, packets as f64 / started.elapsed().as_secs_f64()));
    }
    Ok(figures)
}

/// Returns the time from IKE_SA_INIT to the IKE_AUTH response, in milliseconds.
fn log_in(number: u32) -> Result<f64> {
    let started = Instant::now();
    let client = TestClient::log_in(&format!("bystander{number}"), LOGIN_TIMEOUT)?;
    Ok(client.map_or(f64::INFINITY, |_| started.elapsed().as_secs_f64() * 1e3))
}

/// Returns a row for each case of `target` and each gateway, or `None` if no such case has run.
fn table(samples: &Samples, target: Target, title: String, further: &[&str]) -> Option<Table> {
    let columns = ["flood", "gateway", RATE, LOSS, "login p50 ms", "login max ms", "logins failed"];
    let mut table = None;
    for (case, _) in CASES.into_iter().filter(|(_, (own, _))| *own == target) {
        for (gateway, name) in [(MEASURED, "pontoon"), (BASELINE, BASELINE), (STRONGSWAN, STRONGSWAN)] {
            let mut logins = samples.values(&[case, gateway, LOGIN]);
            logins.sort_by(f64::total_cmp);
            let Some(&worst) = logins.last() else { continue };
            let figure = |figure: &str| cell(&samples.values(&[case, gateway, figure]));
            let mut row = vec![case.into(), name.into(), figure(RATE), figure(LOSS)];
            row.extend([cell(&[logins[logins.len() / 2]]), cell(&[worst])]);
            row.push(Cell::Text(format!("{} of {}", failures(&logins), logins.len())));
            row.extend(further.iter().map(|name| figure(name)));
            table.get_or_insert_with(|| Table::new(&title, &[&columns[..], further].concat())).row(row);
        }
    }
    table
}

/// Shows failures in place of the times.
fn cell(values: &[f64]) -> Cell {
    match (failures(values), values.len()) {
        (0, _) => Cell::spread(values),
        (_, 1) => "failed".into(),
        (failed, all) => Cell::Text(format!("{failed} of {all} failed")),
    }
}

fn failures(values: &[f64]) -> usize {
    values.iter().filter(|value| value.is_infinite()).count()
}
