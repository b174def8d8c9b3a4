//! Prints the events and findings of this process's run. A run continues after a finding, and reports each rule once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Arguments;

use ipsec::types::Millis;

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
    static PRINTS_EVENTS: Cell<bool> = const { Cell::new(false) };
    static NOW: Cell<Millis> = const { Cell::new(Millis(0)) };
    static BROKEN: RefCell<BTreeSet<&'static str>> = const { RefCell::new(BTreeSet::new()) };
}

pub fn start(seed: u64, prints_events: bool) {
    SEED.set(seed);
    PRINTS_EVENTS.set(prints_events);
}

pub fn set_time(now: Millis) {
    NOW.set(now);
}

pub fn event(text: Arguments<'_>) {
    if PRINTS_EVENTS.get() {
        println!("{:8.3}  {text}", seconds());
    }
}

/// Reports a finding unless `rule` holds.
pub fn require(holds: bool, rule: &'static str, details: Arguments<'_>) {
    if !holds && BROKEN.with_borrow_mut(|broken| broken.insert(rule)) {
        println!("seed {} at {:.3} s violates \"{rule}\": {details}", SEED.get(), seconds());
    }
}

pub fn is_clean() -> bool {
    BROKEN.with_borrow(BTreeSet::is_empty)
}

fn seconds() -> f64 {
    NOW.get().0 as f64 / 1_000.0
}
