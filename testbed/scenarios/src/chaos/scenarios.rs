//! `cargo chaos` runs with fixed seeds: each partition shape and each other fault once, but not all faults combined.

use crate::chaos::Nemesis::*;
use crate::chaos::{self, Load, Nemesis, Plan};
use crate::prelude::*;

scenarios! {
    /// five nodes, every partition shape: the majority serves, the minority stops
    "chaos::partitions" => |env| run(env, 1, &SHAPES, Load::Storm),
    /// five nodes: killed, suspended, wiped, removed, CPU-starved, and on bad networks
    "chaos::faults" => |env| run(env, 2, &FAULTS, Load::Idle),
    /// five nodes: the leader's disk is slow, others fail and are full (strace)
    "chaos::disks" => |env| run(env, 3, &[DiskSlow, DiskFailing, DiskFull], Load::Moves),
    /// five nodes: clocks hours ahead and behind (libfaketime)
    "chaos::clocks" => |env| run(env, 4, &[Clocks], Load::Fast),
    /// five nodes that keep exhausting their sequence number blocks; a new node starts from a snapshot
    "chaos::tiny_blocks" => |env| run(env, 5, &[OwnerAlone, Wiped], Load::Tiny),
    /// three nodes: one, then two, start on older copies of their disks; the same SAs continue
    "chaos::restored" => restored,
    /// three nodes on two paths: losing one causes no takeover; an owner that loses both is taken over
    "chaos::paths" => paths,
    /// three nodes whose leases grow with distance, pauses and bursts of loss; a node with a long lease is taken over
    "chaos::rented" => rented,
    /// three nodes with own addresses: MOBIKE clients follow their owners through partitions, a crash and a pause
    "chaos::own" => |env| chaos::own::run(env, 8, &[OwnerAlone, Killed, Bridge, Stopped, LeaderAlone]),
    /// two gateways and a witness: partitions and a crash
    "chaos::witness" => witness,
}

const NODES: usize = 5;

const SHAPES: [Nemesis; 8] = [Halves, MajorityRing, Bridge, Mute, OneWay, Deaf, LeaderAlone, OwnerAlone];
const FAULTS: [Nemesis; 7] = [Killed, Stopped, Wiped, Gone, Starved, Rough, Slow];

fn restored(env: &TestEnv) -> Result {
    let faults = vec![Restored, RestoredRebooted, RestoredMajority];
    chaos::run(env, &Plan { nodes: 3, seed: 6, faults, load: Load::Steady, witness: false, timed: true })
}

fn rented(env: &TestEnv) -> Result {
    let faults = vec![Distant, Bursts, OwnerAlone, Pauses];
    chaos::run(env, &Plan { nodes: 3, seed: 9, faults, load: Load::Steady, witness: false, timed: true })
}

fn witness(env: &TestEnv) -> Result {
    let faults = vec![OwnerAlone, Bridge, LeaderAlone, Killed];
    chaos::run(env, &Plan { nodes: 3, seed: 7, faults, load: Load::Steady, witness: true, timed: true })
}

fn paths(env: &TestEnv) -> Result {
    let faults = vec![PathLost, OwnerAlone, PathLost];
    chaos::run(env, &Plan { nodes: 3, seed: 7, faults, load: Load::Steady, witness: false, timed: true })
}

fn run(env: &TestEnv, seed: u64, faults: &[Nemesis], load: Load) -> Result {
    chaos::run(env, &Plan { nodes: NODES, seed, faults: faults.to_vec(), load, witness: false, timed: true })
}
