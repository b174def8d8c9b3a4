//! Encrypted Fragment payloads, SKF (RFC 7383): header parsing and reassembly.
//!
//! ```text
//!   generic header | fragment number (2) | total fragments (2) | IV | ciphertext | ICV
//!                                                                     └─ a piece of the chain of payloads
//! ```
//!
//! The sender splits the plaintext and seals each piece separately. Each fragment is therefore authenticated on its
//! own, and forged fragments never reach reassembly.

use super::error::Malformed;
use super::reader::Reader;
use super::registry::PayloadType;
use crate::limits::{FRAGMENTS_MAX, REASSEMBLED_LEN_MAX};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// From 1 to `total`.
    pub number: u16,
    pub total: u16,
}

impl Fragment {
    pub(crate) const HEADER_LEN: usize = 4;

    /// `first` is the Next Payload of SKF: the type of the first inner payload, set only in the first fragment.
    //= IK-107
    pub fn parse(first: PayloadType, body: &[u8]) -> Result<Fragment, Malformed> {
        let mut reader = Reader::new(body);
        let fragment = Fragment { number: reader.u16()?, total: reader.u16()? };
        if fragment.number == 0 || fragment.number > fragment.total {
            return Err(Malformed("fragment number out of range"));
        }
        if fragment.total > FRAGMENTS_MAX {
            return Err(Malformed("too many fragments"));
        }
        if fragment.number > 1 && first != PayloadType::NONE {
            return Err(Malformed("Next Payload set in a non-first fragment"));
        }
        Ok(fragment)
    }

    pub fn emit(&self, out: &mut Vec<u8>) {
        out.extend(self.number.to_be_bytes());
        out.extend(self.total.to_be_bytes());
    }
}

/// The authenticated fragments of one message received so far.
#[derive(Debug)]
pub struct Reassembly {
    first: PayloadType,
    pieces: Vec<Option<Vec<u8>>>,
    len: usize,
}

impl Reassembly {
    /// Creates the reassembly buffer for the message that `fragment` belongs to.
    pub fn new(fragment: Fragment) -> Reassembly {
        let pieces = vec![None; usize::from(fragment.total)];
        Reassembly { first: PayloadType::NONE, pieces, len: 0 }
    }

    /// Returns the approximate memory use in bytes.
    pub fn cost(&self) -> usize {
        self.len + size_of_val(self.pieces.as_slice())
    }

    /// Returns false for a duplicate, and for a fragment with a lower total, because the sender has since refragmented
    /// the message (RFC 7383, 2.6). Call this before decrypting.
    //= IK-108
    pub fn accepts(&self, fragment: Fragment) -> bool {
        let (total, at) = (usize::from(fragment.total), usize::from(fragment.number) - 1);
        let missing = self.pieces.get(at).is_some_and(Option::is_none);
        total > self.pieces.len() || total == self.pieces.len() && missing
    }

    /// Adds a fragment that passed `accepts`; `first` is its Next Payload. Returns the first type and the whole payload
    /// chain once complete. Fails if the message exceeds the size limit.
    //= IK-107
    //= IK-108
    pub fn insert(
        &mut self,
        fragment: Fragment,
        first: PayloadType,
        piece: Vec<u8>,
    ) -> Result<Option<(PayloadType, Vec<u8>)>, Malformed> {
        if usize::from(fragment.total) != self.pieces.len() {
            *self = Reassembly::new(fragment);
        }
        if self.len + piece.len() > REASSEMBLED_LEN_MAX {
            return Err(Malformed("reassembled message too long"));
        }
        if fragment.number == 1 {
            self.first = first;
        }
        self.len += piece.len();
        self.pieces[usize::from(fragment.number) - 1] = Some(piece);
        let whole: Option<Vec<&[u8]>> = self.pieces.iter().map(Option::as_deref).collect();
        Ok(whole.map(|pieces| (self.first, pieces.concat())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test IK-107
    #[test]
    fn fragment_number_and_total_are_validated() {
        for (first, number, total, fits) in [
            (PayloadType::IDi, 1, 1, true),
            (PayloadType::IDi, 1, FRAGMENTS_MAX, true),
            (PayloadType::NONE, 2, 2, true),
            (PayloadType::IDi, 2, 2, false),
            (PayloadType::IDi, 0, 1, false),
            (PayloadType::NONE, 3, 2, false),
            (PayloadType::IDi, 1, 0, false),
            (PayloadType::IDi, 1, FRAGMENTS_MAX + 1, false),
        ] {
            let fragment = Fragment { number, total };
            let mut body = Vec::new();
            fragment.emit(&mut body);
            assert_eq!(Fragment::parse(first, &body) == Ok(fragment), fits, "{first} {fragment:?}");
        }
        assert!(Fragment::parse(PayloadType::IDi, &[0, 1, 0]).is_err());
    }

    fn piece(number: u16, total: u16, length: usize) -> (Fragment, PayloadType, Vec<u8>) {
        let first = if number == 1 { PayloadType::IDi } else { PayloadType::NONE };
        (Fragment { number, total }, first, vec![number as u8; length])
    }

    //= test IK-108
    #[test]
    fn fragments_are_accepted_once_in_any_order() {
        let mut reassembly = Reassembly::new(Fragment { number: 2, total: 3 });
        for number in [2, 3] {
            let (fragment, first, octets) = piece(number, 3, 2);
            assert!(reassembly.accepts(fragment));
            assert_eq!(reassembly.insert(fragment, first, octets), Ok(None));
            assert!(!reassembly.accepts(fragment), "a duplicate is rejected before decryption");
        }
        let (fragment, first, octets) = piece(1, 3, 1);
        assert_eq!(
            reassembly.insert(fragment, first, octets),
            Ok(Some((PayloadType::IDi, vec![1, 2, 2, 3, 3])))
        );
    }

    /// The sender finds its fragments too large for the path and refragments the message.
    //= test IK-108
    #[test]
    fn refragmented_message_replaces_earlier_fragments() {
        let mut reassembly = Reassembly::new(Fragment { number: 1, total: 2 });
        let (fragment, first, octets) = piece(1, 2, 100);
        assert_eq!(reassembly.insert(fragment, first, octets), Ok(None));
        for number in 1..=3 {
            let (fragment, first, octets) = piece(number, 3, 60);
            assert!(reassembly.accepts(fragment));
            let whole = reassembly.insert(fragment, first, octets).unwrap();
            assert_eq!(whole.map(|(_, octets)| octets.len()), (number == 3).then_some(180));
        }
        assert!(
            !reassembly.accepts(Fragment { number: 2, total: 2 }),
            "a late fragment with the old total is rejected"
        );
    }

    //= test IK-108
    #[test]
    fn reassembled_length_is_limited() {
        let (fragment, first, octets) = piece(1, 2, REASSEMBLED_LEN_MAX);
        let mut reassembly = Reassembly::new(fragment);
        assert_eq!(reassembly.insert(fragment, first, octets), Ok(None));
        let (fragment, first, octets) = piece(2, 2, 1);
        assert!(reassembly.insert(fragment, first, octets).is_err());
    }
}
