//! Asks OCSP responders about the certificates of peers (RFC 6960, appendix A).
//!
//! ```text
//!   a waiting login ─> its responders in turn ─ none answers ─> the other nodes ───────────┐
//!   a tunnel whose status is due ─> the responders of its CA in turn ──────────────────────┴─> Statuses
//! ```
//!
//! A status concerns one tunnel, so its owner asks. Only the URLs are shared and stored, like CRL distribution
//! points: with them, a new owner can ask about a certificate that it has never seen.

use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{CLOCK_SKEW_S, Certificate, Coverage, IssuerId, OcspError, OcspStatus, PathLink};
use futures_util::StreamExt as _;
use node_config::crl_cache::CrlCache;
use node_config::crl_points::Request;
use node_config::url::HttpUrl;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::Shared;
use super::fetch::FetchError;
use super::ocsp_query::query;
use super::sources::{Failure, Key, PAUSE};
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::proto::{StatusRequest, StatusResponse};

/// Maximum concurrent requests for logins, and for established tunnels.
pub(super) const LOGINS_MAX: usize = 16;
const REFRESHES_MAX: usize = 4;
const RPC_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest delay before a failed responder is asked again.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// The time for which a status shows that a responder knows its CA. It outlasts the hourly question about a tunnel.
const STATUS_MEMORY: Duration = Duration::from_secs(3_900);
/// The time for which an unknown certificate counts as a failure. It outlasts the next question about its tunnel.
const UNKNOWN_MEMORY: Duration = Duration::from_secs(600);

/// Gets the status for which a login waits. Dropping the request ends the wait.
pub(super) async fn answer(shared: Shared, request: Request, permits: Arc<Semaphore>) {
    let _permit = permits.acquire().await;
    let missing = &request.missing;
    let link = missing.link();
    if request.settled.is_closed() || !shared.cache().statuses().is_due(&link, shared.now_s()) {
        return;
    }
    let mut status = ask(&shared, &missing.responders, &missing.issuer, &link).await;
    if status.is_none() {
        status = ask_other_nodes(&shared, &link).await;
    }
    record(&shared, &link, status);
    if shared.sources.lock().responders(link.issuer).any(|(url, _)| !missing.responders.contains(url)) {
        shared.cache().statuses().mark_partial(&link);
    }
}

/// Asks the responders again that have failed, and then about the tunnels whose status is due.
pub(super) async fn refresh(shared: Shared) {
    let (shared, now) = (&shared, Instant::now());
    let mut retries = Vec::new();
    for (key, row) in &mut shared.sources.lock().rows {
        if matches!(key, Key::Responder(..)) && row.requests.next <= now {
            row.requests.failure.take_if(|failure| failure.is_unknown);
            let link = row.requests.failure.as_ref().and_then(|failure| failure.question.clone());
            retries.extend(link.map(|link| (key.url().clone(), row.ca().clone(), link)));
        }
    }
    let retry = |(url, ca, link): (String, Certificate, PathLink)| async move {
        if let Some(status) = ask_one(shared, &url, &ca, &link).await {
            record(shared, &link, Some(status));
        }
    };
    futures_util::stream::iter(retries).for_each_concurrent(REFRESHES_MAX, retry).await;

    let served = shared.sources.lock().served_cas();
    let mut wanted = shared.cache().statuses().take_wanted(served);
    // The outage may have hidden a revocation.
    wanted.extend(shared.sources.lock().take_answerable());
    let refresh = |link: PathLink| async move {
        let ca = shared.sources.lock().responders(link.issuer).next().map(|(_, row)| row.ca().clone());
        if let Some(ca) = ca {
            record(shared, &link, ask(shared, &[], &ca, &link).await);
        }
    };
    futures_util::stream::iter(wanted).for_each_concurrent(REFRESHES_MAX, refresh).await;
}

pub(super) fn record(shared: &Shared, link: &PathLink, answer: Option<OcspStatus>) {
    let statuses = shared.cache().statuses();
    let is_revoked = || statuses.get(link).is_some_and(|status| status.is_revoked);
    let was_revoked = is_revoked();
    statuses.record(link, answer, shared.now_s());
    if is_revoked() && !was_revoked {
        shared.updated.notify_one();
    }
    shared.sources.lock().on_question(link, answer.is_some(), Instant::now());
}

/// Returns the first verified status from the responders `named` for a login, or else from all of `ca`. Those that have
/// failed are asked last.
pub(super) async fn ask(
    shared: &Shared,
    named: &[String],
    ca: &Certificate,
    link: &PathLink,
) -> Option<OcspStatus> {
    let mut urls = named.to_vec();
    {
        let sources = shared.sources.lock();
        let mut others = Vec::from_iter(sources.responders(link.issuer).filter(|_| named.is_empty()));
        others.sort_by_key(|(_, row)| !row.is_configured);
        urls.extend(others.into_iter().map(|(url, _)| url.clone()));
        let row = |url: &String| sources.rows.get(&Key::Responder(link.issuer, url.clone()));
        urls.sort_by_cached_key(|url| row(url).is_some_and(|row| row.requests.failure.is_some()));
    }
    for url in &urls {
        if let Some(status) = ask_one(shared, url, ca, link).await {
            return Some(status);
        }
    }
    None
}

