//! Finds the URLs that have supplied a CRL and now fail. The cached CRL may be valid for weeks, but it lacks all later
//! revocations.

use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::RevocationList;
use tokio::time::Instant;

use super::{CrlUpdater, refresh_interval};

/// The shortest outage that is reported. It leaves each other node the time to fetch instead.
const OUTAGE_MIN: Duration = Duration::from_secs(300);

impl CrlUpdater {
    /// Ends the outage of each URL that any node has reached since it began.
    pub(super) fn end_outages(&mut self) {
        let cache = self.gateway.crl_cache();
        for (url, state) in &mut self.fetches {
            if cache.get(url).is_some_and(|cached| cached.confirmed_at >= state.failing_since) {
                state.failing_since = None;
            }
        }
    }

    /// Returns a message for each URL that has failed for a whole refresh interval and has no substitute.
    pub(super) fn outages(&self, now: Instant) -> Vec<String> {
        let mut messages = Vec::new();
        for (url, state) in &self.fetches {
            let Some(since) = state.failing_since else { continue };
            let Some(cached) = self.cache().get(url) else { continue };
            let is_lasting = now.duration_since(since) >= refresh_interval(&cached.list).max(OUTAGE_MIN);
            if is_lasting
                && !self.has_working_url(&cached.list)
                && !self.is_replaced_by_file(url, &cached.list)
            {
                messages.push(format!("the CRL of {} cannot be refreshed from {url}", self.ca_name(url)));
            }
        }
        messages
    }

    /// Returns whether a CRL file stands in for a learned URL, which the operator cannot remove like a configured one.
    fn is_replaced_by_file(&self, url: &str, list: &RevocationList) -> bool {
        let gateway = self.gateway.load();
        if gateway.crl_sources.iter().flat_map(|source| &source.urls).any(|it| it == url) {
            return false;
        }
        // Files are loaded first, so a download of the same CRL does not take their place.
        let downloads = self.cache().all();
        let mut files = gateway.revocations.lists_of(list.issuer());
        files.retain(|it| downloads.iter().all(|(_, cached)| !Arc::ptr_eq(it, &cached.list)));
        files.iter().any(|file| is_substitute(file, list))
    }

    fn has_working_url(&self, list: &RevocationList) -> bool {
        let working = self.fetches.iter().filter(|(_, state)| state.failing_since.is_none());
        working.filter_map(|(url, _)| self.cache().get(url)).any(|it| is_substitute(&it.list, list))
    }
}

/// Returns whether `other` is of the same key, series and kind as `list`, and at least as new.
fn is_substitute(other: &RevocationList, list: &RevocationList) -> bool {
    other.issuer() == list.issuer()
        && other.is_same_series(list)
        && other.is_delta() == list.is_delta()
        && !list.is_newer_than(other)
}
