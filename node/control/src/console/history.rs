//! The last hour of the charts, in memory.

use std::collections::VecDeque;
use std::time::Duration;

use node_api as api;
use parking_lot::{Mutex, MutexGuard};

/// Time between samples. Rates are means over five seconds, so the samples miss no burst.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
pub(super) const SAMPLES_KEPT: usize = 720;

#[derive(Debug, Default)]
pub(super) struct History(Mutex<VecDeque<api::Sample>>);

impl History {
    pub fn push(&self, sample: api::Sample) {
        let mut samples = self.lock();
        if samples.len() == SAMPLES_KEPT {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    pub fn samples(&self) -> api::Samples {
        api::Samples { samples: self.lock().iter().cloned().collect() }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<api::Sample>> {
        self.0.lock()
    }
}
