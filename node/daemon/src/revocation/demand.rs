//! Fetches the CRL that a peer's certificate names while its authentication waits (`ipsec::ike::CrlWait`).
//!
//! The node that authenticates the peer fetches at once, whatever its rank. From then on the URL is refreshed and
//! shared like a configured one. If the CRL names a delta CRL, the same wait continues for that.

use crypto::certificate::{Certificate, Coverage, IssuerId, MissingCrl, name_text};
use node_config::crl_points::{POINTS_MAX, Request, WAIT_MAX};
use node_observe::Event;
use tokio::time::Instant;

use super::{BACKOFF_MIN, CrlUpdater, FetchState};

impl CrlUpdater {
    /// Learns the URLs that the certificate of a request names.
    pub(super) fn on_request(&mut self, request: Request) {
        let (missing, now) = (&request.missing, Instant::now());
        let deltas =
            missing.certificate.delta_urls.iter().flatten().filter(|url| missing.delta_urls.contains(url));
        for url in missing.urls.iter().chain(deltas) {
            if !self.cache().learned().learn(url, &missing.issuer, missing.anchor) {
                self.report_limit(url, &missing.issuer, now);
            }
            for signer in &missing.signers {
                // Beyond the limit, a CRL of that signer is reported as a failed download.
                self.cache().learned().learn(url, signer, missing.anchor);
            }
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

    /// Makes the URLs due that the waiting requests need next. Ends the waits for which no fetch is needed or promising.
    pub(super) fn settle_requests(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        // A task may have cached a CRL and not have reported it yet.
        self.gateway.apply_crls();
        let sources = self.cache().sources(&self.gateway.load());
        self.track(&sources);
        for request in std::mem::take(&mut self.waiting).into_iter().filter(|it| !it.settled.is_closed()) {
            let mut is_promising = false;
            for url in self.needed_urls(&request.missing) {
                is_promising |= self.fetches.get_mut(&url).is_some_and(FetchState::demand);
            }
            if is_promising {
                self.waiting.push(request);
            }
        }
    }

    fn needed_urls(&self, missing: &MissingCrl) -> Vec<String> {
        let (revocations, issuer) = (self.gateway.load().revocations.clone(), IssuerId::of(&missing.issuer));
        match revocations.coverage(issuer, &missing.certificate, self.cluster_clock.certificate_time_s()) {
            Coverage::NoBase => [missing.urls.clone(), missing.delta_urls.clone()].concat(),
            Coverage::OutdatedBase => [missing.urls.clone(), self.outdated_bases(issuer)].concat(),
            Coverage::NoDelta => revocations.delta_urls(issuer, &missing.certificate),
            Coverage::Complete => Vec::new(),
        }
    }

    /// Returns the URLs of this CA's base CRLs that are too old for their delta CRL.
    pub(super) fn outdated_bases(&self, issuer: IssuerId) -> Vec<String> {
        let (lists, now_s) =
            (self.gateway.load().revocations.lists_of(issuer), self.cluster_clock.certificate_time_s());
        let own = self.cache().all().into_iter().filter(|(_, it)| it.list.issuer() == issuer);
        own.filter(|(_, it)| it.list.coverage(&lists, now_s) == Coverage::OutdatedBase)
            .map(|(url, _)| url)
            .collect()
    }
}

impl FetchState {
    /// Makes the URL due, at most once in `BACKOFF_MIN` however many peers need it. Returns whether a fetch is worth
    /// waiting for.
    fn demand(&mut self) -> bool {
        let has_rested = self.finished_at.is_none_or(|at| at.elapsed() >= BACKOFF_MIN);
        self.is_demanded |= self.started_at.is_none() && has_rested;
        self.is_demanded || self.started_at.is_some_and(|at| at.elapsed() < WAIT_MAX)
    }
}
