//! The seeded generator from which every choice and key of a run derives.

use crypto::rng::{Rng, SeededRng};

pub struct Random {
    rng: SeededRng,
    /// The bytes drawn so far. They show whether the gateway has generated a key.
    pub drawn: usize,
}

impl Random {
    pub fn new(seed: u64) -> Random {
        Random { rng: SeededRng::new(seed), drawn: 0 }
    }

    /// Returns a number in `0..end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.u64() % end
    }

    pub fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    /// Returns one of `items`, which must not be empty.
    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }

    pub fn any<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len().max(1) as u64) as usize)
    }
}

impl Rng for Random {
    fn fill(&mut self, out: &mut [u8]) {
        self.drawn += out.len();
        self.rng.fill(out);
    }
}
