//! The two tokio runtimes of a daemon.
//!
//! ```text
//!   raft      Raft, the log's callbacks, the transport to the other nodes
//!   control   all other actors: segments, configuration, steering, control socket
//! ```
//!
//! A Raft heartbeat queued behind the key exchanges of a hundred clients triggers an election. Sharing a runtime with
//! 64 busy actors, it takes 80 ms at the median and 220 ms at most; on its own runtime, 0.2 ms and 3 ms.

pub mod actor;
pub mod notifications;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use node_api::error::{StartError, UserError};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Interval, MissedTickBehavior};

/// Worker threads for Raft and its transport.
pub const RAFT_THREADS: usize = 2;

/// The name of the control runtime and of its threads.
pub const CONTROL: &str = "control";

/// No longer than the shortest `hang_ms`, or the hang detector would report the runtime that has stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(800);

/// Builds a runtime with `threads` worker threads, or one per CPU by default. The default is at least two, so that
/// one long computation does not stop all other tasks.
pub fn build(name: &str, threads: Option<usize>) -> Result<Runtime, UserError> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(
        threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from).max(2)),
    );
    let built = builder.enable_all().thread_name(name).build();
    built.map_err(|source| {
        StartError::Io { operation: format!("cannot start the runtime {name}"), source }.user_error()
    })
}

/// Drops the tasks of `runtimes`, and waits a limited time for their blocking calls, which never return on a stalled disk.
pub fn shut_down(runtimes: [Runtime; 2]) {
    let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
    for runtime in runtimes {
        runtime.shutdown_timeout(deadline.saturating_duration_since(Instant::now()));
    }
    if Instant::now() >= deadline {
        tracing::warn!("stopping without waiting for a blocked disk access or name lookup");
    }
}

/// Returns the CPU time in milliseconds, by thread ID, of the threads of this name that run or wait for a CPU.
pub fn runnable_threads(name: &str) -> BTreeMap<i32, u64> {
    /// The fields between the state and `utime` and `stime`, and the unit of those (proc_pid_stat(5)).
    const SKIPPED: usize = 10;
    const TICK_MS: u64 = 10;
    let runnable = format!(" ({name}) R ");
    let read = |thread: std::fs::DirEntry| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        let (id, fields) = stat.split_once(&runnable)?;
        let ticks: u64 = fields.split(' ').skip(SKIPPED).take(2).flat_map(str::parse::<u64>).sum();
        Some((id.parse::<i32>().ok()?, ticks * TICK_MS))
    };
    std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(read).collect()
}

/// A handle to the runtime of Raft and its transport.
#[derive(Clone, Debug)]
pub struct RaftRuntime(Handle);

impl RaftRuntime {
    pub fn of(runtime: &Runtime) -> RaftRuntime {
        RaftRuntime(runtime.handle().clone())
    }

    /// Runs `work`, and any tasks that it spawns, on the Raft runtime.
    pub async fn run<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        match self.0.spawn(work.boxed()).await {
            Ok(done) => done,
            // Must be a panic, not a cancellation: the runtime outlives all callers.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }
}

/// Returns an interval that ticks at once and then together with `raft::timing::next_tick`. Two ticks may be less than
/// `period` apart.
pub fn aligned_ticker(period: Duration) -> Interval {
    let next = raft::timing::next_tick(period).deadline();
    let mut ticker = tokio::time::interval_at(next.checked_sub(period).unwrap_or(next), period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}

/// Returns an interval that does not make up for missed ticks.
pub fn ticker(period: Duration) -> Interval {
    let mut ticker = tokio::time::interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn shutdown_ends_although_a_blocking_call_does_not() {
        let runtimes = ["first", "second"].map(|name| build(name, Some(1)).unwrap());
        let ((started, has_started), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
        let call = runtimes[0].spawn_blocking(move || started.send(()).map(|()| released.recv()));
        has_started.recv().unwrap();
        shut_down(runtimes);
        assert!(!call.is_finished());
        drop(release);
    }
}
