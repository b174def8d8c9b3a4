//! The outage when the only node is killed and restarted immediately.
//!
//! A probe goes through the tunnel to an echo server every millisecond; the gap is the longest time between two replies
//! around the kill. It covers the process exit, an immediate restart, reading the log, and the commit of the new
//! incarnation. The SA is not renegotiated.

use std::time::{Duration, Instant};

use testbed_net::client::Tunnel;
use testbed_net::world::pontoon::Pontoon;
use testbed_net::world::probe::EchoProbe;
use testbed_net::world::{TestEnv, World};
use testbed_support::outcome::{Context, Result};

use super::options::Options;
use super::site::gateway;
use super::table::{Cell, Table, quantile, sorted};

const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// Consecutive replies after which traffic counts as restored.
const ALIVE_REPLIES: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(20);

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let kills = options.rounds(3, 20);
    let world = World::new(env)?;
    let mut node = Pontoon::start(&world, &gateway().toml())?;
    let tunnel = Tunnel::up(&world)?;
    let probe = EchoProbe::start(&world.client, tunnel.inner, PROBE_INTERVAL)?;
    let (mut gaps_ms, mut baseline_ms) = (Vec::new(), Vec::new());
    for _ in 0..kills {
        let baseline = Instant::now();
        probe.wait_for(baseline, ALIVE_REPLIES, TIMEOUT)?;
        baseline_ms.push(probe.longest_silence(baseline).as_secs_f64() * 1e3);
        let killed = Instant::now();
        node.kill()?;
        node.restart()?;
        probe.wait_for(killed + Duration::from_millis(5), ALIVE_REPLIES, TIMEOUT).context("after a kill")?;
        gaps_ms.push(probe.longest_silence(killed - Duration::from_millis(5)).as_secs_f64() * 1e3);
        node.wait_ready_again()?;
    }
    let mut table = Table::new(
        format!("kill -9 and immediate restart, {kills} times, one datagram per millisecond"),
        &["silence at the client", "p50 ms", "p95 ms", "max ms", "min ms"],
    )
    .note("baseline: the longest gap in the 200 replies before each kill, caused by the machine itself");
    for (name, values) in [("around a kill", &gaps_ms), ("baseline", &baseline_ms)] {
        let sorted = sorted(values);
        let at = |q| Cell::from(quantile(&sorted, q));
        table.row(vec![name.into(), at(0.5), at(0.95), at(1.0), at(0.0)]);
    }
    Ok(vec![table])
}
