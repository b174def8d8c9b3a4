//! Password-based decryption: PBES2 and PBES1 (RFC 8018, 6), the schemes of PKCS #12 (RFC 7292, appendices B and C),
//! and OpenSSL's traditional PEM encryption.
//!
//! The `pkcs5` crate would read fewer files: it decrypts only PBES2, requires DER, and limits a salt to 32 bytes.

use std::cell::Cell;
use std::num::NonZeroU32;

use aes::{Aes128, Aes192, Aes256};
use aws_lc_rs::{digest, pbkdf2};
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, InnerIvInit, KeyInit};
use des::{Des, TdesEde2, TdesEde3};
use rc2::Rc2;
use zeroize::Zeroizing;

use super::ContainerError::{self, Malformed, PassphraseWrong, Unsupported};
use super::ber::Elements;
use crate::Secret;
use crate::hash::{md5, sha1};

/// The iterations of one key derivation. Common tools use 2,048 to 600,000. A fuzzer would spend its time on them.
const ITERATIONS_MAX: u32 = if cfg!(fuzzing) { 100 } else { 10_000_000 };
/// Bounds the time that one file can take. PKCS #12 usually has three derivations, but allows any number.
const FILE_ITERATIONS_MAX: u32 = 3 * ITERATIONS_MAX;

const PBES2: &str = "1.2.840.113549.1.5.13";
const PBKDF2: &str = "1.2.840.113549.1.5.12";
const PBES1_MD5_DES: &str = "1.2.840.113549.1.5.3";
const PBES1_SHA1_DES: &str = "1.2.840.113549.1.5.10";
const PKCS12_SCHEMES: [(&str, Cbc); 4] = [
    ("1.2.840.113549.1.12.1.3", Cbc::Des(24)),
    ("1.2.840.113549.1.12.1.4", Cbc::Des(16)),
    ("1.2.840.113549.1.12.1.5", Cbc::Rc2(16)),
    ("1.2.840.113549.1.12.1.6", Cbc::Rc2(5)),
];
/// Each cipher with its OID in PBES2 and its name in `DEK-Info`.
const CIPHERS: [(&str, &str, Cbc); 5] = [
    ("2.16.840.1.101.3.4.1.2", "AES-128-CBC", Cbc::Aes(16)),
    ("2.16.840.1.101.3.4.1.22", "AES-192-CBC", Cbc::Aes(24)),
    ("2.16.840.1.101.3.4.1.42", "AES-256-CBC", Cbc::Aes(32)),
    ("1.2.840.113549.3.7", "DES-EDE3-CBC", Cbc::Des(24)),
    ("1.3.14.3.2.7", "DES-CBC", Cbc::Des(8)),
];
/// The length of an IV of DES and RC2, and of the salt of traditional PEM encryption.
const SHORT_BLOCK_LEN: usize = 8;

pub(super) struct Passphrase<'a> {
    pub bytes: &'a [u8],
    /// The form for the schemes of PKCS #12: big-endian UTF-16 with a terminating zero.
    pub wide: Secret,
    /// The iterations that the file has asked for so far.
    spent: Cell<u32>,
}

impl<'a> Passphrase<'a> {
    pub fn new(bytes: &'a [u8]) -> Passphrase<'a> {
        let text = Zeroizing::new(String::from_utf8_lossy(bytes).into_owned());
        let wide: Vec<u8> = text.encode_utf16().chain([0]).flat_map(u16::to_be_bytes).collect();
        Passphrase { bytes, wide: wide.into(), spent: Cell::new(0) }
    }

    /// Checks the iteration count of a key derivation, and adds it to those of the file.
    pub fn iterations(&self, count: u32) -> Result<NonZeroU32, ContainerError> {
        self.spent.set(self.spent.get().saturating_add(count));
        if count > ITERATIONS_MAX {
            return Err(Unsupported(format!("more than {ITERATIONS_MAX} iterations")));
        }
        if self.spent.get() > FILE_ITERATIONS_MAX {
            return Err(Unsupported(format!("more than {FILE_ITERATIONS_MAX} iterations in total")));
        }
        NonZeroU32::new(count).ok_or(Malformed)
    }
}

/// What the key derivation of PKCS #12 is to produce (RFC 7292, B.3).
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Key = 1,
    Iv = 2,
    Mac = 3,
}

