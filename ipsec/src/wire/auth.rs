//! Authentication (RFC 7296, 3.8): `method (1) | reserved (3) | data`.
//!
//! A signature is carried in one of two forms: with a method that implies the scheme, or after the identifier of its
//! scheme (RFC 7427, 3):
//!
//! ```text
//!   method 1, 9, 10   signature
//!   method 14         length (1) | AlgorithmIdentifier | signature
//! ```

use crypto::signature::{Hash, Scheme, SigningKey};

use super::error::Malformed;
use super::reader::Reader;
use super::registry::{AuthMethod, HashId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    pub method: AuthMethod,
    pub data: Vec<u8>,
}

/// The signature schemes that have their own authentication method (RFC 7296, 3.8; RFC 4754).
const LEGACY_METHODS: [(AuthMethod, Scheme); 4] = [
    (AuthMethod::RSA_SIGNATURE, Scheme::RsaPkcs1Sha1),
    (AuthMethod::ECDSA_256, Scheme::EcdsaFixed(Hash::Sha256)),
    (AuthMethod::ECDSA_384, Scheme::EcdsaFixed(Hash::Sha384)),
    (AuthMethod::ECDSA_521, Scheme::EcdsaFixed(Hash::Sha512)),
];

impl Auth {
    /// The hashes accepted in digital signatures. SHA-1 is excluded (RFC 8247, 3).
    //= AL-1
    pub const HASHES: [HashId; 4] = [HashId::SHA2_256, HashId::SHA2_384, HashId::SHA2_512, HashId::IDENTITY];

    /// Signs `octets` using one of the `hashes` that the peer announced, or else a legacy method. Returns `None` if the
    /// key supports neither.
    //= IK-55
    //= EX-2
    pub fn sign(key: &SigningKey, hashes: &[HashId], octets: &[u8]) -> Option<Auth> {
        if let Some(scheme) = Auth::announced_scheme(key, hashes) {
            let identifier = scheme.identifier()?;
            let mut data = vec![u8::try_from(identifier.len()).ok()?];
            data.extend(identifier);
            data.extend(key.sign(scheme, octets)?);
            return Some(Auth { method: AuthMethod::DIGITAL_SIGNATURE, data });
        }
        let (method, scheme) =
            LEGACY_METHODS.into_iter().find(|(_, scheme)| key.schemes().contains(scheme))?;
        Some(Auth { method, data: key.sign(scheme, octets)? })
    }

    /// Returns the first scheme of `key` with one of the peer's `hashes`. Without one, `sign` uses a legacy method.
    pub fn announced_scheme(key: &SigningKey, hashes: &[HashId]) -> Option<Scheme> {
        key.schemes()
            .iter()
            .copied()
            .find(|scheme| hash_of(*scheme).is_some_and(|hash| hashes.contains(&hash)))
    }

    /// Returns the scheme and the signature, or `None` if the method or scheme is not accepted.
    //= IK-55
    //= AL-1
    pub fn signature(&self) -> Option<(Scheme, &[u8])> {
        if self.method != AuthMethod::DIGITAL_SIGNATURE {
            let (_, scheme) = LEGACY_METHODS.into_iter().find(|(method, _)| *method == self.method)?;
            return Some((scheme, &self.data));
        }
        let mut reader = Reader::new(&self.data);
        let len = usize::from(reader.u8().ok()?);
        let scheme = Scheme::from_identifier(reader.take(len).ok()?)?;
        Some((scheme, reader.rest()))
    }

    pub fn parse(body: &[u8]) -> Result<Auth, Malformed> {
        let mut reader = Reader::new(body);
        let method = AuthMethod(reader.u8()?);
        reader.take(3)?;
        let data = reader.rest();
        if data.is_empty() {
            return Err(Malformed("no authentication data"));
        }
        Ok(Auth { method, data: data.to_vec() })
    }

    pub fn emit(&self, out: &mut Vec<u8>) {
        out.extend([self.method.0, 0, 0, 0]);
        out.extend(&self.data);
    }
}

/// Returns the hash that a peer must announce to verify `scheme`, or `None` for a legacy-only scheme.
fn hash_of(scheme: Scheme) -> Option<HashId> {
    match scheme {
        Scheme::RsaPkcs1(hash) | Scheme::RsaPss(hash) | Scheme::Ecdsa(hash) => Some(match hash {
            Hash::Sha256 => HashId::SHA2_256,
            Hash::Sha384 => HashId::SHA2_384,
            Hash::Sha512 => HashId::SHA2_512,
        }),
        Scheme::Ed25519 => Some(HashId::IDENTITY),
        Scheme::EcdsaFixed(_) | Scheme::RsaPkcs1Sha1 => None,
    }
}
