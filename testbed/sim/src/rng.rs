//! The random number generator of a run. Every choice derives from the run's seed.

use super::libc;

/// A deterministic generator. A clone continues from the same state.
#[derive(Clone, Debug)]
pub struct SimRng(u64);

impl SimRng {
    /// Derives an independent stream for `purpose`, so that an extra draw in one place changes nothing elsewhere.
    pub fn derive(seed: u64, purpose: &str) -> SimRng {
        let mut state = purpose.bytes().fold(seed, |state, byte| (state ^ u64::from(byte)).rotate_left(9));
        SimRng(libc::next(&mut state))
    }

    pub fn next(&mut self) -> u64 {
        libc::next(&mut self.0)
    }

    /// Returns a number in `min..=max`.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.next() % (max.saturating_sub(min) + 1)
    }

    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.next() % 1_000 < per_mille
    }

    /// Returns an index into a non-empty list of length `len`.
    pub fn index(&mut self, len: usize) -> usize {
        (self.next() % len.max(1) as u64) as usize
    }
}
