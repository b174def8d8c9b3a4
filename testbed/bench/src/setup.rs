//! Tunnel set-up latency, set-ups per second, and the gateway's CPU time per set-up.
//!
//! pontoon commits every set-up to its log on disk before it sends the IKE_AUTH response; strongSwan, measured
//! alternately, keeps its SAs only in memory. The clients share the machine with the gateway, so the rate reflects
//! both; the gateway's CPU time is measured separately.

use std::time::Instant;

use testbed_net::charon::{Connection, Settings};
use testbed_net::client::{ClientCredentials, ESP, IKE};
use testbed_net::world::TestEnv;
use testbed_support::outcome::Result;

use super::options::Options;
use super::site::{Setups, Site, Target};
use super::table::{Cell, Table, quantile, sorted};

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let mut sites = vec![Site::pontoon(env)?];
    sites.extend(Site::strongswan_if_installed(env)?);
    let mut tables = vec![builtin_clients(&sites, options)?];
    if sites.len() > 1 {
        tables.push(charon_clients(&sites, options)?);
    }
    Ok(tables)
}

/// Measures set-ups by the built-in initiator at several concurrencies.
fn builtin_clients(sites: &[Site], options: &Options) -> Result<Table> {
    let loads = options.choose([(1, 50), (16, 100), (128, 200)], [(1, 200), (16, 500), (128, 1_000)]);
    let rounds = options.rounds(1, 3);
    let targets: Vec<Target<'_>> = sites.iter().map(Target::of_site).collect();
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
    for row in Setups::measure(&targets, &ClientCredentials::default(), &loads, rounds)? {
        let [rate, p50, p99, cpu] = row.cells();
        let [concurrency, count] = [row.concurrency, row.count].map(|it| Cell::Text(it.to_string()));
        let repeated = Cell::Text(row.retransmissions.to_string());
        table.row(vec![row.gateway.into(), concurrency, count, p50, p99, rate, cpu, repeated]);
    }
    Ok(table)
}

/// Measures sequential set-ups with strongSwan as the client.
fn charon_clients(sites: &[Site], options: &Options) -> Result<Table> {
    let count = options.choose(5, 30);
    let mut clients = Vec::new();
    for site in sites {
        clients.push(site.world.start_client(&Settings::default())?);
    }
    let mut took_ms: Vec<Vec<f64>> = vec![Vec::new(); sites.len()];
    for number in 0..count {
        for (client, took_ms) in clients.iter().zip(&mut took_ms) {
            let name = format!("charon{number}");
            let connection = Connection::ipv4_client(&name);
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
