//! The recent failures of OCSP responders, which order and pause the requests and raise `ocsp-unavailable`.
//!
//! One URL may be asked about several CAs and serve only some of them. A failure therefore counts for one CA, and only
//! a responder that cannot be reached is skipped: a skipped responder lets a revoked peer in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{IssuerId, OcspError};
use node_config::crl_points::POINTS_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::fetch::FetchError;

/// The time for which an unreachable URL is skipped, and the least time between two events about one failure.
pub(super) const PAUSE: Duration = Duration::from_secs(10);
/// The time for which a failure counts for the health of the node, unless the URL answers.
const MEMORY: Duration = Duration::from_secs(600);
/// The time for which a status shows that its CA is served. It outlasts the hourly question about a tunnel.
const STATUS_MEMORY: Duration = Duration::from_secs(3_900);
/// Maximum number of remembered failures: one of each scope for each learned URL.
const FAILURES_MAX: usize = 3 * POINTS_MAX;

/// The requests that would fail in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// All requests to the URL, because no response has arrived.
    Url,
    /// Those about the certificates of this CA.
    Issuer(IssuerId),
    /// Only those about one certificate.
    Certificate,
}

impl Scope {
    pub fn of_fetch(error: &FetchError, issuer: IssuerId) -> Scope {
        match error {
            FetchError::Io(_) | FetchError::Tls(_) | FetchError::Http(_) | FetchError::TimedOut(_) => {
                Scope::Url
            }
            // Some responders refuse an unknown CA with an HTTP status.
            FetchError::Status(_) | FetchError::Redirect(_) | FetchError::TooLong(_) => Scope::Issuer(issuer),
        }
    }

    pub fn of_response(error: &OcspError, issuer: IssuerId) -> Scope {
        match error {
            OcspError::Unknown | OcspError::Refused(6) => Scope::Certificate,
            _ => Scope::Issuer(issuer),
        }
    }
}

/// The last failure of each URL and scope that has not answered since. Clones share state.
#[derive(Clone, Debug, Default)]
pub(super) struct Failures(Arc<Mutex<BTreeMap<(String, Scope), Failure>>>);

#[derive(Debug)]
struct Failure {
    at: Instant,
    paused_until: Instant,
    why: String,
}

impl Failures {
    /// Returns a message for each responder that does not work, or not for some CA.
    pub fn messages(&self) -> Vec<String> {
        let all = self.0.lock();
        let current =
            all.iter().filter(|((_, scope), it)| *scope != Scope::Certificate && it.at.elapsed() < MEMORY);
        current.map(|((url, _), failure)| format!("no OCSP status from {url}: {}", failure.why)).collect()
    }

    /// Returns when `url` last failed in a way that concerns all certificates of `issuer`.
    pub fn failed_at(&self, url: &str, issuer: IssuerId) -> Option<Instant> {
        self.at(url, Scope::Url).max(self.at(url, Scope::Issuer(issuer)))
    }

    pub fn is_paused(&self, url: &str) -> bool {
        self.0.lock().get(&(url.to_owned(), Scope::Url)).is_some_and(|it| Instant::now() < it.paused_until)
    }

    /// Records a failure. Returns false if it repeats one of the last `PAUSE`.
    pub fn add(&self, url: &str, scope: Scope, why: &str) -> bool {
        let (mut all, key) = (self.0.lock(), (url.to_owned(), scope));
        let now = Instant::now();
        if all.get(&key).is_some_and(|last| now < last.paused_until) {
            return false;
        }
        if all.len() >= FAILURES_MAX && !all.contains_key(&key) {
            all.pop_first();
        }
        all.insert(key, Failure { at: now, paused_until: now + PAUSE, why: why.to_owned() });
        true
    }

    /// Records that `url` has given the status of a certificate of `issuer`.
    pub fn on_status(&self, url: &str, issuer: IssuerId) {
        let ended = [Scope::Url, Scope::Issuer(issuer)];
        self.0.lock().retain(|(failed, scope), _| failed != url || !ended.contains(scope));
    }

    /// Ends all pauses for a new configuration, and forgets the failures that `keep` rejects.
    pub fn reconsider(&self, keep: impl Fn(&String, Scope) -> bool) {
        self.0.lock().retain(|(url, scope), failure| {
            failure.paused_until = failure.at;
            keep(url, *scope)
        });
    }

    fn at(&self, url: &str, scope: Scope) -> Option<Instant> {
        self.0.lock().get(&(url.to_owned(), scope)).map(|failure| failure.at)
    }
}

/// When any responder last gave a status for each CA.
#[derive(Debug, Default)]
pub(super) struct AnsweredCas(Mutex<BTreeMap<IssuerId, Instant>>);

impl AnsweredCas {
    pub fn insert(&self, ca: IssuerId) {
        let mut all = self.0.lock();
        if all.insert(ca, Instant::now()).is_none() {
            all.retain(|_, at| at.elapsed() < STATUS_MEMORY);
        }
    }

    /// Returns whether a certificate of `ca` got a status within `STATUS_MEMORY`.
    pub fn contains(&self, ca: IssuerId) -> bool {
        self.0.lock().get(&ca).is_some_and(|at| at.elapsed() < STATUS_MEMORY)
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;

    const URL: &str = "http://ocsp.example.org";
    const ROOT: IssuerId = IssuerId([1; 32]);
    const ISSUING: IssuerId = IssuerId([2; 32]);

    #[test]
    fn only_a_transport_error_concerns_other_cas_and_pauses_the_url() {
        // The columns: paused, failed for the root, failed for the issuing CA.
        for (scope, expected) in [
            (Scope::of_fetch(&FetchError::TimedOut(PAUSE), ROOT), (true, true, true)),
            (Scope::of_fetch(&FetchError::Status(StatusCode::NOT_FOUND), ROOT), (false, true, false)),
            (Scope::of_response(&OcspError::Signature, ROOT), (false, true, false)),
            (Scope::of_response(&OcspError::Unknown, ROOT), (false, false, false)),
            (Scope::of_response(&OcspError::Validity, ROOT), (false, true, false)),
        ] {
            let failures = Failures::default();
            assert!(failures.add(URL, scope, "why") && !failures.add(URL, scope, "why"));
            let has_failed = |issuer| failures.failed_at(URL, issuer).is_some();
            assert_eq!(
                (failures.is_paused(URL), has_failed(ROOT), has_failed(ISSUING)),
                expected,
                "{scope:?}"
            );
            assert_eq!(failures.messages().len(), usize::from(has_failed(ROOT)), "{scope:?}");
        }
    }

    #[test]
    fn status_ends_only_the_failures_that_concern_its_ca() {
        let failures = Failures::default();
        failures.add(URL, Scope::Url, "timed out");
        failures.add(URL, Scope::Issuer(ROOT), "wrong signature");
        failures.on_status(URL, ISSUING);
        assert_eq!(failures.messages(), [format!("no OCSP status from {URL}: wrong signature")]);
    }

    #[test]
    fn new_configuration_ends_the_pause_but_not_the_warning() {
        let failures = Failures::default();
        failures.add(URL, Scope::Url, "timed out");
        failures.add("http://unused.example.org", Scope::Url, "timed out");
        failures.reconsider(|url, _| url == URL);
        assert!(!failures.is_paused(URL));
        assert_eq!(failures.messages(), [format!("no OCSP status from {URL}: timed out")]);
    }
}
