//! OCSP requests and the verification of their responses (RFC 6960).
//!
//! A response counts only if its signer is the certificate's CA, a responder that this CA has certified for the purpose
//! (4.2.2.2), or a responder that the configuration names. It must be current, and must not contradict the nonce of the
//! request. It may lack the nonce, because many responders sign their responses in advance (RFC 5019, 2.2.1).

use x509_parser::asn1_rs::{Any, Class, Tag};
use x509_parser::prelude::FromDer;

use super::der::{Signed, element, encode_serial, explicit, extension, serial};
use super::revocation::time;
use super::{CLOCK_SKEW_S, Certificate, IssuerId, PathRules, Revocations};
use crate::der::encode;
use crate::hash::sha1;

/// The contents of the object identifiers id-sha1, id-pkix-ocsp-basic and id-pkix-ocsp-nonce.
const SHA1_OID: &[u8] = &[0x2b, 0x0e, 3, 2, 0x1a];
const BASIC_OID: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 0x30, 1, 1];
const NONCE_OID: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 0x30, 1, 2];

/// The validity of a response without `nextUpdate`.
const DEFAULT_VALIDITY_S: i64 = 600;
/// The most certificates in a response that are tried as its signer.
const SIGNERS_MAX: usize = 8;

/// A question about one certificate.
#[derive(Clone, Copy, Debug)]
pub struct OcspRequest<'a> {
    pub issuer: &'a Certificate,
    /// As in [`Certificate::serial`].
    pub serial: &'a [u8],
    /// Fresh random bytes (RFC 8954). `None` for a responder that refuses them.
    pub nonce: Option<[u8; 16]>,
}

/// A verified statement about one certificate. Times are in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OcspStatus {
    pub is_revoked: bool,
    pub this_update: i64,
    pub next_update: i64,
    /// Whether only the configuration vouches for its signer.
    pub has_configured_signer: bool,
}

/// The reason why a response gives no status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OcspError {
    Malformed,
    /// An `OCSPResponseStatus` other than `successful`.
    Refused(u8),
    Signature,
    /// The response has an unknown critical extension.
    Unsupported,
    Nonce,
    /// The response is about other certificates, or its status is `unknown`.
    Unknown,
    Validity,
}

impl OcspRequest<'_> {
    /// Encodes the unsigned request.
    pub fn to_der(&self) -> Vec<u8> {
        let sequence = |members: &[Vec<u8>]| encode(0x30, &members.concat());
        let [name, key] = self.issuer_hashes();
        let id = sequence(&[
            sequence(&[encode(6, SHA1_OID), encode(5, &[])]),
            encode(4, &name),
            encode(4, &key),
            encode_serial(self.serial),
        ]);
        let extensions = self.nonce.map(|nonce| {
            let nonce = sequence(&[encode(6, NONCE_OID), encode(4, &encode(4, &nonce))]);
            encode(0xa2, &sequence(&[nonce]))
        });
        sequence(&[sequence(&[sequence(&[sequence(&[id])]), extensions.unwrap_or_default()])])
    }

    /// Verifies a response at `now`, in Unix seconds. `revocations` has the configured signers.
    pub fn verify(&self, der: &[u8], revocations: &Revocations, now: i64) -> Result<OcspStatus, OcspError> {
        let (signed, mut rest) = Signed::read_start(basic_response(der)?).ok_or(OcspError::Malformed)?;
        let certificates = explicit(&mut rest, 0).and_then(|mut all| element(&mut all, Tag::Sequence));
        let by_ca = self.is_signed_for_ca(&signed, certificates.unwrap_or_default().1, revocations, now);
        if !by_ca {
            let sources = revocations.sources();
            let configured = sources.ocsp.get(&IssuerId::of(self.issuer));
            let mut signers = configured.into_iter().flat_map(|it| &it.signers);
            if !signers.any(|signer| signer.is_valid_at(now) && signed.is_from(signer)) {
                return Err(OcspError::Signature);
            }
        }
        let (mut responses, extensions) = response_data(signed.data.1).ok_or(OcspError::Malformed)?;
        self.check_extensions(extensions)?;
        while let Some((_, mut single)) = element(&mut responses, Tag::Sequence) {
            let id = element(&mut single, Tag::Sequence).ok_or(OcspError::Malformed)?.1;
            if self.is_about(id) == Some(true) {
                return Ok(OcspStatus { has_configured_signer: !by_ca, ..self.status(single, now)? });
            }
        }
        Err(OcspError::Unknown)
    }

    /// Returns `issuerNameHash` and `issuerKeyHash`. They only select the CA, so SHA-1 does no harm (RFC 5019, 2.1.1).
    fn issuer_hashes(&self) -> [[u8; 20]; 2] {
        let key = || {
            let mut members = element(&mut &self.issuer.spki[..], Tag::Sequence)?.1;
            element(&mut members, Tag::Sequence)?;
            element(&mut members, Tag::BitString)?.1.get(1..)
        };
        [sha1(&[&self.issuer.subject]), sha1(&[key().unwrap_or_default()])]
    }

    /// Returns whether the CA has signed, itself or through one of `certificates`.
    fn is_signed_for_ca(
        &self,
        signed: &Signed<'_>,
        mut certificates: &[u8],
        known: &Revocations,
        now: i64,
    ) -> bool {
        let sent = std::iter::from_fn(|| element(&mut certificates, Tag::Sequence)).take(SIGNERS_MAX);
        signed.is_from(self.issuer)
            || sent.filter_map(|(der, _)| Certificate::from_der(der).ok()).any(|signer| {
                signer.can_sign_ocsp
                    && signer.can_sign
                    && (!signer.restrictions.has_unreadable_usage
                        || known.sources().rules == PathRules::Lenient)
                    && signer.is_valid_at(now)
                    && signer.is_issued_by(self.issuer)
                    && !known.is_revoked(IssuerId::of(self.issuer), &signer.serial)
                    && signed.is_from(&signer)
            })
    }

    /// Compares the content of a `CertID`.
    fn is_about(&self, mut id: &[u8]) -> Option<bool> {
        let mut algorithm = element(&mut id, Tag::Sequence)?.1;
        let hashes = [element(&mut id, Tag::OctetString)?.1, element(&mut id, Tag::OctetString)?.1];
        let [name, key] = self.issuer_hashes();
        Some(
            element(&mut algorithm, Tag::Oid)?.1 == SHA1_OID
                && hashes == [&name[..], &key[..]]
                && serial(element(&mut id, Tag::Integer)?.1) == self.serial,
        )
    }

    /// Reads a `SingleResponse` after its `CertID`.
    fn status(&self, single: &[u8], now: i64) -> Result<OcspStatus, OcspError> {
        let (mut rest, status) = Any::from_der(single).map_err(|_| OcspError::Malformed)?;
        let is_revoked = match (status.class(), status.tag().0) {
            (Class::ContextSpecific, 0) => false,
            (Class::ContextSpecific, 1) => true,
            (Class::ContextSpecific, 2) => return Err(OcspError::Unknown),
            _ => return Err(OcspError::Malformed),
        };
        let this_update = time(&mut rest).ok_or(OcspError::Malformed)?;
        let next_update = match explicit(&mut rest, 0) {
            Some(mut next) => time(&mut next).ok_or(OcspError::Malformed)?,
            None => this_update + DEFAULT_VALIDITY_S,
        };
        self.check_extensions(explicit(&mut rest, 1))?;
        // As with a CRL, a revocation still counts when the response has expired.
        if this_update > now + CLOCK_SKEW_S || now >= next_update && !is_revoked {
            return Err(OcspError::Validity);
        }
        Ok(OcspStatus { is_revoked, this_update, next_update, has_configured_signer: false })
    }

    fn check_extensions(&self, extensions: Option<&[u8]>) -> Result<(), OcspError> {
        let Some(mut wrapped) = extensions else { return Ok(()) };
        let mut all = element(&mut wrapped, Tag::Sequence).ok_or(OcspError::Malformed)?.1;
        while !all.is_empty() {
            let (kind, is_critical, value) = extension(&mut all).ok_or(OcspError::Malformed)?;
            if kind == NONCE_OID && self.nonce.is_none_or(|nonce| value != encode(4, &nonce)) {
                return Err(OcspError::Nonce);
            }
            if kind != NONCE_OID && is_critical {
                return Err(OcspError::Unsupported);
            }
        }
        Ok(())
    }
}

