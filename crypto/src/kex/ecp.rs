//! ECP groups over aws-lc (RFC 5903): the KE payload is x | y, the shared secret is x.

use aws_lc_rs::agreement::{self, ECDH_P256, ECDH_P384, ECDH_P521, ParsedPublicKey, UnparsedPublicKey};
use aws_lc_rs::encoding::{AsBigEndian, EcPrivateKeyBin};

use super::Group;
use crate::Secret;

/// The SEC 1 prefix of an uncompressed point. IKEv2 omits it.
const UNCOMPRESSED: u8 = 4;

pub(super) struct EcpKey(agreement::PrivateKey);

impl EcpKey {
    /// Imports a big-endian scalar. Returns `None` unless 0 < scalar < curve order.
    pub(super) fn import(group: Group, scalar: &[u8]) -> Option<EcpKey> {
        agreement::PrivateKey::from_private_key(algorithm(group), scalar).ok().map(EcpKey)
    }

    pub(super) fn export(&self) -> Secret {
        let scalar: EcPrivateKeyBin<'_> = self.0.as_be_bytes().expect("an ECP private key can be exported");
        Secret::from_slice(scalar.as_ref())
    }

    pub(super) fn public(&self) -> Vec<u8> {
        let point = self.0.compute_public_key().expect("an ECP private key has a public point");
        point.as_ref()[1..].to_vec()
    }

    /// Returns `None` unless x | y is a point on the curve (RFC 6989, 2.3). Only uncompressed points are accepted, and
    /// all curves have cofactor 1, so there are no points of small order to check for.
    //= IK-26
    pub(super) fn agree(&self, peer: &[u8]) -> Option<Secret> {
        agreement::agree(&self.0, point(self.0.algorithm(), peer), (), |x| Ok(Secret::from_slice(x))).ok()
    }
}

/// Returns true if `agree` accepts `peer`.
pub(super) fn is_valid(group: Group, peer: &[u8]) -> bool {
    ParsedPublicKey::try_from(&point(algorithm(group), peer)).is_ok()
}

fn algorithm(group: Group) -> &'static agreement::Algorithm {
    match group {
        Group::Ecp256 => &ECDH_P256,
        Group::Ecp384 => &ECDH_P384,
        Group::Ecp521 => &ECDH_P521,
        _ => unreachable!("not an ECP group"),
    }
}

fn point(algorithm: &'static agreement::Algorithm, coordinates: &[u8]) -> UnparsedPublicKey<Vec<u8>> {
    UnparsedPublicKey::new(algorithm, [&[UNCOMPRESSED], coordinates].concat())
}
