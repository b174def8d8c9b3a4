//! Trusted CAs and certification path validation.

use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{
    EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
    VerifiedPath, anchor_from_trusted_cert,
};

use super::revocation::RevocationStatus;
use super::{AlternativeName, Certificate, Constraints, IssuerId, Malformed, PathProfile, Revocations};
use crate::hash::sha256;
use crate::signature::Scheme;

/// The most distribution points of one certificate that are tried.
const CRL_URLS_MAX: usize = 4;

#[derive(Clone, Debug, Default)]
pub struct TrustStore {
    certificates: Vec<Certificate>,
    /// One anchor per certificate, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    revocations: Revocations,
    policy: RevocationPolicy,
    rules: Option<PeerRules>,
}

/// Additional rules for a peer's certificate. With them, a path carries a [`PathProfile`].
#[derive(Clone, Debug, Default)]
pub struct PeerRules {
    /// All CAs of the configuration, whether this store trusts them or not. They complete a path: as intermediates that
    /// the peer did not send, and from a trusted intermediate up to its root.
    pub known_cas: Arc<Vec<Certificate>>,
    /// If not empty, the only acceptable end-entity certificates.
    pub pinned: Vec<Certificate>,
    /// Whether a pinned certificate also needs a path to a trusted CA.
    pub pinned_needs_ca: bool,
    pub constraints: Constraints,
}

