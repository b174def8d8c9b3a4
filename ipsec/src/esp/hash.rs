//! A fast multiplicative hash for the tables on the packet path.

use std::hash::{BuildHasher, Hasher, RandomState};

/// For keys that this node chooses, such as SPIs. A peer can choose what is looked up, but not what is inserted.
#[derive(Clone, Copy, Debug, Default)]
pub struct NumberHasher;

/// For keys that a peer may choose, such as prefixes. The peer cannot compute collisions without the seed.
#[derive(Clone, Copy, Debug)]
pub struct SeededHasher(u64);

#[derive(Clone, Copy, Debug, Default)]
pub struct NumberHash(u64);

/// 2^64 divided by the golden ratio.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

impl BuildHasher for NumberHasher {
    type Hasher = NumberHash;

    fn build_hasher(&self) -> NumberHash {
        NumberHash(0)
    }
}

impl Default for SeededHasher {
    fn default() -> SeededHasher {
        SeededHasher(RandomState::new().hash_one(0))
    }
}

impl BuildHasher for SeededHasher {
    type Hasher = NumberHash;

    fn build_hasher(&self) -> NumberHash {
        NumberHash(self.0)
    }
}

impl Hasher for NumberHash {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, octets: &[u8]) {
        for &octet in octets {
            self.write_u64(u64::from(octet));
        }
    }

    fn write_u32(&mut self, number: u32) {
        self.write_u64(u64::from(number));
    }

    fn write_u64(&mut self, number: u64) {
        let product = (self.0 ^ number).wrapping_mul(SPREAD);
        // The map takes its bucket from the low bits and its tag from the high ones.
        self.0 = product ^ (product >> 32);
    }

    fn write_u128(&mut self, number: u128) {
        self.write_u64(number as u64);
        self.write_u64((number >> 64) as u64);
    }
}
