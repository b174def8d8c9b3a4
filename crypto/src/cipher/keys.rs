//! `SealKey` and `OpenKey`: a `Protection` with the keys for one direction of one SA.
//!
//! A `SealKey` owns the epoch and counter of its IVs, which prevents nonce reuse: it cannot be cloned, and a second one
//! for the same keys needs a different epoch. With CBC the IV comes from a dedicated random generator, and the counter
//! only limits the number of messages per key.

use std::fmt;

use super::iv::{COUNTER_END, EpochIv};
use super::modes::{Ccm, Ctr};
use super::stack::{Aead, CbcDecrypt, CbcEncrypt, CbcIv, Hmac, Nonce, Stack};
use super::{AEAD_ICV_LEN, AEAD_IV_LEN, AES_BLOCK_LEN, Mode, Protection, SALT_LEN};
use crate::hash::ct_eq;
use crate::rng::{Rng, SeededRng};

/// The length of the ESP header (SPI | sequence number). The AAD inserts the high half of an ESN between the two.
const ESP_HEADER_LEN: usize = 8;

/// Seals messages of one direction of one SA.
pub struct SealKey {
    protection: Protection,
    sealer: Sealer,
    ivs: EpochIv,
}

enum Sealer {
    Aead { aead: Aead, salt: [u8; SALT_LEN] },
    Cbc { cbc: CbcEncrypt, hmac: Hmac, ivs: Box<SeededRng> },
    Ctr { ctr: Box<Ctr>, hmac: Hmac },
    Ccm(Box<Ccm>),
}

/// Opens messages of one direction of one SA.
pub struct OpenKey {
    protection: Protection,
    opener: Opener,
}

enum Opener {
    Aead { aead: Aead, salt: [u8; SALT_LEN] },
    Cbc { cbc: CbcDecrypt, hmac: Hmac },
    Ctr { ctr: Box<Ctr>, hmac: Hmac },
    Ccm(Box<Ccm>),
}

/// An error from constructing a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyError {
    /// The key material has the wrong length for the `Protection`.
    #[error("key material has the wrong length")]
    Length,
    /// The epoch does not fit in the IV's 24-bit epoch field.
    #[error("epoch exceeds 24 bits")]
    Epoch,
}

/// An error from sealing. The message may have been overwritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SealError {
    /// The buffer does not hold header, IV, whole blocks and ICV, or an ESN was given with a non-ESP header.
    #[error("buffer layout does not match the cipher")]
    Layout,
    /// The IVs of this epoch are exhausted. A new key or epoch is required.
    #[error("IVs exhausted for this key and epoch")]
    Exhausted,
}

/// An error from opening. The message contents are unspecified afterwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// The message is too short or not block-aligned, or an ESN was given with a non-ESP header.
    #[error("invalid message length")]
    Layout,
    /// The ICV is wrong.
    #[error("integrity check failed")]
    Integrity,
}

impl SealKey {
    /// The maximum number of messages per key and epoch.
    pub const LIMIT: u64 = COUNTER_END;

    /// Creates a key. `encr` and `integ` must have the lengths that `protection` requires. `epoch` must be below 2^24
    /// and never used before with these keys.
    pub fn new(
        protection: Protection,
        encr: &[u8],
        integ: &[u8],
        epoch: u32,
        rng: &mut dyn Rng,
    ) -> Result<SealKey, KeyError> {
        SealKey::with_stack(Stack::Fast, protection, encr, integ, epoch, rng)
    }

    /// Like `new`, but uses the reference backend. For IKE SK payloads.
    pub fn reference(
        protection: Protection,
        encr: &[u8],
        integ: &[u8],
        epoch: u32,
        rng: &mut dyn Rng,
    ) -> Result<SealKey, KeyError> {
        SealKey::with_stack(Stack::Reference, protection, encr, integ, epoch, rng)
    }

    /// Switches to random IVs, for keys whose epochs may have been used before. The key then seals at most 2^18
    /// messages.
    #[must_use]
    pub fn with_random_ivs(mut self, rng: &mut dyn Rng) -> SealKey {
        self.ivs.randomize(rng);
        self
    }

    pub fn protection(&self) -> Protection {
        self.protection
    }

    /// Returns the number of messages sealed.
    pub fn sealed(&self) -> u64 {
        self.ivs.taken()
    }

