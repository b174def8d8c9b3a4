//! The paper's third test: a download over HTTP, and in the middle of it the node that carries it fails.
//!
//! The paper took 500 MB, five seconds and a pulled interface, and saw 1.63 to 1.66 s without a packet and downloads 3 to
//! 4 s longer. Here the file is small; `cargo figures download` has the paper's size and repeats it.

use std::time::{Duration, Instant};

use super::Scenario;
use crate::ensure;
use crate::fixtures::cluster::{Allowed, Bridge, Proof};
use crate::fixtures::single_node::{MIB, server};
use crate::net::world::capture::Extent;
use crate::net::world::cluster::{Cluster, Edge, Shape};
use crate::net::world::fault::Fault;
use crate::net::world::http::Job;
use crate::net::world::probe::Pulse;
use crate::net::world::{Bed, http};
use crate::support::outcome::{Context as _, Result};

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "c1-owner-killed",
        what: "kill -9 of the tunnel's owner in a download",
        run: owner_killed,
    },
    Scenario {
        name: "c1-leader-killed",
        what: "kill -9 of a leader that owns the tunnel",
        run: leader_killed,
    },
    Scenario {
        name: "c1-other-leader-killed",
        what: "kill -9 of a leader that does not own the tunnel",
        run: other_leader_killed,
    },
    Scenario { name: "c1-cut-off", what: "all cables of the owner pulled, and put in again", run: cut_off },
    Scenario {
        name: "c1-interface-down",
        what: "only the outer cable of the owner pulled, and put in again",
        run: interface_down,
    },
    Scenario { name: "c1-stopped", what: "the owner's process stopped, and continued", run: stopped },
    Scenario { name: "c1-drained", what: "the owner drained in a download: nothing lost", run: drained },
    Scenario { name: "c1-five-nodes", what: "kill -9 of the owner among five nodes", run: five_nodes },
    Scenario { name: "c1-seven-nodes", what: "kill -9 of the owner among seven nodes", run: seven_nodes },
    Scenario {
        name: "c1-shared-mac",
        what: "kill -9 of the owner, steering by a shared MAC",
        run: shared_mac,
    },
];

/// Lasts for two seconds or more on the machines that this runs on.
const BYTES: u64 = 96 * MIB;
/// When it happens.
const INTO: Duration = Duration::from_millis(700);
/// How long the process stays stopped: longer than any timing of ours.
const STOPPED: Duration = Duration::from_secs(2);
/// Octets on the way where every datagram is counted.
const IN_FLIGHT: usize = 64 << 10;
/// One datagram this often besides the download.
const EVERY: Duration = Duration::from_millis(5);
/// The paper's handover: what lasts longer is no progress. A busy machine with a debug build meets it easily.
const PAPER: Duration = Duration::from_millis(1_630);

fn owner_killed(bed: &Bed) -> Result {
    in_a_download(bed, Shape::default(), Fault::Killed, |_, _| Ok(true))
}

fn leader_killed(bed: &Bed) -> Result {
    in_a_download(bed, Shape::default(), Fault::Killed, |cluster, owner| Ok(cluster.leader()? == owner))
}

fn cut_off(bed: &Bed) -> Result {
    in_a_download(bed, Shape::default(), Fault::CutOff, |_, _| Ok(true))
}

fn interface_down(bed: &Bed) -> Result {
    in_a_download(bed, Shape::default(), Fault::OuterCable, |_, _| Ok(true))
}

fn stopped(bed: &Bed) -> Result {
    in_a_download(bed, Shape::default(), Fault::Stopped(STOPPED), |_, _| Ok(true))
}

fn drained(bed: &Bed) -> Result {
    in_a_download(bed, Shape::unhurried(), Fault::Drained, |_, _| Ok(true))
}

fn five_nodes(bed: &Bed) -> Result {
    in_a_download(bed, Shape { nodes: 5, ..Shape::default() }, Fault::Killed, |_, _| Ok(true))
}

fn seven_nodes(bed: &Bed) -> Result {
    in_a_download(bed, Shape { nodes: 7, ..Shape::default() }, Fault::Killed, |_, _| Ok(true))
}

