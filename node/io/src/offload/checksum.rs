//! The Internet checksum (RFC 1071), fast enough to run over all traffic.
//!
//! A sum of 16-bit words with end-around carry is independent of byte order, provided that the result is stored in the
//! same order. Words are therefore added in native order, four bytes at a time, into wide lanes that cannot overflow,
//! and folded at the end.

/// An unfolded sum of words in native byte order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum(u64);

impl Sum {
    /// Adds octets that start at an even offset.
    pub fn octets(self, octets: &[u8]) -> Sum {
        self.add(sum(octets))
    }

    /// Adds a 16-bit field.
    pub fn word(self, word: u16) -> Sum {
        self.add(u64::from(u16::from_ne_bytes(word.to_be_bytes())))
    }

    /// Subtracts a 16-bit field that was added earlier.
    pub fn without_word(self, word: u16) -> Sum {
        self.word(!word)
    }

    /// Returns the uncomplemented sum in wire order.
    pub fn folded(self) -> [u8; 2] {
        fold(self.0).to_ne_bytes()
    }

    /// Returns the complemented sum in wire order.
    pub fn checksum(self) -> [u8; 2] {
        (!fold(self.0)).to_ne_bytes()
    }

    /// Returns true if the summed data, including its checksum field, is valid.
    pub fn is_valid(self) -> bool {
        fold(self.0) == 0xffff
    }

    fn add(self, more: u64) -> Sum {
        let (sum, carry) = self.0.overflowing_add(more);
        Sum(sum + u64::from(carry))
    }
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

fn sum(octets: &[u8]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if octets.len() >= 128 && is_x86_feature_detected!("avx2") {
        // SAFETY: the processor has AVX2, as checked on the line above.
        return unsafe { sum_avx2(octets) };
    }
    sum_portable(octets)
}

/// The same code, compiled for wider registers.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn sum_avx2(octets: &[u8]) -> u64 {
    sum_portable(octets)
}

#[inline(always)]
fn sum_portable(octets: &[u8]) -> u64 {
    // Two 64-bit sums of 32-bit halves: no carry is lost below 2^31 words. A flat loop is vectorised in release
    // builds and is also quick in the debug build that `cargo demo` runs.
    let (mut low, mut high) = (0u64, 0u64);
    let (chunks, rest) = octets.as_chunks::<8>();
    for chunk in chunks {
        let word = u64::from_ne_bytes(*chunk);
        low = low.wrapping_add(word & 0xffff_ffff);
        high = high.wrapping_add(word >> 32);
    }
    let mut sum = low + high;
    let (words, last) = rest.as_chunks::<2>();
    for word in words {
        sum += u64::from(u16::from_ne_bytes(*word));
    }
    if let [octet] = last {
        sum += u64::from(u16::from_ne_bytes([*octet, 0]));
    }
    sum
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::offload::tests::naive;

    #[test]
    fn matches_rfc_1071_example() {
        let octets = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(Sum::default().octets(&octets).folded(), [0xdd, 0xf2]);
    }

    #[test]
    fn maximum_packet_of_ones_does_not_overflow() {
        assert_eq!(Sum::default().octets(&vec![0xff; 65_536]).checksum(), [0, 0]);
    }

    proptest! {
        #[test]
        fn checksum_matches_word_by_word_reference(octets in proptest::collection::vec(any::<u8>(), 0..2_000)) {
            prop_assert_eq!(Sum::default().octets(&octets).checksum(), naive(&[&octets]));
        }

        #[test]
        fn checksum_can_be_summed_in_parts(
            octets in proptest::collection::vec(any::<u8>(), 0..600), at in 0usize..300, word: u16
        ) {
            let at = (2 * at).min(octets.len() & !1);
            let whole = Sum::default().octets(&octets);
            let parts = Sum::default().octets(&octets[at..]).word(word).octets(&octets[..at]).without_word(word);
            // Zero has two forms in ones' complement; 0 and 0xffff are the same sum.
            let normal = |sum: Sum| if sum.folded() == [0; 2] { [0xff; 2] } else { sum.folded() };
            prop_assert_eq!(normal(whole), normal(parts));
        }
    }
}
