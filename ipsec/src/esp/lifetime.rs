//! Volume limits of a Child SA (RFC 4301, 4.4.2.1): the soft limit triggers a rekey, the hard limit ends the SA.
//!
//! The control plane handles time limits; this module handles bytes and sequence numbers. Without ESN the counter must
//! not cycle, and granted but skipped numbers count as used, so a rekey is requested at half of 2^32 (about two hours
//! at 3 Gbit/s in full-size packets, leaving room for hundreds of takeovers). With ESN an AEAD is limited by the 40-bit
//! IV counter of an epoch, and CBC by the number of bytes under one key (AL-3).

use crate::record::EspSuite;

/// Without ESN: half of the sequence number space.
const NUMBERS_SOFT: u64 = 1 << 31;
const NUMBERS_HARD: u64 = u32::MAX as u64;

/// With ESN: a quarter and three quarters of the IV counter of one epoch.
const NUMBERS_ESN_SOFT: u64 = 1 << 38;
const NUMBERS_ESN_HARD: u64 = 3 << 38;

/// CBC: 2^36 blocks of 16 bytes, at which the probability of a ciphertext block collision is 2^-57.
const CBC_OCTETS_SOFT: u64 = 1 << 39;
const CBC_OCTETS_HARD: u64 = 1 << 40;

/// How far the hard limit lies above a configured rekey volume, in percent.
const HARD_ABOVE_SOFT_PERCENT: u64 = 50;

/// The soft and hard limits of one Child SA. Bytes are counted per direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    pub octets: Threshold,
    /// Limits on the highest sequence number in either direction.
    pub numbers: Threshold,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Threshold {
    pub soft: u64,
    pub hard: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Age {
    Fresh,
    /// Still usable, but due for a rekey.
    Soft,
    /// Nothing is sent or accepted any more.
    Hard,
}

impl Limits {
    /// Returns the limits for `suite`. `rekey_octets` is the configured volume, or 0 for none.
    //= ES-26
    //= AL-3
    //= ES-13
    pub fn new(suite: &EspSuite, rekey_octets: u64) -> Limits {
        let configured = match rekey_octets {
            0 => Threshold::NONE,
            soft => Threshold {
                soft,
                hard: soft.saturating_add(soft / 100 * HARD_ABOVE_SOFT_PERCENT).max(soft + 1),
            },
        };
        let octets = if suite.protection.is_aead() {
            configured
        } else {
            configured.lower(Threshold { soft: CBC_OCTETS_SOFT, hard: CBC_OCTETS_HARD })
        };
        let numbers = if suite.esn {
            Threshold { soft: NUMBERS_ESN_SOFT, hard: NUMBERS_ESN_HARD }
        } else {
            Threshold { soft: NUMBERS_SOFT, hard: NUMBERS_HARD }
        };
        Limits { octets, numbers }
    }

    /// Classifies an SA that has carried `octets` bytes and is about to use sequence number `number`.
    pub fn age(&self, octets: u64, number: u64) -> Age {
        if octets >= self.octets.hard || number > self.numbers.hard {
            Age::Hard
        } else if octets >= self.octets.soft || number >= self.numbers.soft {
            Age::Soft
        } else {
            Age::Fresh
        }
    }
}

impl Threshold {
    const NONE: Threshold = Threshold { soft: u64::MAX, hard: u64::MAX };

    fn lower(self, other: Threshold) -> Threshold {
        Threshold { soft: self.soft.min(other.soft), hard: self.hard.min(other.hard) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::AdditionalKe;
    use crypto::cipher::{Cipher, Integ, Protection};

    fn suite(cipher: Cipher, integ: Option<Integ>, esn: bool) -> EspSuite {
        EspSuite {
            protection: Protection::new(cipher, integ).unwrap(),
            esn,
            group: None,
            additional: AdditionalKe::NONE,
        }
    }

    //= test ES-13
    //= test ES-26
    //= test AL-3
    #[test]
    fn age_follows_soft_and_hard_limits() {
        let gcm = suite(Cipher::AesGcm256, None, false);
        let gcm_esn = suite(Cipher::AesGcm256, None, true);
        let cbc_esn = suite(Cipher::AesCbc128, Some(Integ::HmacSha256_128), true);
        for (suite, rekey_octets, octets, number, age) in [
            (gcm, 0, 0, 1, Age::Fresh),
            (gcm, 0, 1 << 60, 1, Age::Fresh),
            (gcm, 0, 0, (1 << 31) - 1, Age::Fresh),
            (gcm, 0, 0, 1 << 31, Age::Soft),
            (gcm, 0, 0, (1 << 32) - 1, Age::Soft),
            (gcm, 0, 0, 1 << 32, Age::Hard),
            (gcm, 1_000_000, 999_999, 1, Age::Fresh),
            (gcm, 1_000_000, 1_000_000, 1, Age::Soft),
            (gcm, 1_000_000, 1_500_000, 1, Age::Hard),
            (gcm, 1, 1, 1, Age::Soft),
            (gcm_esn, 0, 0, 1 << 32, Age::Fresh),
            (gcm_esn, 0, 0, 1 << 38, Age::Soft),
            (gcm_esn, 0, 0, 1 << 40, Age::Hard),
            (cbc_esn, 0, 1 << 39, 1, Age::Soft),
            (cbc_esn, 0, 1 << 40, 1, Age::Hard),
            (cbc_esn, 1_000, 1_000, 1, Age::Soft),
        ] {
            let limits = Limits::new(&suite, rekey_octets);
            assert_eq!(limits.age(octets, number), age, "{suite:?} {rekey_octets} {octets} {number}");
        }
    }
}