fn shared_mac(bed: &Bed) -> Result {
    let shape = Shape { steering: "shared-mac", ..Shape::default() };
    in_a_download(bed, shape, Fault::Killed, |_, _| Ok(true))
}

/// An owner with this property fails in the middle of a download.
fn in_a_download(
    bed: &Bed,
    shape: Shape,
    fault: Fault,
    wanted: impl Fn(&Cluster, Edge) -> Result<bool>,
) -> Result {
    let mut bridge = Bridge::connected(bed, shape)?;
    let owner = bridge.reconnect_until(|owner| wanted(&bridge.cluster, owner))?;
    let gap = download_through(bed, &mut bridge, fault, owner)?;
    // A planned move has no gap to speak of; the others must beat what the paper had with kernel patches.
    ensure!(gap < PAPER, "{} ms without an answer", gap.as_millis());
    Ok(())
}

fn other_leader_killed(bed: &Bed) -> Result {
    let mut bridge = Bridge::connected(bed, Shape::default())?;
    let leader = bridge.cluster.leader()?;
    bridge.reconnect_until(|owner| Ok(owner != leader))?;
    let gap = download_through(bed, &mut bridge, Fault::Killed, leader)?;
    ensure!(gap < PAPER, "{} ms without an answer", gap.as_millis());
    Ok(())
}

/// Downloads, lets `edge` fail in the middle, mends it, and proves everything; gives the longest silence.
fn download_through(bed: &Bed, bridge: &mut Bridge, fault: Fault, edge: Edge) -> Result<Duration> {
    let mut proof = Proof::begin(bridge, Extent::Heads)?;
    let pulse = Pulse::start(&bridge.cluster.client, bridge.inner()?, EVERY)?;
    // What fills every queue also overflows one, whether something moves or not.
    let in_flight = (fault == Fault::Drained).then_some(IN_FLIGHT);
    let job = Job { server: server(false), from: None, bytes: BYTES, seed: 1, in_flight };
    let download = http::download_in_background(&bridge.cluster.client, job)?;
    std::thread::sleep(INTO);
    ensure!(!download.is_finished(), "the download ended before the fault");
    let struck = Instant::now();
    fault.strike(&mut bridge.cluster, edge)?;
    if let Fault::Stopped(time) = fault {
        std::thread::sleep(time);
        fault.mend(&mut bridge.cluster, edge)?;
    }
    let transfer = http::finish(download)?;
    let silence = pulse.longest_silence(struck);
    proof.sample(&bridge.cluster);
    if matches!(fault, Fault::CutOff | Fault::OuterCable) {
        std::thread::sleep((struck + KERNEL_ASKS).saturating_duration_since(Instant::now()));
    }
    if !matches!(fault, Fault::Stopped(_)) {
        fault.mend(&mut bridge.cluster, edge)?;
    }
    bridge.cluster.wait_ready()?;
    bridge.cluster.wait_balanced()?;
    bridge.ping()?;
    let counted = pulse.count();
    bed.note(format_args!(
        "{fault:?} of {edge}: {:.0} ms without an answer, {} of {} datagrams lost, {} came twice, {:.0} Mbit/s",
        silence.as_secs_f64() * 1e3,
        counted.lost,
        counted.sent,
        counted.doubled,
        transfer.megabits_per_second()
    ));
    if fault == Fault::Drained {
        let which = format!("the numbers {:?}", pulse.lost());
        bridge.cluster.nothing_lost(counted, 0).context(which)?;
    }
    drop(pulse);
    let late_max = if matches!(fault, Fault::Stopped(_)) { BATCH } else { 0 };
    proof.end(bed, bridge, Allowed { late_max, ..Allowed::default() })?;
    Ok(silence)
}

/// What was written before a cable was pulled waits in the kernel for a neighbour that does not answer. Linux asks three
/// times, a second each, then drops it; a cable that is back earlier lets it out, long after its epoch and through no fault
/// of the node.
const KERNEL_ASKS: Duration = Duration::from_secs(4);
/// Packets of one write to a socket: a process may be stopped between its last look at the clock and the write.
const BATCH: u64 = 64;
