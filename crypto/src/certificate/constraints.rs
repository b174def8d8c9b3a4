//! Constraints on the keys and signatures of a certification path, with the meaning that they have in strongSwan.

use super::ChainError;
use crate::signature::{Hash, KeyType, Scheme, VerifyingKey};

/// A family of public key algorithms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// As a signature, RSASSA-PKCS1-v1_5.
    Rsa,
    RsaPss,
    Ecdsa,
    EdDsa,
    /// An algorithm that no constraint can name.
    Other,
}

/// The family and size of a key, or the family of a signature and the size of its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Strength {
    pub family: Family,
    /// For an EdDSA signature, which has no separate hash, the size of the key.
    pub bits: u16,
}

/// What the constraints need to know about a validated path. It is stored with an SA, for later configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathProfile {
    /// SHA-256 of the end-entity certificate.
    pub fingerprint: [u8; 32],
    /// The keys of all certificates, including the root.
    pub keys: Vec<Strength>,
    /// The signatures of all certificates except the root.
    pub signatures: Vec<Strength>,
    /// The signature in the peer's AUTH payload. `None` with EAP-TLS.
    pub authentication: Option<Strength>,
    /// The certificate policies that hold for the whole path.
    pub policies: Vec<String>,
    /// The subject of a CA on the path: the one that was required, or else that of the peer's issuer if it was not configured.
    pub ca_name: Option<Vec<u8>>,
}

/// An empty list constrains nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Constraints {
    /// Every RSA and ECDSA key must be at least as large as one entry of its family.
    pub keys: Vec<Strength>,
    /// The acceptable signatures on certificates.
    pub signatures: Vec<Strength>,
    /// The acceptable signatures in AUTH. If empty, `signatures` applies.
    pub authentication: Vec<Strength>,
}

impl Constraints {
    pub fn is_empty(&self) -> bool {
        *self == Constraints::default()
    }

    pub(super) fn check(&self, profile: &PathProfile) -> Result<(), ChainError> {
        let is_strong = |key: &Strength| {
            !matches!(key.family, Family::Rsa | Family::Ecdsa)
                || self.keys.iter().any(|least| least.family == key.family && least.bits <= key.bits)
        };
        if !self.keys.is_empty() && !profile.keys.iter().all(is_strong) {
            return Err(ChainError::WeakKey);
        }
        let allows = |list: &[Strength], used: &Strength| list.is_empty() || list.contains(used);
        let in_auth = if self.authentication.is_empty() { &self.signatures } else { &self.authentication };
        let fits = profile.signatures.iter().all(|used| allows(&self.signatures, used))
            && profile.authentication.iter().all(|used| allows(in_auth, used));
        fits.then_some(()).ok_or(ChainError::Scheme)
    }
}

impl Strength {
    pub const ED25519: Strength = Strength { family: Family::EdDsa, bits: 256 };
    pub(super) const UNKNOWN: Strength = Strength { family: Family::Other, bits: 0 };

    pub(super) fn of_key(key: &VerifyingKey) -> Strength {
        let family = match key.kind() {
            KeyType::Rsa => Family::Rsa,
            KeyType::P256 | KeyType::P384 | KeyType::P521 => Family::Ecdsa,
            KeyType::Ed25519 => Family::EdDsa,
        };
        Strength { family, bits: key.bits() }
    }
}

impl From<Scheme> for Strength {
    fn from(scheme: Scheme) -> Strength {
        let (family, hash) = match scheme {
            Scheme::RsaPkcs1(hash) => (Family::Rsa, hash),
            Scheme::RsaPss(hash) => (Family::RsaPss, hash),
            Scheme::Ecdsa(hash) | Scheme::EcdsaFixed(hash) => (Family::Ecdsa, hash),
            Scheme::RsaPkcs1Sha1 => return Strength { family: Family::Rsa, bits: 160 },
            Scheme::Ed25519 => return Strength::ED25519,
        };
        let bits = match hash {
            Hash::Sha256 => 256,
            Hash::Sha384 => 384,
            Hash::Sha512 => 512,
        };
        Strength { family, bits }
    }
}
