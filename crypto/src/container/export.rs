//! Writes PKCS #12 files (RFC 7292, 4) that Windows, Apple and Android devices import.
//!
//! The key is encrypted with 3DES, the MAC uses SHA-1, and salts have 8 bytes: many releases of these systems report a
//! wrong password for anything newer. The passphrase should therefore be random. Certificates are not encrypted.

use std::num::NonZeroU32;

use aws_lc_rs::{digest, hmac};
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockModeEncrypt, InnerIvInit, KeyInit};
use des::TdesEde3;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use zeroize::Zeroizing;

use super::Contents;
use super::pbe::{Passphrase, Purpose, pkcs12_key};
use crate::der::concat as der;
use crate::hash::sha1;
use crate::rng::Rng;

const ITERATIONS: NonZeroU32 = NonZeroU32::new(20_000).expect("not zero");
const SALT_LEN: usize = 8;

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const BMP_STRING: u8 = 0x1e;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const EXPLICIT_0: u8 = 0xa0;

/// Arcs below 1.2.840.113549.1.
const DATA: &[u8] = &[7, 1];
const FRIENDLY_NAME: &[u8] = &[9, 20];
const LOCAL_KEY_ID: &[u8] = &[9, 21];
const X509_CERTIFICATE: &[u8] = &[9, 22, 1];
const SHA1_3DES: &[u8] = &[12, 1, 3];
const SHROUDED_KEY_BAG: &[u8] = &[12, 10, 1, 2];
const CERTIFICATE_BAG: &[u8] = &[12, 10, 1, 3];
/// The `AlgorithmIdentifier` of SHA-1.
const SHA1: &[u8] = &[SEQUENCE, 9, 6, 5, 0x2b, 14, 3, 2, 26, 5, 0];

impl Contents {
    /// Returns a PKCS #12 file with the key and the certificates, of which the first must be the key's. A key store
    /// shows them under `name`. Returns `None` without a certificate or without a key in PKCS #8.
    pub fn to_pkcs12(&self, name: &str, passphrase: &[u8], rng: &mut dyn Rng) -> Option<Vec<u8>> {
        let (own, issuers) = self.certificates.split_first()?;
        let key = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(self.key.as_ref()?.as_bytes()).ok()?);
        let passphrase = Passphrase::new(passphrase);
        let attributes = attributes(name, &sha1(&[own.as_der()]));
        let mut certificates = certificate_bag(own.as_der(), &attributes);
        certificates.extend(issuers.iter().flat_map(|ca| certificate_bag(ca.as_der(), &[])));
        let key = encrypt(key.secret_pkcs8_der(), &passphrase, &rng.vec(SALT_LEN))?;
        let key = der(SEQUENCE, &[&oid(SHROUDED_KEY_BAG), &der(EXPLICIT_0, &[&key]), &attributes]);
        let safes = der(SEQUENCE, &[&data(&der(SEQUENCE, &[&certificates])), &data(&der(SEQUENCE, &[&key]))]);
        let mac = mac(&safes, &passphrase, &rng.vec(SALT_LEN));
        Some(der(SEQUENCE, &[&integer(super::pkcs12::VERSION), &data(&safes), &mac]))
    }
}

/// Returns the attributes that tie a key to its certificate.
fn attributes(name: &str, key_id: &[u8]) -> Vec<u8> {
    let attribute = |kind: &[u8], value: Vec<u8>| der(SEQUENCE, &[&oid(kind), &der(SET, &[&value])]);
    let name: Vec<u8> = name.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let mut both = [
        attribute(FRIENDLY_NAME, der(BMP_STRING, &[&name])),
        attribute(LOCAL_KEY_ID, der(OCTET_STRING, &[key_id])),
    ];
    // DER sorts the members of a set.
    both.sort();
    der(SET, &[&both.concat()])
}

fn certificate_bag(certificate: &[u8], attributes: &[u8]) -> Vec<u8> {
    let value =
        der(SEQUENCE, &[&oid(X509_CERTIFICATE), &der(EXPLICIT_0, &[&der(OCTET_STRING, &[certificate])])]);
    der(SEQUENCE, &[&oid(CERTIFICATE_BAG), &der(EXPLICIT_0, &[&value]), attributes])
}

/// Returns an `EncryptedPrivateKeyInfo`.
fn encrypt(key: &[u8], passphrase: &Passphrase<'_>, salt: &[u8]) -> Option<Vec<u8>> {
    let hash = &digest::SHA1_FOR_LEGACY_USE_ONLY;
    let derive = |purpose, len| pkcs12_key(hash, &passphrase.wide, (salt, ITERATIONS), purpose, len);
    let cipher = TdesEde3::new_from_slice(derive(Purpose::Key, 24).as_bytes()).ok()?;
    let mode =
        cbc::Encryptor::<TdesEde3>::inner_iv_slice_init(cipher, derive(Purpose::Iv, 8).as_bytes()).ok()?;
    let parameters = der(SEQUENCE, &[&der(OCTET_STRING, &[salt]), &integer(ITERATIONS.get())]);
    let ciphertext = der(OCTET_STRING, &[&mode.encrypt_padded_vec::<Pkcs7>(key)]);
    Some(der(SEQUENCE, &[&der(SEQUENCE, &[&oid(SHA1_3DES), &parameters]), &ciphertext]))
}

/// Returns the `MacData` of `content`.
fn mac(content: &[u8], passphrase: &Passphrase<'_>, salt: &[u8]) -> Vec<u8> {
    let hash = &digest::SHA1_FOR_LEGACY_USE_ONLY;
    let key = pkcs12_key(hash, &passphrase.wide, (salt, ITERATIONS), Purpose::Mac, hash.output_len());
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key.as_bytes()), content);
    let info = der(SEQUENCE, &[SHA1, &der(OCTET_STRING, &[tag.as_ref()])]);
    der(SEQUENCE, &[&info, &der(OCTET_STRING, &[salt]), &integer(ITERATIONS.get())])
}

/// Returns an unencrypted `ContentInfo`.
fn data(content: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[&oid(DATA), &der(EXPLICIT_0, &[&der(OCTET_STRING, &[content])])])
}

fn oid(arcs: &[u8]) -> Vec<u8> {
    der(0x06, &[&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1], arcs])
}

fn integer(value: u32) -> Vec<u8> {
    // One more bit than the value has, for the sign.
    let len = (u32::BITS - value.leading_zeros()) as usize / 8 + 1;
    der(INTEGER, &[&u64::from(value).to_be_bytes()[8 - len..]])
}

#[cfg(test)]
mod tests {
    use super::super::ContainerError;
    use super::super::tests::file;
    use super::*;
    use crate::rng::SeededRng;

    #[test]
    fn written_file_opens_only_with_its_passphrase() {
        let contents =
            Contents::open(&[file("gw.pem"), file("ca.pem"), file("gw.key")].concat(), None).unwrap();
        let passphrase = "sésame".as_bytes();
        let written = contents.to_pkcs12("gw", passphrase, &mut SeededRng::new(1)).unwrap();
        assert_eq!(Contents::open(&written, Some(passphrase)), Ok(contents));
        assert_eq!(Contents::open(&written, Some(b"other")), Err(ContainerError::PassphraseWrong));
    }
}
