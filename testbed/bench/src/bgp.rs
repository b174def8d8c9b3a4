//! The outage of two redundant tunnels with BGP and 1,000 prefixes, when the preferred one loses its node or its peer.
//!
//! A host in the cloud has datagrams echoed by the server, so a reply needs the routes of both sides. The measurement
//! lasts until the new session is up, because a peer may flush its routes only then. Each run has a new cluster.

use std::time::{Duration, Instant};

use testbed_net::fixtures::cloud::{Cloud, HOST};
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::ClusterSpec;
use testbed_net::world::probe::EchoProbe;
use testbed_support::outcome::{Context, Result};

use super::options::{Options, names_of};
use super::table::{Cell, Table, quantile, sorted};

const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// Replies after which traffic counts as flowing.
const ALIVE_REPLIES: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Unplug,
    DeadTunnel,
}

const FAULTS: [(&str, Fault); 3] =
    [("kill", Fault::Kill), ("unplug", Fault::Unplug), ("dead-tunnel", Fault::DeadTunnel)];
const RESTARTS: [(&str, bool); 2] = [("graceful", true), ("plain", false)];

pub fn cases() -> Vec<&'static str> {
    [names_of(&FAULTS), names_of(&RESTARTS)].concat()
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let runs = options.rounds(1, 5);
    let columns =
        ["fault", "restart", "silence p50 ms", "silence max ms", "converged p50 ms", "converged max ms"];
    let mut table = Table::new(
        format!("two tunnels, 1,000 prefixes, hold time 9 s, {runs} runs each"),
        &columns,
    )
    .note("converged: until both sessions are up on different nodes; for a dead tunnel, until traffic flows");
    for (name, fault) in options.select(&FAULTS) {
        for (restart, graceful) in options.select(&RESTARTS) {
            let samples: Vec<[f64; 2]> =
                (0..runs).map(|_| measure(env, fault, graceful).context(name)).collect::<Result<_>>()?;
            let columns =
                [0, 1].map(|at| sorted(&samples.iter().map(|sample| sample[at]).collect::<Vec<_>>()));
            let figures =
                columns.iter().flat_map(|values| [0.5, 1.0].map(|q| Cell::from(quantile(values, q))));
            table.row([name, restart].map(Cell::from).into_iter().chain(figures).collect());
        }
    }
    Ok(vec![table])
}

/// Returns the longest silence and the time until routing has converged, in milliseconds.
fn measure(env: &TestEnv, fault: Fault, graceful: bool) -> Result<[f64; 2]> {
    let mut cloud = Cloud::start(env, ClusterSpec::default(), graceful)?;
    let probe = EchoProbe::start(&cloud.router, HOST, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let ([owner, _], injected_at) = (cloud.wait_converged()?, Instant::now());
    match fault {
        Fault::Kill => cloud.cluster.kill(owner)?,
        Fault::Unplug => cloud.cluster.unplug(owner)?,
        Fault::DeadTunnel => cloud.cut(0)?,
    }
    if fault == Fault::DeadTunnel {
        probe.wait_for(Instant::now(), ALIVE_REPLIES / 10, TIMEOUT)?;
    } else {
        cloud.cluster.wait_served()?;
        cloud.wait_converged()?;
    }
    let converged = injected_at.elapsed();
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    Ok([probe.longest_silence(injected_at), converged].map(|time| time.as_secs_f64() * 1e3))
}
