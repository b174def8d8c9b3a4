//! Helpers that every other module uses: results, subprocesses, test certificates, threads.

pub mod ca;
pub mod cargo;
pub mod exec;
pub mod keys;
pub mod outcome;
pub mod parallel;
pub mod released;
#[path = "../../../raft/tests/common/standalone.rs"]
pub mod standalone;

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the workspace's root directory.
pub fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().unwrap_or(own).to_owned()
}

/// Returns the wall-clock time in microseconds, the time base of captures.
pub fn now_us() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64
}
