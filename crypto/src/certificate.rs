//! X.509 certificates (RFC 5280): parsing, and path validation against trusted CAs.
//!
//! ```text
//!   Certificate   one parsed certificate: subject, alternative names, key, validity
//!   Credential    the local certificate chain and its private key
//!   TrustStore    the trusted CAs: verify(chain)
//!   Revocations   the CRLs and OCSP statuses of those CAs
//! ```

mod constraints;
mod der;
mod name;
mod name_constraints;
mod ocsp;
pub(crate) mod path;
mod policies;
mod raw_key;
mod restrictions;
mod revocation;
mod rules;
mod statuses;
mod trust;

use std::fmt;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::asn1_rs::{Any, Oid, oid};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

pub use constraints::{Constraints, Family, PathProfile, Strength};
pub use name::{NameAttribute, name_attributes, name_text, same_name};
pub use ocsp::{OcspError, OcspRequest, OcspStatus};
pub use raw_key::RawKey;
pub use revocation::{Coverage, CrlError, IssuerId, RevocationList, Revocations, SparePoints, Unchecked};
pub use rules::{PathRules, Tolerated};
pub use statuses::{Responders, RevocationSources, Statuses};
pub use trust::{
    CertificationPath, ChainError, MissingCrl, PathLink, PeerRules, RevocationPolicy, TrustStore,
};

use self::name::NameId;
use crate::hash::{sha1, sha256};
use crate::signature::{PrivateKeyError, SigningKey, VerifyingKey};

/// How far the clock of a CA or an OCSP responder may be ahead.
pub const CLOCK_SKEW_S: i64 = 300;

/// The extended key usage of a TLS server, which Windows and Apple's clients require of a gateway.
pub const SERVER_AUTH: &[usize] = &[1, 3, 6, 1, 5, 5, 7, 3, 1];

/// A parsed certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    der: Vec<u8>,
    /// DER of the subject's distinguished name.
    pub subject: Vec<u8>,
    pub issuer: Vec<u8>,
    id: IssuerId,
    subject_id: NameId,
    issuer_id: NameId,
    /// Without leading zeros, except for one that marks a negative number.
    pub serial: Vec<u8>,
    pub names: Vec<AlternativeName>,
    /// SubjectKeyIdentifier.
    pub key_id: Option<Vec<u8>>,
    /// The key identifier in AuthorityKeyIdentifier.
    pub issuer_key_id: Option<Vec<u8>>,
    /// `None` if the key type is not supported for authentication, which is allowed for a CA.
    pub key: Option<VerifyingKey>,
    /// DER of `SubjectPublicKeyInfo`.
    pub spki: Vec<u8>,
    pub is_ca: bool,
    /// Whether the key usage permits authentication (RFC 4945, 5.1.3.2).
    can_sign: bool,
    restrictions: Box<restrictions::Restrictions>,
    /// Whether the key usage permits signing CRLs.
    can_sign_crls: bool,
    /// The URIs of its CRL distribution points.
    crl_urls: Option<Vec<String>>,
    /// The URIs of its delta CRLs.
    pub delta_urls: Option<Vec<String>>,
    /// The HTTP and HTTPS URLs of its OCSP responders.
    pub ocsp_urls: Vec<String>,
    /// Whether the extended key usage permits signing OCSP responses.
    can_sign_ocsp: bool,
    /// The OIDs of its certificate policies, in dotted form.
    policies: Vec<String>,
    /// How many CAs may follow this one on a path.
    path_len_max: Option<u32>,
    /// `notBefore` and `notAfter` in Unix seconds, both inclusive.
    pub valid: (i64, i64),
}

/// A subject alternative name (RFC 5280, 4.2.1.6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    Dns(String),
    Email(String),
    /// Four or sixteen octets.
    Ip(Vec<u8>),
    /// An Active Directory user principal name (UPN), such as `anna@corp.example.org`.
    Principal(String),
}

