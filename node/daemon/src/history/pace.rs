//! Decides how long the recorder pauses after a batch or a job.
//!
//! It always pauses for a multiple of its CPU time, and so uses at most a third of a core. While sessions change in a burst,
//! it also pauses for a multiple of the time that it has waited for a CPU or the disk, which the logins need. A low priority
//! alone does not achieve that: the logins often wait for a commit, and then find the recorder on their core. It
//! stops yielding before its queues overflow.

use std::time::Duration;

/// The journal entries per second from which sessions change in a burst. Below that, recording costs the logins little.
const BURST_RATE: f64 = 500.0;

/// The fill of a queue from which the recorder no longer yields. Set-ups alone fill at most half of the journal.
const FILL_MAX: f64 = 0.6;

const CPU_FACTOR: u32 = 2;
const WAIT_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// One batch or job of the recorder, and the pause before it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cycle {
    /// The time since the end of the previous batch or job, and the entries that the journal has received in it.
    pub period: Duration,
    pub arrivals: usize,
    /// The used fraction of the fullest queue.
    pub fill: f64,
    /// The times that the work has taken.
    pub elapsed: Duration,
    pub cpu: Duration,
}

impl Cycle {
    pub fn pause(self) -> Duration {
        let is_burst = self.arrivals as f64 > BURST_RATE * self.period.as_secs_f64();
        let yields = is_burst && self.fill < FILL_MAX;
        let waited = if yields { self.elapsed.saturating_sub(self.cpu) } else { Duration::ZERO };
        (self.cpu * CPU_FACTOR + waited * WAIT_FACTOR).min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_lengthens_the_pause_only_in_a_burst_that_the_queues_can_hold() {
        let ms = Duration::from_millis;
        for (arrivals, fill, elapsed_ms, expected_ms) in [
            (0, 0.0, 200, 20),
            (250, 0.0, 200, 20),
            (600, 0.0, 10, 20),
            (600, 0.0, 30, 220),
            (600, 0.5, 200, 1_000),
            (600, 0.7, 200, 20),
        ] {
            let cycle = Cycle { period: ms(500), arrivals, fill, elapsed: ms(elapsed_ms), cpu: ms(10) };
            assert_eq!(cycle.pause(), ms(expected_ms), "{cycle:?}");
        }
    }
}
