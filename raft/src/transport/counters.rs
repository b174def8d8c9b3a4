//! Counts refused connections by reason, for metrics and tests, and rate-limits their log lines.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub use raft_base::LinkRefusal;

/// The minimum interval between log lines for the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Refusal counts since the start of the process.
#[derive(Debug, Default)]
pub struct LinkCounters {
    refused: [AtomicU64; LinkRefusal::ALL.len()],
    last_logged: Mutex<[Option<Instant>; LinkRefusal::ALL.len()]>,
}

impl LinkCounters {
    pub fn refused(&self, why: LinkRefusal) -> u64 {
        self.refused[why as usize].load(Ordering::Relaxed)
    }

    /// Counts a refusal and returns whether it should be logged.
    pub(super) fn count(&self, why: LinkRefusal) -> bool {
        self.refused[why as usize].fetch_add(1, Ordering::Relaxed);
        let mut last_logged = self.last_logged.lock();
        let last = &mut last_logged[why as usize];
        let due = last.is_none_or(|last| last.elapsed() >= LOG_INTERVAL);
        if due {
            *last = Some(Instant::now());
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_count_and_label() {
        let counters = LinkCounters::default();
        for (at, why) in LinkRefusal::ALL.into_iter().enumerate() {
            assert_eq!(why as usize, at);
            assert!(counters.count(why), "the first refusal is logged");
            assert!(!counters.count(why), "the second is rate-limited");
            assert_eq!(counters.refused(why), 2);
        }
        let labels: std::collections::BTreeSet<_> = LinkRefusal::ALL.map(LinkRefusal::label).into();
        assert_eq!(labels.len(), LinkRefusal::ALL.len());
    }
}
