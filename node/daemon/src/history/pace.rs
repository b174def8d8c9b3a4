//! Decides how long the recorder pauses after a batch or a job.
//!
//! It normally pauses for a multiple of its CPU time, and so uses at most a third of a core. While sessions change in a burst,
//! it yields to the logins: the pause is longer, and also counts the time spent waiting for a CPU or the disk. A low priority
//! alone does not achieve that, because the recorder runs whenever the logins wait for a commit. It stops yielding before its
//! queues overflow.

use std::time::Duration;

/// The journal entries per second from which sessions change in a burst. Below that, recording costs the logins little.
const BURST_RATE: f64 = 500.0;

/// The fill of a queue from which the recorder no longer yields. Set-ups alone fill at most half of the journal.
const FILL_MAX: f64 = 0.6;

const CPU_FACTOR: u32 = 2;
const BURST_FACTOR: u32 = 10;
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
        let pause = if yields { self.elapsed * BURST_FACTOR } else { self.cpu * CPU_FACTOR };
        pause.min(PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorder_yields_only_to_a_burst_that_the_queues_can_hold() {
        let ms = Duration::from_millis;
        for (arrivals, fill, elapsed_ms, expected_ms) in [
            (0, 0.0, 200, 20),
            (250, 0.0, 200, 20),
            (600, 0.0, 10, 100),
            (600, 0.0, 30, 300),
            (600, 0.5, 200, 1_000),
            (600, 0.7, 200, 20),
        ] {
            let cycle = Cycle { period: ms(500), arrivals, fill, elapsed: ms(elapsed_ms), cpu: ms(10) };
            assert_eq!(cycle.pause(), ms(expected_ms), "{cycle:?}");
        }
    }
}
