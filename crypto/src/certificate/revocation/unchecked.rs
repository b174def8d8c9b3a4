//! Records the certificates that were accepted although their CRLs and OCSP responders gave no status, or only under the
//! lenient rules.

use std::sync::Arc;

use super::{IssuerId, RevocationStatus, Revocations};
use crate::certificate::{Certificate, PathRules, Tolerated};

/// The most records. Each is the latest example for one CA and its distribution points.
const UNCHECKED_MAX: usize = 8;
/// The time for which a record is kept if no status arrives.
const MEMORY_S: i64 = 86_400;

/// A certificate that was accepted without a revocation status.
#[derive(Debug)]
pub struct Unchecked {
    pub certificate: Certificate,
    /// The URIs that the certificate names, or those of the delta CRL if only that was missing.
    pub sources: Vec<String>,
    issuer: IssuerId,
    accepted_at: i64,
}

impl Revocations {
    /// Returns the accepted certificates that still have no status, and forgets the others. `now` is in Unix seconds.
    pub fn unchecked(&self, now: i64) -> Vec<Arc<Unchecked>> {
        let all = self.0.read().unchecked.clone();
        let (current, ended): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| {
            now.saturating_sub(it.accepted_at) < MEMORY_S
                && self.failed_sources(it.issuer, &it.certificate, now).is_some()
        });
        self.0.write().unchecked.retain(|it| !ended.iter().any(|record| Arc::ptr_eq(it, record)));
        current
    }

    /// Records a certificate of an accepted path if it should have had a status.
    pub(in crate::certificate) fn note_accepted(
        &self,
        issuer: IssuerId,
        certificate: &Certificate,
        now: i64,
    ) {
        let Some(sources) = self.failed_sources(issuer, certificate, now) else { return };
        let record = Unchecked { certificate: certificate.clone(), sources, issuer, accepted_at: now };
        let mut known = self.0.write();
        known.unchecked.retain(|it| it.issuer != issuer || it.sources != record.sources);
        known.unchecked.insert(0, Arc::new(record));
        known.unchecked.truncate(UNCHECKED_MAX);
    }

    /// Returns the latest peer that only the lenient rules have admitted, for each CA and reason.
    pub fn tolerated(&self) -> Vec<Tolerated> {
        self.0.read().tolerated.clone()
    }

    pub fn note_tolerated(&self, peer: Tolerated) {
        let mut known = self.0.write();
        known.tolerated.retain(|it| it.issuer != peer.issuer || it.why != peer.why);
        known.tolerated.insert(0, peer);
        known.tolerated.truncate(UNCHECKED_MAX);
    }

    /// Returns `None` if the certificate has a status, or if neither it nor the configuration names a source.
    fn failed_sources(&self, issuer: IssuerId, certificate: &Certificate, now: i64) -> Option<Vec<String>> {
        match self.status(issuer, certificate, PathRules::Rfc5280, now) {
            RevocationStatus::Unknown { expected } if expected || !certificate.ocsp_urls.is_empty() => {
                Some(certificate.crl_urls.iter().flatten().chain(&certificate.ocsp_urls).cloned().collect())
            }
            RevocationStatus::BaseOnly => {
                let lists = self.lists_of(issuer);
                let of_bases = lists
                    .iter()
                    .filter(|it| it.covers(certificate, PathRules::Rfc5280))
                    .filter_map(|it| it.delta_urls.as_ref());
                Some(certificate.delta_urls.iter().chain(of_bases).flatten().cloned().collect())
            }
            _ => None,
        }
    }
}
