//! Downloads the CRLs when they are due or a login waits for them (`ipsec::ike::CrlWait`), and puts them into force.
//!
//! The leader downloads. If a CRL is still due after a delay, the other nodes try in turn, so only one node contacts
//! the server unless that node cannot reach it. The nodes then copy the CRL from each other (`share`). For a login, the
//! node that authenticates the peer downloads at once, whatever its rank.

use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Certificate, Coverage, IssuerId, MissingCrl, RevocationList};
use node_config::crl_cache::{CachedCrl, CrlCache, StoreOutcome};
use node_config::crl_points::{Request, WAIT_MAX};
use node_config::url::{HttpUrl, LdapUrl};
use node_observe::Event;
use raft::task::SpawnBoxed;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::fetch::{self, Fetched, LIMITS, Validators};
use super::sources::{Failure, PAUSE, RETRY, Requests, Source};
use super::{Shared, ldap, share};

/// A CRL is downloaded again after its validity period divided by `REFRESH_DIVISOR`, clamped to these bounds.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
const REFRESH_DIVISOR: u32 = 8;
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Additional delay for each successive node.
pub(super) const RANK_DELAY: Duration = Duration::from_secs(15);

/// Maximum concurrent downloads, apart from those for which a login waits.
const DOWNLOADS_MAX: usize = 4;

type Outcome = Result<(StoreOutcome, Validators), String>;

/// Starts the downloads that are demanded, or due for the node of this rank.
pub(super) fn start_due(shared: &Shared, rank: u32, tasks: &mut JoinSet<()>) {
    let (now, now_s) = (Instant::now(), shared.now_s());
    let mut sources = shared.sources.lock();
    let unneeded = sources.unneeded_urls(&shared.gateway.load(), now_s);
    let mut running = sources.crls_mut().filter(|(_, row)| row.requests.started_at.is_some()).count();
    for (url, row) in sources.crls_mut() {
        let requests = &mut row.requests;
        let is_scheduled = !unneeded.contains(url)
            && running < DOWNLOADS_MAX
            && is_due(requests, row.cached.as_ref(), rank, now, now_s);
        if requests.started_at.is_some() || !(requests.is_demanded || is_scheduled) {
            continue;
        }
        requests.started_at = Some(now);
        requests.is_demanded = false;
        running += 1;
        // A conditional request is useful only if the CRL is cached as the regular one.
        let known = row.cached.as_ref().filter(|it| !it.list.is_early()).map(|_| requests.version.clone());
        let signers = shared.cache().signers(&row.of, &shared.gateway.load());
        let work = download(url.clone(), known.unwrap_or_default(), signers, shared.cache().clone());
        let (shared, url) = (shared.clone(), url.clone());
        tasks.spawn_boxed(async move { record(&shared, &url, catch_panic(work).await, Instant::now()) });
    }
}

/// Demands the URLs that the waiting logins need next. Ends the waits for which no download is needed or promising.
pub(super) fn settle(shared: &Shared, waiting: &mut Vec<Request>) {
    let mut sources = shared.sources.lock();
    waiting.retain(|request| {
        let mut is_promising = false;
        for url in needed_urls(shared, &request.missing) {
            let Some(row) = sources.crl(&url) else { continue };
            row.requests.needed_by = Some(request.missing.link());
            is_promising |= demand(&mut row.requests);
        }
        is_promising && !request.settled.is_closed()
    });
}

/// Copies the newer CRLs and the learned URLs of each other node in turn. `turn` counts the calls.
pub(super) async fn copy(shared: &Shared, turn: usize) {
    let (others, gateway) = ((shared.view)().others, shared.gateway.load().clone());
    if others.is_empty() || gateway.crl_sources.is_empty() && gateway.crl_discovery.is_none() {
        return;
    }
    let (node, from) = others[turn % others.len()].clone();
    let (rpc, cache) = (shared.rpc.clone(), shared.cache().clone());
    let sync =
        async move { share::sync_from(&rpc, node, &cache, &gateway).await.map_err(|it| it.to_string()) };
    match catch_panic(sync).await {
        Ok(changed) => changed.iter().for_each(|url| activate(shared, url, &from)),
        Err(why) => tracing::debug!(node = from, why, "cannot query node for its CRLs"),
    }
}

/// Records the result of a download, unless its URL has left the table meanwhile.
pub(super) fn record(shared: &Shared, url: &str, result: Outcome, now: Instant) {
    // Before the download counts as ended, or a login would stop waiting without the CRL.
    if matches!(result, Ok((StoreOutcome::New, _))) {
        activate(shared, url, url);
    }
    let mut sources = shared.sources.lock();
    let Some(row) = sources.crl(url) else { return };
    let since = row.requests.started_at.take().unwrap_or(now);
    row.requests.finished_at = Some(now);
    shared.observe.metrics().revocations_fetched(match result {
        Ok((StoreOutcome::New, _)) => "new",
        Ok((StoreOutcome::Same, _)) => "same",
        Err(_) => "failed",
    });
    match result {
        Ok((_, version)) => {
            row.requests.version = version;
            row.requests.on_answer(now);
            shared.cache().confirm(url, now);
        }
        Err(why) => {
            let longest =
                row.cached.as_ref().map_or(RETRY.longest, |it| longest_pause(&it.list, shared.now_s()));
            row.requests.on_failure(Failure::new(since, why.clone(), None), longest, now);
            row.report(&shared.observe, url, why);
        }
    }
}

