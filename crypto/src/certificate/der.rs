//! The DER structure that certificates and CRLs share: signed data, an algorithm and a signature (RFC 5280, 4.1, 5.1).

use rustls_pki_types::SubjectPublicKeyInfoDer;
use webpki::RawPublicKeyEntity;
use x509_parser::asn1_rs::{Any, Class, Tag};
use x509_parser::prelude::FromDer;

use super::Certificate;
use crate::signature::Scheme;

pub(super) struct Signed<'a> {
    /// The full encoding and the content of the signed data, and of `signatureAlgorithm`.
    pub data: (&'a [u8], &'a [u8]),
    algorithm: (&'a [u8], &'a [u8]),
    signature: &'a [u8],
}

impl<'a> Signed<'a> {
    pub fn read(mut der: &'a [u8]) -> Option<Signed<'a>> {
        let mut members = element(&mut der, Tag::Sequence)?.1;
        let (data, algorithm) =
            (element(&mut members, Tag::Sequence)?, element(&mut members, Tag::Sequence)?);
        let signature = element(&mut members, Tag::BitString)?.1.strip_prefix(&[0])?;
        (der.is_empty() && members.is_empty()).then_some(Signed { data, algorithm, signature })
    }

    pub fn scheme(&self) -> Option<Scheme> {
        Scheme::from_identifier(self.algorithm.0)
    }

    pub fn is_from(&self, ca: &Certificate) -> bool {
        let spki = SubjectPublicKeyInfoDer::from(ca.spki.as_slice());
        let Ok(key) = RawPublicKeyEntity::try_from(&spki) else { return false };
        let mut fitting = webpki::ALL_VERIFICATION_ALGS
            .iter()
            .filter(|it| it.signature_alg_id().as_ref() == self.algorithm.1);
        fitting.any(|&it| key.verify_signature(it, self.data.0, self.signature).is_ok())
    }
}

/// Consumes the next element if it has `tag`. Returns its full encoding and its content.
pub(super) fn element<'a>(rest: &mut &'a [u8], tag: Tag) -> Option<(&'a [u8], &'a [u8])> {
    let all: &'a [u8] = rest;
    let (after, any) = Any::from_der(all).ok()?;
    (any.class() == Class::Universal && any.tag() == tag).then_some(())?;
    *rest = after;
    Some((all.get(..all.len() - after.len())?, any.data))
}
