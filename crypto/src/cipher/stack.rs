//! Dispatches between the two cipher backends: `fast` for packets, `reference` for IKE and for cross-checking. Uses
//! enums instead of trait objects so that calls inline.
//!
//! Raw nonces appear only here and in the backends: this module is private to `cipher`.

use super::{AES_BLOCK_LEN, BlockMac, Cipher, Integ, fast, reference};

pub(super) type Nonce = [u8; 12];
pub(super) type Tag = [u8; 16];
pub(super) type CbcIv = [u8; AES_BLOCK_LEN];

/// An HMAC output before truncation to the ICV. Shorter hashes leave the tail unused.
pub(super) type Mac = [u8; 64];

/// Tag verification failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TagMismatch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stack {
    Fast,
    Reference,
}

/// `keys` checks key lengths before constructing any of these enums. Large variants are boxed, because most SAs are
/// idle and use a fast AEAD, which is one pointer.
pub(super) enum Aead {
    Fast(fast::Aead),
    Reference(Box<reference::Aead>),
}

pub(super) enum CbcEncrypt {
    Fast(Box<fast::CbcEncrypt>),
    Reference(Box<reference::Cbc>),
}

pub(super) enum CbcDecrypt {
    Fast(Box<fast::CbcDecrypt>),
    Reference(Box<reference::Cbc>),
}

/// An HMAC, or one of the MACs that take its place.
pub(super) enum Hmac {
    Fast(Box<fast::Hmac>),
    Reference(Box<reference::Hmac>),
    Aes(Box<BlockMac>),
}

impl Aead {
    pub(super) fn new(stack: Stack, cipher: Cipher, key: &[u8]) -> Aead {
        match stack {
            Stack::Fast => Aead::Fast(fast::Aead::new(cipher, key)),
            Stack::Reference => Aead::Reference(Box::new(reference::Aead::new(cipher, key))),
        }
    }

    #[inline]
    pub(super) fn seal(&self, nonce: Nonce, aad: &[u8], in_out: &mut [u8]) -> Tag {
        match self {
            Aead::Fast(aead) => aead.seal(nonce, aad, in_out),
            Aead::Reference(aead) => aead.seal(nonce, aad, in_out),
        }
    }

    /// Seals `plaintext | trailer`; `out` has room for both, followed by the tag.
    #[inline]
    pub(super) fn seal_from(
        &self,
        nonce: Nonce,
        aad: &[u8],
        plaintext: &[u8],
        trailer: &[u8],
        out: &mut [u8],
    ) {
        match self {
            Aead::Fast(aead) => aead.seal_from(nonce, aad, plaintext, trailer, out),
            Aead::Reference(aead) => {
                let (text, tag) = out.split_at_mut(plaintext.len() + trailer.len());
                text[..plaintext.len()].copy_from_slice(plaintext);
                text[plaintext.len()..].copy_from_slice(trailer);
                tag.copy_from_slice(&aead.seal(nonce, aad, text));
            }
        }
    }

    /// On error the contents of `in_out` are unspecified.
    #[inline]
    pub(super) fn open(
        &self,
        nonce: Nonce,
        aad: &[u8],
        in_out: &mut [u8],
        tag: &Tag,
    ) -> Result<(), TagMismatch> {
        match self {
            Aead::Fast(aead) => aead.open(nonce, aad, in_out, tag),
            Aead::Reference(aead) => aead.open(nonce, aad, in_out, tag),
        }
    }
}

impl CbcEncrypt {
    pub(super) fn new(stack: Stack, key: &[u8]) -> CbcEncrypt {
        match stack {
            Stack::Fast => CbcEncrypt::Fast(Box::new(fast::CbcEncrypt::new(key))),
            Stack::Reference => CbcEncrypt::Reference(Box::new(reference::Cbc::new(key))),
        }
    }

    /// `in_out` is whole blocks.
    pub(super) fn encrypt(&self, iv: CbcIv, in_out: &mut [u8]) {
        match self {
            CbcEncrypt::Fast(cbc) => cbc.encrypt(iv, in_out),
            CbcEncrypt::Reference(cbc) => cbc.encrypt(iv, in_out),
        }
    }
}

impl CbcDecrypt {
    pub(super) fn new(stack: Stack, key: &[u8]) -> CbcDecrypt {
        match stack {
            Stack::Fast => CbcDecrypt::Fast(Box::new(fast::CbcDecrypt::new(key))),
            Stack::Reference => CbcDecrypt::Reference(Box::new(reference::Cbc::new(key))),
        }
    }

    /// `in_out` is whole blocks.
    pub(super) fn decrypt(&self, iv: CbcIv, in_out: &mut [u8]) {
        match self {
            CbcDecrypt::Fast(cbc) => cbc.decrypt(iv, in_out),
            CbcDecrypt::Reference(cbc) => cbc.decrypt(iv, in_out),
        }
    }
}

impl Hmac {
    pub(super) fn new(stack: Stack, integ: Integ, key: &[u8]) -> Hmac {
        match (integ, stack) {
            (Integ::AesXcbc96, _) => Hmac::Aes(Box::new(BlockMac::xcbc(key))),
            (Integ::AesCmac96, _) => Hmac::Aes(Box::new(BlockMac::cmac(key))),
            (_, Stack::Fast) => Hmac::Fast(Box::new(fast::Hmac::new(integ, key))),
            (_, Stack::Reference) => Hmac::Reference(Box::new(reference::Hmac::new(integ, key))),
        }
    }

    /// Computes the HMAC of `data | more`.
    pub(super) fn sign(&self, data: &[u8], more: &[u8]) -> Mac {
        match self {
            Hmac::Fast(hmac) => hmac.sign(data, more),
            Hmac::Reference(hmac) => hmac.sign(data, more),
            Hmac::Aes(mac) => {
                let mut whole = [0; 64];
                whole[..AES_BLOCK_LEN].copy_from_slice(&mac.sign(&[data, more]));
                whole
            }
        }
    }
}
