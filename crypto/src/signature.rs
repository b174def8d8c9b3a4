//! Digital signatures with RSA, ECDSA and Ed25519, and the PKIX identifiers of their schemes.
//!
//! ```text
//!   SigningKey::from_pem ─ sign(scheme) ─┐         ┌─ Scheme::identifier
//!   VerifyingKey::from_spki ─ verify ────┴─ Scheme ┴─ Scheme::from_identifier
//! ```
//!
//! RSA keys must have at least 2048 bits. A key signs and verifies only with schemes for its own type: the scheme that
//! a peer claims never determines how its key is parsed.

mod identifier;
mod legacy;

use std::fmt;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as lc, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair, VerificationAlgorithm,
};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

/// A signature scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// RSASSA-PKCS1-v1_5 (RFC 8017, 8.2).
    RsaPkcs1(Hash),
    /// RSASSA-PKCS1-v1_5 with SHA-1. Weak; only for peers that support nothing else.
    RsaPkcs1Sha1,
    /// RSASSA-PSS with a salt as long as the hash (RFC 8017, 8.1).
    RsaPss(Hash),
    /// ECDSA with the signature encoded as a DER sequence of r and s (RFC 3279, 2.2.3).
    Ecdsa(Hash),
    /// ECDSA with the signature encoded as r | s, and the curve matched to the hash (RFC 4754, 7).
    EcdsaFixed(Hash),
    Ed25519,
}

/// The type of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

/// An error from loading a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrivateKeyError {
    /// No PEM section with a private key.
    #[error("it contains no private key")]
    Absent,
    /// The private key is protected by a passphrase.
    #[error("the key is encrypted")]
    Encrypted,
    /// An unsupported algorithm or curve, RSA below 2048 bits, or a corrupted key.
    #[error("unsupported key: use RSA (2048 bits or more), ECDSA P-256, P-384 or P-521, or Ed25519")]
    Unsupported,
}

/// A private key. aws-lc holds the key material and zeroizes it.
pub struct SigningKey(Private);

enum Private {
    Rsa {
        key: RsaKeyPair,
        legacy: legacy::Sha1Key,
    },
    /// One key pair per signature encoding.
    Ecdsa {
        kind: KeyType,
        der: EcdsaKeyPair,
        fixed: EcdsaKeyPair,
    },
    Ed25519(Ed25519KeyPair),
}

impl SigningKey {
    /// Loads the first private key in a PEM file: PKCS#8, PKCS#1 or SEC 1.
    pub fn from_pem(pem: &[u8]) -> Result<SigningKey, PrivateKeyError> {
        let encrypted = || pem.windows(9).any(|window| window == b"ENCRYPTED");
        let absent = |_| if encrypted() { PrivateKeyError::Encrypted } else { PrivateKeyError::Absent };
        let der = zeroize::Zeroizing::new(PrivateKeyDer::from_pem_slice(pem).map_err(absent)?);
        if encrypted() {
            return Err(PrivateKeyError::Encrypted);
        }
        let octets = der.secret_der();
        let rsa = match &*der {
            PrivateKeyDer::Pkcs1(_) => RsaKeyPair::from_der(octets),
            _ => RsaKeyPair::from_pkcs8(octets),
        };
        if let Ok(key) = rsa {
            let legacy = legacy::Sha1Key::of(&key).ok_or(PrivateKeyError::Unsupported)?;
            return Ok(SigningKey(Private::Rsa { key, legacy }));
        }
        let curves = [
            (KeyType::P256, &lc::ECDSA_P256_SHA256_ASN1_SIGNING, &lc::ECDSA_P256_SHA256_FIXED_SIGNING),
            (KeyType::P384, &lc::ECDSA_P384_SHA384_ASN1_SIGNING, &lc::ECDSA_P384_SHA384_FIXED_SIGNING),
            (KeyType::P521, &lc::ECDSA_P521_SHA512_ASN1_SIGNING, &lc::ECDSA_P521_SHA512_FIXED_SIGNING),
        ];
        for (kind, der, fixed) in curves {
            let pair = |algorithm| EcdsaKeyPair::from_private_key_der(algorithm, octets);
            if let (Ok(der), Ok(fixed)) = (pair(der), pair(fixed)) {
                return Ok(SigningKey(Private::Ecdsa { kind, der, fixed }));
            }
        }
        let key =
            Ed25519KeyPair::from_pkcs8_maybe_unchecked(octets).map_err(|_| PrivateKeyError::Unsupported)?;
        Ok(SigningKey(Private::Ed25519(key)))
    }

