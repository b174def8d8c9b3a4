//! Runs work items on a fixed number of threads.

use std::panic::resume_unwind;
use std::sync::Mutex;

/// Does `work` for each of `all`, so many at a time; gives the results in any order.
pub fn side_by_side<T, R: Send>(
    at_once: usize,
    all: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let left = Mutex::new(all);
    let next = || left.lock().ok()?.next();
    let lane = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
    std::thread::scope(|scope| {
        let lanes: Vec<_> = (0..at_once).map(|_| scope.spawn(lane)).collect();
        lanes.into_iter().flat_map(|lane| lane.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

/// How many this process may use.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
