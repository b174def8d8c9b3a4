//! Fetches the CRL that a peer's certificate names while its authentication waits (`ipsec::ike::CrlWait`).
//!
//! The node that authenticates the peer fetches at once, whatever its rank. From then on the URL is refreshed and
//! shared like a configured one.

use crypto::certificate::{Certificate, name_text};
use node_config::crl_points::{POINTS_MAX, Request, WAIT_MAX};
use node_observe::Event;
use tokio::time::Instant;

use super::{BACKOFF_MIN, CrlUpdater, FetchState};

impl CrlUpdater {
    /// Makes the URLs of a request due. A URL is tried at most once in `BACKOFF_MIN`, however many peers name it.
    pub(super) fn on_request(&mut self, request: Request) {
        let (missing, now) = (&request.missing, Instant::now());
        for url in &missing.urls {
            if !self.cache().learned().learn(url, &missing.issuer, missing.anchor) {
                self.report_limit(url, &missing.issuer, now);
                continue;
            }
            let state = self.fetches.entry(url.clone()).or_insert_with(|| FetchState::new(now));
            let has_rested = state.finished_at.is_none_or(|at| now.duration_since(at) >= BACKOFF_MIN);
            state.is_demanded |= state.started_at.is_none() && has_rested;
        }
        self.waiting.push(request);
    }

    fn report_limit(&mut self, url: &str, issuer: &Certificate, now: Instant) {
        self.observe.metrics().revocations_fetched("failed");
        if self.limit_reported_at.is_none_or(|at| now.duration_since(at) >= BACKOFF_MIN) {
            self.limit_reported_at = Some(now);
            let why =
                format!("the limit of {POINTS_MAX} distribution points, or of CAs for this one, is reached");
            let (authority, url) = (name_text(&issuer.subject).unwrap_or_default(), url.to_owned());
            self.observe.emit(Event::RevocationsFailed { authority, url, why, again_s: 0 });
        }
    }

    /// Ends the waits whose CRL has arrived from one of its URLs, or for which no fetch is promising.
    pub(super) fn settle_requests(&mut self) {
        let (now, waiting) = (Instant::now(), std::mem::take(&mut self.waiting));
        let now_s = self.cluster_clock.utc_s();
        let has_arrived = |url: &String| self.cache().get(url).is_some_and(|it| !it.list.is_expired(now_s));
        let is_underway = |url: &String| {
            self.fetches.get(url).is_some_and(|state| {
                state.is_demanded || state.started_at.is_some_and(|at| now.duration_since(at) < WAIT_MAX)
            })
        };
        let (waiting, settled): (Vec<Request>, Vec<Request>) = waiting.into_iter().partition(|request| {
            let urls = &request.missing.urls;
            !request.settled.is_closed() && urls.iter().any(is_underway) && !urls.iter().any(has_arrived)
        });
        if !settled.is_empty() {
            // A task may have cached the CRL and not have reported it yet.
            self.gateway.apply_crls();
        }
        self.waiting = waiting;
    }
}
