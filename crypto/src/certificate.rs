//! X.509 certificates (RFC 5280): what one says, and whether a path leads from it to an authority that is trusted.
//!
//! ```text
//!   Certificate   one certificate, read once: subject, alternative names, key, validity
//!   Credential    a chain of them with the private key of the first: who we are
//!   Authorities   whom we trust: verify(chain)
//!   Revocations   the lists of those whom they have ceased to vouch for
//! ```
//!
//! Path building, name constraints and basic constraints are `webpki`'s. It refuses what it does not check: a path
//! whose authority constrains directory names or mail addresses is no path.

mod name;
mod revocation;
mod trust;

use std::fmt;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::asn1_rs::{Any, Oid, oid};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

pub use name::{name_text, same_name};
pub use revocation::{BadList, IssuerId, RevocationList, Revocations};
pub use trust::{Authorities, CertificationPath, Distrust, Link, Strictness};

use crate::hash::sha1;
use crate::signature::{BadKey, SigningKey, VerifyingKey};

/// What is read once from a certificate's octets.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    der: Vec<u8>,
    /// DER of the subject's distinguished name.
    pub subject: Vec<u8>,
    pub issuer: Vec<u8>,
    /// Without leading zeros.
    pub serial: Vec<u8>,
    pub names: Vec<AlternativeName>,
    /// SubjectKeyIdentifier.
    pub key_id: Option<Vec<u8>>,
    /// `None`: of a kind that we do not sign with. An authority may have one.
    pub key: Option<VerifyingKey>,
    /// DER of `SubjectPublicKeyInfo`.
    pub spki: Vec<u8>,
    pub is_authority: bool,
    /// Whether its key may prove its holder (RFC 4945, 5.1.3.2).
    signs: bool,
    /// Whether it limits the mail addresses of those below it.
    constrains_mail: bool,
    /// Whether its key may sign revocation lists.
    signs_lists: bool,
    /// Where it says that it would be listed if it was revoked.
    list_addresses: Option<Vec<String>>,
    /// Seconds since 1970, both included.
    pub valid: (i64, i64),
}

/// A name that the issuer vouches for beside the subject (RFC 5280, 4.2.1.6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    Dns(String),
    Email(String),
    /// Four or sixteen octets.
    Ip(Vec<u8>),
    /// A user of Active Directory, `anna@corp.example.org`.
    Principal(String),
}

/// What Active Directory calls the name of a user among the names of other kinds.
const PRINCIPAL: Oid<'static> = oid!(1.3.6.1.4.1.311.20.2.3);

