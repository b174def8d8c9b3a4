//! IKEv2 key exchange methods: Curve25519 (RFC 8031), ECP-256/384/521 (RFC 5903), MODP-2048/3072/4096 (RFC 3526), ML-KEM
//! (FIPS 203), and MODP-1024 (RFC 2409) for legacy clients.
//!
//! ```text
//!   initiator:   PrivateKey::generate ── public ──> Group::respond ── response ──> PrivateKey::agree
//! ```
//!
//! Public values use the KE payload encoding: MODP left-padded to the length of the prime, ECP as x | y without the
//! leading 04, Curve25519 as the 32 octets of RFC 7748. The shared secret is the input to SKEYSEED: MODP left-padded,
//! ECP x only. Public values are validated as RFC 6989 and RFC 8031 require.
//!
//! A private key can be exported. The key of an outstanding rekey request is part of the replicated record, so that any
//! node can process the response.

mod ecp;
mod mlkem;
mod modp;
#[cfg(test)]
mod tests;

use std::fmt;

use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::Secret;
use crate::rng::Rng;

use ecp::EcpKey;

/// A key exchange method.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Group {
    /// Breakable by a well-funded attacker with one precomputation for all users (RFC 8247, 2.4).
    Modp1024,
    Modp2048,
    Modp3072,
    Modp4096,
    Ecp256,
    Ecp384,
    Ecp521,
    Curve25519,
    MlKem512,
    MlKem768,
    MlKem1024,
}

impl Group {
    pub const ALL: [Group; 11] = [
        Group::Modp1024,
        Group::Modp2048,
        Group::Modp3072,
        Group::Modp4096,
        Group::Ecp256,
        Group::Ecp384,
        Group::Ecp521,
        Group::Curve25519,
        Group::MlKem512,
        Group::MlKem768,
        Group::MlKem1024,
    ];

    /// Returns the length of the initiator's public value in the KE payload, in octets.
    pub fn public_len(self) -> usize {
        match self {
            Group::Modp1024 => 128,
            Group::Modp2048 => 256,
            Group::Modp3072 => 384,
            Group::Modp4096 => 512,
            Group::Ecp256 => 64,
            Group::Ecp384 => 96,
            Group::Ecp521 => 132,
            Group::Curve25519 => 32,
            Group::MlKem512 => 800,
            Group::MlKem768 => 1_184,
            Group::MlKem1024 => 1_568,
        }
    }

    /// Returns the length of the responder's public value. It differs from `public_len` only for ML-KEM.
    pub fn response_len(self) -> usize {
        match self {
            Group::MlKem512 => 768,
            Group::MlKem768 => 1_088,
            Group::MlKem1024 => 1_568,
            other => other.public_len(),
        }
    }

    /// Performs the responder's side of the exchange with the initiator's value `peer`. Returns the responder's public
    /// value and the shared secret for SKEYSEED.
    //= IK-26
    pub fn respond(self, peer: &[u8], rng: &mut dyn Rng) -> Result<(Vec<u8>, Secret), InvalidPublicValue> {
        if let Group::MlKem512 | Group::MlKem768 | Group::MlKem1024 = self {
            return mlkem::encapsulate(self, peer, rng).ok_or(InvalidPublicValue);
        }
        if !self.has_element(peer) {
            return Err(InvalidPublicValue);
        }
        let private = PrivateKey::generate(self, rng);
        let shared = private.agree(peer)?;
        Ok((private.public, shared))
    }

    /// Validates a Diffie-Hellman public value at a fraction of the cost of an exchange. Only `agree` can recognise a
    /// Curve25519 point of small order.
    fn has_element(self, value: &[u8]) -> bool {
        value.len() == self.public_len()
            && match self {
                Group::Modp1024 | Group::Modp2048 | Group::Modp3072 | Group::Modp4096 => {
                    modp::is_valid(self, value)
                }
                Group::Ecp256 | Group::Ecp384 | Group::Ecp521 => ecp::is_valid(self, value),
                Group::Curve25519 | Group::MlKem512 | Group::MlKem768 | Group::MlKem1024 => true,
            }
    }

    /// Returns the approximate CPU time of `respond` on a slow server, in microseconds.
    pub fn cost_us(self) -> u64 {
        match self {
            Group::Curve25519 | Group::Ecp256 | Group::MlKem512 | Group::MlKem768 | Group::MlKem1024 => 200,
            Group::Modp1024 | Group::Ecp384 => 800,
            Group::Ecp521 => 1_200,
            Group::Modp2048 => 3_000,
            Group::Modp3072 => 9_000,
            Group::Modp4096 => 18_000,
        }
    }

