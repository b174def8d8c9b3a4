//! Runs two steps of reading a configuration at once. Each takes a large part of a second for 100,000 users.

/// Runs `first` on another thread and `second` on this one.
pub(super) fn in_parallel<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    std::thread::scope(|scope| {
        let (first, second) = (scope.spawn(first), second());
        (first.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), second)
    })
}
