//! How long this machine itself stood still: a thread that wants the processor every few milliseconds, and one that wants
//! the disk.
//!
//! A neighbour of a virtual machine, or a kernel that writes out what a compiler has left, can stop everything for seconds.
//! Whatever then came late says nothing about a gateway; what is never allowed, however late, is `Stop::Broken`.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::support::outcome::{Context, Result};

/// How often a processor is wanted, and how often the disk.
const PROCESSOR_EVERY: Duration = Duration::from_millis(2);
const DISK_EVERY: Duration = Duration::from_millis(200);

/// A node of the profile `lan` is taken for dead after 50 ms of silence.
const PROCESSOR_MAX: Duration = Duration::from_millis(50);
/// Beyond it nothing is committed in time, by any node of this machine.
const DISK_MAX: Duration = Duration::from_millis(500);

/// Watches until `end`.
#[derive(Debug)]
pub struct Watch {
    ended: Arc<AtomicBool>,
    processor: JoinHandle<Duration>,
    disk: JoinHandle<Duration>,
}

/// The longest that each was waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standstill {
    pub processor: Duration,
    pub disk: Duration,
}

impl Watch {
    /// `dir` is on the disk that is watched.
    pub fn begin(dir: &Path) -> Result<Watch> {
        let ended = Arc::new(AtomicBool::new(false));
        let file = tempfile::tempfile_in(dir).context(dir.display())?;
        let run = |every: Duration, wait: Box<dyn Fn() + Send>| {
            let ended = ended.clone();
            std::thread::spawn(move || {
                let mut longest = Duration::ZERO;
                loop {
                    let begun = Instant::now();
                    wait();
                    longest = longest.max(begun.elapsed());
                    if ended.load(Ordering::Relaxed) {
                        return longest;
                    }
                    std::thread::sleep(every);
                }
            })
        };
        let processor = run(Duration::ZERO, Box::new(|| std::thread::sleep(PROCESSOR_EVERY)));
        let disk = run(DISK_EVERY, Box::new(move || write(&file)));
        Ok(Watch { ended, processor, disk })
    }

    pub fn end(self) -> Standstill {
        self.ended.store(true, Ordering::Relaxed);
        // Neither thread has anything that could panic.
        let longest = |thread: JoinHandle<Duration>| thread.join().unwrap_or_default();
        Standstill {
            processor: longest(self.processor).saturating_sub(PROCESSOR_EVERY),
            disk: longest(self.disk),
        }
    }
}

/// One block to the disk. A full disk is found out by those who need it.
fn write(file: &File) {
    let _ = file.write_at(&[0; 512], 0).and_then(|_| file.sync_data());
}

impl Standstill {
    /// Whether what came late meanwhile may have come late for this reason.
    pub fn explains_lateness(self) -> bool {
        self.processor > PROCESSOR_MAX || self.of_disk()
    }

    /// Whether no node could commit anything in time.
    pub fn of_disk(self) -> bool {
        self.disk > DISK_MAX
    }
}

impl fmt::Display for Standstill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "this machine let wait {} ms for a processor, {} ms for the disk",
            self.processor.as_millis(),
            self.disk.as_millis()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_wait_explains_lateness() {
        let (short, long) = (Duration::from_millis(10), Duration::from_secs(2));
        let wait = |processor, disk| Standstill { processor, disk }.explains_lateness();
        assert!(!wait(short, short));
        assert!(wait(long, short) && wait(short, long));
    }

    #[test]
    fn a_watch_ends_with_what_it_saw() {
        let seen = Watch::begin(&std::env::temp_dir()).unwrap().end();
        assert!(seen.disk > Duration::ZERO, "{seen}");
    }
}
