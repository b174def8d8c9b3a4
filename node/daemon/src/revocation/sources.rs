//! The table of revocation sources: each CRL URL and each OCSP responder of a CA, with the state of its requests.
//!
//! ```text
//!   `crl` and `ocsp.url` ──────────────────────────┐
//!   the URLs in the certificates of peers ─────────┼─> Sources ─> `crl` and `ocsp` ask, `health` reports
//!   the delta CRLs that the base CRLs announce ────┘
//! ```
//!
//! The rows are derived again whenever their inputs may have changed. A failure stays in its row, and the source is
//! retried, until it answers or the row is no longer derived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{Certificate, Coverage, IssuerId, PathLink, PathRules, RevocationList, name_text};
use ipsec::policy::{CrlSource, Gateway};
use node_config::crl_cache::{CachedCrl, CrlCache};
use node_observe::{Event, Observe};
use raft::timing::Backoff;
use tokio::time::Instant;

use super::fetch::Validators;

/// The first retry delay after a failure, and the least time between two events about one source.
pub(super) const PAUSE: Duration = Duration::from_secs(10);
pub(super) const RETRY: Backoff = Backoff { first: PAUSE, longest: Duration::from_secs(900) };
/// The time for which a certificate without a status counts, and that after an apply, which has the tunnels checked again.
const UNANSWERED_MEMORY: [Duration; 2] = [Duration::from_secs(600), Duration::from_secs(60)];
const UNANSWERED_MAX: usize = 1_024;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Crl(String),
    /// One URL may be asked about several CAs and serve only some of them, so it has a row for each.
    Responder(IssuerId, String),
}

#[derive(Default)]
pub(super) struct Sources {
    pub rows: BTreeMap<Key, Source>,
    /// Whether the cache may have CRLs of URLs that have no row.
    pub has_leftovers: bool,
    /// The certificates that have got no status from any responder, each until a time that outlasts its next question.
    unanswered: BTreeMap<PathLink, Instant>,
}

pub(super) struct Source {
    /// The name of the authority and its CAs. `urls` is unused.
    pub of: CrlSource,
    pub is_configured: bool,
    /// Whether a tunnel of the cluster has a certificate from one of the CAs.
    pub is_in_use: bool,
    /// Whether a recent login at this node has named the URL.
    pub is_named: bool,
    named_by: Vec<Certificate>,
    /// The current CRL of a CRL URL.
    pub cached: Option<CachedCrl>,
    pub requests: Requests,
}

/// This node's requests to one source.
pub(super) struct Requests {
    pub added_at: Instant,
    /// When a configuration was last applied. Earlier answers are then due again.
    pub reset_at: Option<Instant>,
    /// The earliest time for the next attempt, unless a login needs it.
    pub next: Instant,
    backoff: Duration,
    pub failure: Option<Failure>,
    pub answered_at: Option<Instant>,
    /// Whether an answer has ended a failure, and the questions that failed have not been repeated yet.
    pub has_recovered: bool,
    reported_at: Option<Instant>,
    /// The last certificate whose login has needed this CRL, until it gets a status.
    pub needed_by: Option<PathLink>,
    /// The validators of the last CRL. This and the remaining fields are for downloads only.
    pub version: Validators,
    pub started_at: Option<Instant>,
    pub finished_at: Option<Instant>,
    /// Whether the next download starts at once, whatever the node's rank and the retry delay.
    pub is_demanded: bool,
}

#[derive(Clone)]
pub(super) struct Failure {
    /// The start of the first request that has failed since the last answer.
    pub since: Instant,
    pub why: String,
    /// The certificate about which a responder was asked.
    pub question: Option<PathLink>,
    /// Whether it does not know that certificate. Such a failure lapses, and any other is retried.
    pub is_unknown: bool,
    /// Until when an unreachable responder is skipped.
    pub skipped_until: Option<Instant>,
}

impl Failure {
    pub fn new(since: Instant, why: String, question: Option<PathLink>) -> Failure {
        Failure { since, why, question, is_unknown: false, skipped_until: None }
    }
}

impl Key {
    pub fn url(&self) -> &String {
        let (Key::Crl(url) | Key::Responder(_, url)) = self;
        url
    }
}

