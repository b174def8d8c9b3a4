//! Records the URLs of the certificates for which nothing is fetched: a current CRL covers them, or their URLs are not followed.
//!
//! The record of a tunnel has no certificate, so these URLs are its only source once that changes.

use super::{IssuerId, Revocations};
use crate::certificate::Certificate;

/// The most records between two calls of `take_spare_points`.
const RECORDS_MAX: usize = 64;

/// The URLs in one certificate of a valid path.
#[derive(Debug)]
pub struct SparePoints {
    pub urls: Vec<String>,
    pub responders: Vec<String>,
    pub certificate: Certificate,
    pub issuer: Certificate,
    /// The configured CA at which the path ends.
    pub anchor: IssuerId,
}

impl Revocations {
    /// Returns the distinct records since the last call.
    pub fn take_spare_points(&self) -> Vec<SparePoints> {
        std::mem::take(&mut self.0.write().spare_points).into_values().collect()
    }

    pub(in crate::certificate) fn note_spare_points(&self, spare: SparePoints) {
        let urls = [&spare.urls[..], &spare.responders].concat();
        let all = &mut self.0.write().spare_points;
        if !urls.is_empty() && all.len() < RECORDS_MAX {
            all.insert((IssuerId::of(&spare.issuer), spare.certificate.is_ca, urls), spare);
        }
    }
}
