//! Certificate revocation lists (RFC 5280, 5): validated once on arrival, consulted at every authentication.
//!
//! ```text
//!   bytes ─> RevocationList::parse_all ─ known issuer, valid signature, fully supported? ─> validated CRL
//!                                                                                                 │
//!   authentication ─> TrustStore::verify ─> Revocations: the newest CRL of each CA <──── put ─────┘
//! ```
//!
//! A CRL applies only to its own CA. Delta CRLs and indirect CRLs are rejected, because `webpki` does not support them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateRevocationListDer, SubjectPublicKeyInfoDer};
use webpki::{BorrowedCertRevocationList, RawPublicKeyEntity};
use x509_parser::asn1_rs::{Any, Class, Tag};
use x509_parser::extensions::{DistributionPointName, GeneralName, ParsedExtension, X509Extension};
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;

use super::{Certificate, same_name};
use crate::hash::sha256;

/// Identifies a CA by name and key, so that all certificates of one CA have the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IssuerId(pub [u8; 32]);

impl IssuerId {
    pub fn of(ca: &Certificate) -> IssuerId {
        IssuerId(sha256(&[&ca.subject, &ca.spki]))
    }
}

/// A CRL whose signature has been verified.
pub struct RevocationList {
    der: Vec<u8>,
    issuer: IssuerId,
    /// `thisUpdate` and `nextUpdate`, in Unix seconds.
    pub this_update: i64,
    pub next_update: i64,
    /// CRLNumber, without leading zeros.
    number: Vec<u8>,
    scope: Option<Scope>,
    /// Sorted, without leading zeros.
    serials: Vec<Box<[u8]>>,
}

/// The reason for rejecting a CRL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrlError {
    Malformed,
    /// No CA has the CRL's issuer name.
    UnknownIssuer,
    /// The signature is not from the named CA, or uses an unsupported algorithm.
    Signature,
    /// The CRL uses an unsupported feature, which could change the meaning of all of it (RFC 5280, 5.2).
    Unsupported,
}

/// The certificates that a partitioned CRL covers (RFC 5280, 5.2.5).
#[derive(Clone, Debug, PartialEq, Eq)]
struct Scope {
    /// Distribution point URIs. A covered certificate names one of them.
    addresses: Vec<String>,
    users_only: bool,
    cas_only: bool,
}

impl RevocationList {
    /// Parses all CRLs in PEM or DER input. Each must be signed by one of `cas`.
    pub fn parse_all(text: &[u8], cas: &[Certificate]) -> Result<Vec<RevocationList>, CrlError> {
        lists_of(text)?.iter().map(|der| RevocationList::from_der(der, cas)).collect()
    }

    //= RV-2
    fn from_der(der: &[u8], cas: &[Certificate]) -> Result<RevocationList, CrlError> {
        let CrlEnvelope { signed, algorithm, signature, issuer, this_update, next_update, number, scope } =
            CrlEnvelope::read(der).ok_or(CrlError::Malformed)?;
        let mut named = cas.iter().filter(|it| same_name(&it.subject, issuer)).peekable();
        named.peek().ok_or(CrlError::UnknownIssuer)?;
        let signer = named.find(|it| it.can_sign_crls && has_signed(it, algorithm, signed, signature));
        let issuer = IssuerId::of(signer.ok_or(CrlError::Signature)?);
        // Parse the entries, which may be many, only after the signature is verified.
        let list = BorrowedCertRevocationList::from_der(der).map_err(|_| CrlError::Unsupported)?;
        let mut serials = Vec::new();
        for entry in &list {
            let entry = entry.map_err(|_| CrlError::Unsupported)?;
            serials.push(trimmed(entry.serial_number).into());
        }
        serials.sort_unstable();
        let number = number.unwrap_or_default();
        Ok(RevocationList { der: der.to_vec(), issuer, this_update, next_update, number, scope, serials })
    }

