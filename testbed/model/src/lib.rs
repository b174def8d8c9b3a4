//! Exhaustive models of the protocol that decides which node may send, with which numbers, and whose decisions commit.
//!
//! ```text
//!   takeover    leases, fence grants, unfencing, wait     I6   models time, not numbers
//!     membership  the same while the voters change        I6
//!     promises    the same with leases of variable length I6
//!   lapses      packets that wait for the lease           I7   models one packet, not time
//!   moves       planned moves: open, close, report        I7   models packets, not time
//!   ownership   epochs and incarnations at apply          I6   models numbers, not time
//!     numbers     blocks, IVs                             I1 I2
//!     records     revisions, sealed replies               I1 I3
//!   restore     high-water marks and eras after restores  I1   models Raft, not time
//!   recover     new clusters beside the old one           I1   models one tunnel, not time
//!   rotation    a new CA while the old one is stolen      I12  models links, not Raft
//!   upgrade     a larger first block, computed lazily     I1   models two replicas, not leases
//!   log         one committed sequence, applied at each node's own pace
//!   lease       time, as ages in whole ticks
//!   variants    each rule disabled, and the property that then fails
//!   report      runs the checker and prints its results
//! ```
//!
//! **Why separate models suffice.** The results of `ownership` hold without any lease, and therefore with any lease.
//! The results of `takeover` and `membership` depend on no sequence number or record. `moves` assumes their result that
//! a deposed owner has stopped sending, and the result of `ownership` that an epoch has one owner. Every state of the
//! whole system maps to a state of each model, and no property spans two.
//!
//! The first two have three nodes, two segments and three epochs, crashes with restarts, lost, late and duplicated
//! messages, and any number of would-be leaders. `cargo model` uses `Extent::Full`; the tests use smaller bounds, and
//! are equally exhaustive within them.

pub mod lapses;
pub mod lease;
pub mod log;
pub mod membership;
pub mod moves;
pub mod numbers;
pub mod ownership;
pub mod promises;
pub mod records;
pub mod recover;
pub mod report;
pub mod restore;
pub mod rotation;
pub mod takeover;
pub mod upgrade;
pub mod variants;

use lapses::Lapses;
use membership::Membership;
use moves::Moves;
use ownership::Ownership;
use promises::Promises;
use recover::Recover;
use report::{Exploration, VariantResult};
use restore::Restore;
use rotation::Rotation;
use takeover::Takeover;
use upgrade::Upgrade;
use variants::{
    OF_LAPSES, OF_MEMBERSHIP, OF_MOVES, OF_MOVES_BROADCAST, OF_OWNERSHIP, OF_PROMISES, OF_RECOVER,
    OF_RESTORE, OF_ROTATION, OF_TAKEOVER, OF_UPGRADE, Rule,
};

/// The size of the exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The bounds of the tests.
    Small,
    /// More restarts, revisions and blocks; takes minutes.
    Full,
}

/// Explores the correct protocol, in the order of the printed table.
pub fn explore_protocol(extent: Extent) -> impl Iterator<Item = Exploration> {
    let takeovers = takeovers(extent).into_iter().map(|(name, bounds)| {
        report::explore(name, bounds.to_string(), Takeover { without: None, bounds, named: false })
    });
    let ownerships = ownerships(extent).into_iter().map(|(name, bounds)| {
        report::explore(name, bounds.to_string(), Ownership { without: None, bounds, named: false })
    });
    let changes = if extent == Extent::Full { 2 } else { 1 };
    let memberships = (1..=changes).map(|changes| {
        let bounds = membership::Bounds { changes };
        report::explore("membership", bounds.to_string(), Membership { without: None, bounds })
    });
    let moves = moves(extent)
        .into_iter()
        .map(|bounds| report::explore("moves", bounds.to_string(), Moves { without: None, bounds }));
    let restores = restores(extent)
        .into_iter()
        .map(|bounds| report::explore("restore", bounds.to_string(), Restore { without: None, bounds }));
    let survivors = if extent == Extent::Full { 3 } else { 2 };
    let recoveries = std::iter::once_with(move || {
        report::explore("recover", format!("{survivors} survivors"), Recover { without: None, survivors })
    });
    let rotation =
        std::iter::once_with(|| report::explore("rotation", "2 members".into(), Rotation { without: None }));
    takeovers
        .chain(memberships)
        .chain(std::iter::once_with(|| {
            report::explore("promises", "3 lengths".into(), Promises { without: None })
        }))
        .chain(std::iter::once_with(|| {
            report::explore("lapses", "2 changes".into(), Lapses { without: None })
        }))
        .chain(moves)
        .chain(ownerships)
        .chain(restores)
        .chain(recoveries)
        .chain(rotation)
        .chain(std::iter::once_with(|| {
            report::explore("upgrade", "4 entries".into(), Upgrade { without: None })
        }))
}

