//! Trusted CAs and certification path validation.

use std::time::Duration;

use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{
    EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
    VerifiedPath, anchor_from_trusted_cert,
};

use super::revocation::RevocationStatus;
use super::{AlternativeName, Certificate, IssuerId, Malformed, Revocations};

#[derive(Clone, Debug, Default)]
pub struct TrustStore {
    certificates: Vec<Certificate>,
    /// One anchor per certificate, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    revocations: Revocations,
    policy: RevocationPolicy,
}

/// Policy for a certificate that no current CRL covers. A certificate listed on a CRL is always rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RevocationPolicy {
    /// Reject it.
    Strict,
    /// Accept it only if no CRL is expected from its CA and it has no CRL distribution point.
    IfUri,
    /// Accept it.
    #[default]
    Relaxed,
}

/// A validated path from the presented certificate to a trusted CA, with enough detail to revalidate it later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificationPath {
    pub links: Vec<PathLink>,
    /// The earliest expiry among its certificates, in Unix seconds.
    pub until: i64,
}

/// One certificate of a path, identified as on a CRL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathLink {
    pub issuer: IssuerId,
    pub serial: Vec<u8>,
}

/// The reason for rejecting a certificate chain. Reported to the administrator, never to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainError {
    Malformed,
    /// No path leads to a trusted CA.
    UnknownIssuer,
    /// A certificate on the path has expired or is not yet valid.
    Validity,
    Revoked,
    /// The issuer's CRL is missing or expired.
    RevocationUnknown,
    /// The key usage or extended key usage does not permit this use.
    Purpose,
    /// The path violates a name constraint or a basic constraint.
    Constraints,
    /// A signature on the path is invalid or uses an unsupported algorithm.
    Signature,
}

impl TrustStore {
    /// Creates an empty trust store that checks certificates against `revocations`.
    pub fn with_revocations(revocations: Revocations) -> TrustStore {
        TrustStore { revocations, ..TrustStore::default() }
    }

    #[must_use]
    pub fn with_policy(self, policy: RevocationPolicy) -> TrustStore {
        TrustStore { policy, ..self }
    }

    /// Adds all CA certificates in a PEM file and returns them.
    pub fn add(&mut self, pem: &[u8]) -> Result<&[Certificate], Malformed> {
        let fresh = Certificate::from_pem(pem)?;
        let anchor = |certificate: &Certificate| {
            let der = CertificateDer::from(certificate.as_der());
            anchor_from_trusted_cert(&der).map(|anchor| anchor.to_owned()).map_err(|_| Malformed)
        };
        let anchors: Vec<TrustAnchor<'static>> = fresh.iter().map(anchor).collect::<Result<_, _>>()?;
        let before = self.certificates.len();
        self.anchors.extend(anchors);
        self.certificates.extend(fresh);
        Ok(&self.certificates[before..])
    }

    pub fn certificates(&self) -> &[Certificate] {
        &self.certificates
    }