/// The `otherName` type of a user principal name.
const UPN_OID: Oid<'static> = oid!(1.3.6.1.4.1.311.20.2.3);

/// The access method of an OCSP responder (RFC 5280, 4.2.2.1).
const OCSP_OID: Oid<'static> = oid!(1.3.6.1.5.5.7.48.1);

/// The input is not a valid certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl Certificate {
    pub fn from_der(der: &[u8]) -> Result<Certificate, Malformed> {
        let (rest, certificate) = X509Certificate::from_der(der).map_err(|_| Malformed)?;
        if !rest.is_empty() {
            return Err(Malformed);
        }
        let (mut names, mut key_id, mut issuer_key_id) = (Vec::new(), None, None);
        let (mut can_sign_crls, mut crl_urls) = (true, None);
        let mut can_sign = true;
        let (mut ocsp_urls, mut can_sign_ocsp) = (Vec::new(), false);
        let (mut policies, mut path_len_max) = (Vec::new(), None);
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(alternative) => {
                    names.extend(alternative.general_names.iter().filter_map(alternative_name));
                }
                ParsedExtension::SubjectKeyIdentifier(id) => key_id = Some(id.0.to_vec()),
                ParsedExtension::AuthorityKeyIdentifier(authority) => {
                    issuer_key_id = authority.key_identifier.as_ref().map(|id| id.0.to_vec());
                }
                ParsedExtension::KeyUsage(usage) => {
                    can_sign = usage.digital_signature() || usage.non_repudiation();
                    can_sign_crls = usage.crl_sign();
                }
                ParsedExtension::CRLDistributionPoints(points) => {
                    let points = points.iter().filter_map(|point| point.distribution_point.as_ref());
                    crl_urls = Some(points.flat_map(revocation::addresses).collect());
                }
                ParsedExtension::AuthorityInfoAccess(access) => {
                    for description in access.accessdescs.iter().filter(|it| it.access_method == OCSP_OID) {
                        match description.access_location {
                            GeneralName::URI(url) if is_http(url) => ocsp_urls.push(url.to_owned()),
                            _ => {}
                        }
                    }
                }
                ParsedExtension::ExtendedKeyUsage(usage) => can_sign_ocsp = usage.ocsp_signing,
                ParsedExtension::CertificatePolicies(all) => {
                    policies = all.iter().map(|it| it.policy_id.to_id_string()).collect();
                }
                ParsedExtension::BasicConstraints(basic) => path_len_max = basic.path_len_constraint,
                _ => {}
            }
        }
        let validity = certificate.validity();
        let spki = certificate.public_key().raw;
        Ok(Certificate {
            subject: certificate.subject().as_raw().to_vec(),
            issuer: certificate.issuer().as_raw().to_vec(),
            id: IssuerId(sha256(&[certificate.subject().as_raw(), spki])),
            subject_id: NameId::of(certificate.subject().as_raw()),
            issuer_id: NameId::of(certificate.issuer().as_raw()),
            serial: der::serial(certificate.raw_serial()),
            names,
            key_id,
            issuer_key_id,
            key: VerifyingKey::from_spki(spki),
            spki: spki.to_vec(),
            is_ca: certificate.is_ca(),
            can_sign,
            restrictions: Box::new(restrictions::Restrictions::of(&certificate)),
            can_sign_crls,
            crl_urls,
            delta_urls: certificate.extensions().iter().find_map(revocation::format::delta_urls),
            ocsp_urls,
            can_sign_ocsp,
            policies,
            path_len_max,
            valid: (validity.not_before.timestamp(), validity.not_after.timestamp()),
            der: der.to_vec(),
        })
    }

    /// Parses all certificates in a PEM file, in order. Fails if there is none or one is malformed.
    pub fn from_pem(pem: &[u8]) -> Result<Vec<Certificate>, Malformed> {
        let read = |der: Result<CertificateDer<'_>, _>| Certificate::from_der(&der.map_err(|_| Malformed)?);
        let certificates: Vec<Certificate> =
            CertificateDer::pem_slice_iter(pem).map(read).collect::<Result<_, _>>()?;
        if certificates.is_empty() { Err(Malformed) } else { Ok(certificates) }
    }

    pub fn as_der(&self) -> &[u8] {
        &self.der
    }

    /// Returns whether subject and issuer are equal, as in a root certificate.
    pub fn is_self_issued(&self) -> bool {
        self.names_issuer(self)
    }

    /// Returns whether `ca` has the name of the issuer (RFC 5280, 7.1).
    pub fn names_issuer(&self, ca: &Certificate) -> bool {
        self.issuer_id == ca.subject_id
    }

    /// Returns the first distribution points that can be fetched: those with an HTTP or HTTPS URL.
    pub fn http_crl_urls(&self) -> impl Iterator<Item = &String> {
        self.crl_urls.iter().flatten().filter(|url| is_http(url)).take(trust::URLS_MAX)
    }

    /// Returns whether it has an extended key usage that lacks `purpose`.
    pub fn excludes_purpose(&self, purpose: &[usize]) -> bool {
        self.restrictions.purposes.as_ref().is_some_and(|all| all.iter().all(|it| it != purpose))
    }

    /// `now` is in Unix seconds.
    pub fn is_valid_at(&self, now: i64) -> bool {
        (self.valid.0..=self.valid.1).contains(&now)
    }

    /// Returns whether `ca` has the name of the issuer and made the signature.
    pub fn is_issued_by(&self, ca: &Certificate) -> bool {
        self.names_issuer(ca) && der::Signed::read(&self.der).is_some_and(|signed| signed.is_from(ca))
    }

    fn key_strength(&self) -> Strength {
        self.key.as_ref().map_or(Strength::UNKNOWN, Strength::of_key)
    }

    fn signature_strength(&self) -> Strength {
        der::Signed::read(&self.der)
            .and_then(|signed| signed.scheme())
            .map_or(Strength::UNKNOWN, Strength::from)
    }
}

