//! The AES modes that only some peers need: the MACs XCBC (RFC 3566) and CMAC (RFC 4493), CTR (RFC 3686) and CCM
//! (RFC 3610, RFC 4309).
//!
//! Both backends use the RustCrypto crates for these. XCBC has no crate, and is built on the block function. Nothing
//! here allocates per message.

use aes::cipher::consts::{U8, U11, U12, U16};
use aes::cipher::{
    BlockCipherEncClosure, BlockCipherEncrypt, BlockSizeUser, InnerIvInit, KeyInit, StreamCipher,
};
use aes::{Aes128Enc, Aes192Enc, Aes256Enc};
use ccm::AeadInOut;
use cmac::digest::common::InnerInit;
use cmac::{Cmac, Mac};
use ctr::{Ctr32BE, CtrCore};
use zeroize::Zeroizing;

use super::{AEAD_IV_LEN, AES_BLOCK_LEN, CCM_SALT_LEN, SALT_LEN};

type Block = [u8; AES_BLOCK_LEN];
type Iv = [u8; AEAD_IV_LEN];

const KEY_CHECKED: &str = "the length of the key was checked";

/// An expanded key of any of the three lengths.
enum Aes {
    Aes128(Aes128Enc),
    Aes192(Aes192Enc),
    Aes256(Aes256Enc),
}

impl Aes {
    fn new(key: &[u8]) -> Aes {
        match key.len() {
            16 => Aes::Aes128(Aes128Enc::new_from_slice(key).expect(KEY_CHECKED)),
            24 => Aes::Aes192(Aes192Enc::new_from_slice(key).expect(KEY_CHECKED)),
            _ => Aes::Aes256(Aes256Enc::new_from_slice(key).expect(KEY_CHECKED)),
        }
    }

    fn encrypted(&self, mut block: Block) -> Block {
        self.encrypt_block((&mut block).into());
        block
    }
}

impl BlockSizeUser for Aes {
    type BlockSize = U16;
}

impl BlockCipherEncrypt for Aes {
    fn encrypt_with_backend(&self, work: impl BlockCipherEncClosure<BlockSize = U16>) {
        match self {
            Aes::Aes128(aes) => aes.encrypt_with_backend(work),
            Aes::Aes192(aes) => aes.encrypt_with_backend(work),
            Aes::Aes256(aes) => aes.encrypt_with_backend(work),
        }
    }
}

/// AES-XCBC-MAC or AES-CMAC.
pub(crate) struct BlockMac {
    aes: Aes,
    /// XCBC's masks for a last block that is complete, and for one that is padded. `None` selects CMAC.
    xcbc_masks: Option<Zeroizing<[Block; 2]>>,
}

impl BlockMac {
    /// Takes a key of any length, as the PRF does (RFC 4434, 2).
    pub(crate) fn xcbc(key: &[u8]) -> BlockMac {
        let mut fitted = Zeroizing::new([0; AES_BLOCK_LEN]);
        match fitted.get_mut(..key.len()) {
            Some(start) => start.copy_from_slice(key),
            None => *fitted = BlockMac::xcbc(&[0; AES_BLOCK_LEN]).sign(&[key]),
        }
        let outer = Aes::new(&fitted[..]);
        let keys = Zeroizing::new([1, 2, 3].map(|constant| outer.encrypted([constant; AES_BLOCK_LEN])));
        BlockMac { aes: Aes::new(&keys[0]), xcbc_masks: Some(Zeroizing::new([keys[1], keys[2]])) }
    }

    /// Takes a key of any length, as the PRF does (RFC 4615, 3).
    pub(crate) fn cmac(key: &[u8]) -> BlockMac {
        if key.len() != AES_BLOCK_LEN {
            return BlockMac::cmac(&Zeroizing::new(BlockMac::cmac(&[0; AES_BLOCK_LEN]).sign(&[key]))[..]);
        }
        BlockMac { aes: Aes::new(key), xcbc_masks: None }
    }

    /// Computes the MAC of the concatenated pieces.
    pub(crate) fn sign(&self, pieces: &[&[u8]]) -> Block {
        let Some(masks) = &self.xcbc_masks else {
            let mac = pieces.iter().fold(Cmac::inner_init(&self.aes), Mac::chain_update);
            return mac.finalize().into_bytes().into();
        };
        let (mut state, mut filled) = ([0; AES_BLOCK_LEN], 0);
        for mut data in pieces.iter().copied() {
            while !data.is_empty() {
                // A block is encrypted only when more input follows, because the last one is masked first.
                if filled == AES_BLOCK_LEN {
                    (state, filled) = (self.aes.encrypted(state), 0);
                }
                let (part, rest) = data.split_at(data.len().min(AES_BLOCK_LEN - filled));
                xor(&mut state[filled..], part);
                (filled, data) = (filled + part.len(), rest);
            }
        }
        // The padding, unless the block is complete.
        xor(&mut state[filled..], &[0x80]);
        xor(&mut state, &masks[usize::from(filled < AES_BLOCK_LEN)]);
        self.aes.encrypted(state)
    }
}

/// AES-CTR. A counter block is salt | IV | counter, and the counter starts at 1.
pub(super) struct Ctr {
    aes: Aes,
    salt: [u8; SALT_LEN],
}

impl Ctr {
    pub(super) fn new(key: &[u8], salt: [u8; SALT_LEN]) -> Ctr {
        Ctr { aes: Aes::new(key), salt }
    }