    /// Returns the schemes that this key can sign with, most widely supported first.
    pub fn schemes(&self) -> &'static [Scheme] {
        use Hash::{Sha256, Sha384, Sha512};
        use Scheme::{Ecdsa, EcdsaFixed, RsaPkcs1, RsaPkcs1Sha1, RsaPss};
        match self.kind() {
            KeyType::Rsa => &[
                RsaPkcs1(Sha256),
                RsaPkcs1(Sha384),
                RsaPkcs1(Sha512),
                RsaPss(Sha256),
                RsaPss(Sha384),
                RsaPss(Sha512),
                RsaPkcs1Sha1,
            ],
            KeyType::P256 => &[Ecdsa(Sha256), EcdsaFixed(Sha256)],
            KeyType::P384 => &[Ecdsa(Sha384), EcdsaFixed(Sha384)],
            KeyType::P521 => &[Ecdsa(Sha512), EcdsaFixed(Sha512)],
            KeyType::Ed25519 => &[Scheme::Ed25519],
        }
    }

    pub fn kind(&self) -> KeyType {
        match &self.0 {
            Private::Rsa { .. } => KeyType::Rsa,
            Private::Ecdsa { kind, .. } => *kind,
            Private::Ed25519(_) => KeyType::Ed25519,
        }
    }

    /// Returns the length of an RSA key's modulus in bytes, or `None` for another type of key.
    pub fn modulus_len(&self) -> Option<usize> {
        match &self.0 {
            Private::Rsa { key, .. } => Some(key.public_modulus_len()),
            Private::Ecdsa { .. } | Private::Ed25519(_) => None,
        }
    }

    /// Returns whether `public` is the public half of this key.
    pub fn belongs_to(&self, public: &VerifyingKey) -> bool {
        let own = match &self.0 {
            Private::Rsa { key, .. } => key.public_key().as_ref(),
            Private::Ecdsa { der, .. } => der.public_key().as_ref(),
            Private::Ed25519(key) => key.public_key().as_ref(),
        };
        public.kind == self.kind() && public.octets == own
    }

    /// Signs `message`. Returns `None` if `scheme` is not in `schemes`.
    pub fn sign(&self, scheme: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        let rng = SystemRandom::new();
        match (&self.0, scheme) {
            (Private::Rsa { legacy, .. }, Scheme::RsaPkcs1Sha1) => legacy.sign(message),
            (Private::Rsa { key, .. }, _) => {
                let encoding = match scheme {
                    Scheme::RsaPkcs1(Hash::Sha256) => &lc::RSA_PKCS1_SHA256,
                    Scheme::RsaPkcs1(Hash::Sha384) => &lc::RSA_PKCS1_SHA384,
                    Scheme::RsaPkcs1(Hash::Sha512) => &lc::RSA_PKCS1_SHA512,
                    Scheme::RsaPss(Hash::Sha256) => &lc::RSA_PSS_SHA256,
                    Scheme::RsaPss(Hash::Sha384) => &lc::RSA_PSS_SHA384,
                    Scheme::RsaPss(Hash::Sha512) => &lc::RSA_PSS_SHA512,
                    _ => return None,
                };
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(encoding, &rng, message, &mut signature).ok()?;
                Some(signature)
            }
            (Private::Ecdsa { der, fixed, .. }, _) => {
                self.schemes().contains(&scheme).then_some(())?;
                let key = if matches!(scheme, Scheme::Ecdsa(_)) { der } else { fixed };
                Some(key.sign(&rng, message).ok()?.as_ref().to_vec())
            }
            (Private::Ed25519(key), Scheme::Ed25519) => Some(key.sign(message).as_ref().to_vec()),
            (Private::Ed25519(_), _) => None,
        }
    }
}

/// A public key.
#[derive(Clone, PartialEq, Eq)]
pub struct VerifyingKey {
    kind: KeyType,
    /// The X.509 `subjectPublicKey`: `RSAPublicKey`, an EC point, or the 32 octets of Ed25519.
    octets: Vec<u8>,
}

