//! The parts of a certificate that restrict the paths on which it is valid (RFC 5280, 4.2).

use x509_parser::asn1_rs::{Oid, Tag};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::X509Certificate;
use x509_parser::x509::X509Version;

use super::der::element;
use super::policies::PolicyControls;
use super::revocation::scope::{PointName, point_names};
use super::{Certificate, ChainError, PathRules};
use crate::signature::KeyType;

pub(super) const RSA_BITS_MIN: u16 = 2_048;

/// RSA with MD5, RSA with SHA-1 under both of its identifiers, and ECDSA with SHA-1.
const WEAK_SIGNATURES: [&str; 4] =
    ["1.2.840.113549.1.1.4", "1.2.840.113549.1.1.5", "1.3.14.3.2.29", "1.2.840.10045.4.1"];

// The last arcs of the extensions below 2.5.29 that are processed, and that may therefore be critical.
const KEY_USAGE: u8 = 15;
const ALTERNATIVE_NAMES: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const DISTRIBUTION_POINTS: u8 = 31;
const POLICIES: u8 = 32;
const EXTENDED_KEY_USAGE: u8 = 37;
const PROCESSED: [u8; 7] = [
    KEY_USAGE,
    ALTERNATIVE_NAMES,
    BASIC_CONSTRAINTS,
    NAME_CONSTRAINTS,
    DISTRIBUTION_POINTS,
    POLICIES,
    EXTENDED_KEY_USAGE,
];

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Restrictions {
    /// The extended key usages as OID arcs, if there is that extension.
    pub purposes: Option<Vec<Vec<usize>>>,
    /// The DER of `NameConstraints`.
    pub name_constraints: Option<Vec<u8>>,
    /// The DER of `SubjectAltName`.
    pub alternative_names: Option<Vec<u8>>,
    /// The names of the distribution points whose CRLs give a complete status.
    pub crl_points: Vec<PointName>,
    pub policy_controls: PolicyControls,
    pub has_unreadable_usage: bool,
    /// The bit `keyCertSign`, if there is a key usage.
    signs_certificates: Option<bool>,
    has_basic_constraints: bool,
    is_version_1: bool,
    defect: Option<ChainError>,
    has_weak_signature: bool,
}

impl Restrictions {
    pub fn of(certificate: &X509Certificate<'_>) -> Restrictions {
        let algorithm = &certificate.signature_algorithm;
        let has_weak_signature = WEAK_SIGNATURES.contains(&algorithm.algorithm.to_id_string().as_str());
        let mut found = Restrictions { has_weak_signature, ..Restrictions::default() };
        found.is_version_1 = certificate.version() == X509Version::V1;
        let mut is_malformed = *algorithm != certificate.tbs_certificate.signature
            || certificate.version() != X509Version::V3 && !certificate.extensions().is_empty();
        let mut seen = Vec::new();
        for extension in certificate.extensions() {
            if found.policy_controls.read(extension) {
                continue;
            }
            let arc = match *extension.oid.as_bytes() {
                [0x55, 0x1d, arc] if PROCESSED.contains(&arc) => arc,
                _ => {
                    if extension.critical {
                        found.defect = Some(ChainError::CriticalExtension);
                    }
                    continue;
                }
            };
            is_malformed |= seen.contains(&arc);
            seen.push(arc);
            let is_unreadable = matches!(extension.parsed_extension(), ParsedExtension::ParseError { .. });
            match arc {
                KEY_USAGE => {
                    found.has_unreadable_usage = is_unreadable;
                    found.signs_certificates = Some(
                        matches!(extension.parsed_extension(), ParsedExtension::KeyUsage(it) if it.key_cert_sign()),
                    );
                }
                DISTRIBUTION_POINTS => {
                    found.crl_points =
                        point_names(extension.value, certificate.issuer().as_raw()).unwrap_or_default()
                }
                BASIC_CONSTRAINTS => is_malformed |= is_unreadable,
                POLICIES => is_malformed |= is_unreadable && extension.critical,
                EXTENDED_KEY_USAGE => found.purposes = Some(purposes(extension.value).unwrap_or_default()),
                NAME_CONSTRAINTS => found.name_constraints = Some(extension.value.to_vec()),
                ALTERNATIVE_NAMES => found.alternative_names = Some(extension.value.to_vec()),
                _ => {}
            }
        }
        found.has_basic_constraints = seen.contains(&BASIC_CONSTRAINTS);
        if is_malformed {
            found.defect = Some(ChainError::Malformed);
        }
        found
    }
}

impl Certificate {
    /// Returns whether the key is an RSA key that is too short to be used.
    pub fn has_short_key(&self) -> bool {
        self.key.as_ref().is_some_and(|key| key.kind() == KeyType::Rsa && key.bits() < RSA_BITS_MIN)
    }

    /// Returns whether the issuer has signed with SHA-1 or MD5.
    pub fn has_weak_signature(&self) -> bool {
        self.restrictions.has_weak_signature
    }

    /// Returns why the certificate is invalid below any CA, if its structure is the reason.
    pub fn defect(&self) -> Option<ChainError> {
        self.restrictions.defect
    }

    /// Like `defect`, and includes what only these rules refuse.
    pub(super) fn defect_under(&self, rules: PathRules) -> Option<ChainError> {
        let Restrictions { policy_controls, has_unreadable_usage, defect, .. } = &*self.restrictions;
        defect.or(match rules {
            PathRules::Rfc5280 => {
                (*has_unreadable_usage || policy_controls.is_malformed).then_some(ChainError::Malformed)
            }
            PathRules::Lenient => policy_controls.is_critical.then_some(ChainError::CriticalExtension),
        })
    }

    /// Checks that the certificate may issue others at `now` (RFC 5280, 6.1.4). A root has no validity period (6.1.1),
    /// and version 1 or `keyCertSign` can stand in for its basic constraints.
    pub(super) fn check_issuer(&self, is_root: bool, now: i64) -> Result<(), ChainError> {
        let Restrictions { signs_certificates, has_basic_constraints, is_version_1, .. } = *self.restrictions;
        let is_implied_ca =
            is_root && !has_basic_constraints && (is_version_1 || signs_certificates.is_some());
        if !(self.is_ca || is_implied_ca) || signs_certificates == Some(false) {
            return Err(ChainError::IssuerUsage);
        }
        (is_root || self.is_valid_at(now)).then_some(()).ok_or(ChainError::Validity)
    }

    /// Returns whether the key may sign the CRLs of another key. A certificate that is no CA needs an explicit `cRLSign`.
    pub fn is_crl_signer(&self) -> bool {
        self.can_sign_crls && (self.is_ca || self.restrictions.signs_certificates.is_some())
    }
}

/// Reads `ExtKeyUsageSyntax`. Leaves out identifiers with very large arcs, which no caller accepts.
fn purposes(mut der: &[u8]) -> Option<Vec<Vec<usize>>> {
    let (mut rest, mut all) = (element(&mut der, Tag::Sequence)?.1, Vec::new());
    while !rest.is_empty() {
        let content = element(&mut rest, Tag::Oid).filter(|(_, content)| !content.is_empty())?.1;
        let dotted = Oid::new(content.into()).to_id_string();
        all.extend(dotted.split('.').map(|arc| arc.parse().ok()).collect::<Option<Vec<usize>>>());
    }
    Some(all)
}
