//! The outage of a strongSwan client with `steering = "own"`, when the node that it has dialled is killed or drained.
//!
//! The client has the generated profile and the retransmission settings that this recommends. The gateway's name
//! resolves to a live node from the fault on. Each run has a new cluster, so that the NAT knows only one node.

use std::time::{Duration, Instant};

use testbed_net::fixtures::cluster::ClusterFixture;
use testbed_net::world::TestEnv;
use testbed_net::world::cluster::ClusterSpec;
use testbed_net::world::probe::EchoProbe;
use testbed_support::outcome::{Context, Result};

use super::options::{Options, names_of};
use super::site::gateway;
use super::table::{Cell, Table, quantile, sorted};

const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// Replies after which traffic counts as flowing.
const ALIVE_REPLIES: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    KillLeader,
    Drain,
}

/// Each fault, and whether the client is behind a filtering NAT.
const CASES: [(&str, (Kind, bool)); 5] = [
    ("kill", (Kind::Kill, false)),
    ("kill-leader", (Kind::KillLeader, false)),
    ("drain", (Kind::Drain, false)),
    ("kill-filtered", (Kind::Kill, true)),
    ("drain-filtered", (Kind::Drain, true)),
];

pub fn cases() -> Vec<&'static str> {
    names_of(&CASES)
}

pub fn run(env: &TestEnv, options: &Options) -> Result<Vec<Table>> {
    let runs = options.rounds(1, 5);
    let columns = ["case", "silence p50 ms", "silence max ms", "lost max", "new IKE SAs max"];
    let mut table = Table::new(format!("three nodes with own addresses, {runs} runs each"), &columns)
        .note("silence: the longest time without a reply, at one datagram every 2 ms");
    for (name, (kind, nat)) in options.select(&CASES) {
        let samples: Vec<[f64; 3]> =
            (0..runs).map(|_| measure(env, kind, nat).context(name)).collect::<Result<_>>()?;
        let cell = |figure: usize, q| {
            Cell::from(quantile(&sorted(&samples.iter().map(|it| it[figure]).collect::<Vec<_>>()), q))
        };
        table.row(vec![name.into(), cell(0, 0.5), cell(0, 1.0), cell(1, 1.0), cell(2, 1.0)]);
    }
    Ok(vec![table])
}

/// Returns the longest silence in milliseconds, the lost datagrams, and 1 if the client has authenticated again.
fn measure(env: &TestEnv, kind: Kind, nat: bool) -> Result<[f64; 3]> {
    let spec = ClusterSpec { nat, ..ClusterSpec::default() };
    let mut fixture = ClusterFixture::own(env, spec, &gateway().toml())?;
    let edge =
        if kind == Kind::KillLeader { fixture.cluster.leader()? } else { fixture.cluster.follower()? };
    let old = fixture.connect_by_profile(edge)?;
    let probe = EchoProbe::start(&fixture.cluster.client, old.inner()?, PROBE_INTERVAL)?;
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    fixture.resolve_to(fixture.cluster.other_than(&[edge])?)?;
    let injected_at = Instant::now();
    match kind {
        Kind::Drain => fixture.cluster.drain(edge)?,
        Kind::Kill | Kind::KillLeader => fixture.cluster.kill(edge)?,
    }
    probe.wait_for(Instant::now(), ALIVE_REPLIES, TIMEOUT)?;
    let (new, _) = fixture.wait_at_owner(&old.name)?;
    let silence_ms = probe.longest_silence(injected_at).as_secs_f64() * 1e3;
    Ok([silence_ms, probe.count().lost as f64, f64::from(new.spi_i != old.spi_i)])
}