impl VerifyingKey {
    /// Parses a DER `SubjectPublicKeyInfo` (RFC 5280, 4.1.2.7). Returns `None` for an unsupported key.
    pub fn from_spki(der: &[u8]) -> Option<VerifyingKey> {
        let (_, spki) = SubjectPublicKeyInfo::from_der(der).ok()?;
        let octets = spki.subject_public_key.data.to_vec();
        Some(VerifyingKey { kind: identifier::key_kind(&spki.algorithm)?, octets })
    }

    pub fn kind(&self) -> KeyType {
        self.kind
    }

    /// Returns the size of the modulus or of the curve.
    pub fn bits(&self) -> u16 {
        match self.kind {
            KeyType::Rsa => legacy::modulus_bits(&self.octets).unwrap_or(0),
            KeyType::P256 | KeyType::Ed25519 => 256,
            KeyType::P384 => 384,
            KeyType::P521 => 521,
        }
    }

    /// Returns the SHA-1 hash of the raw key, the usual subject key identifier (RFC 5280, 4.2.1.2).
    pub fn sha1(&self) -> [u8; 20] {
        crate::hash::sha1(&[&self.octets])
    }

    pub fn verify(&self, scheme: Scheme, message: &[u8], signature: &[u8]) -> bool {
        let Some(algorithm) = self.algorithm(scheme) else { return false };
        lc::UnparsedPublicKey::new(algorithm, &self.octets).verify(message, signature).is_ok()
    }

    fn algorithm(&self, scheme: Scheme) -> Option<&'static dyn VerificationAlgorithm> {
        use Hash::{Sha256, Sha384, Sha512};
        use Scheme::{Ecdsa, EcdsaFixed, RsaPkcs1, RsaPkcs1Sha1, RsaPss};
        Some(match (self.kind, scheme) {
            (KeyType::Rsa, RsaPkcs1(Sha256)) => &lc::RSA_PKCS1_2048_8192_SHA256,
            (KeyType::Rsa, RsaPkcs1(Sha384)) => &lc::RSA_PKCS1_2048_8192_SHA384,
            (KeyType::Rsa, RsaPkcs1(Sha512)) => &lc::RSA_PKCS1_2048_8192_SHA512,
            (KeyType::Rsa, RsaPkcs1Sha1) => &lc::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
            (KeyType::Rsa, RsaPss(Sha256)) => &lc::RSA_PSS_2048_8192_SHA256,
            (KeyType::Rsa, RsaPss(Sha384)) => &lc::RSA_PSS_2048_8192_SHA384,
            (KeyType::Rsa, RsaPss(Sha512)) => &lc::RSA_PSS_2048_8192_SHA512,
            (KeyType::P256, Ecdsa(Sha256)) => &lc::ECDSA_P256_SHA256_ASN1,
            (KeyType::P256, Ecdsa(Sha384)) => &lc::ECDSA_P256_SHA384_ASN1,
            (KeyType::P256, Ecdsa(Sha512)) => &lc::ECDSA_P256_SHA512_ASN1,
            (KeyType::P384, Ecdsa(Sha256)) => &lc::ECDSA_P384_SHA256_ASN1,
            (KeyType::P384, Ecdsa(Sha384)) => &lc::ECDSA_P384_SHA384_ASN1,
            (KeyType::P384, Ecdsa(Sha512)) => &lc::ECDSA_P384_SHA512_ASN1,
            (KeyType::P521, Ecdsa(Sha256)) => &lc::ECDSA_P521_SHA256_ASN1,
            (KeyType::P521, Ecdsa(Sha384)) => &lc::ECDSA_P521_SHA384_ASN1,
            (KeyType::P521, Ecdsa(Sha512)) => &lc::ECDSA_P521_SHA512_ASN1,
            (KeyType::P256, EcdsaFixed(Sha256)) => &lc::ECDSA_P256_SHA256_FIXED,
            (KeyType::P384, EcdsaFixed(Sha384)) => &lc::ECDSA_P384_SHA384_FIXED,
            (KeyType::P521, EcdsaFixed(Sha512)) => &lc::ECDSA_P521_SHA512_FIXED,
            (KeyType::Ed25519, Scheme::Ed25519) => &lc::ED25519,
            _ => return None,
        })
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey({:?})", self.kind())
    }
}

impl fmt::Debug for VerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VerifyingKey({:?})", self.kind)
    }
}

#[cfg(test)]
mod tests;
