//! Continues a path from a trusted CA to its root, and applies the constraints that span it (RFC 5280, 6.1).

use std::collections::BTreeSet;

use super::{ChainError, PeerRules, TrustStore};
use crate::certificate::name_constraints::permits;
use crate::certificate::policies::{ANY_POLICY, valid_policies};
use crate::certificate::{Certificate, PathProfile, PathRules, same_name};
use crate::hash::sha256;

/// A certificate on a path, with its issuer.
pub(super) struct Step<'a> {
    pub certificate: &'a Certificate,
    pub issuer: &'a Certificate,
    /// Whether `certificate` is a trusted CA itself, or above one.
    pub is_trusted: bool,
    /// Whether `certificate` has the status "good".
    pub is_good: bool,
}

impl TrustStore {
    /// Appends the configured issuers of the last certificate. Of several certificates of a CA, prefers a valid one.
    pub(super) fn up_to_root<'a>(&'a self, mut all: Vec<&'a Certificate>, now: i64) -> Vec<&'a Certificate> {
        while let Some(top) = all.last() {
            let unused = self.configured().filter(|ca| all.iter().all(|it| it.id != ca.id));
            let issuers = unused.filter(|ca| top.is_issued_by(ca));
            let Some(next) = issuers.min_by_key(|ca| ca.check_issuer(false, now).is_err()) else { break };
            all.push(next);
        }
        all
    }

    /// Returns the earliest expiry on a path. A configured CA lasts as long as any of its certificates.
    pub(super) fn expiry(&self, own: &Certificate, steps: &[Step<'_>]) -> i64 {
        let sent = steps.iter().filter(|step| !step.is_trusted).map(|step| step.certificate.valid.1);
        let checks_cas = self.revocations.sources().rules == PathRules::Rfc5280 && !self.trusts_pins();
        let configured = below_root(steps).into_iter().filter(|_| checks_cas).map(|ca| {
            self.configured().filter(|it| it.id == ca.id).map(|it| it.valid.1).fold(ca.valid.1, i64::max)
        });
        sent.chain(configured).fold(own.valid.1, i64::min)
    }
}

/// Pairs each certificate with the next one. `is_trusted` takes a position in `path`.
pub(super) fn steps<'a>(path: &[&'a Certificate], is_trusted: impl Fn(usize) -> bool) -> Vec<Step<'a>> {
    let step = |at: usize| Step {
        certificate: path[at],
        issuer: path[at + 1],
        is_trusted: is_trusted(at),
        is_good: false,
    };
    (0..path.len() - 1).map(step).collect()
}

/// Checks that every issuer may issue certificates, whether the peer has sent it or the configuration has it.
pub(super) fn check_issuers(steps: &[Step<'_>], now: i64) -> Result<(), ChainError> {
    for (at, Step { certificate, issuer, .. }) in steps.iter().enumerate() {
        certificate.defect_under(PathRules::Rfc5280).map_or(Ok(()), Err)?;
        // A peer's self-signed certificate may be configured as its own authority.
        if certificate != issuer {
            issuer.check_issuer(at + 1 == steps.len() && issuer.is_self_issued(), now)?;
        }
    }
    Ok(())
}

pub(super) fn check_policies<'a>(steps: &[Step<'a>]) -> Result<BTreeSet<&'a str>, ChainError> {
    valid_policies(&below_root(steps))
}

/// Returns the certificates of a path, without the last one if that is a root.
fn below_root<'a>(steps: &[Step<'a>]) -> Vec<&'a Certificate> {
    let top = steps.last().map(|step| step.issuer).filter(|top| !top.is_self_issued());
    steps.iter().map(|step| step.certificate).chain(top).collect()
}

/// Summarizes the path that starts at `own`. `steps` is empty for a pinned certificate without a CA.
pub(super) fn profile(
    own: &Certificate,
    steps: &[Step<'_>],
    rules: &PeerRules,
    path_rules: PathRules,
) -> PathProfile {
    // A root need not list policies (RFC 5280, 6.1). A policy must keep its identifier along the path.
    let allows = |ca: &Certificate, policy: &String| {
        ca.policies.iter().any(|it| it == policy || it == ANY_POLICY)
            || ca.policies.is_empty() && ca.is_self_issued()
    };
    let valid = (path_rules == PathRules::Rfc5280 && !steps.is_empty())
        .then(|| check_policies(steps).unwrap_or_default());
    let sent_issuer = steps.first().map(|step| step.issuer).filter(|ca| !rules.known_cas.contains(ca));
    let holds = |policy: &&String| {
        valid.as_ref().is_none_or(|valid| valid.contains(policy.as_str()))
            && steps.iter().all(|step| allows(step.issuer, policy))
    };
    let is_on_path = |name: &Vec<u8>| steps.iter().any(|step| same_name(&step.issuer.subject, name));
    PathProfile {
        fingerprint: sha256(&[own.as_der()]),
        keys: steps.iter().map(|step| step.issuer).chain([own]).map(Certificate::key_strength).collect(),
        signatures: steps.iter().map(|step| step.certificate.signature_strength()).collect(),
        authentication: None,
        policies: own.policies.iter().filter(holds).cloned().collect(),
        ca_name: rules.ca_name.clone().or_else(|| Some(sent_issuer?.subject.clone())).filter(is_on_path),
    }
}

/// Applies the path length constraints of the trusted CA and of those above it, which the search does not check.
pub(super) fn check_path_length(steps: &[Step<'_>]) -> Result<(), ChainError> {
    let mut below = 0;
    for Step { issuer, .. } in steps {
        if issuer.path_len_max.is_some_and(|most| below > most) {
            return Err(ChainError::Constraints);
        }
        below += u32::from(!issuer.is_self_issued());
    }
    Ok(())
}

/// Applies the name constraints of each CA to the certificates below it, except to self-issued CAs (RFC 5280, 6.1.3).
pub(super) fn check_names(steps: &[Step<'_>]) -> Result<(), ChainError> {
    for (at, Step { certificate, .. }) in steps.iter().enumerate() {
        let is_checked = at == 0 || !certificate.is_self_issued();
        if is_checked && !steps[at..].iter().all(|above| permits(above.issuer, certificate)) {
            return Err(ChainError::Constraints);
        }
    }
    Ok(())
}
