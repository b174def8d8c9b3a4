//! Keeps CRLs current on all nodes, and closes the tunnels of revoked certificates.
//!
//! ```text
//!   crl = "http://…" ── due ──> fetch ──┐
//!   a peer's certificate ─────> fetch ──┤
//!   a base CRL's delta CRL ───> fetch ──┤
//!   a newer CRL on another node ────────┼─ verified ─> cache ─> in force ─> each segment rechecks its peers
//!   the data directory, at start-up ────┘
//! ```
//!
//! The leader fetches. If a CRL is still due after a delay, the other nodes try in turn, so only one node contacts the
//! server unless that node cannot reach it. The nodes then copy the CRL from each other (`share`).
//!
//! A CA may revoke a certificate at any time, so a CRL is refetched long before it expires, and immediately when a
//! configuration is applied. `ocsp` asks about single certificates.

mod demand;
pub mod fetch;
pub(crate) mod health;
pub(crate) mod ldap;
mod ocsp;
mod ocsp_failures;
mod ocsp_query;
mod outages;
mod replicated;
pub mod share;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Certificate, IssuerId, RevocationList};
use fetch::{Fetched, LIMITS, Validators};
use ipsec::policy::{CrlSource, Gateway};
use ipsec::types::Segment;
use node_config::active::CurrentGateway;
use node_config::crl_cache::{CachedCrl, CrlCache, StoreOutcome};
use node_config::crl_points::{Request, delta_sources};
use node_config::url::{HttpUrl, LdapUrl};
use node_observe::{Event, Observe};
use raft::Cluster;
use raft::state::NodeId;
use raft::task::SpawnBoxed;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::member_watch::MemberWatch;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::segment::Message;
use crate::segment::mailboxes::Mailboxes;

/// Interval for checking whether work is due.
const TICK: Duration = Duration::from_secs(1);

/// Interval for querying another node for its CRLs; shorter than `TICK`, so that it happens on every tick.
const SYNC_INTERVAL: Duration = Duration::from_millis(900);

/// A CRL is refetched after its validity period divided by `REFRESH_DIVISOR`, clamped to these bounds.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
const REFRESH_DIVISOR: u32 = 8;
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Additional fetch delay for each successive node.
const RANK_DELAY: Duration = Duration::from_secs(15);

/// Retry delay after a failed fetch. It doubles with each failure, up to the maximum.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(900);

/// Maximum concurrent fetches, apart from those for which an authentication waits.
const FETCHES_MAX: usize = 4;

/// Interval at which the segments recheck the peer certificates that are due. A new CRL or configuration starts a check
/// at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Pause between two segments. With `ipsec::limits::TERMINATE_BATCH_MAX`, it bounds a large CRL's impact on traffic.
const CHECK_PAUSE: Duration = Duration::from_millis(10);

/// A node's position in the order in which nodes try to fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchOrder {
    /// The node with rank 0 fetches first.
    pub rank: u32,
    /// The other nodes in rank order, with their names.
    pub others: Vec<(NodeId, String)>,
}

impl FetchOrder {
    /// Ranks the leader first, then the other gateways by id.
    pub fn of(cluster: &Cluster) -> FetchOrder {
        let (me, leader) = (cluster.node(), cluster.status().leader);
        let state = cluster.state();
        let mut all: Vec<_> =
            state.members().gateways().map(|member| (member.id, member.name.clone())).collect();
        all.sort_by_key(|(node, _)| (Some(*node) != leader, *node));
        let rank = all.iter().take_while(|(node, _)| *node != me).count() as u32;
        all.retain(|(node, _)| *node != me);
        FetchOrder { rank, others: all }
    }
}

/// This node's fetch state for one URL.
struct FetchState {
    /// When the URL was configured. A CRL that no node has confirmed is due from then.
    since: Instant,
    /// When this node learned of the URL. Unlike `since`, it outlasts a new configuration, and so does the warning.
    known_since: Instant,
    /// The start of the first failed fetch since any node confirmed the CRL. It also outlasts a new configuration.
    failing_since: Option<Instant>,
    /// The earliest time for the next attempt.
    next: Instant,
    backoff: Duration,
    /// The validators of the last response from this server.
    version: Validators,
    /// Set while a fetch is in progress.
    started_at: Option<Instant>,
    finished_at: Option<Instant>,
    /// Whether an authentication waits for the next fetch.
    is_demanded: bool,
}

impl FetchState {
    fn new(now: Instant) -> FetchState {
        FetchState {
            since: now,
            known_since: now,
            failing_since: None,
            next: now,
            backoff: BACKOFF_MIN,
            version: Validators::default(),
            started_at: None,
            finished_at: None,
            is_demanded: false,
        }
    }

