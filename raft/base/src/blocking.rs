//! Runs blocking work, such as reading the log, writing a snapshot or computing a digest, without stalling the runtime.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// Runs `work` on a blocking thread. On a single-threaded runtime, which only tests and the simulation use, runs it
/// inline to keep the order of events deterministic.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => tokio::task::spawn_blocking(work).await,
    }
}
