//! The reference backend: the portable RustCrypto crates. Used for IKE Encrypted payloads, where speed does not matter,
//! and to cross-check `fast` in tests.

use aes::{Aes128, Aes192, Aes256};
use aes_gcm::aead::consts::U12;
use aes_gcm::aead::{AeadInOut, KeyInit};
use aes_gcm::{Aes128Gcm, Aes256Gcm, AesGcm};
use cbc::cipher::{BlockModeDecrypt, BlockModeEncrypt, InnerIvInit};
use chacha20poly1305::ChaCha20Poly1305;
use sha1::Sha1;
use sha2::{Sha256, Sha384, Sha512};

use super::stack::{CbcIv, Mac, Nonce, Tag, TagMismatch};
use super::{AES_BLOCK_LEN, Cipher, Integ};
use crate::Secret;

const KEY_CHECKED: &str = "the length of the key was checked";
const WITHIN_LIMIT: &str = "a packet is far shorter than the limit of its cipher";

/// Holds only the key, and expands it for each message: an expanded AES key takes a kilobyte, and an IKE SA has two.
pub(super) struct Aead {
    cipher: Cipher,
    key: Secret,
}

enum Expanded {
    Aes128(Aes128Gcm),
    Aes192(AesGcm<Aes192, U12>),
    Aes256(Aes256Gcm),
    ChaCha20(ChaCha20Poly1305),
}

impl Aead {
    pub(super) fn new(cipher: Cipher, key: &[u8]) -> Aead {
        Aead { cipher, key: Secret::from_slice(key) }
    }

    fn expand(&self) -> Expanded {
        let key = self.key.as_bytes();
        match self.cipher {
            Cipher::AesGcm128 => Expanded::Aes128(Aes128Gcm::new_from_slice(key).expect(KEY_CHECKED)),
            Cipher::AesGcm192 => Expanded::Aes192(AesGcm::new_from_slice(key).expect(KEY_CHECKED)),
            Cipher::AesGcm256 => Expanded::Aes256(Aes256Gcm::new_from_slice(key).expect(KEY_CHECKED)),
            Cipher::ChaCha20Poly1305 => {
                Expanded::ChaCha20(ChaCha20Poly1305::new_from_slice(key).expect(KEY_CHECKED))
            }
            _ => unreachable!("`keys` passes only AES-GCM and ChaCha20-Poly1305"),
        }
    }

    pub(super) fn seal(&self, nonce: Nonce, aad: &[u8], in_out: &mut [u8]) -> Tag {
        let nonce = &nonce.into();
        match self.expand() {
            Expanded::Aes128(aead) => aead.encrypt_inout_detached(nonce, aad, in_out.into()),
            Expanded::Aes192(aead) => aead.encrypt_inout_detached(nonce, aad, in_out.into()),
            Expanded::Aes256(aead) => aead.encrypt_inout_detached(nonce, aad, in_out.into()),
            Expanded::ChaCha20(aead) => aead.encrypt_inout_detached(nonce, aad, in_out.into()),
        }
        .expect(WITHIN_LIMIT)
        .into()
    }

    pub(super) fn open(
        &self,
        nonce: Nonce,
        aad: &[u8],
        in_out: &mut [u8],
        tag: &Tag,
    ) -> Result<(), TagMismatch> {
        let (nonce, tag) = (&nonce.into(), &(*tag).into());
        match self.expand() {
            Expanded::Aes128(aead) => aead.decrypt_inout_detached(nonce, aad, in_out.into(), tag),
            Expanded::Aes192(aead) => aead.decrypt_inout_detached(nonce, aad, in_out.into(), tag),
            Expanded::Aes256(aead) => aead.decrypt_inout_detached(nonce, aad, in_out.into(), tag),
            Expanded::ChaCha20(aead) => aead.decrypt_inout_detached(nonce, aad, in_out.into(), tag),
        }
        .map_err(|_| TagMismatch)
    }
}

