//! Runs blocking work, such as reading the log, writing a snapshot or computing a digest, without stalling the runtime.

use std::any::Any;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// The nice value that background threads add to that of the process.
pub const BACKGROUND_NICENESS: i32 = 10;

/// Work and its result without their types, so that the code for tasks and threads is compiled once (see `task`).
type Work = Box<dyn FnOnce() -> Output + Send>;
type Output = Box<dyn Any + Send>;

/// Like `tokio::task::spawn_blocking`, but starts `work` only when awaited. An error is a panic of `work`.
pub async fn run_on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    spawn(erase(work)).await.map(restore)
}

/// Runs `work` on a blocking thread. On a single-threaded runtime, which only tests and the simulation use, runs it
/// inline to keep the order of events deterministic.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => run_on_thread(work).await,
    }
}

/// Like `run_blocking`, at a priority that yields to probes and packets. For work that grows with the number of SAs.
/// A thread that `work` starts inherits that priority.
pub async fn run_in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(work());
    }
    spawn(at_low_priority(erase(work))).await.map(restore)
}

async fn spawn(work: Work) -> Result<Output, JoinError> {
    match tokio::task::spawn_blocking(work).await {
        // The runtime is shutting down, and drops the caller next. That is no failure to report.
        Err(error) if error.is_cancelled() => std::future::pending().await,
        result => result,
    }
}

fn at_low_priority(work: Work) -> Work {
    Box::new(move || {
        let mut work = Some(work);
        // An unprivileged thread cannot raise its priority again, so one of tokio's pool will not do.
        let result = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("background".into()).spawn_scoped(scope, || {
                // Linux applies this to the calling thread only. If it fails, the work is merely more intrusive.
                let _ = rustix::process::nice(BACKGROUND_NICENESS);
                work.take().map(|work| work())
            });
            thread.ok()?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        // Without a further thread, this one does the work.
        result.or_else(|| work.map(|work| work())).expect("one of the two threads has done the work")
    })
}

fn erase<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Work {
    Box::new(move || Box::new(work()))
}

fn restore<T: 'static>(output: Output) -> T {
    *output.downcast().expect("the output has the type that the work returned")
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn shutdown_of_the_runtime_is_no_error() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);
        let _entered = handle.enter();
        let work = std::pin::pin!(run_on_thread(|| ()));
        assert!(work.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}
