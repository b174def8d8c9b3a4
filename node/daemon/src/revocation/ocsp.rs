//! Asks OCSP responders about the certificates of peers (RFC 6960, appendix A).
//!
//! ```text
//!   a waiting authentication ─> its responders in turn ─ none answers ─> the other nodes ─┐
//!   a tunnel whose status is due ─> the responders of its CA in turn ─────────────────────┴─> Statuses
//! ```
//!
//! A status concerns one tunnel, so its owner asks. Only the URLs are shared and stored, like CRL distribution
//! points: with them, a new owner can ask about a certificate that it has never seen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{
    CLOCK_SKEW_S, Certificate, Coverage, IssuerId, MissingCrl, OcspStatus, PathLink, name_text,
};
use futures_util::StreamExt as _;
use ipsec::policy::Gateway;
use node_config::active::CurrentGateway;
use node_config::crl_cache::CrlCache;
use node_config::crl_points::{POINTS_MAX, Request};
use node_config::url::HttpUrl;
use node_observe::{Event, Observe};
use raft::task::SpawnBoxed;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;

use super::ocsp_failures::{AnsweredCas, Failures, PAUSE, Scope};
use super::ocsp_query::query;
use super::{FetchOrder, TICK};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::proto::{StatusRequest, StatusResponse};

/// Maximum concurrent requests for authentications, and for established tunnels.
const AUTHENTICATIONS_MAX: usize = 16;
const REFRESHES_MAX: usize = 4;
const RPC_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct OcspClient {
    pub reapplied: watch::Receiver<()>,
    pub rpc: Rpc,
    pub gateway: CurrentGateway,
    pub observe: Observe,
    pub cluster_clock: ClusterClock,
    pub fetch_order: Box<dyn Fn() -> FetchOrder + Send + Sync>,
    pub failures: Failures,
    pub answered: AnsweredCas,
    /// Notified when a certificate turns out to be revoked.
    pub updated: Arc<Notify>,
}

/// Each CA with its responders, the configured ones first.
type Served = BTreeMap<IssuerId, (Certificate, Vec<String>)>;

impl OcspClient {
    /// Runs until the process exits.
    pub(super) async fn run(self) {
        let cache = self.cache().clone();
        self.rpc.register(method::OCSP, move |_, request: StatusRequest| {
            let response = respond(&cache, request);
            async move { response }
        });
        let (client, permits) = (Arc::new(self), Arc::new(Semaphore::new(AUTHENTICATIONS_MAX)));
        let (mut authentications, mut refresh) = (JoinSet::new(), JoinSet::new());
        let (mut enforced, mut ticker) = (client.gateway.enforced(), crate::runtime::aligned_ticker(TICK));
        let (mut saved, mut reapplied) = (None, client.reapplied.clone());
        loop {
            tokio::select! {
                Ok(()) = enforced.changed() => client.reconfigured(),
                Ok(()) = reapplied.changed() => client.reconfigured(),
                requests = client.cache().responders().requests() => for request in requests {
                    authentications.spawn_boxed(client.clone().answer(request, permits.clone()));
                },
                _ = ticker.tick() => if refresh.is_empty() {
                    let gateway = client.gateway.load().clone();
                    let (cache, current) = (client.cache().clone(), gateway.clone());
                    let save = move || {
                        cache.save_urls(&current, &mut saved);
                        saved
                    };
                    saved = raft::blocking::run_blocking(save).await.unwrap_or_default();
                    refresh.spawn_boxed(client.clone().refresh(client.served(&gateway)));
                },
                Some(_) = authentications.join_next() => {}
                Some(_) = refresh.join_next() => {}
            }
        }
    }

    fn cache(&self) -> &CrlCache {
        self.gateway.crl_cache()
    }

