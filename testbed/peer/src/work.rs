//! Bounds the work of each step of the gateway by counting its allocations (I14).
//!
//! The allocator itself enforces the budget and ends the process, because a step with cubic cost may never return. A
//! loop that allocates nothing is not counted.
#![allow(unsafe_code)] // an allocator takes and returns raw pointers

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use crate::report;

/// Enough for the largest IKE SA: about 25 allocations and 8 KiB for each of its 12,288 prefixes.
const BUDGET: Work = Work { allocations: 300_000, bytes: 96 << 20 };

#[derive(Clone, Copy, Debug, Default)]
struct Work {
    allocations: usize,
    bytes: usize,
}

thread_local! {
    /// The name of the running step, and its work so far.
    static STEP: Cell<Option<(&'static str, Work)>> = const { Cell::new(None) };
}

/// Runs one step of the gateway within the budget. Steps do not nest.
pub fn bounded<T>(name: &'static str, step: impl FnOnce() -> T) -> T {
    STEP.set(Some((name, Work::default())));
    let result = step();
    STEP.set(None);
    result
}

fn count(size: usize) {
    // Without a step, the allocations of the report below are not counted.
    let Some((name, before)) = STEP.take() else { return };
    let work = Work { allocations: before.allocations + 1, bytes: before.bytes + size };
    if work.allocations > BUDGET.allocations || work.bytes > BUDGET.bytes {
        report::require(false, "I14: a step takes bounded work", format_args!("{name} stopped at {work:?}"));
        std::process::exit(1);
    }
    STEP.set(Some((name, work)));
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Counting;

// SAFETY: each method forwards its arguments to `System`. The counters need no allocation and have no destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(block, layout) }
    }
}
