//! Tunnel set-up latency, set-ups per second, and the gateway's CPU time per set-up.
//!
//! pontoon commits every set-up to its log on disk before it sends the IKE_AUTH response; strongSwan, measured
//! alternately, keeps its SAs only in memory. The clients share the machine with the gateway, so the rate reflects
//! both; the gateway's CPU time is measured separately.

use std::time::Instant;

use testbed_net::charon::{Charon, Connection, Settings};
use testbed_net::client::{ClientPool, ConnectStats, ESP, IKE};
use testbed_net::fixtures::single_node::Gateway;
use testbed_net::world::pontoon::Pontoon;
use testbed_net::world::{TestEnv, World};
use testbed_support::outcome::{Context, Result, Stop};

use super::measure::{CpuUsage, measure};
use super::options::Options;
use super::table::{Cell, Table, quantile, sorted};

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let mut sites = vec![Site::pontoon(env)?];
    match Site::strongswan(env, ESP) {
        Ok(site) => sites.push(site),
        Err(stop) if stop.is_skip() => println!("   strongSwan is skipped: {stop}"),
        Err(stop) => return Err(stop),
    }
    let mut tables = vec![builtin_clients(&sites, options)?];
    if sites.len() > 1 {
        tables.push(charon_clients(&sites, options)?);
    }
    Ok(tables)
}

/// A gateway in its own test network.
pub struct Site {
    pub name: &'static str,
    pub pid: u32,
    // Drop order: the daemon before its namespaces.
    _gateway: GatewayProcess,
    pub world: World,
}

enum GatewayProcess {
    Pontoon { _node: Pontoon },
    Strongswan { _charon: Charon },
}

impl Site {
    pub fn pontoon(env: &TestEnv) -> Result<Site> {
        let world = World::new(env)?;
        let node = Pontoon::start(&world, &gateway().toml())?;
        let pid = node.pid().context("the node is not running")?;
        Ok(Site { name: "pontoon", pid, _gateway: GatewayProcess::Pontoon { _node: node }, world })
    }

    pub fn strongswan(env: &TestEnv, esp: &str) -> Result<Site> {
        Charon::require()?;
        let world = World::new(env)?;
        world.assign_service_addresses()?;
        // DoS protection would reject most clients, which share one address. pontoon requests cookies and serves them.
        let settings = Settings { dos_protection: false, ..Settings::default() };
        let charon = Charon::start(&world.gateway, &world.path("gateway"), &settings)?;
        charon.load(&Connection::gateway().suites(IKE, esp))?;
        let pid = charon.pid();
        Ok(Site { name: "strongSwan", pid, _gateway: GatewayProcess::Strongswan { _charon: charon }, world })
    }
}

/// Returns the gateway configuration of all benchmarks.
pub fn gateway() -> Gateway {
    Gateway { ike: vec![IKE.to_owned()], esp: vec![ESP.to_owned()], ..Gateway::default() }
}

/// The rounds of one gateway at one concurrency.
#[derive(Default)]
struct Rounds {
    p50_ms: Vec<f64>,
    p99_ms: Vec<f64>,
    per_second: Vec<f64>,
    cpu_ms: Vec<f64>,
    retransmissions: u64,
}

impl Rounds {
    fn add(&mut self, connected: &ConnectStats, usage: &CpuUsage) {
        let took_ms = sorted(&connected.took_ms);
        self.p50_ms.extend(quantile(&took_ms, 0.5));
        self.p99_ms.extend(quantile(&took_ms, 0.99));
        let count = took_ms.len() as f64;
        self.per_second.push(count / connected.elapsed.as_secs_f64());
        // Thread times have nanosecond resolution; the process time only has 10 ms.
        self.cpu_ms.push(usage.threads_cpu_s * 1e3 / count);
        self.retransmissions += connected.retransmissions;
    }
}

