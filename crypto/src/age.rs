//! Files under a passphrase, in the age format (<https://age-encryption.org/v1>).
//!
//! The `age` crate also has public keys, plugins and translations, none of them optional, and needs sixty more packages.
//!
//! ```text
//!   age-encryption.org/v1
//!   -> scrypt SALT WORK_FACTOR
//!   the file key, encrypted under the passphrase
//!   --- HMAC of the header
//!   nonce, then the content in encrypted chunks
//! ```

use aws_lc_rs::{aead, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use zeroize::Zeroizing;

use crate::Secret;
use crate::rng::Rng;

/// The first bytes of every age file.
pub const MAGIC: &[u8] = b"age-encryption.org/";

/// Enough for a header with a passphrase, and to recognize any other.
pub const HEADER_LEN_MAX: usize = 4096;

/// The highest base-2 logarithm of scrypt's cost that is accepted: 1 GiB.
const WORK_FACTOR_MAX: u8 = 20;
const VERSION_LINE: &str = "age-encryption.org/v1";
const CHUNK_LEN: usize = 64 * 1024;
/// The length of the file key, the salt and the payload's nonce.
const RANDOM_LEN: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    #[error("it is not encrypted with a passphrase")]
    NoPassphrase,
    #[error("its key derivation needs more than 1 GiB of memory")]
    ExcessiveWork,
    #[error("it has a newer version of the age format")]
    UnknownVersion,
    #[error("the file is truncated or damaged")]
    Damaged,
}

/// Returns the encrypted file. `work_factor` is the base-2 logarithm of scrypt's cost.
pub fn encrypt(
    content: &[u8],
    passphrase: &Secret,
    work_factor: u8,
    rng: &mut dyn Rng,
) -> Result<Vec<u8>, Error> {
    let (file_key, salt, nonce) =
        (Secret::from(rng.vec(RANDOM_LEN)), rng.vec(RANDOM_LEN), rng.vec(RANDOM_LEN));
    let mut wrapped = Vec::new();
    Cipher::from_passphrase(passphrase, &salt, work_factor)?.seal(
        0,
        false,
        file_key.as_bytes(),
        &mut wrapped,
    );
    let header = format!(
        "{VERSION_LINE}\n-> scrypt {} {work_factor}\n{}\n---",
        BASE64.encode(salt),
        BASE64.encode(wrapped)
    );
    let mac = hmac::sign(&header_key(&file_key), header.as_bytes());
    let mut file = format!("{header} {}\n", BASE64.encode(mac)).into_bytes();
    file.extend(&nonce);
    let cipher = Cipher::new(hkdf(&file_key, &nonce, b"payload").as_bytes());
    // Empty content has one empty chunk.
    let count = content.len().div_ceil(CHUNK_LEN).max(1);
    let mut chunks = content.chunks(CHUNK_LEN);
    for index in 0..count {
        cipher.seal(index, index + 1 == count, chunks.next().unwrap_or_default(), &mut file);
    }
    Ok(file)
}

/// Returns the content, if the whole file is authentic.
pub fn decrypt(mut file: &[u8], passphrase: &Secret) -> Result<Secret, Error> {
    let file_key = Header::read(&mut file)?.file_key(passphrase)?;
    let (nonce, payload) =
        file.split_at_checked(RANDOM_LEN).filter(|(_, rest)| !rest.is_empty()).ok_or(Error::Damaged)?;
    let cipher = Cipher::new(hkdf(&file_key, nonce, b"payload").as_bytes());
    let chunks = payload.chunks(CHUNK_LEN + aead::CHACHA20_POLY1305.tag_len());
    let count = chunks.len();
    let mut content = Zeroizing::new(Vec::with_capacity(payload.len()));
    for (index, chunk) in chunks.enumerate() {
        let plain = cipher.open(index, index + 1 == count, chunk).filter(|it| index == 0 || !it.is_empty());
        content.extend_from_slice(plain.ok_or(Error::Damaged)?.as_bytes());
    }
    Ok(Secret::from(std::mem::take(&mut *content)))
}

/// Returns the work factor of a file, from its first `HEADER_LEN_MAX` bytes. It derives no key.
pub fn work_factor(mut file: &[u8]) -> Result<u8, Error> {
    Header::read(&mut file).map(|header| header.work_factor)
}

/// Returns the bytes of memory that scrypt needs.
pub const fn memory(work_factor: u8) -> usize {
    1024 << work_factor
}

struct Header {
    /// The text that `mac` covers.
    text: String,
    salt: Vec<u8>,
    work_factor: u8,
    sealed_key: Vec<u8>,
    mac: Vec<u8>,
}

