//! Trusted CAs and certification path validation.

mod status;
mod steps;

use std::sync::Arc;

use rustls_pki_types::CertificateDer;
use webpki::anchor_from_trusted_cert;

use self::status::{StatusCheck, issuers};
use self::steps::{Step, check_issuers, check_names, check_path_length, check_policies, profile, steps};
use super::path::Search;
use super::revocation::{Coverage, RevocationStatus};
use super::{
    Certificate, Constraints, IssuerId, Malformed, PathProfile, PathRules, RawKey, Revocations, Tolerated,
    same_name,
};
use crate::hash::sha256;
use crate::signature::Scheme;

/// The most distribution points of one certificate that are tried, and the most OCSP responders.
pub(super) const URLS_MAX: usize = 4;

#[derive(Clone, Debug, Default)]
pub struct TrustStore {
    certificates: Vec<Certificate>,
    revocations: Revocations,
    policy: RevocationPolicy,
    rules: Option<PeerRules>,
}

/// Additional rules for a peer's certificate. With them, a path carries a [`PathProfile`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerRules {
    /// All CAs of the configuration, whether this store trusts them or not. They complete a path: as intermediates that
    /// the peer did not send, and from a trusted intermediate up to its root.
    pub known_cas: Arc<Vec<Certificate>>,
    /// If not empty, the only acceptable end-entity certificates.
    pub pinned: Vec<Certificate>,
    /// Whether a pinned certificate also needs a path to a trusted CA.
    pub pinned_needs_ca: bool,
    pub constraints: Constraints,
    /// The DER subject that a CA on the path must have.
    pub ca_name: Option<Vec<u8>>,
    /// The certificate policies that must all hold for the path, as dotted OIDs.
    pub policies: Vec<String>,
    /// Keys that authenticate a peer without a certificate. Of these rules, only `constraints` applies to them.
    pub raw_keys: Vec<RawKey>,
    /// Whether these keys stand for the one identity that the connection names. Otherwise each has only its key ID.
    pub binds_raw_keys: bool,
}

/// The sources to ask about a certificate on a valid path. At least one of the lists is not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingCrl {
    /// Alternative sources of the same base CRL, the configured ones first. Empty if it is not needed.
    pub urls: Vec<String>,
    /// Likewise for the delta CRL, as far as they are known before the base CRL is fetched.
    pub delta_urls: Vec<String>,
    /// Alternative OCSP responders. Empty if they were asked recently.
    pub responders: Vec<String>,
    pub certificate: Certificate,
    pub issuer: Certificate,
    /// Other keys of the issuer that may sign the CRL, and that only the peer's chain has.
    pub signers: Vec<Certificate>,
    /// The configured CA at which the path ends.
    pub anchor: IssuerId,
}

impl MissingCrl {
    pub fn link(&self) -> PathLink {
        PathLink { issuer: IssuerId::of(&self.issuer), serial: self.certificate.serial.clone() }
    }
}