/// Puts a newly cached CRL into force. `from` is the URL itself or the node that supplied the CRL.
pub(super) fn activate(shared: &Shared, url: &str, from: &str) {
    shared.gateway.apply_crls();
    shared.updated.notify_one();
    let (gateway, mut sources) = (shared.gateway.load(), shared.sources.lock());
    // The CRL may name delta CRLs.
    sources.update(&gateway, shared.cache());
    let Some(Source { of, cached: Some(CachedCrl { list, .. }), .. }) = sources.crl(url) else { return };
    let (authority, list) = (of.authority.clone(), list.clone());
    if !gateway.revocations.lists_of(list.issuer()).iter().any(|it| Arc::ptr_eq(it, &list)) {
        // Another URL or a file has a CRL that is at least as new.
        return;
    }
    let bases = if list.is_delta() { outdated_bases(shared, list.issuer()) } else { Vec::new() };
    for (_, row) in sources.crls_mut().filter(|(url, _)| bases.contains(url)) {
        row.requests.is_demanded = true;
    }
    let (entries, until) = (list.len() as u64, node_pki::record::format_time(list.next_update));
    shared.observe.emit(Event::Revocations {
        authority,
        entries,
        until,
        from: node_config::url::shown(from),
    });
}

/// Returns whether the node of this rank should download a CRL now. `now_s` is `now` in Unix seconds.
//= RV-6
pub(super) fn is_due(
    requests: &Requests,
    cached: Option<&CachedCrl>,
    rank: u32,
    now: Instant,
    now_s: i64,
) -> bool {
    let refresh_at = cached.and_then(|CachedCrl { list, confirmed_at, .. }| {
        let confirmed_at = confirmed_at.filter(|at| Some(*at) >= requests.reset_at)?;
        let confirmed_s = now_s.saturating_sub_unsigned(now.duration_since(confirmed_at).as_secs());
        Some(confirmed_at + refresh_interval(list).min(longest_pause(list, confirmed_s)))
    });
    let due_at = refresh_at.or(requests.reset_at).unwrap_or(requests.added_at);
    requests.next <= now && due_at + rank * RANK_DELAY <= now
}

/// Starts a download for a login, at most once in `PAUSE` however many need it. Returns whether it is worth waiting for.
fn demand(requests: &mut Requests) -> bool {
    let has_rested = requests.finished_at.is_none_or(|at| at.elapsed() >= PAUSE);
    requests.is_demanded |= requests.started_at.is_none() && has_rested;
    requests.started_at.map_or(requests.is_demanded, |at| at.elapsed() < WAIT_MAX)
}

fn needed_urls(shared: &Shared, missing: &MissingCrl) -> Vec<String> {
    let revocations = shared.gateway.load().revocations.clone();
    let issuer = IssuerId::of(&missing.issuer);
    match revocations.coverage(issuer, &missing.certificate, shared.now_s()) {
        Coverage::NoBase => [missing.urls.clone(), missing.delta_urls.clone()].concat(),
        Coverage::OutdatedBase => [missing.urls.clone(), outdated_bases(shared, issuer)].concat(),
        Coverage::NoDelta => revocations.delta_urls(issuer, &missing.certificate),
        Coverage::Complete => Vec::new(),
    }
}

/// Returns the URLs of this CA's base CRLs that are too old for their delta CRL.
fn outdated_bases(shared: &Shared, issuer: IssuerId) -> Vec<String> {
    let lists = shared.gateway.load().revocations.lists_of(issuer);
    let own = shared.cache().all().into_iter().filter(|(_, it)| it.list.issuer() == issuer);
    let outdated = own.filter(|(_, it)| it.list.coverage(&lists, shared.now_s()) == Coverage::OutdatedBase);
    outdated.map(|(url, _)| url).collect()
}

/// Returns the longest pause after a fetch at `fetched_s`, whether it has succeeded or failed.
///
/// A CA may publish only minutes before `nextUpdate`, or late, and peers may be refused from then on. The pause is
/// therefore at most half of the distance to that time, on either side of it.
fn longest_pause(list: &RevocationList, fetched_s: i64) -> Duration {
    let distance = Duration::from_secs(list.next_update.abs_diff(fetched_s));
    (distance / 2).max(REFRESH_INTERVAL_MIN)
}

pub(super) fn refresh_interval(list: &RevocationList) -> Duration {
    let valid = Duration::from_secs(u64::try_from(list.next_update - list.this_update).unwrap_or(0));
    // An early CRL becomes the regular one if the server still has it at its date.
    let lead = list.lead_s().map_or(Duration::MAX, Duration::from_secs);
    (valid / REFRESH_DIVISOR).min(lead).clamp(REFRESH_INTERVAL_MIN, REFRESH_INTERVAL_MAX)
}

/// Runs `work` in its own task, so that a panic on untrusted input becomes an error instead of ending the process.
async fn catch_panic<T: Send + 'static>(
    work: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    raft::task::spawn(work).await.unwrap_or_else(|error| Err(error.to_string()))
}

pub(super) async fn download(
    url: String,
    known: Validators,
    signers: Vec<Certificate>,
    cache: CrlCache,
) -> Outcome {
    let fetched = if url.starts_with(LdapUrl::PREFIX) {
        let address = LdapUrl::parse(&url).map_err(|(why, _)| why)?;
        Fetched::File { octets: ldap::fetch(&address, LIMITS).await?, version: Validators::default() }
    } else {
        let address = HttpUrl::parse(&url).map_err(|(why, _)| why)?;
        fetch::fetch(&address, &known, LIMITS).await.map_err(|error| error.to_string())?
    };
    let Fetched::File { octets, version } = fetched else { return Ok((StoreOutcome::Same, known)) };
    let store = move || cache.store(&url, &octets, &signers);
    let outcome = raft::blocking::run_on_thread(store).await.map_err(|error| error.to_string())?;
    outcome.map(|outcome| (outcome, version)).map_err(|why| why.to_string())
}
