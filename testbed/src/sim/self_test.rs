//! A judge that never objects proves nothing: each is shown what it is there for.
//!
//! ```text
//!   planted   the judge hears what is not so          does it object, and by the right invariant?
//!   mutant    the nodes leave out a rule of theirs    do the faults of a run bring that out, and does a judge see it?
//! ```

use ipsec::mutants::Mutant;
use testbed::support::parallel::{processors, side_by_side};

use super::checker::Invariant;
use super::profile::stretched;
use super::series::Run;

/// Seconds with faults. What is planted is there from the beginning; a mutant waits for its fault.
const PLANTED_STORM: u64 = 5;
const MUTANT_STORM: u64 = 10;

/// Seeds after which a mutant counts as alive.
const SEEDS_MAX: u64 = 1_000;

/// What each mutant breaks, and the seed that the search begins with since it showed that last. S24 is where an assertion is
/// the first to see it. `NeverAside` breaks no invariant, it only makes a majority wait: `cargo mutate` has that one.
const BREAKS: [(Mutant, Invariant, u64); 15] = [
    (Mutant::OldBlock, Invariant::I2, 1),
    (Mutant::OldEpoch, Invariant::I6, 132),
    (Mutant::EarlyFlush, Invariant::Durable, 1),
    // openraft asserts it in a debug build only.
    (Mutant::LostVote, if cfg!(debug_assertions) { Invariant::S24 } else { Invariant::Durable }, 6),
    (Mutant::LateLease, Invariant::I6, 5),
    (Mutant::EarlyReply, Invariant::I4, 1),
    (Mutant::OtherReply, Invariant::I3, 2),
    (Mutant::EmptyWindow, Invariant::I7, 1),
    (Mutant::LostDelete, Invariant::I5, 4),
    (Mutant::EarlyPurge, Invariant::S24, 1),
    (Mutant::OldNode, Invariant::S24, 7),
    (Mutant::AnyOrder, Invariant::I10, 17),
    (Mutant::NoPreVote, Invariant::PreVote, 8),
    (Mutant::InClear, Invariant::I8, 22),
    (Mutant::Unsorted, Invariant::I6, 5),
];

/// What is wrong with a run on purpose.
#[derive(Clone, Copy, Debug)]
pub enum Sabotage {
    Planted(Invariant),
    Mutant(Mutant),
}

/// True when each judge finds the fault that is planted for it.
pub fn find_planted(seed: u64) -> bool {
    let is_found = |fault: Invariant| {
        Run::elsewhere(seed, stretched(PLANTED_STORM), Some(Sabotage::Planted(fault))).breaks(fault)
    };
    let missed: Vec<Invariant> = Invariant::PLANTED.into_iter().filter(|fault| !is_found(*fault)).collect();
    let all = Invariant::PLANTED.len();
    println!("planted faults: {} of {all} found; missed: {missed:?}", all - missed.len());
    missed.is_empty()
}

/// True when each mutant breaks its invariant in a run that is sound without it.
pub fn catch_mutants() -> bool {
    let mut hunts = side_by_side(processors(), BREAKS.into_iter(), |(mutant, invariant, from)| {
        let run = |seed, sabotage| Run::elsewhere(seed, stretched(MUTANT_STORM), sabotage);
        let catches = |&seed: &u64| {
            run(seed, Some(Sabotage::Mutant(mutant))).breaks(invariant)
                && run(seed, None).violations.is_empty()
        };
        (mutant, invariant, (from..from + SEEDS_MAX).find(catches))
    });
    hunts.sort_by_key(|(mutant, ..)| *mutant as usize);
    for &(mutant, invariant, seed) in &hunts {
        let name = format!("M{} {mutant:?}", mutant as usize);
        match seed {
            Some(seed) => println!("{name:<16} breaks {invariant:?} at seed {seed}"),
            None => println!("{name:<16} LIVES: it has not broken {invariant:?} in {SEEDS_MAX} seeds"),
        }
    }
    hunts.iter().all(|(.., seed)| seed.is_some())
}