/// Asks one responder, and records the outcome in its row.
async fn ask_one(shared: &Shared, url: &String, ca: &Certificate, link: &PathLink) -> Option<OcspStatus> {
    let result = post(shared, url, ca, link).await;
    let now = Instant::now();
    let mut sources = shared.sources.lock();
    let Some(row) = sources.rows.get_mut(&Key::Responder(link.issuer, url.clone())) else {
        return result.ok();
    };
    let failure = match result {
        Ok(status) => {
            row.requests.on_answer(now);
            return Some(status);
        }
        Err(failure) => failure,
    };
    let why = failure.why.clone();
    if !failure.is_unknown {
        // The memory of an unknown certificate does not delay the retry.
        if row.requests.failure.take_if(|earlier| earlier.is_unknown).is_some() {
            row.requests.next = now;
        }
        row.requests.on_failure(failure, RETRY_MAX, now);
    } else if lacks_data(shared, link, row.requests.answered_at) {
        row.requests.failure = Some(failure);
        row.requests.next = now + UNKNOWN_MEMORY;
    } else {
        row.requests.failure = None;
    }
    row.report(&shared.observe, url, why);
    None
}

/// Returns whether it is the fault of a responder that it does not know a certificate: that once had a status, or
/// nothing else gives one for its CA.
fn lacks_data(shared: &Shared, link: &PathLink, answered_at: Option<Instant>) -> bool {
    let statuses = shared.cache().statuses();
    let has_lost_status = statuses.get(link).is_some() && !statuses.is_answered(link);
    let lists = shared.gateway.load().revocations.lists_of(link.issuer);
    let has_crl = lists.iter().any(|list| list.coverage(&lists, shared.now_s()) == Coverage::Complete);
    has_lost_status || !(has_crl || answered_at.is_some_and(|at| at.elapsed() < STATUS_MEMORY))
}

/// Sends one question, unless the URL was unreachable just now. Only that skips it: a skipped responder lets a revoked
/// peer in.
async fn post(
    shared: &Shared,
    url: &String,
    ca: &Certificate,
    link: &PathLink,
) -> Result<OcspStatus, Failure> {
    let since = Instant::now();
    let failed = |why: String| Failure::new(since, why, Some(link.clone()));
    let unreachable =
        shared.sources.lock().rows.iter().filter(|(key, _)| key.url() == url).find_map(|(_, row)| {
            row.requests.failure.clone().filter(|failure| failure.skipped_until > Some(since))
        });
    if let Some(Failure { why, skipped_until, .. }) = unreachable {
        return Err(Failure { skipped_until, ..failed(why) });
    }
    let address = HttpUrl::parse(url).map_err(|(why, _)| failed(why))?;
    let revocations = shared.gateway.load().revocations.clone();
    let response = query(&address, (ca, &link.serial[..]), &revocations, shared.now_s()).await;
    shared.observe.metrics().revocations_fetched(match &response {
        Ok(Ok(OcspStatus { is_revoked: true, .. })) => "ocsp-revoked",
        Ok(Ok(_)) => "ocsp-good",
        _ => "ocsp-failed",
    });
    match response {
        Ok(Ok(status)) => Ok(status),
        // The status 6 is "unauthorized", which also stands for an unknown certificate (RFC 5019, 2.2.3).
        Ok(Err(error @ (OcspError::Unknown | OcspError::Refused(6)))) => {
            Err(Failure { is_unknown: true, ..failed(error.text().to_owned()) })
        }
        Ok(Err(error)) => Err(failed(error.text().to_owned())),
        // Some responders refuse an unknown CA with an HTTP status.
        Err(error @ (FetchError::Status(_) | FetchError::Redirect(_) | FetchError::TooLong(_))) => {
            Err(failed(error.to_string()))
        }
        Err(error) => {
            Err(Failure { skipped_until: Some(Instant::now() + PAUSE), ..failed(error.to_string()) })
        }
    }
}

/// Returns the newest usable status of any other node, so that the outcome does not depend on the node.
async fn ask_other_nodes(shared: &Shared, link: &PathLink) -> Option<OcspStatus> {
    let request = StatusRequest { issuer: link.issuer.0.to_vec(), serial: link.serial.clone() };
    let others = Vec::from_iter((shared.view)().others.into_iter().map(|(node, _)| node));
    let responses = shared.rpc.call_all(others, method::OCSP, request, RPC_TIMEOUT).await;
    let now_s = shared.now_s();
    let is_current = |it: &StatusResponse| it.this_update <= now_s + CLOCK_SKEW_S && now_s < it.next_update;
    let usable = responses.into_values().filter(|it| it.is_known && (it.is_revoked || is_current(it)));
    let StatusResponse { is_revoked, this_update, next_update, has_configured_signer, .. } =
        usable.max_by_key(|it| (it.this_update, it.is_revoked))?;
    Some(OcspStatus { is_revoked, this_update, next_update, has_configured_signer })
}

/// Registers the handler that serves this node's statuses.
pub(super) fn register_handler(rpc: &Rpc, cache: CrlCache) {
    rpc.register(method::OCSP, move |_, request: StatusRequest| std::future::ready(respond(&cache, request)));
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