/// A block cipher in CBC mode, with its key length in bytes.
#[derive(Clone, Copy)]
enum Cbc {
    Aes(usize),
    Des(usize),
    Rc2(usize),
}

/// Decrypts with the scheme that the members of an `AlgorithmIdentifier` describe.
pub(super) fn decrypt(
    mut algorithm: Elements<'_>,
    ciphertext: &[u8],
    passphrase: &Passphrase<'_>,
) -> Result<Secret, ContainerError> {
    let oid = algorithm.oid()?;
    let mut parameters = algorithm.sequence()?;
    if oid == PBES2 {
        return pbes2(parameters, ciphertext, passphrase);
    }
    let (salt, count) = (parameters.octets()?, passphrase.iterations(parameters.integer()?)?);
    if let Some((_, cipher)) = PKCS12_SCHEMES.iter().find(|(known, _)| *known == oid) {
        let hash = &digest::SHA1_FOR_LEGACY_USE_ONLY;
        let derive =
            |purpose, len| pkcs12_key(hash, &passphrase.wide, (salt.as_bytes(), count), purpose, len);
        let (key, iv) = (derive(Purpose::Key, cipher.key_len()), derive(Purpose::Iv, SHORT_BLOCK_LEN));
        return cipher.decrypt(key.as_bytes(), iv.as_bytes(), ciphertext);
    }
    let hash: fn(&[&[u8]]) -> Secret = match oid.as_str() {
        PBES1_MD5_DES => |pieces| md5(pieces).into(),
        PBES1_SHA1_DES => |pieces| sha1(pieces).into(),
        _ => return Err(unsupported(&oid)),
    };
    let first = hash(&[passphrase.bytes, salt.as_bytes()]);
    let derived = (1..count.get()).fold(first, |before, _| hash(&[before.as_bytes()]));
    let (key, rest) = derived.as_bytes().split_at(SHORT_BLOCK_LEN);
    Cbc::Des(key.len()).decrypt(key, &rest[..SHORT_BLOCK_LEN], ciphertext)
}

fn pbes2(
    mut parameters: Elements<'_>,
    ciphertext: &[u8],
    passphrase: &Passphrase<'_>,
) -> Result<Secret, ContainerError> {
    let (mut derivation, mut encryption) = (parameters.sequence()?, parameters.sequence()?);
    let (function, oid) = (derivation.oid()?, encryption.oid()?);
    if function != PBKDF2 {
        return Err(Unsupported(format!("the key derivation {function} instead of PBKDF2")));
    }
    let (.., cipher) = CIPHERS.iter().find(|(known, ..)| *known == oid).ok_or_else(|| unsupported(&oid))?;
    let mut derivation = derivation.sequence()?;
    let (salt, count) = (derivation.octets()?, passphrase.iterations(derivation.integer()?)?);
    // The optional key length, which the cipher implies.
    let _ = derivation.integer();
    let prf = derivation.sequence().ok().map(|mut prf| prf.oid()).transpose()?;
    let prf = match prf.as_deref() {
        None | Some("1.2.840.113549.2.7") => pbkdf2::PBKDF2_HMAC_SHA1,
        Some("1.2.840.113549.2.9") => pbkdf2::PBKDF2_HMAC_SHA256,
        Some("1.2.840.113549.2.10") => pbkdf2::PBKDF2_HMAC_SHA384,
        Some("1.2.840.113549.2.11") => pbkdf2::PBKDF2_HMAC_SHA512,
        Some(other) => return Err(unsupported(other)),
    };
    let mut key = Zeroizing::new(vec![0; cipher.key_len()]);
    pbkdf2::derive(prf, count, salt.as_bytes(), passphrase.bytes, &mut key);
    cipher.decrypt(&key, encryption.octets()?.as_bytes(), ciphertext)
}