    /// Encrypts or decrypts.
    pub(super) fn apply(&self, iv: Iv, text: &mut [u8]) {
        let first = self.salt.into_iter().chain(iv).chain(1_u32.to_be_bytes()).collect();
        Ctr32BE::from_core(CtrCore::inner_iv_init(&self.aes, &first)).apply_keystream(text);
    }
}

/// AES-CCM with the nonce salt | IV. The length of the ICV is that of the `icv` argument: 8, 12 or 16 octets.
pub(super) struct Ccm {
    aes: Aes,
    salt: [u8; CCM_SALT_LEN],
}

/// Evaluates `$call` with `$mode` bound to the CCM type for an ICV of `$len` octets.
macro_rules! with_icv_len {
    ($len:expr, $aes:expr, |$mode:ident| $call:expr) => {
        match $len {
            8 => with_icv_len!(@U8, $aes, $mode, $call),
            12 => with_icv_len!(@U12, $aes, $mode, $call),
            _ => with_icv_len!(@U16, $aes, $mode, $call),
        }
    };
    (@$size:ty, $aes:expr, $mode:ident, $call:expr) => {{
        let $mode = ccm::Ccm::<&Aes, $size, U11>::from($aes);
        $call
    }};
}

impl Ccm {
    /// Uses the first `CCM_SALT_LEN` octets of `salt`.
    pub(super) fn new(key: &[u8], [salt @ .., _]: [u8; SALT_LEN]) -> Ccm {
        Ccm { aes: Aes::new(key), salt }
    }

    pub(super) fn seal(&self, iv: Iv, aad: &[u8], text: &mut [u8], icv: &mut [u8]) {
        let nonce = self.salt.into_iter().chain(iv).collect();
        with_icv_len!(icv.len(), &self.aes, |mode| {
            let tag = mode.encrypt_inout_detached(&nonce, aad, text.into());
            icv.copy_from_slice(&tag.expect("a datagram is far shorter than 2^32 octets"));
        });
    }

    /// Returns false if the ICV is wrong. `text` is then zeroed.
    #[must_use]
    pub(super) fn open(&self, iv: Iv, aad: &[u8], text: &mut [u8], icv: &[u8]) -> bool {
        let nonce = self.salt.into_iter().chain(iv).collect();
        with_icv_len!(icv.len(), &self.aes, |mode| {
            icv.try_into().is_ok_and(|tag| mode.decrypt_inout_detached(&nonce, aad, text.into(), tag).is_ok())
        })
    }
}

/// Combines as many octets as the shorter argument has.
fn xor(target: &mut [u8], other: &[u8]) {
    target.iter_mut().zip(other).for_each(|(target, other)| *target ^= other);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prf::Prf;
    use crate::vectors::{known_answers, list, octets, text};

    const FILE: &str = "rfc/aes-xcbc-cmac-ctr-ccm.json";

    fn key_and_salt(material: &[u8], salt_len: usize) -> (&[u8], [u8; SALT_LEN]) {
        let (key, rest) = material.split_at(material.len() - salt_len);
        let mut salt = [0; SALT_LEN];
        salt[..salt_len].copy_from_slice(rest);
        (key, salt)
    }

    #[test]
    fn xcbc_and_cmac_match_published_vectors() {
        let file = known_answers(FILE);
        for (name, prf) in [("xcbc", Prf::AesXcbc), ("cmac", Prf::AesCmac)] {
            assert_eq!(list(&file, name).len(), 7);
            for case in list(&file, name) {
                let [key, data, mac] = ["key", "data", "mac"].map(|member| octets(case, member));
                for cut in 0..=data.len() {
                    let output = prf.prf(&key, &[&data[..cut], &data[cut..]]);
                    assert_eq!(output.as_bytes(), mac, "{}, cut at {cut}", text(case, "id"));
                }
            }
        }
    }

    #[test]
    fn ctr_matches_published_vectors() {
        let file = known_answers(FILE);
        assert_eq!(list(&file, "ctr").len(), 9);
        for case in list(&file, "ctr") {
            let [material, iv, mut data, expected] =
                ["keymat", "iv", "plaintext", "ciphertext"].map(|member| octets(case, member));
            let (key, salt) = key_and_salt(&material, SALT_LEN);
            Ctr::new(key, salt).apply(iv.try_into().unwrap(), &mut data);
            assert_eq!(data, expected, "{}", text(case, "id"));
        }
    }

    #[test]
    fn ccm_matches_published_vectors() {
        let file = known_answers(FILE);
        assert_eq!(list(&file, "ccm").len(), 11);
        for case in list(&file, "ccm") {
            let [material, iv, aad, plain, sealed] =
                ["keymat", "iv", "aad", "plaintext", "ciphertext_icv"].map(|member| octets(case, member));
            let (key, salt) = key_and_salt(&material, CCM_SALT_LEN);
            let (ccm, iv): (Ccm, Iv) = (Ccm::new(key, salt), iv.try_into().unwrap());
            let (mut data, mut icv) = (plain.clone(), vec![0; sealed.len() - plain.len()]);
            ccm.seal(iv, &aad, &mut data, &mut icv);
            assert_eq!([&data[..], &icv[..]].concat(), sealed, "{}", text(case, "id"));
            assert!(ccm.open(iv, &aad, &mut data, &icv));
            assert_eq!(data, plain);
            icv[0] ^= 1;
            assert!(!ccm.open(iv, &aad, &mut data, &icv) && data.iter().all(|byte| *byte == 0));
        }
    }
}