/// Measures set-ups by the built-in initiator at several concurrencies.
fn builtin_clients(sites: &[Site], options: &Options) -> Result<Table> {
    let loads = options.choose([(1, 50), (16, 100), (128, 200)], [(1, 200), (16, 500), (128, 1_000)]);
    let rounds = options.rounds(1, 3);
    let mut samples: Vec<Rounds> = Vec::new();
    samples.resize_with(loads.len() * sites.len(), Rounds::default);
    for _ in 0..rounds {
        for (row, &(concurrency, count)) in loads.iter().enumerate() {
            for (place, site) in sites.iter().enumerate() {
                let (connected, usage) = connect(site, count, concurrency)?;
                samples[row * sites.len() + place].add(&connected, &usage);
            }
        }
    }
    let mut table = Table::new(
        format!(
            "built-in clients, {IKE} / {ESP}, {rounds} alternating rounds; all SAs deleted after each round"
        ),
        &[
            "gateway",
            "at once",
            "tunnels",
            "p50 ms",
            "p99 ms",
            "set-ups/s",
            "gateway CPU ms each",
            "requests repeated",
        ],
    )
    .note("strongSwan without cookies and per-address limits, pontoon with cookies")
    .note(
        "p50, p99: from IKE_SA_INIT to the IKE_AUTH response; pontoon's SA is on disk by then, \
         strongSwan's in memory",
    );
    for (at, rounds) in samples.iter().enumerate() {
        let ((concurrency, count), site) = (loads[at / sites.len()], &sites[at % sites.len()]);
        table.row(vec![
            site.name.into(),
            Cell::Text(concurrency.to_string()),
            Cell::Text(count.to_string()),
            Cell::spread(&rounds.p50_ms),
            Cell::spread(&rounds.p99_ms),
            Cell::spread(&rounds.per_second),
            Cell::spread(&rounds.cpu_ms),
            Cell::Text(rounds.retransmissions.to_string()),
        ]);
    }
    Ok(table)
}

fn connect(site: &Site, count: usize, concurrency: usize) -> Result<(ConnectStats, CpuUsage)> {
    let pid = site.pid;
    let run = move || -> Result<(ConnectStats, CpuUsage)> {
        let mut pool = ClientPool::open()?;
        let mut connected = None;
        let usage = measure(pid, || {
            connected = Some(pool.connect(count, concurrency)?);
            Ok(0)
        })?;
        pool.disconnect()?;
        Ok((connected.context("nothing was measured")?, usage))
    };
    site.world.client.within(run)?.map_err(|stop| Stop::Failed(format!("{}: {stop}", site.name)))
}

/// Measures sequential set-ups with strongSwan as the client.
fn charon_clients(sites: &[Site], options: &Options) -> Result<Table> {
    let count = options.choose(5, 30);
    let mut clients = Vec::new();
    for site in sites {
        clients.push(Charon::start(&site.world.client, &site.world.path("client"), &Settings::default())?);
    }
    let mut took_ms: Vec<Vec<f64>> = vec![Vec::new(); sites.len()];
    for number in 0..count {
        for (client, took_ms) in clients.iter().zip(&mut took_ms) {
            let name = format!("charon{number}");
            let connection = Connection { vips: vec!["0.0.0.0"], ..Connection::client(&name) };
            client.load(&connection.suites(IKE, ESP))?;
            let started = Instant::now();
            client.initiate(&name)?;
            took_ms.push(started.elapsed().as_secs_f64() * 1e3);
            client.terminate(&name)?;
        }
    }
    let mut table = Table::new(
        format!("strongSwan as the client, {count} sequential set-ups, alternating between the two gateways"),
        &["gateway", "p50 ms", "p99 ms", "median (min-max) ms"],
    )
    .note("the client's whole `initiate`, including its own processing, routes and logging");
    for (site, took_ms) in sites.iter().zip(&took_ms) {
        let sorted = sorted(took_ms);
        let (p50, p99) = (quantile(&sorted, 0.5), quantile(&sorted, 0.99));
        table.row(vec![site.name.into(), p50.into(), p99.into(), Cell::spread(took_ms)]);
    }
    Ok(table)
}
