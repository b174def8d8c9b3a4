//! Secret bytes: zeroized on drop, never printed, compared in constant time.
//!
//! There is no `Deref`, `AsRef`, `Display` or `Index`: all access goes through `as_bytes`, which is easy to search for.

use std::fmt;

use subtle::ConstantTimeEq;
use zeroize::{Zeroize, ZeroizeOnDrop};

/// A key, a shared secret, a password.
#[derive(Clone, Default, Zeroize, ZeroizeOnDrop)]
pub struct Secret(Box<[u8]>);

impl Secret {
    pub fn from_slice(bytes: &[u8]) -> Secret {
        Secret(bytes.into())
    }

    /// Exposes the bytes. Copies are not zeroized, so keep them short-lived.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Splits key material into consecutive pieces of the given lengths (RFC 7296, 2.14 and 2.17). Returns `None`
    /// unless the lengths add up to the total.
    pub fn split<const N: usize>(&self, lengths: [usize; N]) -> Option<[Secret; N]> {
        if lengths.iter().try_fold(0usize, |sum, length| sum.checked_add(*length)) != Some(self.len()) {
            return None;
        }
        let mut rest = self.as_bytes();
        Some(lengths.map(|length| {
            let (piece, behind) = rest.split_at(length);
            rest = behind;
            Secret::from_slice(piece)
        }))
    }
}

impl From<Vec<u8>> for Secret {
    fn from(mut bytes: Vec<u8>) -> Secret {
        if bytes.len() == bytes.capacity() {
            return Secret(bytes.into_boxed_slice());
        }
        // Shrinking the allocation could leave a copy behind.
        let secret = Secret::from_slice(&bytes);
        bytes.zeroize();
        secret
    }
}

impl<const N: usize> From<[u8; N]> for Secret {
    fn from(mut bytes: [u8; N]) -> Secret {
        let secret = Secret::from_slice(&bytes);
        bytes.zeroize();
        secret
    }
}

impl PartialEq for Secret {
    /// Constant-time for secrets of equal length. The length is not secret.
    fn eq(&self, other: &Secret) -> bool {
        self.as_bytes().ct_eq(other.as_bytes()).into()
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_prints_only_the_length() {
        let secret = Secret::from(*b"hunter22");
        assert_eq!(format!("{secret:?}"), "Secret(8 bytes)");
    }

    #[test]
    fn equality_compares_all_bytes() {
        let secret = Secret::from_slice(b"abcd");
        assert_eq!(secret, Secret::from(b"abcd".to_vec()));
        for (at, bit) in (0..4).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut other = *b"abcd";
            other[at] ^= 1 << bit;
            assert_ne!(secret, Secret::from(other), "byte {at} bit {bit}");
        }
        assert_ne!(secret, Secret::from_slice(b"abc"));
        assert_ne!(secret, Secret::from_slice(b"abcde"));
    }

    #[test]
    fn split_requires_lengths_to_add_up() {
        let secret = Secret::from_slice(b"aabbbc");
        let [a, b, none, c] = secret.split([2, 3, 0, 1]).unwrap();
        assert_eq!(
            (a.as_bytes(), b.as_bytes(), none.is_empty(), c.as_bytes()),
            (&b"aa"[..], &b"bbb"[..], true, &b"c"[..])
        );
        assert!(secret.split([2, 3]).is_none());
        assert!(secret.split([2, 5]).is_none());
        assert!(secret.split([usize::MAX, 7]).is_none());
    }

    #[test]
    fn secret_is_zeroized_explicitly_and_on_drop() {
        fn wipes_on_drop<T: ZeroizeOnDrop>(_: &T) {}
        let mut secret = Secret::from_slice(b"abcd");
        wipes_on_drop(&secret);
        secret.zeroize();
        assert_eq!(secret.as_bytes(), [0; 4]);
    }
}