    /// Seals in place. `message` is header (`header` octets) | room for the IV | plaintext, already padded | room
    /// for the ICV. `esn_high`: the upper half of an extended sequence number; it is authenticated, not sent.
    pub fn seal(
        &mut self,
        esn_high: Option<u32>,
        message: &mut [u8],
        header: usize,
    ) -> Result<(), SealError> {
        let parts = Parts::split(self.protection, esn_high, message, header).ok_or(SealError::Layout)?;
        match &mut self.sealer {
            Sealer::Aead { aead, salt } => {
                let iv = self.ivs.take().ok_or(SealError::Exhausted)?;
                parts.iv.copy_from_slice(&iv);
                let aad = Aad::new(parts.header, esn_high);
                let (text, icv) = parts.text_and_icv();
                let tag = aead.seal(nonce(*salt, iv), aad.as_slice(), text);
                icv.copy_from_slice(&tag);
            }
            Sealer::Cbc { cbc, hmac, ivs } => {
                self.ivs.take().ok_or(SealError::Exhausted)?;
                let mut iv: CbcIv = [0; AES_BLOCK_LEN];
                ivs.fill(&mut iv);
                parts.iv.copy_from_slice(&iv);
                cbc.encrypt(iv, parts.text_and_icv().0);
                mac_into_tail(hmac, self.protection, esn_high, message);
            }
            Sealer::Ctr { ctr, hmac } => {
                let iv = self.ivs.take().ok_or(SealError::Exhausted)?;
                parts.iv.copy_from_slice(&iv);
                ctr.apply(iv, parts.text_and_icv().0);
                mac_into_tail(hmac, self.protection, esn_high, message);
            }
            Sealer::Ccm(ccm) => {
                let iv = self.ivs.take().ok_or(SealError::Exhausted)?;
                parts.iv.copy_from_slice(&iv);
                let aad = Aad::new(parts.header, esn_high);
                let (text, icv) = parts.text_and_icv();
                ccm.seal(iv, aad.as_slice(), text, icv);
            }
        }
        Ok(())
    }

    /// Like `seal`, but out of place: `out` is the header followed by exactly enough room for the IV, `plaintext`,
    /// `trailer` and the ICV. An AEAD reads the plaintext only once.
    pub fn seal_from(
        &mut self,
        esn_high: Option<u32>,
        out: &mut [u8],
        header: usize,
        plaintext: &[u8],
        trailer: &[u8],
    ) -> Result<(), SealError> {
        let parts = Parts::split(self.protection, esn_high, out, header).ok_or(SealError::Layout)?;
        if parts.body.len() != plaintext.len() + trailer.len() + self.protection.icv_len() {
            return Err(SealError::Layout);
        }
        match &mut self.sealer {
            Sealer::Aead { aead, salt } => {
                let iv = self.ivs.take().ok_or(SealError::Exhausted)?;
                parts.iv.copy_from_slice(&iv);
                let aad = Aad::new(parts.header, esn_high);
                aead.seal_from(nonce(*salt, iv), aad.as_slice(), plaintext, trailer, parts.body);
                Ok(())
            }
            Sealer::Cbc { .. } | Sealer::Ctr { .. } | Sealer::Ccm(_) => {
                let (text, rest) = parts.body.split_at_mut(plaintext.len());
                text.copy_from_slice(plaintext);
                rest[..trailer.len()].copy_from_slice(trailer);
                self.seal(esn_high, out, header)
            }
        }
    }

    fn with_stack(
        stack: Stack,
        protection: Protection,
        encr: &[u8],
        integ: &[u8],
        epoch: u32,
        rng: &mut dyn Rng,
    ) -> Result<SealKey, KeyError> {
        let material = Material::split(protection, encr, integ)?;
        let ivs = EpochIv::new(epoch).ok_or(KeyError::Epoch)?;
        let sealer = match (protection.integ, protection.cipher.mode()) {
            (None, Mode::Ccm(_)) => Sealer::Ccm(Box::new(Ccm::new(material.key, material.salt))),
            (None, _) => {
                Sealer::Aead { aead: Aead::new(stack, protection.cipher, material.key), salt: material.salt }
            }
            (Some(algorithm), Mode::Ctr) => Sealer::Ctr {
                ctr: Box::new(Ctr::new(material.key, material.salt)),
                hmac: Hmac::new(stack, algorithm, integ),
            },
            (Some(algorithm), _) => Sealer::Cbc {
                cbc: CbcEncrypt::new(stack, material.key),
                hmac: Hmac::new(stack, algorithm, integ),
                ivs: Box::new(SeededRng::from_rng(rng)),
            },
        };
        Ok(SealKey { protection, sealer, ivs })
    }
}

