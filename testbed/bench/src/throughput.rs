//! ESP throughput of a gateway, and its CPU time per gigabyte.
//!
//! ```text
//!   strongSwan ────── pontoon ──── server
//!   strongSwan ────── strongSwan ─ server      each in its own namespaces, measured alternately
//!   built-in client ─ pontoon ──── server
//! ```
//!
//! One TCP stream. Virtual links pass GSO super-packets whole, unlike a physical link, so there are two modes: offloads
//! on, and every packet at its size on the wire.

use std::fmt;

use testbed_net::charon::{Charon, Connection, Settings};
use testbed_net::client::{ESP, IKE, Tunnel};
use testbed_net::world::{SERVER, TestEnv};
use testbed_support::outcome::{Context, Result};

use super::iperf::Iperf;
use super::measure::{CpuUsage, measure_all};
use super::options::Options;
use super::site::Site;
use super::table::{Cell, Table};

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    testbed_support::exec::require("iperf3")?;
    let contenders = contenders(env)?;
    let with_offloads = compare(env, &contenders, "link offloads on", options)?;
    contenders.iter().try_for_each(|contender| contender.site.world.turn_offloads_off())?;
    Ok(vec![with_offloads, compare(env, &contenders, "every packet at its size on the wire", options)?])
}

struct Contender {
    client: Client,
    site: Site,
}

enum Client {
    Strongswan { _charon: Charon },
    BuiltIn { _tunnel: Tunnel },
}

fn contenders(env: &TestEnv) -> Result<Vec<Contender>> {
    let mut contenders = Vec::new();
    if let Some(strongswan) = Site::strongswan_if_installed(env)? {
        for site in [Site::pontoon(env)?, strongswan] {
            let charon = site.world.start_client(&Settings::default())?;
            charon.connect(&Connection::client("alice").suites(IKE, ESP))?;
            site.world.ping(SERVER.into(), 3).context(site.name)?;
            contenders.push(Contender { client: Client::Strongswan { _charon: charon }, site });
        }
    }
    let site = Site::pontoon(env)?;
    let tunnel = Tunnel::up(&site.world)?;
    contenders.push(Contender { client: Client::BuiltIn { _tunnel: tunnel }, site });
    Ok(contenders)
}

fn compare(env: &TestEnv, contenders: &[Contender], mode: &str, options: &Options) -> Result<Table> {
    let (rounds, seconds) = (options.rounds(1, 3), options.seconds(2, 4));
    let mut table = Table::new(
        format!("{mode}, {ESP}, one TCP stream, {rounds} alternating rounds of {seconds} s"),
        &[
            "client -> gateway",
            "direction",
            "Gbit/s",
            "gateway CPU-s/GB",
            "machine CPU-s/GB",
            "lost",
            "/ strongSwan",
        ],
    )
    .note("/ strongSwan: gateway CPU-s/GB divided by that of strongSwan's gateway in the same round")
    .note("machine: busy time of all CPUs, including other programs; lost: retransmitted TCP segments");
    for download in [false, true] {
        let mut runs: Vec<Vec<Run>> = Vec::new();
        runs.resize_with(contenders.len(), Vec::new);
        for _ in 0..rounds {
            for (contender, runs) in contenders.iter().zip(&mut runs) {
                runs.push(measure_run(env, contender, Iperf { seconds, download, ..Iperf::default() })?);
            }
        }
        let base = contenders.iter().position(|contender| contender.site.name == "strongSwan");
        for (contender, own) in contenders.iter().zip(&runs) {
            let column = |value: fn(&Run) -> f64| Cell::spread(&own.iter().map(value).collect::<Vec<_>>());
            let ratios: Vec<f64> = base.map_or_else(Vec::new, |base| {
                let pairs = own.iter().zip(&runs[base]);
                pairs.map(|(a, b)| a.cpu.cpu_s_per_gb() / b.cpu.cpu_s_per_gb()).collect()
            });
            table.row(vec![
                Cell::Text(contender.to_string()),
                if download { "server to client" } else { "client to server" }.into(),
                column(|run| run.gbit_per_s),
                column(|run| run.cpu.cpu_s_per_gb()),
                column(|run| run.cpu.machine_cpu_s_per_gb()),
                column(|run| run.retransmits as f64),
                Cell::spread(&ratios),
            ]);
        }
    }
    Ok(table)
}

struct Run {
    gbit_per_s: f64,
    retransmits: u64,
    cpu: CpuUsage,
}

fn measure_run(env: &TestEnv, contender: &Contender, iperf: Iperf) -> Result<Run> {
    let Site { world, pid, .. } = &contender.site;
    let mut traffic = None;
    let cpu = measure_all(&[*pid], || {
        let seen = iperf.run(&world.client, &world.server, SERVER.into(), &env.path(""))?;
        traffic = Some(seen);
        Ok(seen.bytes)
    })
    .context(contender)?;
    let traffic = traffic.context("nothing was measured")?;
    Ok(Run { gbit_per_s: traffic.gbit_per_s(), retransmits: traffic.retransmits, cpu })
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let client = match self.client {
            Client::Strongswan { .. } => "strongSwan",
            Client::BuiltIn { .. } => "built-in client",
        };
        write!(f, "{client} -> {}", self.site.name)
    }
}
