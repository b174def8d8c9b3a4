//! Random number generators. All code that needs randomness takes `&mut dyn Rng`, so that a seeded simulation is
//! reproducible.
//!
//! `SeededRng` is ChaCha20 with fast key erasure: each refill produces the next key and the output bytes and erases the
//! old key, so past output cannot be recovered from a later state. Seeded from the system, it also generates the
//! AES-CBC IVs of a `SealKey` without a system call per packet.

use std::fmt;

use chacha20::ChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

pub trait Rng: Send {
    /// Fills `out` with random bytes.
    fn fill(&mut self, out: &mut [u8]);

    fn u32(&mut self) -> u32 {
        let mut bytes = [0; 4];
        self.fill(&mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn u64(&mut self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    fn vec(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.fill(&mut bytes);
        bytes
    }
}

/// The operating system's random source, unbuffered.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsRng;

impl Rng for OsRng {
    /// Panics if the system's random source fails, because it would be unsafe to continue.
    fn fill(&mut self, out: &mut [u8]) {
        getrandom::fill(out).expect("the system's random source works");
    }
}

const KEY_LEN: usize = 32;
const POOL_LEN: usize = 512;

/// A deterministic generator: the same seed yields the same bytes, regardless of read sizes.
#[derive(Zeroize, ZeroizeOnDrop)]
pub struct SeededRng {
    key: [u8; KEY_LEN],
    pool: [u8; POOL_LEN],
    used: usize,
}

impl SeededRng {
    /// For simulations and tests only: a 64-bit seed is not secure.
    pub fn new(seed: u64) -> SeededRng {
        let mut wide = [0; KEY_LEN];
        wide[..8].copy_from_slice(&seed.to_le_bytes());
        SeededRng::from_seed(wide)
    }

    pub fn from_seed(seed: [u8; KEY_LEN]) -> SeededRng {
        SeededRng { key: seed, pool: [0; POOL_LEN], used: POOL_LEN }
    }

    /// Creates an independent generator seeded from `rng`.
    pub fn from_rng(rng: &mut dyn Rng) -> SeededRng {
        let mut seed = Zeroizing::new([0; KEY_LEN]);
        rng.fill(seed.as_mut());
        SeededRng::from_seed(*seed)
    }

    fn refill(&mut self) {
        // The nonce may stay zero: no key is used twice.
        let mut stream = ChaCha20::new(&self.key.into(), &[0; 12].into());
        self.key.zeroize();
        self.pool.zeroize();
        stream.apply_keystream(&mut self.key);
        stream.apply_keystream(&mut self.pool);
        self.used = 0;
    }
}

impl Rng for SeededRng {
    fn fill(&mut self, mut out: &mut [u8]) {
        while !out.is_empty() {
            if self.used == POOL_LEN {
                self.refill();
            }
            let take = out.len().min(POOL_LEN - self.used);
            let (now, later) = out.split_at_mut(take);
            let given = &mut self.pool[self.used..self.used + take];
            now.copy_from_slice(given);
            given.zeroize();
            self.used += take;
            out = later;
        }
    }
}

impl fmt::Debug for SeededRng {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SeededRng")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_independent_of_read_sizes() {
        let whole = SeededRng::new(7).vec(5_000);
        let mut rng = SeededRng::new(7);
        let mut portions = Vec::new();
        for len in (1..).take_while(|len| len * (len + 1) / 2 <= 5_000) {
            portions.extend(rng.vec(len));
        }
        assert_eq!(whole[..portions.len()], portions);
        assert_ne!(whole, SeededRng::new(8).vec(5_000));
    }

    #[test]
    fn output_is_chacha20_keystream_of_seed() {
        // RFC 8439, appendix A.1, test vector 1: key and nonce zero, block 0. Its first 32 bytes become the next
        // key, the following ones are handed out.
        let block = hex::decode("da41597c5157488d7724e03fb8d84a376a43b8f41518a11cc387b669b2ee6586").unwrap();
        assert_eq!(SeededRng::from_seed([0; 32]).vec(32), block);
    }

    #[test]
    fn output_does_not_repeat() {
        let mut rng = SeededRng::new(1);
        let mut seen: Vec<_> = (0..10_000).map(|_| rng.u64()).collect();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), 10_000);
    }

    #[test]
    fn os_rng_output_differs_between_calls() {
        assert_ne!(OsRng.vec(32), OsRng.vec(32));
    }
}
