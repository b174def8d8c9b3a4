//! Raises `disk-full` while the file system of `data_dir` has no room, and decides when the disk is slow.
//!
//! The log writes into space that it has allocated ahead, so the node keeps running on a full disk. It exits when
//! that reserve is used up.

use std::path::PathBuf;
use std::time::Duration;

use node_observe::{HealthCode, Observe};
use raft::metrics::Histogram;

use crate::cluster::member_watch::MemberWatch;

const INTERVAL: Duration = Duration::from_secs(2);

/// With less free space than this, the next log file or snapshot is unlikely to fit.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// A flush slower than this at the 99th percentile delays commits, and therefore IKE replies.
const SLOW_FLUSH: Duration = Duration::from_millis(30);

/// An idle node seldom flushes, so a few slow flushes during the boot would otherwise stay its 99th percentile for days.
const SLOW_FLUSHES_MIN: u64 = 10;

/// Returns the 99th percentile of the flushes if it is too high.
pub(super) fn slow_flush_time(flushes: &Histogram) -> Option<Duration> {
    let slow: u64 = flushes.counts().filter(|(bound, _)| *bound > SLOW_FLUSH).map(|(_, count)| count).sum();
    flushes.quantile(0.99).filter(|time| *time > SLOW_FLUSH && slow >= SLOW_FLUSHES_MIN)
}

/// Runs until dropped. It is separate from the other checks because `statvfs` can block on a failing disk.
pub(super) async fn watch(observe: Observe, member: MemberWatch, data_dir: PathBuf) {
    loop {
        let path = data_dir.clone();
        match raft::blocking::run_on_thread(move || rustix::fs::statvfs(&path)).await {
            Ok(Ok(stats)) => {
                let free = stats.f_bavail.saturating_mul(stats.f_frsize);
                // Some file systems report no size at all.
                let is_full = stats.f_blocks > 0 && free < FREE_BYTES_MIN;
                let is_postponed = member.get().is_some_and(|cluster| cluster.is_snapshot_postponed());
                observe.check(HealthCode::DiskFull, is_full || is_postponed, || {
                    let snapshot = if is_postponed { ", and a snapshot does not fit" } else { "" };
                    format!("{free} bytes are free on the file system of {}{snapshot}", data_dir.display())
                });
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot read the free space of data_dir"),
            Err(error) => tracing::debug!(%error, "the free space check was cancelled"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_slow_flushes_raise_no_warning() {
        for (fast, slow, expected) in [(20, 3, false), (0, 10, true), (500, 10, true), (5_000, 10, false)] {
            let flushes = Histogram::default();
            (0..fast + slow)
                .for_each(|at| flushes.record(Duration::from_millis(if at < slow { 90 } else { 1 })));
            assert_eq!(slow_flush_time(&flushes).is_some(), expected, "{fast} fast, {slow} slow");
        }
    }
}