/// Finds the shortest counterexample for each disabled rule.
pub fn explore_variants() -> impl Iterator<Item = VariantResult> {
    let takeover =
        takeover::Bounds { epochs: 3, restarts: 1, unfences: 1, moves: true, elections: 1, pauses: false };
    let ownership = ownership::Bounds {
        segments: 1,
        epochs: 3,
        restarts: 1,
        sends: true,
        reserves: 1,
        revisions: 1,
        decisions: 2,
    };
    let takeovers = OF_TAKEOVER.iter().map(move |variant| {
        report::shortest(variant, Takeover { without: Some(variant.without), bounds: takeover, named: true })
    });
    let ownerships = OF_OWNERSHIP.iter().map(move |variant| {
        report::shortest(
            variant,
            Ownership { without: Some(variant.without), bounds: ownership, named: true },
        )
    });
    let memberships = OF_MEMBERSHIP.iter().map(|variant| {
        let bounds = membership::Bounds { changes: 1 };
        report::shortest(variant, Membership { without: Some(variant.without), bounds })
    });
    let moves = |broadcast: bool| {
        let bounds = moves::Bounds { epochs: 3, crashes: 1, broadcast };
        move |variant| report::shortest(variant, Moves { without: Some(variant.without), bounds })
    };
    let moved = OF_MOVES.iter().map(moves(false)).chain(OF_MOVES_BROADCAST.iter().map(moves(true)));
    let restores = OF_RESTORE.iter().map(|variant| {
        let one_era = restore::Bounds { entries: 2, elections: 1, eras: 0, faults: 1, copies: 0 };
        let bounds = match variant.without {
            Rule::EraUnique | Rule::DivergedLogWiped => restore::Bounds { elections: 0, eras: 1, ..one_era },
            Rule::RequestEndsWithLink => restore::Bounds { entries: 3, eras: 1, ..one_era },
            _ => one_era,
        };
        report::shortest(variant, Restore { without: Some(variant.without), bounds })
    });
    let recoveries = OF_RECOVER
        .iter()
        .map(|variant| report::shortest(variant, Recover { without: Some(variant.without), survivors: 1 }));
    let rotations = OF_ROTATION
        .iter()
        .map(|variant| report::shortest(variant, Rotation { without: Some(variant.without) }));
    takeovers
        .chain(memberships)
        .chain(OF_PROMISES.iter().map(|it| report::shortest(it, Promises { without: Some(it.without) })))
        .chain(OF_LAPSES.iter().map(|it| report::shortest(it, Lapses { without: Some(it.without) })))
        .chain(moved)
        .chain(ownerships)
        .chain(restores)
        .chain(recoveries)
        .chain(rotations)
        .chain(OF_UPGRADE.iter().map(|it| report::shortest(it, Upgrade { without: Some(it.without) })))
}

/// Runs `cargo model`. Returns true if the protocol holds and each rule is needed.
pub fn run(extent: Extent) -> bool {
    let mut good = true;
    for explored in explore_protocol(extent) {
        println!("{explored}");
        good &= explored.holds();
    }
    println!("Each rule disabled, with a shortest counterexample\n");
    for failed in explore_variants() {
        println!("{failed}");
        good &= failed.trace.is_some();
    }
    good
}

fn takeovers(extent: Extent) -> Vec<(&'static str, takeover::Bounds)> {
    let base = takeover::Bounds { epochs: 3, unfences: 1, ..Default::default() };
    let restarts = if extent == Extent::Full { 2 } else { 1 };
    vec![
        ("takeover", takeover::Bounds { restarts, ..base }),
        ("takeover", takeover::Bounds { moves: true, restarts: restarts - 1, ..base }),
        ("takeover", takeover::Bounds { elections: 2, epochs: 2, ..base }),
        ("takeover", takeover::Bounds { pauses: true, ..base }),
    ]
}

fn moves(extent: Extent) -> [moves::Bounds; 2] {
    let epochs = if extent == Extent::Full { 4 } else { 3 };
    [false, true].map(|broadcast| moves::Bounds { epochs, crashes: if broadcast { 0 } else { 1 }, broadcast })
}

fn ownerships(extent: Extent) -> Vec<(&'static str, ownership::Bounds)> {
    let none = ownership::Bounds { segments: 2, epochs: 3, ..Default::default() };
    let numbers = ownership::Bounds { sends: true, ..none };
    let records = ownership::Bounds { revisions: 1, decisions: 2, ..none };
    let one = |bounds: ownership::Bounds| ownership::Bounds { segments: 1, ..bounds };
    match extent {
        Extent::Small => vec![
            ("numbers", numbers),
            ("numbers", one(ownership::Bounds { restarts: 2, reserves: 1, ..numbers })),
            ("records", ownership::Bounds { epochs: 2, decisions: 1, ..records }),
            ("records", one(ownership::Bounds { restarts: 1, ..records })),
        ],
        Extent::Full => vec![
            ("numbers", ownership::Bounds { restarts: 1, ..numbers }),
            ("numbers", one(ownership::Bounds { restarts: 3, reserves: 2, ..numbers })),
            ("records", ownership::Bounds { decisions: 1, ..records }),
            ("records", one(ownership::Bounds { restarts: 2, revisions: 2, ..records })),
            (
                "numbers and records",
                one(ownership::Bounds { sends: true, reserves: 1, restarts: 1, ..records }),
            ),
        ],
    }
}

fn restores(extent: Extent) -> Vec<restore::Bounds> {
    let bounds = |entries, elections, eras, faults, copies| restore::Bounds {
        entries,
        elections,
        eras,
        faults,
        copies,
    };
    let mut all = vec![bounds(2, 2, 0, 2, 0), bounds(2, 0, 1, 2, 1)];
    if extent == Extent::Full {
        all.extend([bounds(2, 1, 1, 2, 0), bounds(2, 0, 2, 2, 0), bounds(3, 1, 1, 1, 1)]);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn protocol_satisfies_all_properties() {
        for explored in explore_protocol(Extent::Small) {
            println!("{explored}");
            assert!(explored.holds(), "{explored}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn every_rule_is_needed() {
        for failed in explore_variants() {
            println!("{failed}");
            assert!(failed.trace.is_some(), "nothing fails although {}", failed.instead);
        }
    }
}