impl Header {
    /// Consumes the header.
    fn read(file: &mut &[u8]) -> Result<Header, Error> {
        let decode = |text| BASE64.decode(text).map_err(|_| Error::Damaged);
        if line(file)? != VERSION_LINE {
            return Err(Error::UnknownVersion);
        }
        let stanza = line(file)?;
        let (salt, work_factor) = match stanza.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["->", "scrypt", salt, factor] if !factor.starts_with(['0', '+']) => {
                (decode(salt)?, factor.parse().map_err(|_| Error::Damaged)?)
            }
            ["->", kind, ..] if kind != "scrypt" => return Err(Error::NoPassphrase),
            _ => return Err(Error::Damaged),
        };
        let wrapped = line(file)?;
        let mac = decode(line(file)?.strip_prefix("--- ").ok_or(Error::Damaged)?)?;
        let sealed_key = decode(wrapped)?;
        // Checked before decryption, because a longer body can be valid under many passphrases at once.
        if sealed_key.len() != RANDOM_LEN + aead::CHACHA20_POLY1305.tag_len() {
            return Err(Error::Damaged);
        }
        if work_factor > WORK_FACTOR_MAX {
            return Err(Error::ExcessiveWork);
        }
        Ok(Header {
            text: format!("{VERSION_LINE}\n{stanza}\n{wrapped}\n---"),
            salt,
            work_factor,
            sealed_key,
            mac,
        })
    }

    fn file_key(&self, passphrase: &Secret) -> Result<Secret, Error> {
        let cipher = Cipher::from_passphrase(passphrase, &self.salt, self.work_factor)?;
        let file_key = cipher.open(0, false, &self.sealed_key).ok_or(Error::WrongPassphrase)?;
        let is_authentic = hmac::verify(&header_key(&file_key), self.text.as_bytes(), &self.mac).is_ok();
        is_authentic.then_some(file_key).ok_or(Error::Damaged)
    }
}

fn line<'a>(file: &mut &'a [u8]) -> Result<&'a str, Error> {
    let (line, rest) = file.split_at(file.iter().position(|byte| *byte == b'\n').ok_or(Error::Damaged)?);
    *file = &rest[1..];
    str::from_utf8(line).map_err(|_| Error::Damaged)
}

fn header_key(file_key: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, hkdf(file_key, b"", b"header").as_bytes())
}

fn hkdf(key: &Secret, salt: &[u8], info: &[u8]) -> Secret {
    use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
    let mut out = vec![0; 32];
    let extracted = Salt::new(HKDF_SHA256, salt).extract(key.as_bytes());
    extracted.expand(&[info], HKDF_SHA256).and_then(|it| it.fill(&mut out)).expect("one block of output");
    Secret::from(out)
}

/// ChaCha20-Poly1305 under a key that serves one file.
struct Cipher(aead::LessSafeKey);

impl Cipher {
    fn new(key: &[u8]) -> Cipher {
        Cipher(aead::LessSafeKey::new(
            aead::UnboundKey::new(&aead::CHACHA20_POLY1305, key).expect("a key of 32 bytes"),
        ))
    }

    fn from_passphrase(passphrase: &Secret, salt: &[u8], work_factor: u8) -> Result<Cipher, Error> {
        let cost = scrypt::Params::new(work_factor, 8, 1).ok();
        let cost = cost.filter(|_| work_factor > 0 && salt.len() == RANDOM_LEN).ok_or(Error::Damaged)?;
        let salt = [b"age-encryption.org/v1/scrypt", salt].concat();
        let mut key = Zeroizing::new([0; 32]);
        scrypt::scrypt(passphrase.as_bytes(), &salt, &cost, &mut *key).expect("a key of 32 bytes");
        Ok(Cipher::new(&*key))
    }

    fn seal(&self, index: usize, is_last: bool, plain: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(plain);
        let tag =
            self.0.seal_in_place_separate_tag(nonce(index, is_last), aead::Aad::empty(), &mut out[start..]);
        out.extend_from_slice(tag.expect("a chunk is short enough").as_ref());
    }

    fn open(&self, index: usize, is_last: bool, sealed: &[u8]) -> Option<Secret> {
        let mut buffer = Zeroizing::new(sealed.to_vec());
        let plain = self.0.open_in_place(nonce(index, is_last), aead::Aad::empty(), &mut buffer).ok()?;
        Some(Secret::from_slice(plain))
    }
}

fn nonce(index: usize, is_last: bool) -> aead::Nonce {
    let mut bytes = [0; aead::NONCE_LEN];
    bytes[3..11].copy_from_slice(&(index as u64).to_be_bytes());
    bytes[11] = is_last.into();
    aead::Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::SeededRng;

    #[test]
    fn content_survives_at_chunk_boundaries() {
        let passphrase = Secret::from(*b"passphrase");
        for len in [0, 1, CHUNK_LEN, CHUNK_LEN + 1, 2 * CHUNK_LEN] {
            let content = SeededRng::new(1).vec(len);
            let file = encrypt(&content, &passphrase, 2, &mut SeededRng::new(2)).unwrap();
            assert_eq!(decrypt(&file, &passphrase), Ok(Secret::from(content)));
        }
    }

    #[test]
    fn malformed_stanza_is_refused_before_the_passphrase_is_tried() {
        for (factor, len, expected) in [
            ("2", 32, Error::WrongPassphrase),
            ("02", 32, Error::Damaged),
            ("+2", 32, Error::Damaged),
            ("2", 31, Error::Damaged),
            ("2", 33, Error::Damaged),
        ] {
            let [salt, body, mac] = [RANDOM_LEN, len, 32].map(|len| BASE64.encode(vec![0_u8; len]));
            let file = format!("{VERSION_LINE}\n-> scrypt {salt} {factor}\n{body}\n--- {mac}\n");
            assert_eq!(decrypt(file.as_bytes(), &Secret::from(*b"passphrase")), Err(expected), "{file}");
        }
    }

    #[test]
    fn every_changed_or_missing_byte_is_refused() {
        let passphrase = Secret::from(*b"passphrase");
        let file = encrypt(b"content", &passphrase, 2, &mut SeededRng::new(2)).unwrap();
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(decrypt(&changed, &passphrase).is_err(), "byte {at}");
            assert_eq!(decrypt(&file[..at], &passphrase), Err(Error::Damaged), "{at} bytes");
        }
    }
}