    /// Makes all statuses due. Forgets the failures, and the learned responders that fail, unless a tunnel needs them.
    fn reconfigured(&self) {
        // The configuration may name other responders.
        self.answered.clear();
        let gateway = self.gateway.load().clone();
        let works = |url: &String, ca: &Certificate| self.failures.failed_at(url, IssuerId::of(ca)).is_none();
        let mut served = self.served(&gateway);
        self.cache().statuses().reconsider(|ca| served.contains_key(&ca));
        self.cache().responders().retain(&gateway, |source| {
            let is_needed =
                |ca: &Certificate| self.cache().is_in_use(ca) || source.urls.iter().all(|url| works(url, ca));
            source.certificates.iter().any(is_needed)
        });
        served.retain(|_, (ca, _)| self.cache().is_in_use(ca));
        self.failures.reconsider(|url, scope| match scope {
            Scope::Url => served.values().any(|(_, urls)| urls.contains(url)),
            Scope::Issuer(ca) => served.get(&ca).is_some_and(|(_, urls)| urls.contains(url)),
            Scope::Certificate => false,
        });
    }

    fn served(&self, gateway: &Gateway) -> Served {
        let sources = gateway.revocations.sources();
        let configured = sources.ocsp.iter().filter(|(_, it)| !it.urls.is_empty());
        let mut served: Served = configured.map(|(id, it)| (*id, (it.ca.clone(), it.urls.clone()))).collect();
        for source in self.cache().responders().sources(gateway) {
            for ca in &source.certificates {
                let (_, urls) = served.entry(IssuerId::of(ca)).or_insert_with(|| (ca.clone(), Vec::new()));
                let learned: Vec<String> =
                    source.urls.iter().filter(|url| !urls.contains(url)).cloned().collect();
                urls.extend(learned);
            }
        }
        served
    }

    /// Gets the status for which an authentication waits. Dropping the request ends the wait.
    async fn answer(self: Arc<Self>, request: Request, permits: Arc<Semaphore>) {
        let _permit = permits.acquire().await;
        let missing = &request.missing;
        let link = missing.link();
        if !self.cache().statuses().is_due(&link, self.cluster_clock.certificate_time_s()) {
            return;
        }
        // A peer may be admitted without a status. Any of its responders may then be the first to return.
        let learn_all = || missing.responders.iter().for_each(|url| self.learn(url, missing));
        if request.settled.is_closed() {
            learn_all();
        } else if let Some((url, status)) =
            self.ask(&missing.responders, &missing.issuer, &link, Some(&missing.certificate)).await
        {
            self.learn(url, missing);
            self.record(&link, Some(status));
        } else {
            learn_all();
            self.record(&link, self.ask_other_nodes(&link).await);
        }
    }

    /// Learns `url` if the certificate names it. It then remains if it is removed from the configuration.
    fn learn(&self, url: &String, MissingCrl { certificate, issuer, anchor, .. }: &MissingCrl) {
        if certificate.ocsp_urls.contains(url) && !self.cache().responders().learn(url, issuer, *anchor) {
            let why =
                format!("the limit of {POINTS_MAX} OCSP responders, or of CAs for this one, is reached");
            self.failed(url, issuer, why, Scope::Certificate);
        }
    }

    /// Asks about the certificates of established tunnels whose status is due.
    async fn refresh(self: Arc<Self>, served: Served) {
        let wanted = self.cache().statuses().take_wanted(served.keys().copied().collect());
        let each = futures_util::stream::iter(wanted);
        each.for_each_concurrent(REFRESHES_MAX, |link| self.refresh_one(&served, link)).await;
    }

    async fn refresh_one(&self, served: &Served, link: PathLink) {
        if let Some((ca, urls)) = served.get(&link.issuer) {
            let answer = self.ask(urls, ca, &link, None).await;
            self.record(&link, answer.map(|(_, status)| status));
        }
    }

    fn record(&self, link: &PathLink, answer: Option<OcspStatus>) {
        let statuses = self.cache().statuses();
        let is_revoked = || statuses.get(link).is_some_and(|status| status.is_revoked);
        let was_revoked = is_revoked();
        statuses.record(link, answer, self.cluster_clock.certificate_time_s());
        if is_revoked() && !was_revoked {
            self.updated.notify_one();
        }
    }