    /// Returns the DER issuer name of each CRL in `text`, without verifying signatures.
    pub fn issuers_of(text: &[u8]) -> Result<Vec<Vec<u8>>, CrlError> {
        let issuer = |der: &CertificateRevocationListDer<'_>| {
            CrlEnvelope::read(der).map(|frame| frame.issuer.to_vec()).ok_or(CrlError::Malformed)
        };
        lists_of(text)?.iter().map(issuer).collect()
    }

    pub fn as_der(&self) -> &[u8] {
        &self.der
    }

    pub fn issuer(&self) -> IssuerId {
        self.issuer
    }

    /// Returns the number of revoked certificates.
    pub fn len(&self) -> usize {
        self.serials.len()
    }

    pub fn is_empty(&self) -> bool {
        self.serials.is_empty()
    }

    /// Returns whether `nextUpdate` has been reached. `now` is in Unix seconds.
    pub fn is_expired(&self, now: i64) -> bool {
        now >= self.next_update
    }

    /// Returns a key that increases with each new CRL: `thisUpdate`, then the length and digits of the CRL number. Time
    /// comes first because a reinstalled CA restarts its numbering.
    pub fn order(&self) -> (i64, usize, &[u8]) {
        (self.this_update, self.number.len(), &self.number)
    }

    /// Returns whether this CRL supersedes `other`.
    pub fn is_newer_than(&self, other: &RevocationList) -> bool {
        self.order() > other.order()
    }

    fn contains(&self, serial: &[u8]) -> bool {
        self.serials.binary_search_by(|known| (**known).cmp(serial)).is_ok()
    }

    /// Returns whether a certificate of this CRL's CA is within the CRL's scope.
    //= RV-4
    fn covers(&self, certificate: &Certificate) -> bool {
        let Some(scope) = &self.scope else { return true };
        let kind = if certificate.is_ca { !scope.users_only } else { !scope.cas_only };
        let points = certificate.crl_urls.as_ref();
        kind && points.is_none_or(|points| points.iter().any(|it| scope.addresses.contains(it)))
    }
}

/// The fields of a CRL other than its entries.
struct CrlEnvelope<'a> {
    signed: &'a [u8],
    /// The content of `signatureAlgorithm`.
    algorithm: &'a [u8],
    signature: &'a [u8],
    issuer: &'a [u8],
    this_update: i64,
    next_update: i64,
    number: Option<Vec<u8>>,
    scope: Option<Scope>,
}

impl<'a> CrlEnvelope<'a> {
    fn read(der: &'a [u8]) -> Option<CrlEnvelope<'a>> {
        let mut rest = der;
        let mut list = element(&mut rest, Tag::Sequence)?.1;
        if !rest.is_empty() {
            return None;
        }
        let (signed, mut inside) = element(&mut list, Tag::Sequence)?;
        let algorithm = element(&mut list, Tag::Sequence)?.1;
        let signature = element(&mut list, Tag::BitString)?.1.strip_prefix(&[0])?;
        element(&mut inside, Tag::Integer)?;
        element(&mut inside, Tag::Sequence)?;
        let issuer = element(&mut inside, Tag::Sequence)?.0;
        let (this_update, next_update) = (time(&mut inside)?, time(&mut inside)?);
        let mut frame = CrlEnvelope {
            signed,
            algorithm,
            signature,
            issuer,
            this_update,
            next_update,
            number: None,
            scope: None,
        };
        while let Ok((after, any)) = Any::from_der(inside) {
            inside = after;
            if any.class() == Class::ContextSpecific && any.tag() == Tag(0) {
                let mut content = any.data;
                frame.extensions(element(&mut content, Tag::Sequence)?.1)?;
            }
        }
        Some(frame)
    }

    fn extensions(&mut self, mut all: &[u8]) -> Option<()> {
        while !all.is_empty() {
            let (after, extension) = X509Extension::from_der(all).ok()?;
            all = after;
            match extension.parsed_extension() {
                ParsedExtension::CRLNumber(number) => {
                    self.number = Some(trimmed(&number.to_bytes_be()).to_vec())
                }
                ParsedExtension::IssuingDistributionPoint(point) => {
                    self.scope = Some(Scope {
                        addresses: point.distribution_point.iter().flat_map(addresses).collect(),
                        users_only: point.only_contains_user_certs,
                        cas_only: point.only_contains_ca_certs,
                    });
                }
                _ => {}
            }
        }
        Some(())
    }
}

/// Consumes the next DER element, which must have `tag`. Returns its full encoding and its content.
fn element<'a>(rest: &mut &'a [u8], tag: Tag) -> Option<(&'a [u8], &'a [u8])> {
    let all: &'a [u8] = rest;
    let (after, any) = Any::from_der(all).ok()?;
    let whole = all.get(..all.len() - after.len())?;
    *rest = after;
    (any.class() == Class::Universal && any.tag() == tag).then_some((whole, any.data))
}

fn time<'a>(rest: &mut &'a [u8]) -> Option<i64> {
    let all: &'a [u8] = rest;
    let (after, time) = ASN1Time::from_der(all).ok()?;
    *rest = after;
    Some(time.timestamp())
}

