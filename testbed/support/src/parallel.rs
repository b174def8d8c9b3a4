//! Runs work items on a fixed number of threads.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Mutex;

/// Runs `work` on each item, `concurrency` at a time. Returns the results in the same order.
pub fn parallel_map<T, R: Send>(
    concurrency: usize,
    all: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let left = Mutex::new(all.enumerate());
    let next = || left.lock().ok()?.next();
    let lane = || std::iter::from_fn(next).map(|(index, item)| (index, work(item))).collect::<Vec<_>>();
    let results: BTreeMap<usize, R> = std::thread::scope(|scope| {
        let lanes: Vec<_> = (0..concurrency).map(|_| scope.spawn(lane)).collect();
        lanes.into_iter().flat_map(|lane| lane.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    results.into_values().collect()
}

/// Returns the number of CPUs available to this process.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