    /// Returns the length of an exported private key, in bytes. MODP exponents are at least twice as long as the
    /// highest strength estimate of RFC 3526 (section 8) for their group.
    pub fn private_len(self) -> usize {
        match self {
            Group::Modp1024 => 32,
            Group::Modp2048 => 40,
            Group::Modp3072 => 56,
            Group::Modp4096 => 64,
            Group::Ecp256 | Group::Curve25519 => 32,
            Group::Ecp384 => 48,
            Group::Ecp521 => 66,
            Group::MlKem512 | Group::MlKem768 | Group::MlKem1024 => mlkem::SEED_LEN,
        }
    }
}

/// The initiator's private key and public value.
pub struct PrivateKey {
    group: Group,
    key: Key,
    public: Vec<u8>,
}

enum Key {
    /// The exponent, big-endian.
    Modp(Secret),
    Ecp(EcpKey),
    Curve25519(StaticSecret),
    /// The seed.
    MlKem(Secret),
}

/// The peer's public value is not in the group, or would reveal the shared secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid public value for the group")]
pub struct InvalidPublicValue;

/// The input is not a valid private key for the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid private key for the group")]
pub struct InvalidPrivateKey;

impl PrivateKey {
    pub fn generate(group: Group, rng: &mut dyn Rng) -> PrivateKey {
        let mut octets = Zeroizing::new(vec![0; group.private_len()]);
        loop {
            rng.fill(&mut octets);
            if group == Group::Ecp521 {
                // 521 bits are 65 bytes and one bit.
                octets[0] &= 1;
            }
            // `import` rejects a scalar that is 0 or not below the curve order: at most once in 2^32 draws.
            if let Ok(key) = PrivateKey::import(group, &octets) {
                return key;
            }
        }
    }

    /// Restores a key from the output of `export`.
    pub fn import(group: Group, octets: &[u8]) -> Result<PrivateKey, InvalidPrivateKey> {
        if octets.len() != group.private_len() {
            return Err(InvalidPrivateKey);
        }
        let (key, public) = match group {
            Group::Modp1024 | Group::Modp2048 | Group::Modp3072 | Group::Modp4096 => {
                let public = modp::public(group, octets).ok_or(InvalidPrivateKey)?;
                (Key::Modp(Secret::from_slice(octets)), public)
            }
            Group::Ecp256 | Group::Ecp384 | Group::Ecp521 => {
                let key = EcpKey::import(group, octets).ok_or(InvalidPrivateKey)?;
                let public = key.public();
                (Key::Ecp(key), public)
            }
            Group::Curve25519 => {
                let mut scalar = Zeroizing::new([0; 32]);
                scalar.copy_from_slice(octets);
                let key = StaticSecret::from(*scalar);
                let public = PublicKey::from(&key).as_bytes().to_vec();
                (Key::Curve25519(key), public)
            }
            Group::MlKem512 | Group::MlKem768 | Group::MlKem1024 => {
                let seed = Secret::from_slice(octets);
                let public = mlkem::public(group, &seed).ok_or(InvalidPrivateKey)?;
                (Key::MlKem(seed), public)
            }
        };
        Ok(PrivateKey { group, key, public })
    }

    pub fn export(&self) -> Secret {
        match &self.key {
            Key::Modp(exponent) => exponent.clone(),
            Key::Ecp(key) => key.export(),
            Key::Curve25519(key) => Secret::from_slice(key.as_bytes()),
            Key::MlKem(seed) => seed.clone(),
        }
    }

    pub fn group(&self) -> Group {
        self.group
    }

    /// Returns the public value in KE payload encoding.
    pub fn public(&self) -> Vec<u8> {
        self.public.clone()
    }

    /// Computes the shared secret for SKEYSEED from the responder's public value.
    //= IK-26
    //= EX-7
    pub fn agree(&self, peer: &[u8]) -> Result<Secret, InvalidPublicValue> {
        if peer.len() != self.group.response_len() {
            return Err(InvalidPublicValue);
        }
        match &self.key {
            Key::Modp(exponent) => {
                modp::agree(self.group, exponent.as_bytes(), peer).ok_or(InvalidPublicValue)
            }
            Key::Ecp(key) => key.agree(peer).ok_or(InvalidPublicValue),
            Key::Curve25519(key) => {
                let mut point = [0; 32];
                point.copy_from_slice(peer);
                let shared = key.diffie_hellman(&PublicKey::from(point));
                // A point of small order yields all zeros for any private key (RFC 8031, 2; RFC 7748, 6.1).
                if !shared.was_contributory() {
                    return Err(InvalidPublicValue);
                }
                Ok(Secret::from_slice(shared.as_bytes()))
            }
            Key::MlKem(seed) => mlkem::decapsulate(self.group, seed, peer).ok_or(InvalidPublicValue),
        }
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({:?})", self.group)
    }
}
