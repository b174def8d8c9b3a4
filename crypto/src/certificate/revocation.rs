//! Certificate revocation lists (RFC 5280, 5): validated once on arrival, consulted at every authentication.
//!
//! ```text
//!   bytes ─> RevocationList::parse_all ─ known issuer, valid signature, fully supported? ─> validated CRL
//!                                                                                                 │
//!   authentication ─> TrustStore::verify ─> Revocations: the newest CRL of each CA <──── put ─────┘
//! ```
//!
//! A CRL is stored under the key that signed it. Indirect CRLs and those for only some reasons are rejected.

mod delta;
pub(super) mod format;
pub(super) mod scope;
mod signers;
mod spare;
mod succession;
mod unchecked;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls_pki_types::CertificateRevocationListDer;
use rustls_pki_types::pem::PemObject;
use webpki::BorrowedCertRevocationList;
use x509_parser::extensions::{DistributionPointName, GeneralName};
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;

pub use self::delta::Coverage;
use self::format::CrlEnvelope;
use self::scope::Scope;
pub use self::spare::SparePoints;
pub use self::unchecked::Unchecked;
use super::name::NameId;
use super::{Certificate, OcspStatus, PathLink, PathRules, RevocationSources, Statuses, Tolerated};

/// Identifies a CA by name and key, so that all certificates of one CA have the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IssuerId(pub [u8; 32]);

impl IssuerId {
    pub fn of(ca: &Certificate) -> IssuerId {
        ca.id
    }
}

/// A CRL whose signature has been verified.
pub struct RevocationList {
    der: Vec<u8>,
    signer: Arc<Certificate>,
    /// `thisUpdate` and `nextUpdate`, in Unix seconds.
    pub this_update: i64,
    pub next_update: i64,
    /// In Unix seconds; `this_update` if unknown.
    received_at: i64,
    is_early: bool,
    /// CRLNumber, without leading zeros.
    number: Vec<u8>,
    /// In a delta CRL, the lowest number of a base CRL that it completes.
    base_number: Option<Vec<u8>>,
    /// The URIs of its delta CRLs, if it announces any.
    delta_urls: Option<Vec<String>>,
    scope: Option<Scope>,
    /// Sorted, in the form of [`Certificate::serial`].
    serials: Vec<Box<[u8]>>,
    /// Likewise, the certificates that a delta CRL releases from hold.
    released: Vec<Box<[u8]>>,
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

impl RevocationList {
    /// Parses all CRLs in PEM or DER input. Each must be signed by one of `cas`.
    pub fn parse_all(text: &[u8], cas: &[Certificate]) -> Result<Vec<RevocationList>, CrlError> {
        lists_of(text)?.iter().map(|der| RevocationList::from_der(der, cas)).collect()
    }

    //= RV-2
    fn from_der(der: &[u8], cas: &[Certificate]) -> Result<RevocationList, CrlError> {
        let envelope = CrlEnvelope::read(der).ok_or(CrlError::Malformed)?;
        let name = NameId::of(envelope.issuer);
        let mut named = cas.iter().filter(|it| it.subject_id == name).peekable();
        named.peek().ok_or(CrlError::UnknownIssuer)?;
        let signer = named.find(|it| it.can_sign_crls && envelope.signed.is_from(it));
        // Parse the entries, which may be many, only after the signature is verified.
        envelope.open(signer.ok_or(CrlError::Signature)?).ok_or(CrlError::Unsupported)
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

    pub fn is_version_1(&self) -> bool {
        CrlEnvelope::read(&self.der).is_some_and(|frame| frame.version.is_none())
    }

    /// Returns whether `webpki` can read this CRL, which earlier releases require of a version 2 CRL.
    pub fn is_readable_by_webpki(&self) -> bool {
        let Ok(list) = BorrowedCertRevocationList::from_der(&self.der) else { return false };
        (&list).into_iter().all(|entry| entry.is_ok())
    }

    /// Returns whether it has an issuing distribution point without a full name, which release 0.2.0 rejects.
    pub fn has_unnamed_scope(&self) -> bool {
        self.scope.as_ref().is_some_and(|scope| !scope.has_full_name)
    }

    /// Returns whether this CRL can stand in for the one at `url`: it is not that of another partition.
    pub fn covers_point(&self, url: &str) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.covers_point(url))
    }

    pub fn issuer(&self) -> IssuerId {
        self.signer.id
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

    /// Returns whether this CRL comes after `other` by `order`.
    pub fn is_newer_than(&self, other: &RevocationList) -> bool {
        self.order() > other.order()
    }

    pub fn contains(&self, serial: &[u8]) -> bool {
        self.serials.binary_search_by(|known| (**known).cmp(serial)).is_ok()
    }

    /// Returns whether a certificate of this CRL's CA is within the CRL's scope.
    pub fn covers(&self, certificate: &Certificate, rules: PathRules) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.covers(certificate, rules))
    }
}

pub(super) fn time<'a>(rest: &mut &'a [u8]) -> Option<i64> {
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

/// Splits PEM input into CRLs, or treats the input as one DER CRL.
fn lists_of(text: &[u8]) -> Result<Vec<CertificateRevocationListDer<'_>>, CrlError> {
    let lists: Vec<CertificateRevocationListDer<'_>> = CertificateRevocationListDer::pem_slice_iter(text)
        .collect::<Result<_, _>>()
        .map_err(|_| CrlError::Malformed)?;
    Ok(if lists.is_empty() { vec![CertificateRevocationListDer::from(text)] } else { lists })
}

/// The current CRLs and OCSP statuses. Clones share state: a CRL takes effect in all of them as soon as `put` returns.
#[derive(Clone, Default)]
pub struct Revocations(Arc<RwLock<CrlTable>>);

