//! Long work beside the tasks of a runtime: reading a log back, writing a snapshot, the digest of a whole state.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// Runs `work` where nobody waits for it but the caller: on a thread of its own. A runtime with one thread is one of a
/// test or a simulation, where the same things shall happen in the same order every time: there it is done at once.
pub async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Ok(work()),
        _ => tokio::task::spawn_blocking(work).await,
    }
}
