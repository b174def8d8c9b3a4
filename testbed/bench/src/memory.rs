//! The node's resident memory by the number of tunnels, and the cost of an idle cluster (`idle`).

use testbed_net::client::ClientPool;
use testbed_net::world::pontoon::Pontoon;
use testbed_net::world::{TestEnv, World};
use testbed_support::exec::resident_kib;
use testbed_support::outcome::{Context, Result};

use super::options::{Options, names_of};
use super::site::gateway;
use super::table::{Cell, Table};

/// Number of clients that connect concurrently.
const CONCURRENCY: usize = 32;

type Case = fn(&TestEnv, &Options) -> Result<Table>;

const CASES: [(&str, Case); 2] = [("by-tunnels", by_tunnels), ("idle", super::idle::run)];

pub fn cases() -> Vec<&'static str> {
    names_of(&CASES)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    options.select(&CASES).into_iter().map(|(_, case)| case(env, options)).collect()
}

fn by_tunnels(env: &TestEnv, options: &Options) -> Result<Table> {
    let tunnels = options.tunnels(&[1, 200], &[1, 200, 2_000]);
    let world = World::new(env)?;
    let node = Pontoon::start(&world, &gateway().toml())?;
    let pid = node.pid().context("the node is not running")?;
    let none = resident_kib(pid)?;
    let mut pool = ClientPool::open(&world.client)?;
    let mut table = Table::new("resident memory of the node", &["tunnels", "MiB", "KiB for each more"]).note(
        "for each more: per tunnel added since the row above; includes recent log entries, so it \
             falls over time",
    );
    table.row(vec!["0".into(), Cell::Number(none as f64 / 1_024.0), Cell::Nothing]);
    let mut before = (0, none);
    for count in tunnels {
        pool.connect(count - before.0, CONCURRENCY)?;
        let kib = resident_kib(pid)?;
        let each = (kib as f64 - before.1 as f64) / (count - before.0) as f64;
        table.row(vec![
            Cell::Text(count.to_string()),
            Cell::Number(kib as f64 / 1_024.0),
            Cell::Number(each),
        ]);
        before = (count, kib);
    }
    Ok(table)
}