/// Returns the URIs of a distribution point.
pub(super) fn addresses(point: &DistributionPointName<'_>) -> Vec<String> {
    let DistributionPointName::FullName(names) = point else { return Vec::new() };
    let address = |name: &GeneralName<'_>| match name {
        GeneralName::URI(address) => Some((*address).to_owned()),
        _ => None,
    };
    names.iter().filter_map(address).collect()
}

/// Strips leading zeros for comparison: DER prepends one to some integers.
pub(super) fn trimmed(mut number: &[u8]) -> &[u8] {
    while let [0, rest @ ..] = number {
        number = rest;
    }
    number
}

fn has_signed(ca: &Certificate, algorithm: &[u8], signed: &[u8], signature: &[u8]) -> bool {
    let spki = SubjectPublicKeyInfoDer::from(ca.spki.as_slice());
    let Ok(key) = RawPublicKeyEntity::try_from(&spki) else { return false };
    let mut fitting =
        webpki::ALL_VERIFICATION_ALGS.iter().filter(|it| it.signature_alg_id().as_ref() == algorithm);
    fitting.any(|&it| key.verify_signature(it, signed, signature).is_ok())
}

/// Splits PEM input into CRLs, or treats the input as one DER CRL.
fn lists_of(text: &[u8]) -> Result<Vec<CertificateRevocationListDer<'_>>, CrlError> {
    let lists: Vec<CertificateRevocationListDer<'_>> = CertificateRevocationListDer::pem_slice_iter(text)
        .collect::<Result<_, _>>()
        .map_err(|_| CrlError::Malformed)?;
    Ok(if lists.is_empty() { vec![CertificateRevocationListDer::from(text)] } else { lists })
}

/// The current CRLs. Clones share state: a CRL takes effect in all of them as soon as `put` returns.
#[derive(Clone, Default)]
pub struct Revocations(Arc<RwLock<CrlTable>>);

#[derive(Default)]
struct CrlTable {
    /// The newest CRL of each CA and scope.
    lists: BTreeMap<IssuerId, Vec<Arc<RevocationList>>>,
    expected: BTreeSet<IssuerId>,
}

/// The revocation status of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevocationStatus {
    Good,
    Revoked,
    /// No CRL covers the certificate, or the newest one has expired.
    Unknown {
        expected: bool,
    },
}

impl Revocations {
    /// Records that this CA must always have a CRL.
    pub fn expect(&self, ca: IssuerId) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).expected.insert(ca);
    }

    /// Stores a CRL. Returns false if the stored one is at least as new.
    //= RV-3
    pub fn put(&self, list: Arc<RevocationList>) -> bool {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let lists = known.lists.entry(list.issuer).or_default();
        match lists.iter_mut().find(|it| it.scope == list.scope) {
            Some(old) if !list.is_newer_than(old) => return false,
            Some(old) => *old = list,
            None => lists.push(list),
        }
        true
    }

    pub fn lists_of(&self, ca: IssuerId) -> Vec<Arc<RevocationList>> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        known.lists.get(&ca).cloned().unwrap_or_default()
    }

    /// Returns whether a CRL lists this certificate. Expired CRLs count, because revocation is permanent.
    pub(super) fn is_revoked(&self, issuer: IssuerId, serial: &[u8]) -> bool {
        self.lists_of(issuer).iter().any(|list| list.contains(serial))
    }

    //= RV-1
    pub(super) fn status(&self, issuer: IssuerId, certificate: &Certificate, now: i64) -> RevocationStatus {
        if self.is_revoked(issuer, &certificate.serial) {
            return RevocationStatus::Revoked;
        }
        let applies = |list: &Arc<RevocationList>| !list.is_expired(now) && list.covers(certificate);
        if self.lists_of(issuer).iter().any(applies) {
            return RevocationStatus::Good;
        }
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        RevocationStatus::Unknown {
            expected: known.expected.contains(&issuer) || certificate.crl_urls.is_some(),
        }
    }
}

impl CrlError {
    pub fn text(self) -> &'static str {
        match self {
            CrlError::Malformed => "it contains no valid CRL (PEM or DER)",
            CrlError::UnknownIssuer => "the CRL is from another CA",
            CrlError::Signature => "the CRL's signature is invalid or unsupported",
            CrlError::Unsupported => "this type of CRL is not supported",
        }
    }
}

impl fmt::Debug for RevocationList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RevocationList({} entries, until {})", self.serials.len(), self.next_update)
    }
}

impl fmt::Debug for Revocations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        f.debug_set().entries(known.lists.values().flatten()).finish()
    }
}

#[cfg(test)]
mod tests;
