//! Measures host stalls with two threads: one that needs the CPU every few milliseconds, and one that syncs to disk.
//!
//! A noisy VM neighbour, or write-back of compiler output, can stall everything for seconds. A deadline missed during a
//! stall says nothing about the gateway. Violations that no stall excuses are `Stop::Broken`.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::outcome::{Context, Result};

/// Sampling intervals for the CPU and the disk.
const CPU_INTERVAL: Duration = Duration::from_millis(2);
const DISK_INTERVAL: Duration = Duration::from_millis(200);

/// With the `lan` profile, a node is declared dead after 50 ms of silence.
const CPU_STALL_MAX: Duration = Duration::from_millis(50);
/// Beyond this, no node on this host can commit in time.
const DISK_STALL_MAX: Duration = Duration::from_millis(500);

/// Measures stalls until `finish` is called.
#[derive(Debug)]
pub struct StallMonitor {
    ended: Arc<AtomicBool>,
    cpu: JoinHandle<Duration>,
    disk: JoinHandle<Duration>,
}

/// The longest waits for the CPU and the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostStall {
    pub cpu: Duration,
    pub disk: Duration,
}

impl StallMonitor {
    /// Starts measuring. `dir` must be on the disk to measure.
    pub fn start(dir: &Path) -> Result<StallMonitor> {
        let ended = Arc::new(AtomicBool::new(false));
        let file = tempfile::tempfile_in(dir).context(dir.display())?;
        let run = |interval: Duration, wait: Box<dyn Fn() + Send>| {
            let ended = ended.clone();
            std::thread::spawn(move || {
                let mut longest = Duration::ZERO;
                loop {
                    let started_at = Instant::now();
                    wait();
                    longest = longest.max(started_at.elapsed());
                    if ended.load(Ordering::Relaxed) {
                        return longest;
                    }
                    std::thread::sleep(interval);
                }
            })
        };
        let cpu = run(Duration::ZERO, Box::new(|| std::thread::sleep(CPU_INTERVAL)));
        let disk = run(DISK_INTERVAL, Box::new(move || write(&file)));
        Ok(StallMonitor { ended, cpu, disk })
    }

    pub fn finish(self) -> HostStall {
        self.ended.store(true, Ordering::Relaxed);
        // Neither thread can panic.
        let longest = |thread: JoinHandle<Duration>| thread.join().unwrap_or_default();
        HostStall { cpu: longest(self.cpu).saturating_sub(CPU_INTERVAL), disk: longest(self.disk) }
    }
}

/// Writes and syncs one block. Errors are ignored: other code detects a full disk.
fn write(file: &File) {
    let _ = file.write_at(&[0; 512], 0).and_then(|_| file.sync_data());
}

impl HostStall {
    /// Returns whether the stall could explain a missed deadline.
    pub fn explains_lateness(self) -> bool {
        self.cpu > CPU_STALL_MAX || self.is_disk_stall()
    }

    /// Returns whether the disk stalled so long that no node could commit in time.
    pub fn is_disk_stall(self) -> bool {
        self.disk > DISK_STALL_MAX
    }
}

impl fmt::Display for HostStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the host stalled up to {} ms for a CPU, {} ms for the disk",
            self.cpu.as_millis(),
            self.disk.as_millis()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_stalls_explain_lateness() {
        let (short, long) = (Duration::from_millis(10), Duration::from_secs(2));
        let wait = |cpu, disk| HostStall { cpu, disk }.explains_lateness();
        assert!(!wait(short, short));
        assert!(wait(long, short) && wait(short, long));
    }

    #[test]
    fn monitor_reports_disk_latency() {
        let seen = StallMonitor::start(&std::env::temp_dir()).unwrap().finish();
        assert!(seen.disk > Duration::ZERO, "{seen}");
    }
}