    /// Returns the first verified status and the URL that gave it. URLs that have failed are tried last.
    /// `certificate` is that of `link`; only an authentication has it.
    async fn ask<'u>(
        &self,
        urls: &'u [String],
        issuer: &Certificate,
        link: &PathLink,
        certificate: Option<&Certificate>,
    ) -> Option<(&'u String, OcspStatus)> {
        let mut urls: Vec<&String> = urls.iter().collect();
        urls.sort_by_cached_key(|url| self.failures.failed_at(url, link.issuer));
        let mut answer = None;
        let mut unknown = Vec::new();
        for &url in &urls {
            if self.failures.is_paused(url) {
                continue;
            }
            match self.post(url, issuer, link).await {
                Ok(status) => {
                    self.observe.metrics().revocations_fetched(if status.is_revoked {
                        "ocsp-revoked"
                    } else {
                        "ocsp-good"
                    });
                    self.failures.on_status(url, link.issuer);
                    self.answered.insert(link.issuer);
                    answer = Some((url, status));
                    break;
                }
                Err((why, scope)) => {
                    self.observe.metrics().revocations_fetched("ocsp-failed");
                    if scope == Scope::Certificate {
                        unknown.push((url, why));
                    } else {
                        self.failed(url, issuer, why, scope);
                    }
                }
            }
        }
        // A responder that has failed in another way may be the one that serves this certificate.
        let concerns_ca = unknown.len() == urls.len() && self.suggests_missing_data(link, certificate);
        let scope = if concerns_ca { Scope::Issuer(link.issuer) } else { Scope::Certificate };
        for (url, why) in unknown {
            self.failed(url, issuer, why, scope);
        }
        answer
    }

    /// Returns whether a certificate that no responder knows is a fault of the responders: it once had a status, or
    /// nothing gives a status for its CA.
    fn suggests_missing_data(&self, link: &PathLink, certificate: Option<&Certificate>) -> bool {
        let statuses = self.cache().statuses();
        let has_lost_status = statuses.get(link).is_some() && !statuses.is_answered(link);
        has_lost_status || !(self.answered.contains(link.issuer) || self.has_crl(link.issuer, certificate))
    }

    /// Returns whether a current CRL of `ca` covers `certificate`. Without a certificate, any scope counts.
    fn has_crl(&self, ca: IssuerId, certificate: Option<&Certificate>) -> bool {
        let revocations = self.gateway.load().revocations.clone();
        let now_s = self.cluster_clock.certificate_time_s();
        if let Some(certificate) = certificate {
            return revocations.coverage(ca, certificate, now_s) == Coverage::Complete;
        }
        let lists = revocations.lists_of(ca);
        lists.iter().any(|list| list.coverage(&lists, now_s) == Coverage::Complete)
    }

    async fn post(
        &self,
        url: &str,
        issuer: &Certificate,
        link: &PathLink,
    ) -> Result<OcspStatus, (String, Scope)> {
        let address = HttpUrl::parse(url).map_err(|(why, _)| (why, Scope::Url))?;
        let (revocations, now_s) =
            (self.gateway.load().revocations.clone(), self.cluster_clock.certificate_time_s());
        let response = query(&address, (issuer, &link.serial[..]), &revocations, now_s).await;
        let response = response.map_err(|error| (error.to_string(), Scope::of_fetch(&error, link.issuer)))?;
        response.map_err(|error| (error.text().to_owned(), Scope::of_response(&error, link.issuer)))
    }

    fn failed(&self, url: &str, issuer: &Certificate, why: String, scope: Scope) {
        let authority = name_text(&issuer.subject).unwrap_or_default();
        let message = match scope {
            Scope::Issuer(_) => format!("{why} (asked about a certificate from {authority})"),
            Scope::Url | Scope::Certificate => why.clone(),
        };
        if self.failures.add(url, scope, &message) {
            let url = url.to_owned();
            self.observe.emit(Event::RevocationsFailed { authority, url, why, again_s: PAUSE.as_secs() });
        }
    }

    /// Returns the newest usable status of any other node, so that the outcome does not depend on the node.
    async fn ask_other_nodes(&self, link: &PathLink) -> Option<OcspStatus> {
        let request = StatusRequest { issuer: link.issuer.0.to_vec(), serial: link.serial.clone() };
        let others = Vec::from_iter((self.fetch_order)().others.into_iter().map(|(node, _)| node));
        let responses = self.rpc.call_all(others, method::OCSP, request, RPC_TIMEOUT).await;
        let now_s = self.cluster_clock.certificate_time_s();
        let is_current =
            |it: &StatusResponse| it.this_update <= now_s + CLOCK_SKEW_S && now_s < it.next_update;
        let usable = responses.into_values().filter(|it| it.is_known && (it.is_revoked || is_current(it)));
        let StatusResponse { is_revoked, this_update, next_update, has_configured_signer, .. } =
            usable.max_by_key(|it| (it.this_update, it.is_revoked))?;
        Some(OcspStatus { is_revoked, this_update, next_update, has_configured_signer })
    }
}