    //= RV-6
    fn is_due(&self, cached: Option<&CachedCrl>, rank: u32, now: Instant, now_s: i64) -> bool {
        let seen = cached.and_then(|cached| refresh_at(cached, now, now_s));
        let is_scheduled = self.next <= now && seen.unwrap_or(self.since) + rank * RANK_DELAY <= now;
        self.started_at.is_none() && (self.is_demanded || is_scheduled)
    }
}

/// Returns the index of the node to query: usually the first, which fetches, and every third time one of the others,
/// which may have fetched instead.
fn sync_source(turn: usize, others: usize) -> usize {
    match others - 1 {
        rest if rest > 0 && turn % 3 == 2 => 1 + (turn / 3) % rest,
        _ => 0,
    }
}

/// Returns when a confirmed CRL is due again. `now_s` is `now` in Unix seconds.
fn refresh_at(cached: &CachedCrl, now: Instant, now_s: i64) -> Option<Instant> {
    let confirmed_at = cached.confirmed_at?;
    let confirmed_s = now_s.saturating_sub_unsigned(now.duration_since(confirmed_at).as_secs());
    Some(confirmed_at + refresh_interval(&cached.list).min(longest_pause(&cached.list, confirmed_s)))
}

/// Returns the longest pause after a fetch at `fetched_s`, whether it has succeeded or failed.
///
/// A CA may publish only minutes before `nextUpdate`, or late, and peers may be refused from then on. The pause is
/// therefore at most half of the distance to that time, on either side of it.
fn longest_pause(list: &RevocationList, fetched_s: i64) -> Duration {
    let distance = Duration::from_secs(list.next_update.abs_diff(fetched_s));
    (distance / 2).max(REFRESH_INTERVAL_MIN)
}

fn refresh_interval(list: &RevocationList) -> Duration {
    let valid = Duration::from_secs(u64::try_from(list.next_update - list.this_update).unwrap_or(0));
    // An early CRL becomes the regular one if the server still has it at its date.
    let lead = list.lead_s().map_or(Duration::MAX, Duration::from_secs);
    (valid / REFRESH_DIVISOR).min(lead).clamp(REFRESH_INTERVAL_MIN, REFRESH_INTERVAL_MAX)
}

/// Fetches a node's CRLs and synchronizes them with the other nodes.
pub struct CrlUpdater {
    rpc: Rpc,
    gateway: CurrentGateway,
    observe: Observe,
    cluster_clock: ClusterClock,
    fetch_order: Box<dyn Fn() -> FetchOrder + Send>,
    fetches: BTreeMap<String, FetchState>,
    tasks: JoinSet<TaskResult>,
    /// The requests of authentications that wait for a CRL.
    waiting: Vec<Request>,
    limit_reported_at: Option<Instant>,
    /// The number of sync queries so far.
    sync_round: usize,
    syncing: bool,
    next_sync: Instant,
    revision: u64,
    /// Notified when a new CRL takes effect.
    updated: Arc<Notify>,
    ocsp_failures: ocsp_failures::Failures,
    /// Changes when the revision in force is applied again.
    reapplied: watch::Receiver<()>,
}

/// The result of a background task.
enum TaskResult {
    Fetched {
        url: String,
        result: Result<(StoreOutcome, Validators), String>,
    },
    /// CRLs copied from the named node.
    Synced {
        from: String,
        changed: Vec<String>,
    },
}

/// Waits until this node is a member, then runs until the process exits.
pub async fn run(
    member: MemberWatch,
    rpc: Rpc,
    gateway: CurrentGateway,
    observe: Observe,
    cluster_clock: ClusterClock,
    routes: Mailboxes,
) {
    let cluster = member.wait().await;
    let followed = cluster.clone();
    let fetch_order = move || FetchOrder::of(&cluster);
    let updater = CrlUpdater::new(
        rpc.clone(),
        gateway.clone(),
        observe.clone(),
        cluster_clock.clone(),
        fetch_order.clone(),
    );
    let updated = updater.updated.clone();
    let ocsp = ocsp::OcspClient {
        rpc,
        gateway: gateway.clone(),
        observe,
        cluster_clock,
        fetch_order: Box::new(fetch_order),
        failures: updater.ocsp_failures.clone(),
        answered: ocsp_failures::AnsweredCas::default(),
        updated: updated.clone(),
        reapplied: updater.reapplied.clone(),
    };
    tokio::select! {
        () = updater.run() => {}
        () = ocsp.run() => {}
        () = replicated::follow_cas_in_use(followed.clone(), gateway.clone()) => {}
        () = replicated::follow(followed, gateway.clone(), updated.clone()) => {}
        () = recheck_certificates(routes, gateway, updated) => {}
    }
}