impl Sources {
    /// Derives the rows.
    pub fn update(&mut self, gateway: &Gateway, cache: &CrlCache) {
        let mut old = std::mem::take(&mut self.rows);
        let mut add = |key: Key, authority: &str, ca: &Certificate, is_configured: bool| {
            let learned = if matches!(key, Key::Crl(_)) { cache.learned() } else { cache.responders() };
            let (is_named, named_by) = learned.usage(key.url());
            let row = self.rows.entry(key).or_insert_with_key(|key| Source {
                of: CrlSource { authority: authority.to_owned(), certificates: Vec::new(), urls: Vec::new() },
                is_configured,
                is_in_use: false,
                is_named,
                named_by,
                cached: cache.get(key.url()).filter(|_| matches!(key, Key::Crl(_))),
                requests: old.remove(key).map_or_else(Requests::new, |row| row.requests),
            });
            row.is_in_use |= cache.is_in_use(ca);
            if !row.of.certificates.contains(ca) {
                row.of.certificates.push(ca.clone());
            }
        };
        for (at, source) in cache.sources(gateway).iter().enumerate() {
            for (url, ca) in pairs(source) {
                add(Key::Crl(url.clone()), &source.authority, ca, at < gateway.crl_sources.len());
            }
        }
        for (id, responders) in &gateway.revocations.sources().ocsp {
            let name = name_text(&responders.ca.subject).unwrap_or_default();
            for url in &responders.urls {
                add(Key::Responder(*id, url.clone()), &name, &responders.ca, true);
            }
        }
        for source in cache.responders().sources(gateway) {
            for (url, ca) in pairs(&source) {
                add(Key::Responder(IssuerId::of(ca), url.clone()), &source.authority, ca, false);
            }
        }
        for row in self.rows.values_mut() {
            // Another node has reached the URL since.
            let confirmed_at = row.cached.as_ref().and_then(|cached| cached.confirmed_at);
            row.requests.failure.take_if(|failure| confirmed_at >= Some(failure.since));
        }
        self.has_leftovers |= !old.is_empty();
    }

    /// Forgets the learned URLs that do not work, unless a tunnel or a recent login depends on them.
    pub fn forget_unused(&self, gateway: &Gateway, cache: &CrlCache, now_s: i64) {
        let has_crl = |url: &String, ca: &Certificate| cache.get(url).is_some() && ca.valid.1 >= now_s;
        cache.learned().retain(gateway, |url, ca| cache.is_in_use(ca) || has_crl(url, ca));
        cache.responders().retain(gateway, |url, ca| {
            let row = self.rows.get(&Key::Responder(IssuerId::of(ca), url.clone()));
            cache.is_in_use(ca) || row.is_none_or(|row| row.requests.failure.is_none())
        });
    }

    /// Makes every source due.
    pub fn reset(&mut self) {
        let now = Instant::now();
        self.unanswered.values_mut().for_each(|until| *until = (now + UNANSWERED_MEMORY[1]).min(*until));
        for Source { requests, .. } in self.rows.values_mut() {
            // A new responder may stand in. The tunnels are checked again.
            requests.needed_by = None;
            requests.reset_at = Some(now);
            requests.next = now;
            requests.backoff = PAUSE;
            requests.reported_at = None;
            requests.version = Validators::default();
            // A download in progress may have begun before the CRL that the administrator expects was published.
            requests.is_demanded |= requests.started_at.is_some();
            requests.failure.iter_mut().for_each(|failure| failure.skipped_until = None);
        }
    }

    /// Records whether any responder has given a status for the certificate `link`.
    pub fn on_question(&mut self, link: &PathLink, is_answered: bool, now: Instant) {
        self.unanswered.retain(|other, until| other != link && *until > now);
        if is_answered {
            self.rows.values_mut().for_each(|row| _ = row.requests.needed_by.take_if(|it| it == link));
        } else if self.unanswered.len() < UNANSWERED_MAX {
            self.unanswered.insert(link.clone(), now + UNANSWERED_MEMORY[0]);
        }
    }

    /// Returns the certificates of `ca` that a tunnel or a recent login has, and that lack a status.
    pub fn unanswered(&self, ca: IssuerId) -> impl Iterator<Item = &PathLink> {
        let now = Instant::now();
        self.unanswered
            .iter()
            .filter(move |(link, until)| link.issuer == ca && **until > now)
            .map(|(link, _)| link)
    }

    /// Returns the certificates without a status whose CA has a responder again, once for each outage.
    pub fn take_answerable(&mut self) -> Vec<PathLink> {
        let recovered = self.rows.iter_mut().filter_map(|(key, row)| match key {
            Key::Responder(ca, _) => std::mem::take(&mut row.requests.has_recovered).then_some(*ca),
            Key::Crl(_) => None,
        });
        BTreeSet::from_iter(recovered).into_iter().flat_map(|ca| self.unanswered(ca)).cloned().collect()
    }