    /// Builds a path from the first certificate of `chain`, through the others, to a trusted CA. `purposes` lists the
    /// acceptable extended key usages as OID arcs; a certificate without that extension is valid for any purpose. `now`
    /// is in Unix seconds.
    pub fn verify(
        &self,
        chain: &[Certificate],
        purposes: &[&[usize]],
        now: u64,
    ) -> Result<CertificationPath, ChainError> {
        let ders: Vec<CertificateDer<'_>> =
            chain.iter().map(|certificate| CertificateDer::from(certificate.as_der())).collect();
        let (first, others) = ders.split_first().ok_or(ChainError::Malformed)?;
        let certificate = EndEntityCert::try_from(first).map_err(|error| chain_error(&error))?;
        if !chain[0].can_sign {
            return Err(ChainError::Purpose);
        }
        // Checked during path building, because another path may pass where this one fails.
        let check_path = |path: &VerifiedPath<'_>| {
            let steps = self.steps(chain, path)?;
            check_upn_constraints(&chain[0], &steps)?;
            self.check_revocation(&steps, now)
        };
        let path = certificate.verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &self.anchors,
            others,
            UnixTime::since_unix_epoch(Duration::from_secs(now)),
            Purposes(purposes),
            None,
            Some(&check_path),
        );
        let steps = path.and_then(|path| self.steps(chain, &path)).map_err(|error| chain_error(&error))?;
        let link = |step: &Step<'_>| PathLink {
            issuer: IssuerId::of(step.issuer),
            serial: step.certificate.serial.clone(),
        };
        let until = steps.iter().map(|step| step.certificate.valid.1).min().unwrap_or_default();
        Ok(CertificationPath { links: steps.iter().map(link).collect(), until })
    }

    /// Checks that a previously validated path is still valid.
    pub fn revalidate(&self, path: &CertificationPath, now: u64) -> Result<(), ChainError> {
        if path.links.iter().any(|link| self.revocations.is_revoked(link.issuer, &link.serial)) {
            return Err(ChainError::Revoked);
        }
        if path.until < seconds(now) {
            return Err(ChainError::Validity);
        }
        let trusted = |link: &PathLink| self.certificates.iter().any(|it| IssuerId::of(it) == link.issuer);
        path.links.last().is_some_and(trusted).then_some(()).ok_or(ChainError::UnknownIssuer)
    }

    fn steps<'a>(
        &'a self,
        chain: &'a [Certificate],
        path: &VerifiedPath<'_>,
    ) -> Result<Vec<Step<'a>>, Error> {
        let intermediates = path
            .intermediate_certificates()
            .map(|it| chain.iter().find(|certificate| certificate.as_der() == &*it.der()));
        let anchor = self.anchors.iter().position(|anchor| anchor == path.anchor());
        let all = std::iter::once(chain.first())
            .chain(intermediates)
            .chain([anchor.map(|at| &self.certificates[at])]);
        let all: Vec<&Certificate> = all.collect::<Option<_>>().ok_or(Error::UnknownIssuer)?;
        Ok(all.windows(2).map(|pair| Step { certificate: pair[0], issuer: pair[1] }).collect())
    }

    fn check_revocation(&self, steps: &[Step<'_>], now: u64) -> Result<(), Error> {
        for Step { certificate, issuer } in steps {
            match self.revocations.status(IssuerId::of(issuer), certificate, seconds(now)) {
                RevocationStatus::Good => {}
                RevocationStatus::Revoked => return Err(Error::CertRevoked),
                RevocationStatus::Unknown { expected } => match self.policy {
                    RevocationPolicy::Strict => return Err(Error::UnknownRevocationStatus),
                    RevocationPolicy::IfUri if expected => return Err(Error::UnknownRevocationStatus),
                    RevocationPolicy::IfUri | RevocationPolicy::Relaxed => {}
                },
            }
        }
        Ok(())
    }
}

/// A certificate on a path, with its issuer.
struct Step<'a> {
    certificate: &'a Certificate,
    issuer: &'a Certificate,
}

/// Prevents a UPN from bypassing email name constraints: pontoon treats a UPN as an email address, `webpki` does not.
fn check_upn_constraints(certificate: &Certificate, steps: &[Step<'_>]) -> Result<(), Error> {
    let has_principal = certificate.names.iter().any(|name| matches!(name, AlternativeName::Principal(_)));
    match has_principal && steps.iter().any(|step| step.issuer.constrains_email) {
        true => Err(Error::NameConstraintViolation),
        false => Ok(()),
    }
}

fn seconds(now: u64) -> i64 {
    i64::try_from(now).unwrap_or(i64::MAX)
}

struct Purposes<'a>(&'a [&'a [usize]]);

impl ExtendedKeyUsageValidator for Purposes<'_> {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        let present: Vec<Vec<usize>> =
            purposes.map(|purpose| Ok(purpose?.to_decoded_oid())).collect::<Result<_, Error>>()?;
        if present.is_empty() || present.iter().any(|purpose| self.0.contains(&purpose.as_slice())) {
            return Ok(());
        }
        let required = KeyUsage::client_auth();
        Err(Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present }))
    }
}

fn chain_error(error: &Error) -> ChainError {
    match error {
        Error::CertExpired { .. } | Error::CertNotValidYet { .. } | Error::InvalidCertValidity => {
            ChainError::Validity
        }
        Error::CertRevoked => ChainError::Revoked,
        Error::UnknownRevocationStatus => ChainError::RevocationUnknown,
        Error::UnknownIssuer => ChainError::UnknownIssuer,
        Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => ChainError::Purpose,
        Error::NameConstraintViolation
        | Error::PathLenConstraintViolated
        | Error::CaUsedAsEndEntity
        | Error::EndEntityUsedAsCa => ChainError::Constraints,
        Error::InvalidSignatureForPublicKey
        | Error::SignatureAlgorithmMismatch
        | Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => ChainError::Signature,
        _ => ChainError::Malformed,
    }
}

impl ChainError {
    pub fn text(self) -> &'static str {
        match self {
            ChainError::Malformed => "a malformed certificate",
            ChainError::UnknownIssuer => "a certificate from an untrusted CA",
            ChainError::Validity => "a certificate that has expired or is not yet valid",
            ChainError::Revoked => "a revoked certificate",
            ChainError::RevocationUnknown => "a certificate that no current CRL covers",
            ChainError::Purpose => "a certificate for another purpose",
            ChainError::Constraints => "a certificate that violates its CA's constraints",
            ChainError::Signature => "a certificate with an invalid or unsupported signature",
        }
    }
}