fn is_http(url: &str) -> bool {
    has_scheme(url, "http") || has_scheme(url, "https")
}

fn has_scheme(url: &str, scheme: &str) -> bool {
    url.split_once("://").is_some_and(|(found, _)| found.eq_ignore_ascii_case(scheme))
}

fn alternative_name(name: &GeneralName<'_>) -> Option<AlternativeName> {
    match name {
        GeneralName::DNSName(name) => Some(AlternativeName::Dns((*name).to_owned())),
        GeneralName::RFC822Name(name) => Some(AlternativeName::Email((*name).to_owned())),
        GeneralName::IPAddress(octets) => Some(AlternativeName::Ip(octets.to_vec())),
        GeneralName::OtherName(kind, value) if *kind == UPN_OID => {
            // [0] EXPLICIT UTF8String
            let (_, explicit) = Any::from_der(value).ok()?;
            let (_, text) = Any::from_der(explicit.data).ok()?;
            Some(AlternativeName::Principal(std::str::from_utf8(text.data).ok()?.to_owned()))
        }
        _ => None,
    }
}

/// The local certificate, its intermediates and its private key.
#[derive(Debug)]
pub struct Credential {
    /// The end-entity certificate first; without the root. Empty if peers know the raw public key.
    pub chain: Vec<Certificate>,
    /// The roots in the file.
    pub roots: Vec<Certificate>,
    pub key: SigningKey,
    /// SHA-1 hashes of the issuing CAs' public keys, as peers send them in CERTREQ. Includes the root if it was
    /// supplied.
    pub ca_key_hashes: Vec<[u8; 20]>,
}

/// An error from loading a certificate chain and its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CredentialError {
    Certificate,
    Key(PrivateKeyError),
    /// The certificate does not match the private key.
    Mismatch,
}

