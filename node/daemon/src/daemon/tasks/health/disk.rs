//! Raises `disk-full` while the file system of `data_dir` has no room.
//!
//! The log writes into space that it has allocated ahead, so the node keeps running for a while on a full disk. It exits
//! at the first write that fails.

use std::path::PathBuf;
use std::time::Duration;

use node_observe::{HealthCode, Observe};

const INTERVAL: Duration = Duration::from_secs(2);

/// With less free space than this, the next log file or snapshot is unlikely to fit.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// Runs until dropped. It is separate from the other checks because `statvfs` can block on a failing disk.
pub(super) async fn watch(observe: Observe, data_dir: PathBuf) {
    loop {
        let path = data_dir.clone();
        match raft::blocking::run_on_thread(move || rustix::fs::statvfs(&path)).await {
            Ok(Ok(stats)) => {
                let free = stats.f_bavail.saturating_mul(stats.f_frsize);
                // Some file systems report no size at all.
                observe.check(HealthCode::DiskFull, stats.f_blocks > 0 && free < FREE_BYTES_MIN, || {
                    format!("{free} bytes are free on the file system of {}", data_dir.display())
                });
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot read the free space of data_dir"),
            Err(error) => tracing::debug!(%error, "the free space check was cancelled"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