impl OpenKey {
    /// Creates a key. `encr` and `integ` must have the lengths that `protection` requires.
    pub fn new(protection: Protection, encr: &[u8], integ: &[u8]) -> Result<OpenKey, KeyError> {
        OpenKey::with_stack(Stack::Fast, protection, encr, integ)
    }

    /// Like `new`, but uses the reference backend. For IKE SK payloads.
    pub fn reference(protection: Protection, encr: &[u8], integ: &[u8]) -> Result<OpenKey, KeyError> {
        OpenKey::with_stack(Stack::Reference, protection, encr, integ)
    }

    pub fn protection(&self) -> Protection {
        self.protection
    }

    /// Verifies and decrypts in place, and returns the plaintext with its padding. No plaintext is returned unless the
    /// ICV is valid; after an error the contents of `message` are unspecified.
    //= ES-3
    pub fn open<'a>(
        &self,
        esn_high: Option<u32>,
        message: &'a mut [u8],
        header: usize,
    ) -> Result<&'a mut [u8], OpenError> {
        if let Opener::Cbc { hmac, .. } | Opener::Ctr { hmac, .. } = &self.opener {
            // Encrypt-then-MAC: authenticate the ciphertext before decrypting it.
            //= ES-6
            verify_tail(hmac, self.protection, esn_high, message)?;
        }
        let parts = Parts::split(self.protection, esn_high, message, header).ok_or(OpenError::Layout)?;
        match &self.opener {
            Opener::Aead { aead, salt } => {
                let aad = Aad::new(parts.header, esn_high);
                let iv = parts.iv.as_ref().try_into().map_err(|_| OpenError::Layout)?;
                let (text, icv) = parts.text_and_icv();
                let tag = icv.as_ref().try_into().map_err(|_| OpenError::Layout)?;
                aead.open(nonce(*salt, iv), aad.as_slice(), text, &tag).map_err(|_| OpenError::Integrity)?;
                Ok(text)
            }
            Opener::Cbc { cbc, .. } => {
                let iv = parts.iv.as_ref().try_into().map_err(|_| OpenError::Layout)?;
                let (text, _) = parts.text_and_icv();
                cbc.decrypt(iv, text);
                Ok(text)
            }
            Opener::Ctr { ctr, .. } => {
                let iv = parts.iv.as_ref().try_into().map_err(|_| OpenError::Layout)?;
                let (text, _) = parts.text_and_icv();
                ctr.apply(iv, text);
                Ok(text)
            }
            Opener::Ccm(ccm) => {
                let aad = Aad::new(parts.header, esn_high);
                let iv = parts.iv.as_ref().try_into().map_err(|_| OpenError::Layout)?;
                let (text, icv) = parts.text_and_icv();
                if ccm.open(iv, aad.as_slice(), text, icv) { Ok(text) } else { Err(OpenError::Integrity) }
            }
        }
    }

    fn with_stack(
        stack: Stack,
        protection: Protection,
        encr: &[u8],
        integ: &[u8],
    ) -> Result<OpenKey, KeyError> {
        let material = Material::split(protection, encr, integ)?;
        let opener = match (protection.integ, protection.cipher.mode()) {
            (None, Mode::Ccm(_)) => Opener::Ccm(Box::new(Ccm::new(material.key, material.salt))),
            (None, _) => {
                Opener::Aead { aead: Aead::new(stack, protection.cipher, material.key), salt: material.salt }
            }
            (Some(algorithm), Mode::Ctr) => Opener::Ctr {
                ctr: Box::new(Ctr::new(material.key, material.salt)),
                hmac: Hmac::new(stack, algorithm, integ),
            },
            (Some(algorithm), _) => Opener::Cbc {
                cbc: CbcDecrypt::new(stack, material.key),
                hmac: Hmac::new(stack, algorithm, integ),
            },
        };
        Ok(OpenKey { protection, opener })
    }
}

/// Length-checked key material, split into key and salt.
struct Material<'a> {
    key: &'a [u8],
    salt: [u8; SALT_LEN],
}

