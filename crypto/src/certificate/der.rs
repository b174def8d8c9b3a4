//! The DER structure that certificates, CRLs and OCSP responses share: signed data, an algorithm and a signature (RFC 5280, 4.1, 5.1).

use rustls_pki_types::SubjectPublicKeyInfoDer;
use webpki::RawPublicKeyEntity;
use x509_parser::asn1_rs::{Any, Class, Tag};
use x509_parser::prelude::FromDer;

use super::Certificate;
use crate::der::encode;
use crate::signature::Scheme;

/// The longest serial number whose sign counts. Longer ones are random, so no two differ only in their sign. Some CAs
/// encode them without the sign octet, and the stored paths of earlier releases have no sign.
const SIGNED_SERIAL_LEN_MAX: usize = 7;

pub(super) struct Signed<'a> {
    /// The full encoding and the content of the signed data, and of `signatureAlgorithm`.
    pub data: (&'a [u8], &'a [u8]),
    pub algorithm: (&'a [u8], &'a [u8]),
    signature: &'a [u8],
}

impl<'a> Signed<'a> {
    pub fn read(der: &'a [u8]) -> Option<Signed<'a>> {
        Signed::read_start(der).filter(|(_, rest)| rest.is_empty()).map(|(signed, _)| signed)
    }

    /// Like `read`, but also returns the members that follow the signature.
    pub fn read_start(mut der: &'a [u8]) -> Option<(Signed<'a>, &'a [u8])> {
        let mut members = element(&mut der, Tag::Sequence)?.1;
        let (data, algorithm) =
            (element(&mut members, Tag::Sequence)?, element(&mut members, Tag::Sequence)?);
        let signature = element(&mut members, Tag::BitString)?.1.strip_prefix(&[0])?;
        der.is_empty().then_some((Signed { data, algorithm, signature }, members))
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

/// Consumes the next element if it has the context-specific tag `number`. Returns its content.
pub(super) fn explicit<'a>(rest: &mut &'a [u8], number: u32) -> Option<&'a [u8]> {
    let all: &'a [u8] = rest;
    let (after, any) = Any::from_der(all).ok()?;
    (any.class() == Class::ContextSpecific && any.tag() == Tag(number)).then_some(())?;
    *rest = after;
    Some(any.data)
}

/// Consumes a `GeneralName`. Returns the tag number of its form, and its content.
pub(super) fn general_name<'a>(rest: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let all: &'a [u8] = rest;
    let (after, any) = Any::from_der(all).ok()?;
    *rest = after;
    (any.class() == Class::ContextSpecific).then_some((any.tag().0, any.data))
}

/// Converts the content of an `INTEGER` to the form of [`Certificate::serial`].
pub(super) fn serial(content: &[u8]) -> Vec<u8> {
    match content {
        [0x80..=0xff, ..] if content.len() <= SIGNED_SERIAL_LEN_MAX => [&[0], content].concat(),
        _ => super::revocation::trimmed(content).to_vec(),
    }
}

/// Encodes a result of `serial`.
pub(super) fn encode_serial(serial: &[u8]) -> Vec<u8> {
    match serial {
        [0, negative @ ..] => encode(2, negative),
        [1..0x80, ..] => encode(2, serial),
        _ => encode(2, &[&[0], serial].concat()),
    }
}

/// Consumes an `Extension`. Returns the content of its identifier, whether it is critical, and its value.
pub(super) fn extension<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], bool, &'a [u8])> {
    let mut members = element(rest, Tag::Sequence)?.1;
    let kind = element(&mut members, Tag::Oid)?.1;
    let is_critical = element(&mut members, Tag::Boolean).is_some_and(|(_, flag)| flag != [0]);
    Some((kind, is_critical, element(&mut members, Tag::OctetString)?.1))
}
