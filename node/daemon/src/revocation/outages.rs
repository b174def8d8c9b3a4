//! Finds the URLs that have supplied a CRL and now fail. The cached CRL may be valid for weeks, but it lacks all later
//! revocations.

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

    /// Returns a message for each URL that has failed for a whole refresh interval and has no working mirror.
    pub(super) fn outages(&self, now: Instant) -> Vec<String> {
        let mut messages = Vec::new();
        for (url, state) in &self.fetches {
            let Some(since) = state.failing_since else { continue };
            let Some(cached) = self.cache().get(url) else { continue };
            let is_lasting = now.duration_since(since) >= refresh_interval(&cached.list).max(OUTAGE_MIN);
            if is_lasting && !self.has_working_url(&cached.list) {
                messages.push(format!("the CRL of {} cannot be refreshed from {url}", self.ca_name(url)));
            }
        }
        messages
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