fn respond(cache: &CrlCache, StatusRequest { issuer, serial }: StatusRequest) -> StatusResponse {
    let link = issuer.try_into().ok().map(|issuer| PathLink { issuer: IssuerId(issuer), serial });
    match link.and_then(|link| cache.statuses().get(&link)) {
        Some(OcspStatus { is_revoked, this_update, next_update, has_configured_signer }) => {
            StatusResponse { is_known: true, is_revoked, this_update, next_update, has_configured_signer }
        }
        None => StatusResponse::default(),
    }
}

#[cfg(test)]
mod tests {
    use crypto::certificate::RevocationList;
    use raft::state::NodeId;

    use super::*;
    use crate::cluster::rpc::tests::TestNetwork;
    use crate::revocation::fetch::tests::{ok_response, server};
    use crate::revocation::tests::{Ca, VALID_PERIOD, certificates};

    const UNAUTHORIZED: &[u8] = &[0x30, 3, 0x0a, 1, 6];

    /// Asks `urls` about a certificate, and returns for each whether health then names it.
    async fn reported(client: &OcspClient, urls: &[String], ca: &Certificate, link: &PathLink) -> Vec<bool> {
        client.failures.reconsider(|_, _| false);
        assert!(client.ask(urls, ca, link, None).await.is_none());
        let text = client.failures.messages().concat();
        urls.iter().map(|url| text.contains(url.as_str())).collect()
    }

    #[tokio::test]
    async fn unknown_certificate_is_reported_only_if_the_responders_lack_data() {
        let root = Ca::root("corp");
        let ca = certificates(&root).remove(0);
        let link = PathLink { issuer: IssuerId::of(&ca), serial: vec![7] };
        let (refusing, _) = server(ok_response(UNAUTHORIZED), false).await;
        let (broken, _) = server(ok_response(b"<html>"), false).await;
        let both = [refusing, broken];
        let one = &both[..1];
        let client = OcspClient {
            reapplied: watch::channel(()).1,
            rpc: TestNetwork::default().connect(NodeId(1)),
            gateway: CurrentGateway::default(),
            observe: Observe::new(),
            cluster_clock: ClusterClock::default(),
            fetch_order: Box::new(FetchOrder::default),
            failures: Failures::default(),
            answered: AnsweredCas::default(),
            updated: Arc::default(),
        };
        assert_eq!(reported(&client, one, &ca, &link).await, [true], "after a restart");
        client.answered.insert(link.issuer);
        assert_eq!(reported(&client, one, &ca, &link).await, [false], "another certificate has a status");
        client.reconfigured();
        assert_eq!(reported(&client, one, &ca, &link).await, [true], "a new configuration");

        let crl = root.revoke(&[], (1_000, VALID_PERIOD.1));
        let list = RevocationList::parse_all(&crl, &certificates(&root)).unwrap().remove(0);
        client.gateway.load().revocations.put(Arc::new(list));
        assert_eq!(reported(&client, one, &ca, &link).await, [false], "a CRL stands in");

        let good =
            OcspStatus { is_revoked: false, this_update: 0, next_update: 1, has_configured_signer: false };
        client.record(&link, Some(good));
        client.record(&link, None);
        assert_eq!(reported(&client, one, &ca, &link).await, [true], "a lost status");
        assert_eq!(reported(&client, &both, &ca, &link).await, [false, true], "the other responder fails");
    }
}
