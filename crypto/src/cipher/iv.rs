//! The IV of an AEAD and of AES-CTR: `epoch (24 bit) | counter (40 bit)`.
//!
//! This is the only source of nonces for sealing. The epoch changes with every change of owner and every actor restart,
//! and the counter starts at 0 and only increases. Two senders therefore never share an IV under one key, even if all
//! other fencing fails (docs/internals/architecture.md). `EpochIv` is neither `Clone` nor `Copy`, because a copy would repeat IVs.
//!
//! After a restore from backup, a key's epochs may already have been used in the lost history. Such a key uses random
//! IVs instead.

use crate::rng::{Rng, SeededRng};

/// The IV generator of one key.
#[derive(Debug)]
pub(super) struct EpochIv {
    epoch: u32,
    /// The counter of the next IV; `COUNTER_END` when exhausted.
    counter: u64,
    /// The source of random IVs, if enabled. The counter then only limits their number.
    random: Option<Box<SeededRng>>,
}

/// Exclusive upper bounds of the epoch and the counter.
const EPOCH_END: u32 = 1 << 24;
pub(super) const COUNTER_END: u64 = 1 << 40;

/// The limit on random IVs. It keeps the collision probability at about 2^-29.
const RANDOM_END: u64 = 1 << 18;

impl EpochIv {
    /// `None` when the epoch has more than 24 bits.
    //= AL-2
    pub(super) fn new(epoch: u32) -> Option<EpochIv> {
        (epoch < EPOCH_END).then_some(EpochIv { epoch, counter: 0, random: None })
    }

    /// Makes all further IVs 64 random bits.
    pub(super) fn randomize(&mut self, rng: &mut dyn Rng) {
        self.random = Some(Box::new(SeededRng::from_rng(rng)));
    }

    /// Returns a fresh IV, or `None` permanently once the counter is exhausted.
    //= AL-3
    pub(super) fn take(&mut self) -> Option<[u8; 8]> {
        if self.counter == COUNTER_END {
            return None;
        }
        let iv = match &mut self.random {
            None => (u64::from(self.epoch) << 40) | self.counter,
            Some(_) if self.counter >= RANDOM_END => return None,
            Some(random) => random.u64(),
        };
        self.counter += 1;
        Some(iv.to_be_bytes())
    }

    /// Returns the number of IVs used.
    pub(super) fn taken(&self) -> u64 {
        self.counter
    }

    /// Advances the counter, because a test cannot consume 2^40 IVs.
    #[cfg(test)]
    pub(super) fn skip_to(&mut self, counter: u64) {
        assert!(counter >= self.counter, "the counter must not decrease");
        self.counter = counter;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    //= test AL-2
    #[test]
    fn layout_is_epoch_then_counter() {
        let mut iv = EpochIv::new(0x00ab_cdef).unwrap();
        assert_eq!(iv.take(), Some([0xab, 0xcd, 0xef, 0, 0, 0, 0, 0]));
        assert_eq!(iv.take(), Some([0xab, 0xcd, 0xef, 0, 0, 0, 0, 1]));
        iv.skip_to(0x01_0203_0405);
        assert_eq!(iv.take(), Some([0xab, 0xcd, 0xef, 1, 2, 3, 4, 5]));
    }

    //= test AL-2
    #[test]
    fn epoch_over_24_bits_is_rejected() {
        assert!(EpochIv::new(EPOCH_END - 1).is_some());
        assert!(EpochIv::new(EPOCH_END).is_none());
        assert!(EpochIv::new(u32::MAX).is_none());
    }

    //= test AL-3
    #[test]
    fn counter_is_exhausted_instead_of_wrapping() {
        let mut iv = EpochIv::new(7).unwrap();
        iv.skip_to(COUNTER_END - 2);
        assert_eq!(iv.take(), Some([0, 0, 7, 0xff, 0xff, 0xff, 0xff, 0xfe]));
        assert_eq!(iv.take(), Some([0, 0, 7, 0xff, 0xff, 0xff, 0xff, 0xff]));
        for _ in 0..3 {
            assert_eq!(iv.take(), None);
        }
        assert_eq!(iv.taken(), COUNTER_END);
    }

    #[test]
    fn random_ivs_do_not_depend_on_the_epoch_and_are_limited() {
        let mut rng = SeededRng::new(1);
        let [mut first, mut second] = [7, 7].map(|epoch| EpochIv::new(epoch).unwrap());
        first.randomize(&mut rng);
        second.randomize(&mut rng);
        let ivs: std::collections::BTreeSet<[u8; 8]> =
            (0..100).flat_map(|_| [first.take().unwrap(), second.take().unwrap()]).collect();
        assert_eq!(ivs.len(), 200);
        assert!(ivs.iter().all(|iv| iv[..3] != [0, 0, 7]));
        first.skip_to(RANDOM_END - 1);
        assert!(first.take().is_some());
        assert_eq!(first.take(), None);
    }

    proptest! {
        //= test AL-2
        #[test]
        fn epochs_never_share_an_iv(
            a in 0..EPOCH_END, b in 0..EPOCH_END, at_a in 0..COUNTER_END, at_b in 0..COUNTER_END,
        ) {
            let [first, second] = [(a, at_a), (b, at_b)].map(|(epoch, at)| {
                let mut iv = EpochIv::new(epoch).unwrap();
                iv.skip_to(at);
                iv.take().unwrap()
            });
            prop_assert_eq!(first == second, (a, at_a) == (b, at_b));
        }

        //= test AL-2
        #[test]
        fn iv_counter_only_increases(epoch in 0..EPOCH_END, from in 0..COUNTER_END - 1_000, count in 2..1_000) {
            let mut iv = EpochIv::new(epoch).unwrap();
            iv.skip_to(from);
            let taken: Vec<u64> = (0..count).map(|_| u64::from_be_bytes(iv.take().unwrap())).collect();
            prop_assert!(taken.windows(2).all(|pair| pair[0] < pair[1]));
        }
    }
}
