//! RSASSA-PKCS1-v1_5 signing with SHA-1 (RFC 8017, 8.2), for legacy clients. aws-lc supports this scheme only for
//! verification, so this module does the exponentiation, in constant time.

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der};
use aws_lc_rs::signature::{
    KeyPair, RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, RsaKeyPair, UnparsedPublicKey,
};
use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use crypto_bigint::{BoxedUint, Odd};
use x509_parser::asn1_rs::{Any, FromDer};
use zeroize::Zeroize;

use crate::Secret;
use crate::hash::sha1;

/// The DigestInfo prefix for SHA-1 (RFC 8017, 9.2, note 1).
const DIGEST_INFO: [u8; 15] =
    [0x30, 0x21, 0x30, 0x09, 0x06, 0x05, 0x2b, 0x0e, 0x03, 0x02, 0x1a, 0x05, 0x00, 0x04, 0x14];

pub(super) struct Sha1Key {
    modulus: BoxedMontyParams,
    exponent: Secret,
    /// `RSAPublicKey`.
    public: Vec<u8>,
    len: usize,
}

impl Sha1Key {
    pub fn of(key: &RsaKeyPair) -> Option<Sha1Key> {
        let pkcs8: Pkcs8V1Der<'_> = key.as_der().ok()?;
        // PrivateKeyInfo: version, algorithm, key; RSAPrivateKey: version, n, e, d and more.
        let private = parts(Any::from_der(pkcs8.as_ref()).ok()?.1.data).nth(2)?;
        let mut numbers = parts(Any::from_der(private).ok()?.1.data).skip(1);
        let (modulus, exponent) = (numbers.next()?, numbers.nth(1)?);
        let len = key.public_modulus_len();
        let modulus = BoxedUint::from_be_slice(without_sign(modulus), u32::try_from(len * 8).ok()?).ok()?;
        Some(Sha1Key {
            modulus: BoxedMontyParams::new(Option::from(Odd::new(modulus))?),
            exponent: Secret::from_slice(without_sign(exponent)),
            public: key.public_key().as_ref().to_vec(),
            len,
        })
    }

    /// Signs `message`. Returns `None` if the result does not verify, because a faulty signature could leak the key.
    pub fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let digest = sha1(&[message]);
        let padding = self.len.checked_sub(3 + DIGEST_INFO.len() + digest.len())?;
        let padded = [&[0, 1][..], &vec![0xff; padding], &[0], &DIGEST_INFO, &digest].concat();
        let bits = u32::try_from(self.len * 8).ok()?;
        let number = BoxedUint::from_be_slice(&padded, bits).ok()?;
        let mut exponent = BoxedUint::from_be_slice(self.exponent.as_bytes(), bits).ok()?;
        let power = BoxedMontyForm::new(number, &self.modulus).pow(&exponent);
        exponent.zeroize();
        let wide = power.retrieve().to_be_bytes();
        let signature = wide[wide.len().checked_sub(self.len)?..].to_vec();
        let public = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY, &self.public);
        public.verify(message, &signature).ok()?;
        Some(signature)
    }
}

/// Returns the size of the modulus in an `RSAPublicKey`.
pub(super) fn modulus_bits(public: &[u8]) -> Option<u16> {
    let modulus = without_sign(parts(parts(public).next()?).next()?);
    u16::try_from(8 * modulus.len() - modulus.first()?.leading_zeros() as usize).ok()
}

/// The contents of the elements of a DER sequence.
fn parts(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (after, part) = Any::from_der(rest).ok()?;
        rest = after;
        Some(part.data)
    })
}

/// Strips the zero octet that DER prepends to a positive integer whose high bit is set.
fn without_sign(integer: &[u8]) -> &[u8] {
    integer.strip_prefix(&[0]).unwrap_or(integer)
}
