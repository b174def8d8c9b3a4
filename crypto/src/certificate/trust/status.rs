//! Checks the revocation status of a path, also on the CRLs that other keys of its CAs have signed.
//!
//! A CA may change its key, or have a separate one for CRLs. Such a signer must have the CA's name and a valid path to
//! the same trust anchor (RFC 5280, 6.3.3 f):
//!
//! ```text
//!   root ─┬─> "Issuing CA", old key ──> peer
//!         └─> "Issuing CA", new key ──> CRL that lists the peer
//! ```

use std::cell::Cell;
use std::sync::Arc;

use super::steps::{Step, check_issuers, check_names, check_path_length, steps};
use super::{CertificationPath, ChainError, RevocationPolicy, TrustStore};
use crate::certificate::name::NameId;
use crate::certificate::path::Search;
use crate::certificate::revocation::RevocationStatus;
use crate::certificate::{Certificate, Coverage, IssuerId, PathRules};

/// How many paths of signers one check may search for. Beyond that, a signer revokes but gives no status "good".
const SEARCHES_MAX: usize = 32;

/// One check. In its methods, `above` holds the CAs from a certificate's issuer up to the trust anchor, and `pending`
/// the signers whose own paths are being checked.
pub(super) struct StatusCheck<'a> {
    store: &'a TrustStore,
    /// The certificates from the peer. They may be signers, but cannot disturb the search for a signer's path.
    sent: &'a [Certificate],
    learned: Arc<Vec<Certificate>>,
    rules: PathRules,
    now: i64,
    searches: Cell<usize>,
}

impl TrustStore {
    /// Returns the known certificates of other keys that may sign the CRLs of `ca`. `now` is in Unix seconds.
    pub fn other_signers(&self, ca: &Certificate, now: i64) -> Vec<Certificate> {
        let check = StatusCheck::new(self, &[], PathRules::Rfc5280, now);
        if check.known().all(|it| it.subject_id != ca.subject_id || it.id == ca.id) {
            return Vec::new();
        }
        let path = if self.certificates.contains(ca) {
            Ok(vec![ca])
        } else {
            check.search(self.certificates.iter().collect(), &[], now).find(ca, Ok)
        };
        path.map(|path| check.other_signers(&self.up_to_root(path, now))).unwrap_or_default()
    }
}

impl<'a> StatusCheck<'a> {
    pub fn new(store: &'a TrustStore, sent: &'a [Certificate], rules: PathRules, now: i64) -> Self {
        StatusCheck { store, sent, learned: store.revocations.cas(), rules, now, searches: Cell::new(0) }
    }

