//! The paper's third test: the owning node fails in the middle of an HTTP download.
//!
//! The paper used a 500 MB file and unplugged an interface after five seconds. It measured outages of 1.63 to 1.66 s
//! and downloads that took 3 to 4 s longer. These scenarios use a small file; `cargo figures download` repeats the test
//! at the paper's size.

use crate::prelude::*;

scenarios! {
    /// kill -9 of the tunnel's owner during a download
    "failover::owner_killed" => |env| fail_owner(env, ClusterSpec::default(), Fault::Killed),
    /// kill -9 of a leader that owns the tunnel
    "failover::leader_killed" => leader_killed,
    /// kill -9 of a leader that does not own the tunnel
    "failover::other_leader_killed" => other_leader_killed,
    /// all links of the owner go down, then up again
    "failover::cut_off" => |env| fail_owner(env, ClusterSpec::default(), Fault::CutOff),
    /// only the owner's outer link goes down, then up again
    "failover::interface_down" => |env| fail_owner(env, ClusterSpec::default(), Fault::OuterLinkDown),
    /// the owner's process is suspended, then resumed
    "failover::stopped" => |env| fail_owner(env, ClusterSpec::default(), Fault::Stopped(SUSPEND_TIME)),
    /// the owner is drained during a download without packet loss
    "failover::drained" => |env| fail_owner(env, ClusterSpec::relaxed(), Fault::Drained),
    /// kill -9 of the owner among five nodes
    "failover::five_nodes" => five_nodes,
    /// kill -9 of the owner among seven nodes
    "failover::seven_nodes" => seven_nodes,
    /// kill -9 of the owner, steering by a shared MAC
    "failover::shared_mac" => shared_mac,
}

/// Download size, chosen to take at least two seconds on the test machines.
const BYTES: u64 = 96 * MIB;
/// Time from the start of the download to the fault.
const FAULT_DELAY: Duration = Duration::from_millis(700);
/// Duration of the suspension; longer than any cluster timeout.
const SUSPEND_TIME: Duration = Duration::from_secs(2);
/// Limit on bytes in flight for scenarios that count every datagram.
const IN_FLIGHT: usize = 64 << 10;
/// Interval of the probe datagrams sent alongside the download.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// The paper's failover time, used as the upper bound. A debug build on a busy machine meets it easily.
const PAPER_OUTAGE: Duration = Duration::from_millis(1_630);

fn leader_killed(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    let owner = fixture.reconnect_until(|owner| Ok(fixture.cluster.leader()? == owner))?;
    download_with_fault(env, &mut fixture, Fault::Killed, owner)
}

fn five_nodes(env: &TestEnv) -> Result {
    fail_owner(env, ClusterSpec { nodes: 5, ..ClusterSpec::default() }, Fault::Killed)
}

fn seven_nodes(env: &TestEnv) -> Result {
    fail_owner(env, ClusterSpec { nodes: 7, ..ClusterSpec::default() }, Fault::Killed)
}

fn shared_mac(env: &TestEnv) -> Result {
    let shape = ClusterSpec { steering: "shared-mac", ..ClusterSpec::default() };
    fail_owner(env, shape, Fault::Killed)
}

fn fail_owner(env: &TestEnv, spec: ClusterSpec, fault: Fault) -> Result {
    let mut fixture = ClusterFixture::connected(env, spec)?;
    let owner = fixture.owner()?;
    download_with_fault(env, &mut fixture, fault, owner)
}

fn other_leader_killed(env: &TestEnv) -> Result {
    let mut fixture = ClusterFixture::connected(env, ClusterSpec::default())?;
    let leader = fixture.cluster.leader()?;
    fixture.reconnect_until(|owner| Ok(owner != leader))?;
    download_with_fault(env, &mut fixture, Fault::Killed, leader)
}

/// Fails `edge` during a download, repairs it and checks the invariants and the longest outage.
fn download_with_fault(env: &TestEnv, fixture: &mut ClusterFixture, fault: Fault, edge: Edge) -> Result {
    let mut check = InvariantCheck::start(fixture, SnapLen::Headers)?;
    let probe = fixture.probe(PROBE_INTERVAL)?;
    // An unthrottled download overflows some queue even when no segment moves.
    let in_flight = (fault == Fault::Drained).then_some(IN_FLIGHT);
    let job = Job { server: server(false), from: None, bytes: BYTES, seed: 1, in_flight };
    let download = http::download_in_background(&fixture.cluster.client, job)?;
    std::thread::sleep(FAULT_DELAY);
    ensure!(!download.is_finished(), "the download ended before the fault");
    let injected_at = Instant::now();
    fault.inject(&mut fixture.cluster, edge)?;
    if let Fault::Stopped(time) = fault {
        std::thread::sleep(time);
        fault.repair(&mut fixture.cluster, edge)?;
    }
    let transfer = http::finish(download)?;
    let outage = probe.longest_silence(injected_at);
    check.sample(&fixture.cluster);
    if matches!(fault, Fault::CutOff | Fault::OuterLinkDown) {
        std::thread::sleep((injected_at + NEIGHBOUR_TIMEOUT).saturating_duration_since(Instant::now()));
    }
    if !matches!(fault, Fault::Stopped(_)) {
        fault.repair(&mut fixture.cluster, edge)?;
    }
    fixture.cluster.wait_ready()?;
    fixture.cluster.wait_balanced()?;
    fixture.ping()?;
    let counted = probe.count();
    env.note(format_args!(
        "{fault:?} of {edge}: outage of {:.0} ms, {} of {} datagrams lost, {} duplicated, {:.0} Mbit/s",
        outage.as_secs_f64() * 1e3,
        counted.lost,
        counted.sent,
        counted.duplicated,
        transfer.megabits_per_second()
    ));
    if fault == Fault::Drained {
        let which = format!("sequence numbers {:?}", probe.lost());
        fixture.cluster.check_lossless(counted, 0).context(which)?;
    }
    drop(probe);
    let late_max = if matches!(fault, Fault::Stopped(_)) { BATCH } else { 0 };
    check.finish(env, fixture, Allowed { late_max, ..Allowed::default() })?;
    // A planned move causes almost no outage; failures must beat the paper's result, which needed kernel patches.
    ensure!(outage < PAPER_OUTAGE, "outage of {} ms", outage.as_millis());
    Ok(())
}

/// Packets written before a link goes down wait in the kernel for neighbour resolution. Linux probes three times, one
/// second apart, and then drops them. If the link returns earlier, they are sent long after their epoch, which the node
/// cannot prevent.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(4);
/// Packets per socket write. A process may be suspended between its last clock check and the write.
const BATCH: u64 = 64;
