//! `cargo sim --witness`: compares two gateways and a distant witness with three gateways, in simulated time.
//!
//! With the witness, a commit must be no slower while both gateways are up, a takeover may take four round trips
//! longer, the survivor's lease must not lapse, and the survivor must keep committing.

use ipsec::types::Segment;
use raft::Role;
use tokio::sync::oneshot;

use super::libc;
use super::network::Host;
use super::process::Member;
use super::profile::scaled;
use super::world::World;

const MACHINES: usize = 3;
const ROUND_TRIP_MS: u64 = 25;

/// Entries written before the fault: enough that a search for the end of the witness's log would take several steps.
const LOG_ENTRIES: usize = 2_500;
const ENTRIES_PER_BATCH: usize = 100;

/// The time for which the cluster runs before the fault, and after the takeover.
const OBSERVED_MS: u64 = 1_000;
const TIMEOUT_MS: u64 = 5_000;

/// The variation between commits, from disk flushes and the phase of the steps.
const COMMIT_JITTER_MS: u64 = 3;

#[derive(Clone, Copy, Debug)]
struct Case {
    /// A power cut leaves the node silent. Otherwise its process is killed, which the others notice at once.
    power_cut: bool,
    leads: bool,
}

struct Times {
    commit_ms: u64,
    takeover_ms: u64,
}

/// Runs each case with and without a witness and prints the times. Returns whether all limits hold.
pub fn check(seed: u64) -> bool {
    libc::enter_simulation(seed);
    let mut passed = true;
    for (power_cut, leads) in [(false, false), (false, true), (true, false), (true, true)] {
        let case = Case { power_cut, leads };
        let fault = if power_cut { "loses power" } else { "is killed" };
        print!("the {} {fault}: ", if leads { "leader" } else { "follower" });
        match measure(seed, case, false).and_then(|usual| Ok((usual, measure(seed, case, true)?))) {
            Ok((usual, far)) => {
                let holds = far.commit_ms <= usual.commit_ms + COMMIT_JITTER_MS
                    && far.takeover_ms <= usual.takeover_ms + 4 * ROUND_TRIP_MS;
                println!(
                    "takeover in {} ms with a witness, {} without; commit before it in {} and {} ms{}",
                    far.takeover_ms,
                    usual.takeover_ms,
                    far.commit_ms,
                    usual.commit_ms,
                    if holds { "" } else { ": TOO SLOW" }
                );
                passed &= holds;
            }
            Err(why) => {
                println!("{why}");
                passed = false;
            }
        }
    }
    passed
}

fn measure(seed: u64, case: Case, witness: bool) -> Result<Times, String> {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let mut world = World::with_machines(seed, Some((MACHINES, witness)), dir.path(), false);
    if !world.form() {
        return Err("the cluster does not form".into());
    }
    let leads = |(_, member): &(Host, Member)| member.cluster.status().role == Role::Leader;
    let (leader, _) = world.members().find(leads).ok_or("there is no leader")?;
    for _ in 0..LOG_ENTRIES / ENTRIES_PER_BATCH {
        commit(&mut world, leader, ENTRIES_PER_BATCH)?;
    }
    world.run_until(OBSERVED_MS, |_| false);
    let follower = (0..MACHINES).find(|host| *host != leader).ok_or("there is no follower")?;
    let commit_ms = commit(&mut world, follower, 1)?;

    let (victim, survivor) = if case.leads { (leader, follower) } else { (follower, leader) };
    let lease =
        world.hosts[survivor].member().ok_or("the survivor is not a member")?.node.worker.lease().clone();
    let started = world.now;
    if case.power_cut {
        world.cut_power(victim)
    } else {
        world.hosts[victim].kill(started)
    }
    let mut served_at = None;
    while world.now < served_at.map_or(started + scaled(TIMEOUT_MS), |at| at + scaled(OBSERVED_MS)) {
        world.tick();
        if !lease.holds(world.hosts[survivor].monotonic(world.now)) {
            return Err(format!("the survivor's lease lapsed {} ms after the fault", world.now - started));
        }
        let is_served =
            || world.members().map(|(_, it)| it.node.mailboxes.served()).sum::<usize>() == Segment::COUNT;
        served_at = served_at.or_else(|| is_served().then_some(world.now));
    }
    let takeover_ms = served_at.ok_or("no takeover happened")? - started;
    commit(&mut world, survivor, 1)?;
    let violation = world.checker.lock().violations.first().map(|violation| violation.what.clone());
    (0..MACHINES).for_each(|host| world.hosts[host].kill(world.now));
    violation.map_or(Ok(Times { commit_ms, takeover_ms }), Err)
}

/// Commits `count` entries from `host` concurrently, and returns the time that this took.
fn commit(world: &mut World, host: Host, count: usize) -> Result<u64, String> {
    let cluster = world.hosts[host].member().ok_or("the node is not a member")?.cluster;
    let (done, mut result) = oneshot::channel();
    world.hosts[host].spawn(world.now, async move {
        let write = |cluster: raft::Cluster| async move { cluster.barrier().await };
        let writes: tokio::task::JoinSet<_> = (0..count).map(|_| write(cluster.clone())).collect();
        // The receiver is gone only after a failure.
        let _ = done.send(writes.join_all().await.into_iter().collect::<Result<(), _>>());
    });
    let started = world.now;
    while world.now < started + scaled(TIMEOUT_MS) {
        world.tick();
        if let Ok(result) = result.try_recv() {
            return result.map(|()| world.now - started).map_err(|error| format!("a commit failed: {error}"));
        }
    }
    Err("a commit did not finish".into())
}
