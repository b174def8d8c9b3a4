//! `cargo chaos` runs with fixed seeds: each partition shape and each other fault once, but not all faults combined.

use crate::chaos::{self, Load, Nemesis, Plan};
use crate::prelude::*;

scenarios! {
    /// five nodes, every partition shape: the majority serves, the minority stops
    "chaos::partitions" => partitions,
    /// five nodes: killed, suspended, wiped, removed, CPU-starved, and on bad networks
    "chaos::faults" => faults,
    /// five nodes: the leader's disk is slow, others fail and are full (strace)
    "chaos::disks" => disks,
    /// five nodes: clocks hours ahead and behind (libfaketime)
    "chaos::clocks" => clocks,
    /// five nodes that keep exhausting their sequence number blocks; a new node starts from a snapshot
    "chaos::tiny_blocks" => tiny,
    /// three nodes: one, then two, start on older copies of their disks; the same SAs continue
    "chaos::restored" => restored,
    /// three nodes on two paths: losing one causes no takeover; an owner that loses both is taken over
    "chaos::paths" => paths,
    /// two gateways and a witness: partitions and a crash
    "chaos::witness" => witness,
}

const NODES: usize = 5;

const SHAPES: [Nemesis; 8] = [
    Nemesis::Halves,
    Nemesis::MajorityRing,
    Nemesis::Bridge,
    Nemesis::Mute,
    Nemesis::OneWay,
    Nemesis::Deaf,
    Nemesis::LeaderAlone,
    Nemesis::OwnerAlone,
];

const FAULTS: [Nemesis; 7] = [
    Nemesis::Killed,
    Nemesis::Stopped,
    Nemesis::Wiped,
    Nemesis::Gone,
    Nemesis::Starved,
    Nemesis::Rough,
    Nemesis::Slow,
];

fn partitions(env: &TestEnv) -> Result {
    run(env, 1, &SHAPES, Load::Storm)
}

fn faults(env: &TestEnv) -> Result {
    run(env, 2, &FAULTS, Load::Idle)
}

fn disks(env: &TestEnv) -> Result {
    run(env, 3, &[Nemesis::DiskSlow, Nemesis::DiskFailing, Nemesis::DiskFull], Load::Moves)
}

fn clocks(env: &TestEnv) -> Result {
    run(env, 4, &[Nemesis::Clocks], Load::Fast)
}

fn tiny(env: &TestEnv) -> Result {
    run(env, 5, &[Nemesis::OwnerAlone, Nemesis::Wiped], Load::Tiny)
}

fn restored(env: &TestEnv) -> Result {
    let faults = vec![Nemesis::Restored, Nemesis::RestoredRebooted, Nemesis::RestoredMajority];
    chaos::run(env, &Plan { nodes: 3, seed: 6, faults, load: Load::Steady, witness: false, timed: true })
}

fn witness(env: &TestEnv) -> Result {
    let faults = vec![Nemesis::OwnerAlone, Nemesis::Bridge, Nemesis::LeaderAlone, Nemesis::Killed];
    chaos::run(env, &Plan { nodes: 3, seed: 7, faults, load: Load::Steady, witness: true, timed: true })
}

fn paths(env: &TestEnv) -> Result {
    let faults = vec![Nemesis::PathLost, Nemesis::OwnerAlone, Nemesis::PathLost];
    chaos::run(env, &Plan { nodes: 3, seed: 7, faults, load: Load::Steady, witness: false, timed: true })
}

fn run(env: &TestEnv, seed: u64, faults: &[Nemesis], load: Load) -> Result {
    chaos::run(env, &Plan { nodes: NODES, seed, faults: faults.to_vec(), load, witness: false, timed: true })
}