/// Returns the encoded `BasicOCSPResponse` of an `OCSPResponse`.
fn basic_response(mut der: &[u8]) -> Result<&[u8], OcspError> {
    let mut members = element(&mut der, Tag::Sequence).ok_or(OcspError::Malformed)?.1;
    match element(&mut members, Tag::Enumerated) {
        Some((_, [0])) => {}
        Some((_, [status])) => return Err(OcspError::Refused(*status)),
        _ => return Err(OcspError::Malformed),
    }
    let wrapped = explicit(&mut members, 0).and_then(|mut bytes| element(&mut bytes, Tag::Sequence));
    let mut bytes = wrapped.ok_or(OcspError::Malformed)?.1;
    match (element(&mut bytes, Tag::Oid), element(&mut bytes, Tag::OctetString)) {
        (Some((_, BASIC_OID)), Some((_, basic))) => Ok(basic),
        _ => Err(OcspError::Malformed),
    }
}

/// Returns the content of `responses`, and the extensions, from the content of a `ResponseData`.
fn response_data(mut data: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    // The version and the responder ID. The signature, not the ID, tells who has signed.
    explicit(&mut data, 0);
    explicit(&mut data, 1).or_else(|| explicit(&mut data, 2))?;
    element(&mut data, Tag::GeneralizedTime)?;
    Some((element(&mut data, Tag::Sequence)?.1, explicit(&mut data, 1)))
}

impl OcspError {
    pub fn text(self) -> &'static str {
        match self {
            OcspError::Malformed => "the answer is not a valid OCSP response",
            OcspError::Refused(3) => "the OCSP responder asks to try later",
            OcspError::Refused(5) => "the OCSP responder requires signed requests",
            OcspError::Refused(6) => "the OCSP responder is not responsible for this certificate",
            OcspError::Refused(_) => "the OCSP responder reports an error",
            OcspError::Signature => "the OCSP response has no valid signature of an authorized responder",
            OcspError::Unsupported => "the OCSP response has an unknown critical extension",
            OcspError::Nonce => "the OCSP response belongs to another request",
            OcspError::Unknown => "the OCSP responder does not know the certificate",
            OcspError::Validity => "the OCSP response has expired or is not yet valid",
        }
    }
}

#[cfg(test)]
mod tests;
