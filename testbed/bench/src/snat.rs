//! The translated connections that survive a handover, of 50,000 in one strongSwan tunnel. The newest is one second old.

use std::time::{Duration, Instant};

use testbed_net::fixtures::internet::{self, Connections};
use testbed_net::fixtures::single_node::ALICE;
use testbed_net::world::cluster::ClusterSpec;
use testbed_net::world::{SERVICE, TestEnv};
use testbed_support::outcome::Result;

use super::options::{Options, names_of};
use super::table::{Cell, Table};

const CONNECTIONS: u16 = 50_000;
const AGE: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
const FAULTS: [(&str, bool); 2] = [("kill", true), ("drain", false)];

pub fn cases() -> Vec<&'static str> {
    names_of(&FAULTS)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let columns = ["fault", "opened per s", "survived", "silence of the tunnel ms"];
    let mut table = Table::new(format!("{CONNECTIONS} translated TCP connections"), &columns);
    for (name, kills) in options.select(&FAULTS) {
        let toml = internet::gateway_toml("10.99.0.0/24", &SERVICE.to_string());
        let (mut fixture, remote) = internet::start(env, ClusterSpec::default(), &toml)?;
        fixture.client.initiate(ALICE)?;
        fixture.ping()?;
        let (owner, probe, began) = (fixture.owner()?, fixture.probe(PROBE_INTERVAL)?, Instant::now());
        let connections = Connections::open(&fixture, &remote, CONNECTIONS)?;
        let rate = f64::from(CONNECTIONS) / began.elapsed().as_secs_f64();
        std::thread::sleep(AGE);
        let injected_at = Instant::now();
        if kills {
            fixture.cluster.fail_over(owner)?
        } else {
            fixture.cluster.drain(owner)?
        }
        fixture.ping()?;
        let silence = probe.longest_silence(injected_at).as_secs_f64() * 1e3;
        let figures = [rate, connections.count_alive()? as f64, silence].map(|it| Cell::from(Some(it)));
        table.row([Cell::from(name)].into_iter().chain(figures).collect());
    }
    Ok(vec![table])
}
