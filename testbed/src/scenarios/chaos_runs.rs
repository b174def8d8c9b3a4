//! What `cargo chaos` does, by fixed seeds: every partition once, and every other fault but all of them at once.

use super::Scenario;
use crate::chaos::{self, Load, Nemesis, Plan};
use crate::net::world::Bed;
use crate::support::outcome::Result;

pub(super) const LIST: &[Scenario] = &[
    Scenario {
        name: "n1-partitions",
        what: "five nodes, every shape of partition: a majority serves, a minority is silent",
        run: partitions,
    },
    Scenario {
        name: "n2-faults",
        what: "five nodes: killed, stopped, wiped, gone, starved, and bad networks",
        run: faults,
    },
    Scenario {
        name: "n3-disks",
        what: "five nodes: the leader's disk is slow, others fail and are full (strace)",
        run: disks,
    },
    Scenario { name: "n4-clocks", what: "five nodes: hours ahead and behind (libfaketime)", run: clocks },
    Scenario {
        name: "n5-tiny",
        what: "five nodes whose blocks run out all the time; a newcomer begins with a snapshot",
        run: tiny,
    },
    Scenario {
        name: "n6-restored",
        what: "three nodes: one, then two, start on older copies of their disks; the same SAs continue",
        run: restored,
    },
];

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

fn partitions(bed: &Bed) -> Result {
    run(bed, 1, &SHAPES, Load::Storm)
}

fn faults(bed: &Bed) -> Result {
    run(bed, 2, &FAULTS, Load::Idle)
}

fn disks(bed: &Bed) -> Result {
    run(bed, 3, &[Nemesis::DiskSlow, Nemesis::DiskFailing, Nemesis::DiskFull], Load::Moves)
}

fn clocks(bed: &Bed) -> Result {
    run(bed, 4, &[Nemesis::Clocks], Load::Fast)
}

fn tiny(bed: &Bed) -> Result {
    run(bed, 5, &[Nemesis::OwnerAlone, Nemesis::Wiped], Load::Tiny)
}

fn restored(bed: &Bed) -> Result {
    let strikes = vec![Nemesis::Restored, Nemesis::RestoredRebooted, Nemesis::RestoredMajority];
    chaos::run(bed, &Plan { nodes: 3, seed: 6, strikes, load: Load::Steady })
}

fn run(bed: &Bed, seed: u64, strikes: &[Nemesis], load: Load) -> Result {
    chaos::run(bed, &Plan { nodes: NODES, seed, strikes: strikes.to_vec(), load })
}