/// Octets that are no certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl Certificate {
    pub fn from_der(der: &[u8]) -> Result<Certificate, Malformed> {
        let (rest, certificate) = X509Certificate::from_der(der).map_err(|_| Malformed)?;
        if !rest.is_empty() {
            return Err(Malformed);
        }
        let (mut names, mut key_id) = (Vec::new(), None);
        let (mut signs_lists, mut list_addresses) = (true, None);
        let (mut signs, mut constrains_mail) = (true, false);
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(alternative) => {
                    names.extend(alternative.general_names.iter().filter_map(alternative_name));
                }
                ParsedExtension::SubjectKeyIdentifier(id) => key_id = Some(id.0.to_vec()),
                ParsedExtension::KeyUsage(usage) => {
                    signs = usage.digital_signature() || usage.non_repudiation();
                    signs_lists = usage.crl_sign();
                }
                ParsedExtension::NameConstraints(limits) => {
                    let mut subtrees =
                        limits.permitted_subtrees.iter().chain(&limits.excluded_subtrees).flatten();
                    constrains_mail = subtrees.any(|it| matches!(it.base, GeneralName::RFC822Name(_)));
                }
                ParsedExtension::CRLDistributionPoints(points) => {
                    let points = points.iter().filter_map(|point| point.distribution_point.as_ref());
                    list_addresses = Some(points.flat_map(revocation::addresses).collect());
                }
                _ => {}
            }
        }
        let validity = certificate.validity();
        let spki = certificate.public_key().raw;
        Ok(Certificate {
            subject: certificate.subject().as_raw().to_vec(),
            issuer: certificate.issuer().as_raw().to_vec(),
            serial: revocation::trimmed(certificate.raw_serial()).to_vec(),
            names,
            key_id,
            key: VerifyingKey::from_spki(spki),
            spki: spki.to_vec(),
            is_authority: certificate.is_ca(),
            signs,
            constrains_mail,
            signs_lists,
            list_addresses,
            valid: (validity.not_before.timestamp(), validity.not_after.timestamp()),
            der: der.to_vec(),
        })
    }

    /// All certificates of a PEM text, in its order. An error when there is none, or one that cannot be read.
    pub fn from_pem(pem: &[u8]) -> Result<Vec<Certificate>, Malformed> {
        let read = |der: Result<CertificateDer<'_>, _>| Certificate::from_der(&der.map_err(|_| Malformed)?);
        let certificates: Vec<Certificate> =
            CertificateDer::pem_slice_iter(pem).map(read).collect::<Result<_, _>>()?;
        if certificates.is_empty() { Err(Malformed) } else { Ok(certificates) }
    }

    pub fn as_der(&self) -> &[u8] {
        &self.der
    }

    /// True for one that vouches for itself: a root.
    pub fn is_self_issued(&self) -> bool {
        self.subject == self.issuer
    }
}

fn alternative_name(name: &GeneralName<'_>) -> Option<AlternativeName> {
    match name {
        GeneralName::DNSName(name) => Some(AlternativeName::Dns((*name).to_owned())),
        GeneralName::RFC822Name(name) => Some(AlternativeName::Email((*name).to_owned())),
        GeneralName::IPAddress(octets) => Some(AlternativeName::Ip(octets.to_vec())),
        GeneralName::OtherName(kind, value) if *kind == PRINCIPAL => {
            // [0] EXPLICIT UTF8String
            let (_, explicit) = Any::from_der(value).ok()?;
            let (_, text) = Any::from_der(explicit.data).ok()?;
            Some(AlternativeName::Principal(std::str::from_utf8(text.data).ok()?.to_owned()))
        }
        _ => None,
    }
}

/// Who we are: our certificate with those between it and a root, and its private key.
#[derive(Debug)]
pub struct Credential {
    /// Ours first; without the root.
    pub chain: Vec<Certificate>,
    pub key: SigningKey,
    /// SHA-1 of the keys of the authorities above it, by which peers say whom they trust: the root's too, where it was given.
    pub above: Vec<[u8; 20]>,
}

/// Why two files are no credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadCredential {
    Certificate,
    Key(BadKey),
    /// The certificate is of another key.
    Mismatch,
}

impl Credential {
    /// From two PEM texts. The first certificate must belong to the key; roots among the others are left out, for whoever
    /// needs one has it.
    pub fn from_pem(certificates: &[u8], key: &[u8]) -> Result<Credential, BadCredential> {
        let chain = Certificate::from_pem(certificates).map_err(|_| BadCredential::Certificate)?;
        let key = SigningKey::from_pem(key).map_err(BadCredential::Key)?;
        if !chain[0].key.as_ref().is_some_and(|public| key.belongs_to(public)) {
            return Err(BadCredential::Mismatch);
        }
        let above = chain[1..].iter().map(|authority| sha1(&[&authority.spki])).collect();
        let mut at = 0..;
        let chain = chain.into_iter().filter(|it| at.next() == Some(0) || !it.is_self_issued()).collect();
        Ok(Credential { chain, key, above })
    }

    /// Our own certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.chain[0]
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({})", name_text(&self.subject).unwrap_or_default())
    }
}

#[cfg(test)]
pub(crate) mod tests;