impl Credential {
    /// Loads a PEM chain and a PEM key. The first certificate must match the key. Roots among the others are not sent,
    /// because a peer that trusts a root already has it.
    pub fn from_pem(certificates: &[u8], key: &[u8]) -> Result<Credential, CredentialError> {
        let mut chain = Certificate::from_pem(certificates).map_err(|_| CredentialError::Certificate)?;
        let key = SigningKey::from_pem(key).map_err(CredentialError::Key)?;
        if !chain[0].key.as_ref().is_some_and(|public| key.belongs_to(public)) {
            return Err(CredentialError::Mismatch);
        }
        let ca_key_hashes = chain[1..].iter().map(|ca| sha1(&[&ca.spki])).collect();
        let roots = chain.extract_if(1.., |ca| ca.is_self_issued()).collect();
        Ok(Credential { chain, roots, key, ca_key_hashes })
    }

    /// Loads a PEM key for use without a certificate.
    pub fn without_certificate(key: &[u8]) -> Result<Credential, CredentialError> {
        let key = SigningKey::from_pem(key).map_err(CredentialError::Key)?;
        Ok(Credential { chain: Vec::new(), roots: Vec::new(), key, ca_key_hashes: Vec::new() })
    }

    /// Returns the end-entity certificate. Panics for a credential from `without_certificate`.
    pub fn certificate(&self) -> &Certificate {
        &self.chain[0]
    }

    /// Returns the certificates that peers receive at the Unix time `now_s`, in the order of the file.
    pub fn chain_at(&self, now_s: i64) -> impl Iterator<Item = &Certificate> {
        without_replaced(&self.chain, &self.roots, now_s)
    }

    /// Returns those of `chain_at` that the file has no successor for when they expire.
    pub fn needed_at(&self, now_s: i64) -> impl Iterator<Item = &Certificate> {
        self.chain_at(now_s)
            .filter(|it| self.chain_at(it.valid.1.saturating_add(1)).any(|later| later == *it))
    }
}

/// Leaves out the CA certificates of `chain` that are not valid at `now_s`, if the others and `roots` make a valid path, or
/// have a valid one of that CA. strongSwan tries only the first certificate of a CA.
pub fn without_replaced<'a>(
    chain: &'a [Certificate],
    roots: &'a [Certificate],
    now_s: i64,
) -> impl Iterator<Item = &'a Certificate> {
    let (leaf, cas) = chain.split_at(chain.len().min(1));
    let needs_all =
        cas.iter().all(|it| it.is_valid_at(now_s)) || !has_valid_path(&leaf[0], cas, roots, now_s);
    let has_valid_copy =
        move |ca: &Certificate| cas.iter().chain(roots).any(|it| it.id == ca.id && it.is_valid_at(now_s));
    leaf.iter().chain(cas.iter().filter(move |ca| ca.is_valid_at(now_s) || needs_all && !has_valid_copy(ca)))
}

/// Returns whether valid certificates lead from `leaf` to a root, or to an issuer of which there is no certificate.
fn has_valid_path(leaf: &Certificate, cas: &[Certificate], roots: &[Certificate], now_s: i64) -> bool {
    let mut unused = Vec::from_iter(cas.iter().chain(roots.iter().filter(|it| it.is_valid_at(now_s))));
    let (all, mut reached) = (unused.clone(), vec![leaf]);
    while let Some(last) = reached.pop() {
        let mut issuers = Vec::from_iter(all.iter().copied().filter(|ca| last.names_issuer(ca)));
        // Only after a change of key does the name not suffice, and a login pay for the signatures.
        if issuers.iter().any(|ca| ca.id != issuers[0].id) {
            issuers.retain(|ca| last.is_issued_by(ca));
        }
        if issuers.is_empty() || last.is_self_issued() {
            return true;
        }
        reached.extend(unused.extract_if(.., |ca| ca.is_valid_at(now_s) && issuers.contains(ca)));
    }
    false
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({})", name_text(&self.subject).unwrap_or_default())
    }
}

#[cfg(test)]
pub(crate) mod tests;