pub(super) enum Cbc {
    Aes128(Aes128),
    Aes192(Aes192),
    Aes256(Aes256),
}

impl Cbc {
    pub(super) fn new(key: &[u8]) -> Cbc {
        match key.len() {
            16 => Cbc::Aes128(Aes128::new_from_slice(key).expect(KEY_CHECKED)),
            24 => Cbc::Aes192(Aes192::new_from_slice(key).expect(KEY_CHECKED)),
            _ => Cbc::Aes256(Aes256::new_from_slice(key).expect(KEY_CHECKED)),
        }
    }

    pub(super) fn encrypt(&self, iv: CbcIv, in_out: &mut [u8]) {
        let iv = &iv.into();
        match self {
            Cbc::Aes128(aes) => {
                cbc::Encryptor::inner_iv_init(aes.clone(), iv).encrypt_blocks(blocks(in_out));
            }
            Cbc::Aes192(aes) => {
                cbc::Encryptor::inner_iv_init(aes.clone(), iv).encrypt_blocks(blocks(in_out));
            }
            Cbc::Aes256(aes) => {
                cbc::Encryptor::inner_iv_init(aes.clone(), iv).encrypt_blocks(blocks(in_out));
            }
        }
    }

    pub(super) fn decrypt(&self, iv: CbcIv, in_out: &mut [u8]) {
        let iv = &iv.into();
        match self {
            Cbc::Aes128(aes) => {
                cbc::Decryptor::inner_iv_init(aes.clone(), iv).decrypt_blocks(blocks(in_out));
            }
            Cbc::Aes192(aes) => {
                cbc::Decryptor::inner_iv_init(aes.clone(), iv).decrypt_blocks(blocks(in_out));
            }
            Cbc::Aes256(aes) => {
                cbc::Decryptor::inner_iv_init(aes.clone(), iv).decrypt_blocks(blocks(in_out));
            }
        }
    }
}

fn blocks(in_out: &mut [u8]) -> &mut [aes::Block] {
    debug_assert!(in_out.len().is_multiple_of(AES_BLOCK_LEN), "whole blocks");
    aes::Block::slice_as_chunks_mut(in_out).0
}

pub(super) enum Hmac {
    Sha256(hmac::Hmac<Sha256>),
    Sha384(hmac::Hmac<Sha384>),
    Sha512(hmac::Hmac<Sha512>),
    Sha1(hmac::Hmac<Sha1>),
}

impl Hmac {
    pub(super) fn new(integ: Integ, key: &[u8]) -> Hmac {
        match integ {
            Integ::HmacSha256_128 => Hmac::Sha256(hmac::Hmac::new_from_slice(key).expect(KEY_CHECKED)),
            Integ::HmacSha384_192 => Hmac::Sha384(hmac::Hmac::new_from_slice(key).expect(KEY_CHECKED)),
            Integ::HmacSha512_256 => Hmac::Sha512(hmac::Hmac::new_from_slice(key).expect(KEY_CHECKED)),
            Integ::HmacSha1_96 => Hmac::Sha1(hmac::Hmac::new_from_slice(key).expect(KEY_CHECKED)),
            Integ::AesXcbc96 | Integ::AesCmac96 => unreachable!("`stack` passes only HMACs"),
        }
    }

    pub(super) fn sign(&self, data: &[u8], more: &[u8]) -> Mac {
        fn finish<M: hmac::Mac>(mut mac: M, data: &[u8], more: &[u8]) -> Mac {
            mac.update(data);
            mac.update(more);
            let output = mac.finalize().into_bytes();
            let mut whole = [0; 64];
            whole[..output.len()].copy_from_slice(&output);
            whole
        }
        match self {
            Hmac::Sha256(mac) => finish(mac.clone(), data, more),
            Hmac::Sha384(mac) => finish(mac.clone(), data, more),
            Hmac::Sha512(mac) => finish(mac.clone(), data, more),
            Hmac::Sha1(mac) => finish(mac.clone(), data, more),
        }
    }
}