impl<'a> Material<'a> {
    fn split(protection: Protection, encr: &'a [u8], integ: &[u8]) -> Result<Material<'a>, KeyError> {
        if encr.len() != protection.encr_key_len() || integ.len() != protection.integ_key_len() {
            return Err(KeyError::Length);
        }
        let (key, rest) = encr.split_at(protection.cipher.key_len());
        let mut salt = [0; SALT_LEN];
        salt[..rest.len()].copy_from_slice(rest);
        Ok(Material { key, salt })
    }
}

/// A message split into its fields.
pub(super) struct Parts<'a> {
    pub header: &'a [u8],
    pub iv: &'a mut [u8],
    /// Text and ICV.
    pub body: &'a mut [u8],
    pub icv_len: usize,
}

impl<'a> Parts<'a> {
    /// Returns `None` if the message layout is invalid for `protection`.
    pub fn split(
        protection: Protection,
        esn_high: Option<u32>,
        message: &'a mut [u8],
        header: usize,
    ) -> Option<Parts<'a>> {
        if esn_high.is_some() && header != ESP_HEADER_LEN {
            return None;
        }
        let (header, rest) = message.split_at_mut_checked(header)?;
        let (iv, body) = rest.split_at_mut_checked(protection.iv_len())?;
        let text_len = body.len().checked_sub(protection.icv_len())?;
        if protection.is_cbc() && !text_len.is_multiple_of(AES_BLOCK_LEN) {
            return None;
        }
        Some(Parts { header, iv, body, icv_len: protection.icv_len() })
    }

    fn text_and_icv(self) -> (&'a mut [u8], &'a mut [u8]) {
        let text_len = self.body.len() - self.icv_len;
        self.body.split_at_mut(text_len)
    }
}

/// The additional authenticated data: the header, or SPI | high | low with an ESN.
enum Aad<'a> {
    Header(&'a [u8]),
    Extended([u8; ESP_HEADER_LEN + 4]),
}

impl<'a> Aad<'a> {
    //= ES-4
    fn new(header: &'a [u8], esn_high: Option<u32>) -> Aad<'a> {
        match esn_high {
            None => Aad::Header(header),
            Some(high) => {
                let mut aad = [0; ESP_HEADER_LEN + 4];
                aad[..4].copy_from_slice(&header[..4]);
                aad[4..8].copy_from_slice(&high.to_be_bytes());
                aad[8..].copy_from_slice(&header[4..]);
                Aad::Extended(aad)
            }
        }
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            Aad::Header(header) => header,
            Aad::Extended(aad) => aad,
        }
    }
}

//= ES-4
pub(super) fn nonce(salt: [u8; SALT_LEN], iv: [u8; AEAD_IV_LEN]) -> Nonce {
    let mut nonce = [0; SALT_LEN + AEAD_IV_LEN];
    nonce[..SALT_LEN].copy_from_slice(&salt);
    nonce[SALT_LEN..].copy_from_slice(&iv);
    nonce
}

/// Writes the ICV: the HMAC of everything before it, followed by the high half of the ESN, if any.
//= ES-5
fn mac_into_tail(hmac: &Hmac, protection: Protection, esn_high: Option<u32>, message: &mut [u8]) {
    let (authentic, icv) = message.split_at_mut(message.len() - protection.icv_len());
    let mac = hmac_with_esn(hmac, authentic, esn_high);
    icv.copy_from_slice(&mac[..protection.icv_len()]);
}

//= ES-5
fn verify_tail(
    hmac: &Hmac,
    protection: Protection,
    esn_high: Option<u32>,
    message: &[u8],
) -> Result<(), OpenError> {
    let authentic = message.len().checked_sub(protection.icv_len()).ok_or(OpenError::Layout)?;
    let (authentic, icv) = message.split_at(authentic);
    let mac = hmac_with_esn(hmac, authentic, esn_high);
    //= ES-6
    if ct_eq(&mac[..protection.icv_len()], icv) { Ok(()) } else { Err(OpenError::Integrity) }
}

fn hmac_with_esn(hmac: &Hmac, authentic: &[u8], esn_high: Option<u32>) -> [u8; 64] {
    match esn_high {
        None => hmac.sign(authentic, &[]),
        Some(high) => hmac.sign(authentic, &high.to_be_bytes()),
    }
}

#[cfg(test)]
impl SealKey {
    /// Advances the IV counter to `counter`.
    pub(super) fn skip_to(&mut self, counter: u64) {
        self.ivs.skip_to(counter);
    }
}

impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealKey({}, {} sealed)", self.protection, self.sealed())
    }
}

impl fmt::Debug for OpenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OpenKey({})", self.protection)
    }
}

const _: () = assert!(AEAD_ICV_LEN == size_of::<super::stack::Tag>());
