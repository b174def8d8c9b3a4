//! The choices of a run: all of them follow from its seed.

use super::kernel;

/// Clones go on from the same place.
#[derive(Clone, Debug)]
pub struct Dice(u64);

impl Dice {
    /// One of many sequences of a seed, so that a choice more in one place changes nothing elsewhere.
    pub fn of(seed: u64, purpose: &str) -> Dice {
        let mut state = purpose.bytes().fold(seed, |state, octet| (state ^ u64::from(octet)).rotate_left(9));
        Dice(kernel::next(&mut state))
    }

    pub fn next(&mut self) -> u64 {
        kernel::next(&mut self.0)
    }

    /// Both ends included.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.next() % (most.saturating_sub(least) + 1)
    }

    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.next() % 1_000 < per_mille
    }

    /// A place in a list of `len`, which is not empty.
    pub fn index(&mut self, len: usize) -> usize {
        (self.next() % len.max(1) as u64) as usize
    }
}