    /// Returns the learned CRL URLs that have no CRL, and that nothing needs now.
    pub fn unneeded_urls(&self, gateway: &Gateway, now_s: i64) -> BTreeSet<String> {
        let failed = self.rows.values().filter(|it| it.requests.failure.is_some());
        let stale = Vec::from_iter(failed.flat_map(|it| &it.cached).map(|it| Arc::as_ptr(&it.list)));
        let is_unneeded = |(key, row): &(&Key, &Source)| {
            // A login that a responder has refused leaves such a URL.
            let is_unused = row.is_named && !row.is_in_use && row.requests.failure.is_none();
            let is_replaced = |ca: &Certificate| {
                let lists = gateway.revocations.lists_of(IssuerId::of(ca));
                let current = lists.iter().filter(|it| it.coverage(&lists, now_s) == Coverage::Complete);
                row.is_covered(key.url(), current.filter(|it| !stale.contains(&Arc::as_ptr(it))))
            };
            matches!(key, Key::Crl(_))
                && !row.is_configured
                && row.cached.is_none()
                && (is_unused || row.of.certificates.iter().all(is_replaced))
        };
        self.rows.iter().filter(is_unneeded).map(|(key, _)| key.url().clone()).collect()
    }

    pub fn crl(&mut self, url: &str) -> Option<&mut Source> {
        self.rows.get_mut(&Key::Crl(url.to_owned()))
    }

    pub fn crls_mut(&mut self) -> impl Iterator<Item = (&String, &mut Source)> {
        self.rows.iter_mut().filter(|(key, _)| matches!(key, Key::Crl(_))).map(|(key, row)| (key.url(), row))
    }

    /// Returns the CAs that have a responder.
    pub fn served_cas(&self) -> BTreeSet<IssuerId> {
        let issuer = |key: &Key| if let Key::Responder(ca, _) = key { Some(*ca) } else { None };
        self.rows.keys().filter_map(issuer).collect()
    }

    pub fn responders(&self, ca: IssuerId) -> impl Iterator<Item = (&String, &Source)> {
        let rows = self.rows.range(Key::Responder(ca, String::new())..);
        rows.take_while(move |(key, _)| matches!(key, Key::Responder(id, _) if *id == ca))
            .map(|(key, row)| (key.url(), row))
    }
}

impl Source {
    /// Returns whether `lists` cover the certificates that name this row's `url`.
    pub fn is_covered<'a>(&self, url: &str, lists: impl Iterator<Item = &'a Arc<RevocationList>>) -> bool {
        let lists = Vec::from_iter(lists);
        let is_covered = |it: &Certificate| lists.iter().any(|list| list.covers(it, PathRules::Rfc5280));
        if self.named_by.is_empty() {
            lists.iter().any(|it| it.covers_point(url))
        } else {
            self.named_by.iter().all(is_covered)
        }
    }

    /// Returns the first CA. A responder's row has no other.
    pub fn ca(&self) -> &Certificate {
        &self.of.certificates[0]
    }

    /// Emits `revocations-failed`, at most once in `PAUSE`.
    pub fn report(&mut self, observe: &Observe, url: &str, why: String) {
        let now = Instant::now();
        if self.requests.reported_at.is_none_or(|at| now >= at + PAUSE) {
            self.requests.reported_at = Some(now);
            let again_s = self.requests.next.duration_since(now).as_secs_f64().round() as u64;
            let authority = self.of.authority.clone();
            observe.emit(Event::RevocationsFailed {
                authority,
                url: node_config::url::shown(url),
                why,
                again_s,
            });
        }
    }
}

impl Requests {
    pub fn new() -> Requests {
        let now = Instant::now();
        Requests {
            added_at: now,
            reset_at: None,
            next: now,
            backoff: PAUSE,
            failure: None,
            answered_at: None,
            has_recovered: false,
            reported_at: None,
            version: Validators::default(),
            started_at: None,
            finished_at: None,
            is_demanded: false,
            needed_by: None,
        }
    }

    pub fn on_answer(&mut self, now: Instant) {
        self.has_recovered |= self.failure.take().is_some_and(|it| !it.is_unknown);
        self.answered_at = Some(now);
        self.next = now;
        self.backoff = PAUSE;
    }

    /// Records a failure, and delays the retry by at most `longest`. Requests that logins add do not delay it further.
    pub fn on_failure(&mut self, failure: Failure, longest: Duration, now: Instant) {
        let since = self.failure.as_ref().map_or(failure.since, |earlier| earlier.since);
        self.failure = Some(Failure { since, ..failure });
        if self.next <= now {
            self.next = now + self.backoff.min(longest);
            self.backoff = RETRY.after(self.backoff);
        }
    }
}

fn pairs(source: &CrlSource) -> impl Iterator<Item = (&String, &Certificate)> {
    source.urls.iter().flat_map(|url| source.certificates.iter().map(move |ca| (url, ca)))
}