/// Policy for a certificate that no current CRL or OCSP status covers. A revoked certificate is always rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RevocationPolicy {
    /// Reject it.
    Strict,
    /// Accept it only if no CRL is expected from its CA and it has no CRL distribution point or OCSP responder.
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
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// An issuer is no CA, or its key usage lacks `keyCertSign`.
    IssuerUsage,
    /// The path has no valid policy although a CA requires one, or it maps `anyPolicy`.
    Policy,
    /// A signature on the path is invalid or uses an unsupported algorithm.
    Signature,
    /// A certificate below the trusted CA is signed with SHA-1 or MD5.
    WeakHash,
    /// An RSA key on the path has fewer than 2,048 bits.
    ShortKey,
    /// A certificate below the trusted CA has a critical extension that is not processed.
    CriticalExtension,
    /// The search for a path has reached its limit.
    TooManyPaths,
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

    pub fn policy(&self) -> RevocationPolicy {
        self.policy
    }

    pub fn pinned(&self) -> &[Certificate] {
        self.rules.as_ref().map_or(&[], |rules| &rules.pinned)
    }

    pub fn raw_keys(&self) -> &[RawKey] {
        self.rules.as_ref().map_or(&[], |rules| &rules.raw_keys)
    }

    pub fn binds_raw_keys(&self) -> bool {
        self.rules.as_ref().is_some_and(|rules| rules.binds_raw_keys)
    }

    /// Returns true if this store is known to accept every credential that `other`, of the same configuration, accepts.
    pub fn covers(&self, other: &TrustStore) -> bool {
        let has_rules = match (&self.rules, &other.rules) {
            // Of the rules, only pinned certificates and raw keys admit further peers.
            (Some(own), Some(theirs)) if theirs.pinned.is_empty() && theirs.raw_keys.is_empty() => {
                own.pinned.is_empty()
                    && (own.constraints.is_empty() || own.constraints == theirs.constraints)
                    && (own.ca_name.is_none() || own.ca_name == theirs.ca_name)
                    && own.policies.iter().all(|policy| theirs.policies.contains(policy))
            }
            (own, theirs) => own == theirs,
        };
        has_rules
            && [other.policy, RevocationPolicy::Relaxed].contains(&self.policy)
            && other.certificates.iter().all(|ca| self.certificates.contains(ca))
    }

    fn known_cas(&self) -> &[Certificate] {
        self.rules.as_ref().map_or(&[], |rules| &rules.known_cas)
    }

    fn configured(&self) -> impl Iterator<Item = &Certificate> {
        let known = self.known_cas();
        if known.is_empty() { self.certificates.iter() } else { known.iter() }
    }

    /// Adds all CA certificates in a PEM file and returns them.
    pub fn add(&mut self, pem: &[u8]) -> Result<&[Certificate], Malformed> {
        let fresh = Certificate::from_pem(pem)?;
        for certificate in &fresh {
            // Nodes of earlier releases compile the same configuration, and need this.
            anchor_from_trusted_cert(&CertificateDer::from(certificate.as_der())).map_err(|_| Malformed)?;
        }
        let before = self.certificates.len();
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
        let why = match self.verify_under(PathRules::Rfc5280, chain, purposes, now) {
            Err(why) if why != ChainError::Revoked => why,
            result => return result,
        };
        // A certificate that needs no CA is not refused for the faults of its CA.
        let is_exempt = self.trusts_pins() && why != ChainError::RevocationUnknown;
        if !is_exempt && self.revocations.sources().rules != PathRules::Lenient {
            return Err(why);
        }
        let path = self.verify_under(PathRules::Lenient, chain, purposes, now)?;
        if !is_exempt {
            self.revocations.note_tolerated(Tolerated::peer(own, why));
        }
        Ok(path)
    }

    fn verify_under(
        &self,
        path_rules: PathRules,
        chain: &[Certificate],
        purposes: &[&[usize]],
        now: u64,
    ) -> Result<CertificationPath, ChainError> {
        let own = &chain[0];
        let steps = match self.build(path_rules, chain, purposes, now) {
            Err(why @ (ChainError::Revoked | ChainError::ShortKey)) => return Err(why),
            // A self-signed certificate often has only the key usages of a CA.
            Err(why) if self.trusts_pins() && (why == ChainError::UnknownIssuer || own.is_self_issued()) => {
                own.is_valid_at(seconds(now)).then(Vec::new).ok_or(ChainError::Validity)?
            }
            steps => steps?,
        };
        let link = |step: &Step<'_>| PathLink {
            issuer: IssuerId::of(step.issuer),
            serial: step.certificate.serial.clone(),
        };
        let path = CertificationPath {
            links: steps.iter().map(link).collect(),
            until: self.expiry(own, &steps),
            profile: self.rules.as_ref().map(|rules| Box::new(profile(own, &steps, rules, path_rules))),
        };
        self.check_rules(&path)?;
        for (step, link) in steps.iter().zip(&path.links).filter(|(step, _)| !step.is_good) {
            self.revocations.note_accepted(link.issuer, step.certificate, seconds(now));
        }
        Ok(path)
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
        let statuses = self.revocations.statuses();
        for link in &path.links {
            if self.revocations.is_revoked(link.issuer, &link.serial)
                || statuses.get(link).is_some_and(|status| status.is_revoked)
            {
                return Err(ChainError::Revoked);
            }
            statuses.want(link, seconds(now));
        }
        if StatusCheck::new(self, &[], PathRules::Rfc5280, seconds(now)).is_revoked_by_other(path) {
            return Err(ChainError::Revoked);
        }
        if path.until < seconds(now) {
            return Err(ChainError::Validity);
        }
        self.check_rules(path)?;
        let trusted = |link: &PathLink| self.certificates.iter().any(|it| IssuerId::of(it) == link.issuer);
        let is_trusted = match path.profile {
            // Such a path may continue above the trusted CA.
            Some(_) => self.trusts_pins() || self.is_raw_key(path) || path.links.iter().any(trusted),
            None => path.links.last().is_some_and(trusted),
        };
        is_trusted.then_some(()).ok_or(ChainError::UnknownIssuer)
    }

    /// Returns when a valid path expires or one of its OCSP statuses is due, in Unix seconds. Until then, `revalidate`
    /// need only be repeated if `Revocations::generation` changes.
    pub fn next_revalidation(&self, path: &CertificationPath, now: u64) -> u64 {
        let statuses = self.revocations.statuses();
        let due = path.links.iter().filter_map(|link| statuses.wanted_at(link, seconds(now)));
        u64::try_from(due.fold(path.until.saturating_add(1), i64::min)).unwrap_or(0)
    }

    /// Returns what to fetch before `verify` can know whether `chain` is revoked. Returns nothing unless the chain is
    /// otherwise valid, so that only a trusted CA can name a URL. The URLs that are not needed now go to `SparePoints`.
    pub fn missing_crls(&self, chain: &[Certificate], purposes: &[&[usize]], now: u64) -> Vec<MissingCrl> {
        let (sources, statuses) = (self.revocations.sources(), self.revocations.statuses());
        let names_url = |it: &Certificate| {
            it.http_crl_urls().next().is_some() || it.delta_urls.is_some() || !it.ocsp_urls.is_empty()
        };
        let configured = self.revocations.urls_without_crl(seconds(now));
        if sources.ocsp.is_empty()
            && configured.is_empty()
            && !self.revocations.has_deltas()
            && !chain.iter().chain(self.known_cas()).any(names_url)
        {
            return Vec::new();
        }
        let is_lenient = sources.rules == PathRules::Lenient
            || chain.first().is_some_and(|own| self.pinned().contains(own));
        let steps = match self.build(PathRules::Rfc5280, chain, purposes, now) {
            Err(_) if is_lenient => self.build(PathRules::Lenient, chain, purposes, now).unwrap_or_default(),
            steps => steps.unwrap_or_default(),
        };
        let check = StatusCheck::new(self, chain, PathRules::Rfc5280, seconds(now));
        let missing = |(at, Step { certificate, issuer, is_good, .. }): (usize, &Step<'_>)| {
            let link = PathLink { issuer: IssuerId::of(issuer), serial: certificate.serial.clone() };
            // An unknown issuer is learned even if another key gives the status, because it may sign the next CRL.
            let needs_crl = !(*is_good && check.known().any(|it| it.id == issuer.id))
                && self.revocations.status(link.issuer, certificate, PathRules::Rfc5280, seconds(now))
                    != RevocationStatus::Good;
            let needs_base = needs_crl
                && self.revocations.coverage(link.issuer, certificate, seconds(now)) < Coverage::NoDelta;
            let anchor = IssuerId::of(steps.last()?.issuer);
            let is_fetched = needs_base && sources.follows_crl_urls;
            let unasked = certificate.ocsp_urls.iter().filter(|_| !sources.follows_ocsp_urls);
            self.revocations.note_spare_points(super::SparePoints {
                urls: certificate.http_crl_urls().filter(|_| !is_fetched).cloned().collect(),
                responders: unasked.take(URLS_MAX).cloned().collect(),
                certificate: (*certificate).clone(),
                issuer: (*issuer).clone(),
                anchor,
            });
            let delta_urls = if needs_crl && sources.follows_crl_urls {
                self.revocations.delta_urls(link.issuer, certificate)
            } else {
                Vec::new()
            };
            let of_issuer =
                configured.iter().filter(|(_, cas)| cas.contains(&link.issuer)).map(|(url, _)| url);
            let named = certificate.http_crl_urls().filter(|_| sources.follows_crl_urls);
            let urls: Vec<String> = of_issuer.chain(named).filter(|_| needs_base).cloned().collect();
            let is_due = statuses.is_due(&link, seconds(now));
            let responders = sources.responders(link.issuer, certificate).filter(|_| is_due);
            let responders: Vec<String> = responders.take(URLS_MAX).cloned().collect();
            if urls.is_empty() && delta_urls.is_empty() && responders.is_empty() {
                return None;
            }
            let mut signers =
                if urls.is_empty() { Vec::new() } else { check.other_signers(&issuers(&steps[at..])) };
            signers.retain(|signer| check.known().all(|it| it != signer));
            Some(MissingCrl {
                urls,
                delta_urls,
                responders,
                certificate: (*certificate).clone(),
                issuer: (*issuer).clone(),
                signers,
                anchor,
            })
        };
        steps.iter().enumerate().filter_map(missing).collect()
    }

    /// Returns whether a pinned certificate is trusted without a CA.
    fn trusts_pins(&self) -> bool {
        self.rules.as_ref().is_some_and(|rules| !rules.pinned.is_empty() && !rules.pinned_needs_ca)
    }

    /// Returns whether `path` stands for one of the raw keys.
    fn is_raw_key(&self, path: &CertificationPath) -> bool {
        let fingerprint = path.profile.as_ref().map(|profile| profile.fingerprint);
        path.links.is_empty() && self.raw_keys().iter().any(|key| Some(key.fingerprint) == fingerprint)
    }

    fn check_rules(&self, path: &CertificationPath) -> Result<(), ChainError> {
        let Some(PeerRules { pinned, constraints, ca_name, policies, known_cas, .. }) = &self.rules else {
            return Ok(());
        };
        if pinned.is_empty() && constraints.is_empty() && ca_name.is_none() && policies.is_empty() {
            return Ok(());
        }
        let profile = path.profile.as_ref().ok_or(ChainError::NoProfile)?;
        if self.is_raw_key(path) {
            return constraints.check(profile);
        }
        if let Some(name) = ca_name {
            // A path that was validated before this rule has only the IDs of its CAs.
            let mut named = known_cas.iter().filter(|ca| same_name(&ca.subject, name)).map(IssuerId::of);
            if !profile.ca_name.as_ref().is_some_and(|found| same_name(found, name))
                && !named.any(|ca| path.links.iter().any(|link| link.issuer == ca))
            {
                return Err(ChainError::UnknownIssuer);
            }
        }
        if !policies.iter().all(|policy| profile.policies.contains(policy)) {
            return Err(ChainError::Purpose);
        }
        if !pinned.is_empty() && pinned.iter().all(|it| sha256(&[it.as_der()]) != profile.fingerprint) {
            return Err(ChainError::NotPinned);
        }
        constraints.check(profile)
    }

    /// Finds a valid path on which no certificate is revoked.
    fn build<'a>(
        &'a self,
        rules: PathRules,
        chain: &'a [Certificate],
        purposes: &[&[usize]],
        now: u64,
    ) -> Result<Vec<Step<'a>>, ChainError> {
        let own = chain.first().ok_or(ChainError::Malformed)?;
        if own.has_short_key() {
            return Err(ChainError::ShortKey);
        }
        if !own.can_sign {
            return Err(ChainError::Purpose);
        }
        let known = self.known_cas().iter().filter(|ca| !ca.is_self_issued() && !chain.contains(ca));
        let intermediates = chain[1..].iter().chain(known).collect();
        let (anchors, now) = (self.certificates.iter().collect(), seconds(now));
        let search = Search { anchors, intermediates, purposes: Some(purposes), rules, now };
        let check = StatusCheck::new(self, chain, rules, now);
        // Checked during the search, because another path may pass where this one fails.
        search.find(own, |path| {
            let anchor = path.len() - 1;
            // In dialect 1, a peer's path ends at the first trusted CA.
            let path = if self.known_cas().is_empty() { path } else { self.up_to_root(path, now) };
            let mut steps = steps(&path, |at| at >= anchor);
            check.check_unlisted(&steps, &[])?;
            if rules == PathRules::Rfc5280 {
                check_issuers(&steps, now)?;
                check_policies(&steps)?;
            } else if let Some(root) =
                steps.iter().position(|it| it.is_trusted && it.certificate.is_self_issued())
            {
                // The lenient rules take every configured, self-issued certificate for a root.
                steps.truncate(root);
            }
            check_names(&steps)?;
            if self.rules.is_some() {
                check_path_length(&steps)?;
            }
            check.check_statuses(&mut steps, &[])?;
            Ok(steps)
        })
    }
}

fn seconds(now: u64) -> i64 {
    i64::try_from(now).unwrap_or(i64::MAX)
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
            ChainError::IssuerUsage => "a certificate whose issuer lacks CA:TRUE or keyCertSign",
            ChainError::Policy => "a certificate that violates its CA's policy constraints",
            ChainError::Signature => "a certificate with an invalid or unsupported signature",
            ChainError::WeakHash => "a certificate that is signed with SHA-1 or MD5",
            ChainError::ShortKey => "a certificate with an RSA key of fewer than 2048 bits",
            ChainError::CriticalExtension => "a certificate with an unsupported critical extension",
            ChainError::TooManyPaths => "a certificate chain with too many possible paths",
            ChainError::NotPinned => "a certificate that remote.cert does not list",
            ChainError::WeakKey => "a key in the certificate chain that remote.signatures does not allow",
            ChainError::Scheme => "a signature scheme that remote.signatures does not allow",
            ChainError::NoProfile => "a certificate that was accepted before cluster version 2",
        }
    }
}

#[cfg(test)]
mod tests;