impl CrlUpdater {
    /// Creates the updater. `fetch_order` returns this node's current rank.
    pub fn new(
        rpc: Rpc,
        gateway: CurrentGateway,
        observe: Observe,
        cluster_clock: ClusterClock,
        fetch_order: impl Fn() -> FetchOrder + Send + 'static,
    ) -> CrlUpdater {
        share::register_handler(&rpc, gateway.crl_cache().clone());
        let (reapply, reapplied) = watch::channel(());
        rpc.register(method::REFRESH_REVOCATIONS, move |_, (): ()| {
            reapply.send_replace(());
            async {}
        });
        CrlUpdater {
            rpc,
            gateway,
            observe,
            cluster_clock,
            fetch_order: Box::new(fetch_order),
            fetches: BTreeMap::new(),
            tasks: JoinSet::new(),
            waiting: Vec::new(),
            limit_reported_at: None,
            sync_round: 0,
            syncing: false,
            next_sync: Instant::now(),
            revision: 0,
            updated: Arc::default(),
            ocsp_failures: ocsp_failures::Failures::default(),
            reapplied,
        }
    }

    async fn run(mut self) {
        let mut enforced = self.gateway.enforced();
        enforced.mark_changed();
        let mut ticker = crate::runtime::aligned_ticker(TICK);
        let cache = self.cache().clone();
        loop {
            tokio::select! {
                Ok(()) = enforced.changed() => self.reconfigured(),
                Ok(()) = self.reapplied.changed() => {
                    self.make_all_due();
                    self.reconfigured();
                }
                _ = ticker.tick() => {}
                requests = cache.learned().requests() => requests.into_iter().for_each(|it| self.on_request(it)),
                Some(Ok(finished)) = self.tasks.join_next() => self.on_task_finished(finished),
            }
            self.settle_requests();
            self.start_due_work();
        }
    }

    fn cache(&self) -> &CrlCache {
        self.gateway.crl_cache()
    }

    /// Updates the set of URLs and makes all CRLs due, since applying a configuration should refresh them.
    fn reconfigured(&mut self) {
        // A revision lacks the CRLs that arrived while it was being selected.
        self.gateway.apply_crls();
        self.updated.notify_one();
        let gateway = self.gateway.load().clone();
        if gateway.revision > 0 {
            // A learned URL that has never worked, or whose CA has expired, is kept only while a tunnel depends on it.
            let now_s = self.cluster_clock.certificate_time_s();
            self.cache().learned().retain(&gateway, |source| {
                let has_worked = source.urls.iter().any(|url| self.cache().get(url).is_some());
                let is_needed =
                    |ca: &Certificate| self.cache().is_in_use(ca) || has_worked && ca.valid.1 >= now_s;
                source.certificates.iter().any(is_needed)
            });
        }
        let sources = self.cache().sources(&gateway);
        let urls: BTreeSet<&str> =
            sources.iter().flat_map(|source| &source.urls).map(String::as_str).collect();
        // At start-up, keep the state: other nodes may know that the CRLs are fresh.
        if self.revision > 0 && self.revision != gateway.revision {
            self.make_all_due();
        }
        self.revision = gateway.revision;
        self.fetches.retain(|url, _| urls.contains(url.as_str()));
        if gateway.revision > 0 {
            self.cache().retain(&urls);
        }
        self.track(&sources);
        (self.sync_round, self.next_sync) = (0, Instant::now());
    }

    fn make_all_due(&mut self) {
        self.cache().mark_unconfirmed();
        for state in self.fetches.values_mut() {
            let is_awaited = state.started_at.is_some() && !self.waiting.is_empty();
            if !is_awaited {
                *state = FetchState {
                    known_since: state.known_since,
                    failing_since: state.failing_since,
                    ..FetchState::new(Instant::now())
                };
            }
        }
    }

    /// Adds a fetch state for each URL that has none.
    fn track(&mut self, sources: &[Arc<CrlSource>]) {
        for url in sources.iter().flat_map(|source| &source.urls) {
            self.fetches.entry(url.clone()).or_insert_with(|| FetchState::new(Instant::now()));
        }
    }

