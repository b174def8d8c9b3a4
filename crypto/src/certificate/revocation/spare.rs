//! Records the distribution points of the certificates that need no download, because a current CRL covers them.
//!
//! The record of a tunnel has no certificate, so these URLs are its only source once that CRL has expired or was removed.

use super::{IssuerId, Revocations};
use crate::certificate::Certificate;

/// The most records between two calls of `take_spare_points`.
const RECORDS_MAX: usize = 64;

/// The CRL URLs in one certificate of a valid path.
#[derive(Debug)]
pub struct SparePoints {
    pub urls: Vec<String>,
    pub issuer: Certificate,
    /// The configured CA at which the path ends.
    pub anchor: IssuerId,
}

impl Revocations {
    /// Returns the distinct records since the last call.
    pub fn take_spare_points(&self) -> Vec<SparePoints> {
        std::mem::take(&mut self.0.write().spare_points).into_values().collect()
    }

    pub(in crate::certificate) fn note_spare_points(
        &self,
        certificate: &Certificate,
        issuer: &Certificate,
        anchor: IssuerId,
    ) {
        let urls = Vec::from_iter(certificate.http_crl_urls().cloned());
        let all = &mut self.0.write().spare_points;
        if !urls.is_empty() && all.len() < RECORDS_MAX {
            let key = (IssuerId::of(issuer), urls.clone());
            all.entry(key).or_insert_with(|| SparePoints { urls, issuer: issuer.clone(), anchor });
        }
    }
}