    /// Fails if a CRL lists a certificate of the path.
    pub fn check_unlisted(&self, steps: &[Step<'_>], pending: &[IssuerId]) -> Result<(), ChainError> {
        for (at, Step { certificate, issuer, .. }) in steps.iter().enumerate() {
            let ca = (issuer.subject_id, issuer.id);
            let serial = &certificate.serial;
            if self.store.revocations.is_revoked(issuer.id, serial)
                || self.is_listed_by_other(ca, serial, &issuers(&steps[at..]), pending)
            {
                return Err(ChainError::Revoked);
            }
        }
        Ok(())
    }

    /// Applies the revocation policy to a path that has passed `check_unlisted`, and sets `is_good`.
    pub fn check_statuses(&self, steps: &mut [Step<'_>], pending: &[IssuerId]) -> Result<(), ChainError> {
        let TrustStore { revocations, policy, .. } = self.store;
        let cas = issuers(steps);
        for (at, step) in steps.iter_mut().enumerate() {
            let status = revocations.status(step.issuer.id, step.certificate, self.rules, self.now);
            let is_required = match status {
                RevocationStatus::Revoked => return Err(ChainError::Revoked),
                RevocationStatus::Good => false,
                RevocationStatus::BaseOnly => revocations.sources().requires_deltas,
                RevocationStatus::Unknown { expected } => {
                    expected || *policy == RevocationPolicy::Strict && !step.is_trusted
                }
            };
            step.is_good = status == RevocationStatus::Good
                || self.is_covered_by_other(step.certificate, &cas[at..], pending);
            if !step.is_good && is_required && *policy != RevocationPolicy::Relaxed {
                return Err(ChainError::RevocationUnknown);
            }
        }
        Ok(())
    }

    /// Returns whether another key of one of its CAs has revoked a stored path.
    ///
    /// Another key is recognised by the CA's name, but a stored path has only the IDs of its CAs, and at most one name.
    /// A CA whose name is not known either way is skipped.
    pub fn is_revoked_by_other(&self, path: &CertificationPath) -> bool {
        // For each link, the certificate of its issuer if this node has it.
        let cas: Vec<Option<&Certificate>> =
            path.links.iter().map(|link| self.known().find(|it| it.id == link.issuer)).collect();
        let stored = self.stored_name(path, &cas);
        path.links.iter().enumerate().any(|(at, link)| {
            let name = match (cas[at], stored) {
                (Some(ca), _) => ca.subject_id,
                (None, Some((position, name))) if position == at => name,
                (None, _) => return false,
            };
            let above: Vec<&Certificate> = cas[at..].iter().flatten().copied().collect();
            self.is_listed_by_other((name, link.issuer), &link.serial, &above, &[])
        })
    }

    /// Returns the name that `path` stores, and the position in `cas` of the CA that has it. This assumes that the
    /// path was validated under the present rules.
    fn stored_name(&self, path: &CertificationPath, cas: &[Option<&Certificate>]) -> Option<(usize, NameId)> {
        let name = NameId::of(path.profile.as_ref()?.ca_name.as_deref()?);
        let requires_name = self.store.rules.as_ref().is_some_and(|rules| rules.ca_name.is_some());
        if !requires_name {
            // Without a rule, a path stores the name of the peer's issuer.
            return Some((0, name));
        }
        // With a rule, it stores the required name, which any CA of the path may have had. A known CA with another
        // name is not that one. The position is known if exactly one CA remains.
        let could_have_name = |at: &usize| cas[*at].is_none_or(|ca| ca.subject_id == name);
        let mut remaining = (0..cas.len()).filter(could_have_name);
        let position = remaining.next()?;
        remaining.next().is_none().then_some((position, name))
    }

    /// Returns the certificates of other keys that may sign the CRLs of the first CA of `above`.
    pub fn other_signers(&self, above: &[&Certificate]) -> Vec<Certificate> {
        let namesakes = self.candidates(|it| it.subject_id == above[0].subject_id && it.id != above[0].id);
        let is_valid = |it: &&Certificate| {
            self.has_path(it, above, self.now, &|steps| self.check_unlisted(steps, &[it.id]))
        };
        namesakes.into_iter().filter(is_valid).cloned().collect()
    }

    /// Returns the CAs that this node knows without a peer.
    pub fn known(&self) -> impl Iterator<Item = &Certificate> {
        self.store.configured().chain(self.learned.iter())
    }

    /// Returns whether a valid other key of the CA with this name and ID has revoked `serial`.
    //= RV-1
    fn is_listed_by_other(
        &self,
        (name, issuer): (NameId, IssuerId),
        serial: &[u8],
        above: &[&Certificate],
        pending: &[IssuerId],
    ) -> bool {
        let revocations = &self.store.revocations;
        revocations.namesakes(name, issuer).into_iter().any(|(signer, signed_at)| {
            let check = |steps: &mut [Step<'_>]| self.check_unlisted(steps, &[pending, &[signer]].concat());
            // A revocation outlasts the certificate of its signer.
            let is_valid =
                || [self.now, signed_at].into_iter().any(|at| self.is_signer(signer, above, at, &check));
            // A signer that could not be checked within the limit revokes too.
            !pending.contains(&signer)
                && revocations.is_revoked(signer, serial)
                && (is_valid() || self.searches.get() > SEARCHES_MAX)
        })
    }

    /// Returns whether a valid other key of the issuer has a current CRL that would list `certificate` if it were revoked.
    fn is_covered_by_other(
        &self,
        certificate: &Certificate,
        above: &[&Certificate],
        pending: &[IssuerId],
    ) -> bool {
        let revocations = &self.store.revocations;
        let issuer = above[0];
        revocations.namesakes(issuer.subject_id, issuer.id).into_iter().any(|(signer, _)| {
            // Some CAs publish one CRL for each key, which lists only that key's certificates and does not say so.
            let is_named = certificate
                .crl_urls
                .as_ref()
                .is_none_or(|urls| urls.is_empty() || revocations.signers_at(urls, issuer).contains(&signer));
            let check = |steps: &mut [Step<'_>]| {
                let pending = [pending, &[signer]].concat();
                self.check_unlisted(steps, &pending).and_then(|()| self.check_statuses(steps, &pending))
            };
            is_named
                && revocations.coverage(signer, certificate, self.now) == Coverage::Complete
                && (pending.contains(&signer) || self.is_signer(signer, above, self.now, &check))
        })
    }

    fn is_signer(&self, signer: IssuerId, above: &[&Certificate], at: i64, check: PathCheck<'_>) -> bool {
        self.candidates(|it| it.id == signer).into_iter().any(|it| self.has_path(it, above, at, check))
    }

    /// Returns whether `signer` has a path to the trust anchor of `above` that is valid at `at` and passes `check`.
    fn has_path(&self, signer: &Certificate, above: &[&Certificate], at: i64, check: PathCheck<'_>) -> bool {
        if above.contains(&signer) {
            return true;
        }
        self.searches.set(self.searches.get() + 1);
        let Some(top) = above.last().filter(|_| self.searches.get() <= SEARCHES_MAX) else { return false };
        // The configuration may also have a certificate for an old root's key from the new root.
        let copies = self.store.configured().filter(|it| it.id == top.id);
        let anchors = distinct(copies.filter_map(|it| self.store.up_to_root(vec![it], at).pop()));
        if anchors.contains(&signer) {
            return true;
        }
        let found = self.search(anchors, above, at).find(signer, |path| {
            let mut steps = steps(&path, |at| self.store.certificates.contains(path[at]));
            check_issuers(&steps, at)?;
            check_names(&steps)?;
            check_path_length(&steps)?;
            check(&mut steps)
        });
        if found == Err(ChainError::TooManyPaths) {
            self.searches.set(SEARCHES_MAX + 1);
        }
        found.is_ok() && signer.is_crl_signer()
    }

    fn search<'s>(
        &'s self,
        anchors: Vec<&'s Certificate>,
        above: &[&'s Certificate],
        now: i64,
    ) -> Search<'s, 's> {
        let intermediates = distinct(above.iter().copied().chain(self.known()));
        Search { anchors, intermediates, purposes: None, rules: PathRules::Rfc5280, now }
    }

    fn candidates(&self, is_wanted: impl Fn(&Certificate) -> bool) -> Vec<&Certificate> {
        distinct(self.known().chain(self.sent).filter(|it| is_wanted(it)))
    }
}

/// A further check of a signer's path.
type PathCheck<'c> = &'c dyn Fn(&mut [Step<'_>]) -> Result<(), ChainError>;

pub(super) fn issuers<'a>(steps: &[Step<'a>]) -> Vec<&'a Certificate> {
    steps.iter().map(|step| step.issuer).collect()
}

fn distinct<'a>(all: impl Iterator<Item = &'a Certificate>) -> Vec<&'a Certificate> {
    let mut found = Vec::new();
    for certificate in all {
        if !found.contains(&certificate) {
            found.push(certificate);
        }
    }
    found
}