    /// Forgets the URLs that are not in the tracked `sources`: each base CRL may name other delta CRLs.
    fn forget_others(&mut self, sources: &[Arc<CrlSource>]) {
        let urls: BTreeSet<&str> =
            sources.iter().flat_map(|source| &source.urls).map(String::as_str).collect();
        if self.fetches.len() > urls.len() {
            self.fetches.retain(|url, _| urls.contains(url.as_str()));
            self.cache().retain(&urls);
        }
    }

    fn start_due_work(&mut self) {
        let (gateway, now) = (self.gateway.load().clone(), Instant::now());
        let sources = self.cache().named_sources(&gateway);
        let with_deltas = [sources.clone(), delta_sources(&gateway, &sources)].concat();
        self.track(&with_deltas);
        if gateway.revision == self.revision {
            self.forget_others(&with_deltas);
        }
        self.end_outages();
        // A certificate may name mirrors, of which one is enough.
        let has_crl = |ca| gateway.revocations.lists_of(IssuerId::of(ca)).iter().any(|it| !it.is_delta());
        let learned = sources.iter().skip(gateway.crl_sources.len());
        let covered: Vec<&String> =
            learned.filter(|it| it.certificates.iter().any(has_crl)).flat_map(|it| &it.urls).collect();
        let is_available = |url: &str| {
            let is_new = self
                .fetches
                .get(url)
                .is_some_and(|state| now.duration_since(state.known_since) < health::GRACE);
            is_new || self.cache().get(url).is_some() || covered.iter().any(|it| *it == url)
        };
        let (responders, now_s) = (self.ocsp_failures.messages(), self.cluster_clock.certificate_time_s());
        health::check(&self.observe, &gateway, &sources, self.outages(now), responders, now_s, is_available);
        if self.fetches.is_empty() && gateway.crl_discovery.is_none() {
            return;
        }
        let fetch_order = (self.fetch_order)();
        self.sync(&fetch_order, &gateway, now);
        for source in &with_deltas {
            source.urls.iter().for_each(|url| self.fetch(url, source, fetch_order.rank, now));
        }
    }

    /// Starts a fetch of `url` if it is due.
    fn fetch(&mut self, url: &str, source: &Arc<CrlSource>, rank: u32, now: Instant) {
        let (cached, cache) = (self.cache().get(url), self.cache().clone());
        let in_progress = self.fetches.values().filter(|state| state.started_at.is_some()).count();
        let now_s = self.cluster_clock.certificate_time_s();
        let due = self.fetches.get_mut(url).filter(|state| state.is_due(cached.as_ref(), rank, now, now_s));
        let Some(state) = due.filter(|state| state.is_demanded || in_progress < FETCHES_MAX) else { return };
        (state.started_at, state.is_demanded) = (Some(now), false);
        // A conditional request is useful only if the CRL is cached as the regular one.
        let known =
            cached.filter(|it| !it.list.is_early()).map(|_| state.version.clone()).unwrap_or_default();
        let (url, signers) = (url.to_owned(), cache.signers(source, &self.gateway.load()));
        self.tasks.spawn_boxed(async move {
            let result = catch_panic(fetch_one(url.clone(), known, signers, cache)).await;
            TaskResult::Fetched { url, result }
        });
    }

    fn sync(&mut self, fetch_order: &FetchOrder, gateway: &Arc<Gateway>, now: Instant) {
        if fetch_order.others.is_empty() || self.syncing || now < self.next_sync {
            return;
        }
        (self.syncing, self.next_sync) = (true, now + SYNC_INTERVAL);
        let (node, from) = fetch_order.others[sync_source(self.sync_round, fetch_order.others.len())].clone();
        self.sync_round = self.sync_round.wrapping_add(1);
        let (rpc, cache, gateway) = (self.rpc.clone(), self.cache().clone(), gateway.clone());
        self.tasks.spawn_boxed(async move {
            let sync = async move {
                share::sync_from(&rpc, node, &cache, &gateway).await.map_err(|it| it.to_string())
            };
            let changed = catch_panic(sync).await.unwrap_or_else(|why| {
                tracing::debug!(node = from, why, "cannot query node for its CRLs");
                Vec::new()
            });
            TaskResult::Synced { from, changed }
        });
    }