/// Decrypts the body of a PEM section whose `DEK-Info` is `header`: the cipher, a comma, and the IV in hexadecimal.
pub(super) fn decrypt_traditional(
    header: &str,
    ciphertext: &[u8],
    passphrase: &[u8],
) -> Result<Secret, ContainerError> {
    let (name, digits) = header.split_once(',').ok_or(Malformed)?;
    let known = CIPHERS.iter().find(|(_, known, _)| *known == name);
    let (.., cipher) = known.ok_or_else(|| Unsupported(format!("the cipher {name:?}")))?;
    let octet = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let iv: Vec<u8> = (0..digits.len()).step_by(2).map(octet).collect::<Option<_>>().ok_or(Malformed)?;
    let salt = iv.get(..SHORT_BLOCK_LEN).ok_or(Malformed)?;
    let first = Secret::from(md5(&[passphrase, salt]));
    let second = Secret::from(md5(&[first.as_bytes(), passphrase, salt]));
    let key = Zeroizing::new([first.as_bytes(), second.as_bytes()].concat());
    cipher.decrypt(&key[..cipher.key_len()], &iv, ciphertext)
}

/// Derives `len` bytes as in RFC 7292, B.2.
pub(super) fn pkcs12_key(
    hash: &'static digest::Algorithm,
    passphrase: &Secret,
    (salt, count): (&[u8], NonZeroU32),
    purpose: Purpose,
    len: usize,
) -> Secret {
    let block_len = hash.block_len();
    let repeated = |bytes: &[u8]| -> Vec<u8> {
        bytes.iter().copied().cycle().take(bytes.len().next_multiple_of(block_len)).collect()
    };
    let mut input = Zeroizing::new(vec![purpose as u8; block_len]);
    input.extend(repeated(salt));
    input.extend_from_slice(&Zeroizing::new(repeated(passphrase.as_bytes())));
    let mut key = Vec::with_capacity(len + block_len);
    while key.len() < len {
        let first = digest::digest(hash, &input);
        let output = (1..count.get()).fold(first, |before, _| digest::digest(hash, before.as_ref()));
        key.extend_from_slice(output.as_ref());
        // Adds the repeated output and 1 to each block of salt and passphrase, as big-endian numbers.
        let addend = Zeroizing::new(repeated(output.as_ref()));
        for block in input.chunks_mut(block_len).skip(1) {
            let mut carry = 1;
            for (octet, added) in block.iter_mut().zip(addend.iter()).rev() {
                [carry, *octet] = (u16::from(*octet) + u16::from(*added) + u16::from(carry)).to_be_bytes();
            }
        }
    }
    key.truncate(len);
    key.into()
}

pub(super) fn unsupported(oid: &str) -> ContainerError {
    Unsupported(format!("the algorithm {oid}"))
}

impl Cbc {
    fn key_len(self) -> usize {
        let (Cbc::Aes(len) | Cbc::Des(len) | Cbc::Rc2(len)) = self;
        len
    }

    fn decrypt(self, key: &[u8], iv: &[u8], ciphertext: &[u8]) -> Result<Secret, ContainerError> {
        fn run<C: BlockCipherDecrypt + KeyInit>(
            key: &[u8],
            iv: &[u8],
            text: &[u8],
        ) -> Result<Secret, ContainerError> {
            let cipher = C::new_from_slice(key).map_err(|_| Malformed)?;
            let mode = cbc::Decryptor::<C>::inner_iv_slice_init(cipher, iv).map_err(|_| Malformed)?;
            mode.decrypt_padded_vec::<Pkcs7>(text).map(Secret::from).map_err(|_| PassphraseWrong)
        }
        match self {
            Cbc::Aes(16) => run::<Aes128>(key, iv, ciphertext),
            Cbc::Aes(24) => run::<Aes192>(key, iv, ciphertext),
            Cbc::Aes(_) => run::<Aes256>(key, iv, ciphertext),
            Cbc::Des(8) => run::<Des>(key, iv, ciphertext),
            Cbc::Des(16) => run::<TdesEde2>(key, iv, ciphertext),
            Cbc::Des(_) => run::<TdesEde3>(key, iv, ciphertext),
            Cbc::Rc2(_) => run::<Rc2>(key, iv, ciphertext),
        }
    }
}
