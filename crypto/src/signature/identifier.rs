//! Encodes and decodes signature schemes as PKIX AlgorithmIdentifiers (RFC 5280, 4.1.1.2; RFC 4055; RFC 5758; RFC
//! 8410).
//!
//! Encoding produces one form per scheme. Decoding accepts equivalent forms: NULL or absent parameters, explicit or
//! omitted defaults.

use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::prelude::FromDer;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::AlgorithmIdentifier;

use super::{Hash, KeyType, Scheme};
use crate::der;

const RSA: Oid<'static> = oid!(1.2.840.113549.1.1.1);
const RSA_PSS: Oid<'static> = oid!(1.2.840.113549.1.1.10);
const MGF1: Oid<'static> = oid!(1.2.840.113549.1.1.8);
const EC: Oid<'static> = oid!(1.2.840.10045.2.1);
const P256: Oid<'static> = oid!(1.2.840.10045.3.1.7);
const P384: Oid<'static> = oid!(1.3.132.0.34);
const P521: Oid<'static> = oid!(1.3.132.0.35);
const ED25519: Oid<'static> = oid!(1.3.101.112);

static HASHES: [(Hash, Oid<'static>, u32); 3] = [
    (Hash::Sha256, oid!(2.16.840.1.101.3.4.2.1), 32),
    (Hash::Sha384, oid!(2.16.840.1.101.3.4.2.2), 48),
    (Hash::Sha512, oid!(2.16.840.1.101.3.4.2.3), 64),
];

static PLAIN: [(Scheme, Oid<'static>); 7] = [
    (Scheme::RsaPkcs1(Hash::Sha256), oid!(1.2.840.113549.1.1.11)),
    (Scheme::RsaPkcs1(Hash::Sha384), oid!(1.2.840.113549.1.1.12)),
    (Scheme::RsaPkcs1(Hash::Sha512), oid!(1.2.840.113549.1.1.13)),
    (Scheme::Ecdsa(Hash::Sha256), oid!(1.2.840.10045.4.3.2)),
    (Scheme::Ecdsa(Hash::Sha384), oid!(1.2.840.10045.4.3.3)),
    (Scheme::Ecdsa(Hash::Sha512), oid!(1.2.840.10045.4.3.4)),
    (Scheme::Ed25519, ED25519),
];

impl Scheme {
    /// Returns the DER AlgorithmIdentifier, or `None` for fixed-length ECDSA, which has none, and for SHA-1, which must
    /// not be advertised.
    pub fn identifier(self) -> Option<Vec<u8>> {
        const NULL: &[u8] = &[5, 0];
        if let Scheme::RsaPss(hash) = self {
            let (_, oid, salt) = HASHES.iter().find(|(known, ..)| *known == hash)?;
            let hash = sequence(&[&der::encode(6, oid.as_bytes()), NULL]);
            let mask = sequence(&[&der::encode(6, MGF1.as_bytes()), &hash]);
            let parameters = sequence(&[
                &der::encode(0xa0, &hash),
                &der::encode(0xa1, &mask),
                &der::encode(0xa2, &der::encode(2, &[*salt as u8])),
            ]);
            return Some(sequence(&[&der::encode(6, RSA_PSS.as_bytes()), &parameters]));
        }
        let (_, oid) = PLAIN.iter().find(|(scheme, _)| *scheme == self)?;
        let parameters = if matches!(self, Scheme::RsaPkcs1(_)) { NULL } else { &[] };
        Some(sequence(&[&der::encode(6, oid.as_bytes()), parameters]))
    }

    /// Decodes an AlgorithmIdentifier. Returns `None` for an unsupported scheme or trailing bytes.
    pub fn from_identifier(der: &[u8]) -> Option<Scheme> {
        let (rest, identifier) = AlgorithmIdentifier::from_der(der).ok()?;
        if !rest.is_empty() {
            return None;
        }
        if identifier.algorithm == RSA_PSS {
            return pss(&identifier);
        }
        let plain = PLAIN.iter().find(|(_, oid)| *oid == identifier.algorithm);
        plain.map(|(scheme, _)| *scheme)
    }
}

/// Accepts only the common PSS parameters: the same hash for message and mask, and a salt as long as the hash.
fn pss(identifier: &AlgorithmIdentifier<'_>) -> Option<Scheme> {
    let parameters = RsaSsaPssParams::try_from(identifier.parameters()?).ok()?;
    let mask = parameters.mask_gen_algorithm().ok()?;
    let (hash, oid, salt) = HASHES.iter().find(|(_, oid, _)| oid == parameters.hash_algorithm_oid())?;
    let usual = mask.mgf == MGF1
        && mask.hash == *oid
        && parameters.salt_length() == *salt
        && parameters.trailer_field() == 1;
    usual.then_some(Scheme::RsaPss(*hash))
}

/// Returns the key type that the algorithm of a `SubjectPublicKeyInfo` denotes.
pub(super) fn key_kind(identifier: &AlgorithmIdentifier<'_>) -> Option<KeyType> {
    let algorithm = &identifier.algorithm;
    if *algorithm == RSA {
        return Some(KeyType::Rsa);
    }
    if *algorithm == ED25519 {
        return Some(KeyType::Ed25519);
    }
    let curve = (*algorithm == EC).then(|| identifier.parameters()?.as_oid().ok())??;
    [(P256, KeyType::P256), (P384, KeyType::P384), (P521, KeyType::P521)]
        .into_iter()
        .find(|(oid, _)| *oid == curve)
        .map(|(_, kind)| kind)
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    der::concat(0x30, parts)
}