    fn on_task_finished(&mut self, finished: TaskResult) {
        let now = Instant::now();
        match finished {
            TaskResult::Synced { from, changed } => {
                self.syncing = false;
                changed.iter().for_each(|url| self.activate(url, &from));
            }
            TaskResult::Fetched { url, result } => {
                let metrics = self.observe.metrics();
                // The URL may have been removed from the configuration meanwhile.
                let Some(state) = self.fetches.get_mut(&url) else { return };
                let started_at = state.started_at.take().unwrap_or(now);
                state.finished_at = Some(now);
                match result {
                    Ok((outcome, version)) => {
                        (state.version, state.backoff, state.next) = (version, BACKOFF_MIN, now);
                        metrics.revocations_fetched(if outcome == StoreOutcome::New {
                            "new"
                        } else {
                            "same"
                        });
                        self.gateway.crl_cache().confirm(&url, now);
                        if outcome == StoreOutcome::New {
                            self.activate(&url, &url);
                        }
                    }
                    Err(why) => {
                        metrics.revocations_fetched("failed");
                        state.failing_since.get_or_insert(started_at);
                        let cached = self.gateway.crl_cache().get(&url);
                        let now_s = self.cluster_clock.certificate_time_s();
                        let longest = cached.map_or(BACKOFF_MAX, |it| longest_pause(&it.list, now_s));
                        let pause = state.backoff.min(longest);
                        let again_s = pause.as_secs();
                        state.next = now + pause;
                        state.backoff = (2 * state.backoff).min(BACKOFF_MAX);
                        let authority = self.ca_name(&url);
                        self.observe.emit(Event::RevocationsFailed { authority, url, why, again_s });
                    }
                }
            }
        }
    }

    /// Puts a newly cached CRL into force. `from` is the URL itself or the node that supplied the CRL.
    fn activate(&mut self, url: &str, from: &str) {
        self.gateway.apply_crls();
        self.updated.notify_one();
        let Some(cached) = self.cache().get(url) else { return };
        let lists = self.gateway.load().revocations.lists_of(cached.list.issuer());
        if !lists.iter().any(|list| Arc::ptr_eq(list, &cached.list)) {
            // Another URL or a file has a CRL that is at least as new.
            return;
        }
        if cached.list.is_delta() {
            for base in self.outdated_bases(cached.list.issuer()) {
                self.fetches.entry(base).and_modify(|state| state.is_demanded = true);
            }
        }
        self.observe.emit(Event::Revocations {
            authority: self.ca_name(url),
            entries: cached.list.len() as u64,
            until: health::format_time(cached.list.next_update),
            from: from.to_owned(),
        });
    }

    fn ca_name(&self, url: &str) -> String {
        let sources = self.cache().sources(&self.gateway.load());
        let source = sources.iter().find(|source| source.urls.iter().any(|it| it == url));
        source.map(|source| source.authority.clone()).unwrap_or_default()
    }
}

/// Runs `work` in its own task, so that a panic on untrusted input becomes an error instead of ending the process.
async fn catch_panic<T: Send + 'static>(
    work: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    raft::task::spawn(work).await.unwrap_or_else(|error| Err(error.to_string()))
}

async fn fetch_one(
    url: String,
    known: Validators,
    signers: Vec<Certificate>,
    cache: CrlCache,
) -> Result<(StoreOutcome, Validators), String> {
    let fetched = if url.starts_with(LdapUrl::PREFIX) {
        let address = LdapUrl::parse(&url).map_err(|(why, _)| why)?;
        Fetched::File { octets: ldap::fetch(&address, LIMITS).await?, version: Validators::default() }
    } else {
        let address = HttpUrl::parse(&url).map_err(|(why, _)| why)?;
        fetch::fetch(&address, &known, LIMITS).await.map_err(|error| error.to_string())?
    };
    match fetched {
        Fetched::NotModified => Ok((StoreOutcome::Same, known)),
        Fetched::File { octets, version } => {
            let take = move || cache.store(&url, &octets, &signers);
            let outcome = raft::blocking::run_on_thread(take).await.map_err(|error| error.to_string())?;
            outcome.map(|outcome| (outcome, version)).map_err(|why| why.to_string())
        }
    }
}

/// Requests each locally served segment in turn to recheck the certificates that are due.
async fn recheck_certificates(routes: Mailboxes, gateway: CurrentGateway, updated: Arc<Notify>) {
    let mut enforced = gateway.enforced();
    loop {
        let uses_certificates = gateway
            .load()
            .connections
            .iter()
            .any(|connection| connection.remote_auth.trust_store().is_some());
        let mut more = uses_certificates;
        while more {
            more = false;
            for mailbox in Segment::all().filter_map(|segment| routes.get(segment)) {
                let (answer, left) = oneshot::channel();
                mailbox.send(Message::CheckCertificates(answer)).await;
                // If the segment has moved, its new owner checks it.
                more |= left.await.unwrap_or(false);
                tokio::time::sleep(CHECK_PAUSE).await;
            }
        }
        tokio::select! {
            () = updated.notified() => {}
            Ok(()) = enforced.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
