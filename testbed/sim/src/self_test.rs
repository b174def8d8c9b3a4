//! Self-tests of the checker: each invariant check must detect a deliberate violation.
//!
//! ```text
//!   injected  the checker's input is falsified    it must report a violation of the right invariant
//!   mutant    the nodes skip a protocol rule      a run's faults must expose it, and the checker must detect it
//! ```

use ipsec::mutants::Mutant;
use testbed_support::parallel::{parallel_map, processors};

use super::checker::Invariant;
use super::profile::scaled;
use super::series::Run;

/// Seconds of faults per run. An injected violation is present from the start; a mutant needs a suitable fault.
const INJECTED_FAULT_PHASE_S: u64 = 5;
const MUTANT_FAULT_PHASE_S: u64 = 10;

/// Number of seeds after which a mutant counts as surviving.
const SEEDS_MAX: u64 = 100;

/// The invariant that each mutant breaks, the faults that expose it (empty: all kinds), and the seed at which the search
/// starts. NoPanic means that an assertion detects it first. `NeverAside` breaks no invariant and only delays a majority;
/// `cargo mutate` covers it.
const BREAKS: [(Mutant, Invariant, &[&str], u64); 15] = [
    (Mutant::OldBlock, Invariant::I2, &["crash"], 1),
    (Mutant::OldEpoch, Invariant::I6, &["heard-late", "drain"], 22),
    (Mutant::EarlyFlush, Invariant::Durable, &[], 1),
    // openraft asserts this only in a debug build.
    (
        Mutant::LostVote,
        if cfg!(debug_assertions) { Invariant::NoPanic } else { Invariant::Durable },
        &["blackout"],
        1,
    ),
    (Mutant::LateLease, Invariant::I6, &["hears-late"], 1),
    (Mutant::EarlyReply, Invariant::I4, &[], 1),
    (Mutant::OtherReply, Invariant::I3, &["rough"], 1),
    (Mutant::EmptyWindow, Invariant::I7, &["crash"], 1),
    (Mutant::LostDelete, Invariant::I5, &["compact", "crash"], 2),
    (Mutant::EarlyPurge, Invariant::NoPanic, &["compact", "crash"], 1),
    (Mutant::OldNode, Invariant::NoPanic, &["lost-disk"], 1),
    (Mutant::AnyOrder, Invariant::I10, &[], 1),
    (Mutant::NoPreVote, Invariant::PreVote, &["halves"], 1),
    (Mutant::InClear, Invariant::I8, &["rough", "slow-disk"], 4),
    (Mutant::Unsorted, Invariant::I6, &["halves", "one-way"], 1),
];

/// A deliberate defect in a run.
#[derive(Clone, Copy, Debug)]
pub enum Defect {
    Injected(Invariant),
    Mutant(Mutant),
}

/// Returns whether the checker finds the violation injected for each invariant.
pub fn check_injected(seed: u64) -> bool {
    let is_found = |fault: Invariant| {
        Run::in_subprocess(seed, scaled(INJECTED_FAULT_PHASE_S), Some(Defect::Injected(fault)), &[])
            .breaks(fault)
    };
    let missed: Vec<Invariant> =
        Invariant::INJECTABLE.into_iter().filter(|fault| !is_found(*fault)).collect();
    let all = Invariant::INJECTABLE.len();
    println!("injected violations: {} of {all} found; missed: {missed:?}", all - missed.len());
    missed.is_empty()
}

/// Returns whether each mutant breaks its invariant in a run that passes without the mutant.
pub fn check_mutants() -> bool {
    let mut results = parallel_map(processors(), BREAKS.into_iter(), |(mutant, invariant, faults, from)| {
        let run = |seed, defect| Run::in_subprocess(seed, scaled(MUTANT_FAULT_PHASE_S), defect, faults);
        let catches = |&seed: &u64| {
            run(seed, Some(Defect::Mutant(mutant))).breaks(invariant) && run(seed, None).violations.is_empty()
        };
        (mutant, invariant, (from..from + SEEDS_MAX).find(catches))
    });
    results.sort_by_key(|(mutant, ..)| *mutant as usize);
    for &(mutant, invariant, seed) in &results {
        let name = format!("M{} {mutant:?}", mutant as usize);
        match seed {
            Some(seed) => println!("{name:<16} breaks {invariant:?} at seed {seed}"),
            None => println!("{name:<16} SURVIVES: it did not break {invariant:?} in {SEEDS_MAX} seeds"),
        }
    }
    results.iter().all(|(.., seed)| seed.is_some())
}