/// The distribution points of a certificate on a valid path, for which no current CRL is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingCrl {
    /// Alternative sources of the same CRL.
    pub urls: Vec<String>,
    pub issuer: Certificate,
    /// The configured CA at which the path ends.
    pub anchor: IssuerId,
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
    /// `None` if the path was validated without [`PeerRules`].
    pub profile: Option<Box<PathProfile>>,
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
    /// The certificate is not one of the pinned ones.
    NotPinned,
    /// A key on the path is smaller than required, or of another family.
    WeakKey,
    /// A signature on the path or in AUTH uses a scheme that the constraints exclude.
    Scheme,
    /// The path was validated before constraints or pins applied, and has no profile to check them against.
    NoProfile,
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

    #[must_use]
    pub fn with_rules(self, rules: PeerRules) -> TrustStore {
        TrustStore { rules: Some(rules), ..self }
    }

    pub fn pinned(&self) -> &[Certificate] {
        self.rules.as_ref().map_or(&[], |rules| &rules.pinned)
    }

    fn known_cas(&self) -> &[Certificate] {
        self.rules.as_ref().map_or(&[], |rules| &rules.known_cas)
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
        let own = chain.first().ok_or(ChainError::Malformed)?;
        if !self.pinned().is_empty() && !self.pinned().contains(own) {
            return Err(ChainError::NotPinned);
        }
        let steps = match self.build(chain, purposes, now) {
            Err(ChainError::Revoked) => return Err(ChainError::Revoked),
            // `webpki` rejects a self-signed certificate that claims to be a CA before it looks for an issuer.
            Err(why) if self.trusts_pins() && (why == ChainError::UnknownIssuer || own.is_self_issued()) => {
                let is_current = (own.valid.0..=own.valid.1).contains(&seconds(now));
                is_current.then(Vec::new).ok_or(ChainError::Validity)?
            }
            steps => steps?,
        };
        let link = |step: &Step<'_>| PathLink {
            issuer: IssuerId::of(step.issuer),
            serial: step.certificate.serial.clone(),
        };
        let path = CertificationPath {
            links: steps.iter().map(link).collect(),
            until: steps
                .iter()
                .filter(|step| !step.is_trusted)
                .map(|step| step.certificate.valid.1)
                .min()
                .unwrap_or(own.valid.1),
            profile: self.rules.as_ref().map(|_| Box::new(profile(own, &steps))),
        };
        self.check_rules(&path).map(|()| path)
    }

    /// Adds the scheme with which the peer signed AUTH to a path from `verify`, and checks it.
    pub fn verify_scheme(
        &self,
        mut path: CertificationPath,
        scheme: Scheme,
    ) -> Result<CertificationPath, ChainError> {
        if let Some(profile) = &mut path.profile {
            profile.authentication = Some(scheme.into());
        }
        self.check_rules(&path).map(|()| path)
    }

    /// Checks that a previously validated path is still valid.
    pub fn revalidate(&self, path: &CertificationPath, now: u64) -> Result<(), ChainError> {
        if path.links.iter().any(|link| self.revocations.is_revoked(link.issuer, &link.serial)) {
            return Err(ChainError::Revoked);
        }
        if path.until < seconds(now) {
            return Err(ChainError::Validity);
        }
        self.check_rules(path)?;
        let trusted = |link: &PathLink| self.certificates.iter().any(|it| IssuerId::of(it) == link.issuer);
        let is_trusted = match path.profile {
            // Such a path may continue above the trusted CA.
            Some(_) => self.trusts_pins() || path.links.iter().any(trusted),
            None => path.links.last().is_some_and(trusted),
        };
        is_trusted.then_some(()).ok_or(ChainError::UnknownIssuer)
    }

    /// Returns the CRLs to fetch before `verify` can know whether `chain` is revoked. Returns none unless the chain is
    /// otherwise valid, so that only a trusted CA can name a URL.
    pub fn missing_crls(&self, chain: &[Certificate], purposes: &[&[usize]], now: u64) -> Vec<MissingCrl> {
        if chain.iter().chain(self.known_cas()).all(|it| it.http_crl_urls().next().is_none()) {
            return Vec::new();
        }
        let steps = self.build(chain, purposes, now).unwrap_or_default();
        let missing = |Step { certificate, issuer, .. }: &Step<'_>| {
            let status = self.revocations.status(IssuerId::of(issuer), certificate, seconds(now));
            let urls: Vec<String> = certificate.http_crl_urls().take(CRL_URLS_MAX).cloned().collect();
            if status == RevocationStatus::Good || urls.is_empty() {
                return None;
            }
            Some(MissingCrl { urls, issuer: (*issuer).clone(), anchor: IssuerId::of(steps.last()?.issuer) })
        };
        steps.iter().filter_map(missing).collect()
    }

    /// Returns whether a pinned certificate is trusted without a CA.
    fn trusts_pins(&self) -> bool {
        self.rules.as_ref().is_some_and(|rules| !rules.pinned.is_empty() && !rules.pinned_needs_ca)
    }

    fn check_rules(&self, path: &CertificationPath) -> Result<(), ChainError> {
        let rules = self.rules.as_ref().filter(|it| !it.pinned.is_empty() || !it.constraints.is_empty());
        let Some(PeerRules { pinned, constraints, .. }) = rules else { return Ok(()) };
        let profile = path.profile.as_ref().ok_or(ChainError::NoProfile)?;
        if !pinned.is_empty() && pinned.iter().all(|it| sha256(&[it.as_der()]) != profile.fingerprint) {
            return Err(ChainError::NotPinned);
        }
        constraints.check(profile)
    }

    /// Finds a valid path on which no certificate is revoked.
    fn build<'a>(
        &'a self,
        chain: &'a [Certificate],
        purposes: &[&[usize]],
        now: u64,
    ) -> Result<Vec<Step<'a>>, ChainError> {
        let own = chain.first().ok_or(ChainError::Malformed)?;
        let known = self.known_cas().iter().filter(|ca| !ca.is_self_issued() && !chain.contains(ca));
        let all: Vec<&Certificate> = chain.iter().chain(known).collect();
        let ders: Vec<CertificateDer<'_>> = all.iter().map(|it| CertificateDer::from(it.as_der())).collect();
        let certificate = EndEntityCert::try_from(&ders[0]).map_err(|error| chain_error(&error))?;
        if !own.can_sign {
            return Err(ChainError::Purpose);
        }
        // Checked during path building, because another path may pass where this one fails.
        let check_path = |path: &VerifiedPath<'_>| {
            let steps = self.steps(&all, path)?;
            check_upn_constraints(own, &steps)?;
            self.check_revocation(&steps, now)
        };
        let path = certificate.verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &self.anchors,
            &ders[1..],
            UnixTime::since_unix_epoch(Duration::from_secs(now)),
            Purposes(purposes),
            None,
            Some(&check_path),
        );
        path.and_then(|path| self.steps(&all, &path)).map_err(|error| chain_error(&error))
    }

    fn steps<'a>(
        &'a self,
        chain: &[&'a Certificate],
        path: &VerifiedPath<'_>,
    ) -> Result<Vec<Step<'a>>, Error> {
        let intermediates = path
            .intermediate_certificates()
            .map(|it| chain.iter().copied().find(|certificate| certificate.as_der() == &*it.der()));
        let anchor = self.anchors.iter().position(|anchor| anchor == path.anchor());
        let all = std::iter::once(chain.first().copied())
            .chain(intermediates)
            .chain([anchor.map(|at| &self.certificates[at])]);
        let mut all: Vec<&Certificate> = all.collect::<Option<_>>().ok_or(Error::UnknownIssuer)?;
        let anchor = all.len() - 1;
        while let Some(top) = all.last().copied().filter(|top| !top.is_self_issued())
            && let Some(next) = self.known_cas().iter().find(|ca| !all.contains(ca) && top.is_issued_by(ca))
        {
            all.push(next);
        }
        let step = |at: usize| Step { certificate: all[at], issuer: all[at + 1], is_trusted: at >= anchor };
        Ok((0..all.len() - 1).map(step).collect())
    }

    fn check_revocation(&self, steps: &[Step<'_>], now: u64) -> Result<(), Error> {
        for Step { certificate, issuer, is_trusted } in steps {
            match self.revocations.status(IssuerId::of(issuer), certificate, seconds(now)) {
                RevocationStatus::Good => {}
                RevocationStatus::Revoked => return Err(Error::CertRevoked),
                RevocationStatus::Unknown { expected } => match self.policy {
                    RevocationPolicy::Strict if !is_trusted => return Err(Error::UnknownRevocationStatus),
                    RevocationPolicy::Strict | RevocationPolicy::IfUri if expected => {
                        return Err(Error::UnknownRevocationStatus);
                    }
                    _ => {}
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
    /// Whether `certificate` is a trusted CA itself, or above one.
    is_trusted: bool,
}

/// Summarizes the path that starts at `own`. `steps` is empty for a pinned certificate without a CA.
fn profile(own: &Certificate, steps: &[Step<'_>]) -> PathProfile {
    PathProfile {
        fingerprint: sha256(&[own.as_der()]),
        keys: steps.iter().map(|step| step.issuer).chain([own]).map(Certificate::key_strength).collect(),
        signatures: steps.iter().map(|step| step.certificate.signature_strength()).collect(),
        authentication: None,
    }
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
            ChainError::NotPinned => "a certificate that remote.cert does not list",
            ChainError::WeakKey => "a key in the certificate chain that remote.signatures does not allow",
            ChainError::Scheme => "a signature scheme that remote.signatures does not allow",
            ChainError::NoProfile => "a certificate that was accepted before cluster version 2",
        }
    }
}

#[cfg(test)]
mod tests;