#[derive(Default)]
struct CrlTable {
    /// The newest base CRL and delta CRLs of each CA and scope.
    lists: BTreeMap<IssuerId, Vec<Arc<RevocationList>>>,
    /// The signers of the CRLs, and the CAs that were learned from peers.
    cas: Arc<Vec<Certificate>>,
    /// The signer of the last CRL from each URL.
    publishers: BTreeMap<String, Arc<Certificate>>,
    expected: BTreeSet<IssuerId>,
    /// Serial numbers that were revoked without a CRL, by CA.
    revoked: BTreeMap<IssuerId, BTreeSet<Box<[u8]>>>,
    /// The CAs all of whose revocations are passed to `revoke`.
    complete: BTreeSet<IssuerId>,
    sources: Arc<RevocationSources>,
    statuses: Statuses,
    /// Newest first.
    unchecked: Vec<Arc<Unchecked>>,
    /// Newest first.
    tolerated: Vec<Tolerated>,
    spare_points: BTreeMap<(IssuerId, bool, Vec<String>), SparePoints>,
    /// The number of changes to `lists`, `cas` and `revoked`.
    changes: u64,
}

/// The revocation status of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevocationStatus {
    Good,
    Revoked,
    /// A current base CRL does not list the certificate, but no current delta CRL completes it.
    BaseOnly,
    /// Neither a current CRL nor a current OCSP status covers the certificate.
    Unknown {
        expected: bool,
    },
}

impl Revocations {
    /// Records that this CA must always have a CRL.
    pub fn expect(&self, ca: IssuerId) {
        self.0.write().expected.insert(ca);
    }

    /// Records that `revoke` is told of every revocation of this CA, so that its certificates need no CRL.
    pub fn mark_complete(&self, ca: IssuerId) {
        self.0.write().complete.insert(ca);
    }

    /// Revokes a certificate without a CRL. Returns false if this was done before.
    pub fn revoke(&self, ca: IssuerId, serial: &[u8]) -> bool {
        let mut known = self.0.write();
        let is_new = known.revoked.entry(ca).or_default().insert(serial.into());
        known.changes += u64::from(is_new);
        is_new
    }

    pub fn set_sources(&self, sources: RevocationSources) {
        self.0.write().sources = Arc::new(sources);
    }

    pub fn sources(&self) -> Arc<RevocationSources> {
        self.0.read().sources.clone()
    }

    /// Uses these OCSP statuses, which outlive a configuration.
    pub fn set_statuses(&self, statuses: Statuses) {
        self.0.write().statuses = statuses;
    }

    pub(super) fn statuses(&self) -> Statuses {
        self.0.read().statuses.clone()
    }

    /// Stores a CRL. Returns false if the stored one is at least as new.
    //= RV-3
    pub fn put(&self, list: Arc<RevocationList>) -> bool {
        let mut known = self.0.write();
        known.add_ca(&list.signer);
        let is_new = delta::insert(known.lists.entry(list.issuer()).or_default(), &list);
        known.changes += u64::from(is_new);
        is_new
    }

    /// Returns a number that grows whenever a certificate may have been revoked, or an OCSP status is due early.
    pub fn generation(&self) -> u64 {
        let known = self.0.read();
        known.changes + known.statuses.changes()
    }

    pub fn lists_of(&self, ca: IssuerId) -> Vec<Arc<RevocationList>> {
        let known = self.0.read();
        known.lists.get(&ca).cloned().unwrap_or_default()
    }

    /// Returns whether any CRL names delta CRLs or is one.
    pub fn has_deltas(&self) -> bool {
        let known = self.0.read();
        known.lists.values().flatten().any(|list| list.delta_urls.is_some() || list.is_delta())
    }

    /// Returns whether a CRL lists this certificate. Expired CRLs count, because revocation is permanent.
    pub(super) fn is_revoked(&self, issuer: IssuerId, serial: &[u8]) -> bool {
        let known = self.0.read();
        known.revoked.get(&issuer).is_some_and(|serials| serials.contains(serial))
            || known.lists.get(&issuer).is_some_and(|lists| delta::is_listed(lists, serial))
    }

    //= RV-1
    pub(super) fn status(
        &self,
        issuer: IssuerId,
        certificate: &Certificate,
        rules: PathRules,
        now: i64,
    ) -> RevocationStatus {
        if self.is_revoked(issuer, &certificate.serial) {
            return RevocationStatus::Revoked;
        }
        let has_responder = self.sources().responders(issuer, certificate).next().is_some();
        let (statuses, link) = (self.statuses(), PathLink { issuer, serial: certificate.serial.clone() });
        match statuses.get(&link) {
            Some(OcspStatus { is_revoked: true, .. }) => {
                // The certificate may only be on hold.
                statuses.want(&link, now);
                return RevocationStatus::Revoked;
            }
            Some(status) if has_responder && now < status.next_update => return RevocationStatus::Good,
            _ => {}
        }
        match self.coverage_under(rules, issuer, certificate, now) {
            Coverage::Complete => return RevocationStatus::Good,
            Coverage::NoDelta | Coverage::OutdatedBase => return RevocationStatus::BaseOnly,
            Coverage::NoBase => {}
        }
        let known = self.0.read();
        let expected = known.expected.contains(&issuer) || certificate.crl_urls.is_some() || has_responder;
        if !expected && known.complete.contains(&issuer) {
            return RevocationStatus::Good;
        }
        RevocationStatus::Unknown { expected }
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
        let known = self.0.read();
        f.debug_set().entries(known.lists.values().flatten()).finish()
    }
}

#[cfg(test)]
mod tests;
