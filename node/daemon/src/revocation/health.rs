//! Asks for each CA whether any of its sources gives a fresh answer, and raises the health codes if none does.
//!
//! Also reports a postdated CRL, and a certificate that was accepted without a status or only under the lenient rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crypto::certificate::{
    Certificate, Coverage, IssuerId, PathRules, RevocationList, RevocationPolicy, Unchecked, name_text,
};
use ipsec::policy::Gateway;
use node_config::crl_cache::{CachedCrl, CrlCache};
use node_config::path_rules::{refused_by_cas, tolerated_peers};
use node_config::url::{TEXT_LEN_MAX, shown};
use node_observe::HealthCode;
use node_pki::record::format_time;

use super::Shared;
use super::crl::refresh_interval;
use super::sources::{Key, Source, Sources};

/// Time allowed for the first download from a URL before its CRL is reported as missing.
const GRACE: Duration = Duration::from_secs(10);
/// The shortest outage of a URL with a cached CRL that is reported. It leaves each other node the time to download.
pub(super) const OUTAGE_MIN: Duration = Duration::from_secs(300);
/// A CA should publish a new CRL before the last 1/20 of the old one's validity period.
const EXPIRY_WARNING_DIVISOR: i64 = 20;

/// The messages of each health code. Several CAs may share one.
type Findings = BTreeMap<HealthCode, BTreeSet<String>>;

/// A CA with its CRL sources.
struct Authority<'a> {
    name: &'a str,
    ca: &'a Certificate,
    /// Whether its authority has `crl`.
    has_crl_key: bool,
    urls: Vec<(&'a String, &'a Source)>,
    gateway: &'a Gateway,
}

/// Updates the health codes.
pub(super) fn check(shared: &Shared, gateway: &Gateway, now_s: i64) {
    let (observe, sources) = (&shared.observe, shared.sources.lock());
    let mut found = Findings::new();
    for authority in needed_cas(&sources, gateway).values() {
        authority.examine(&sources, shared.cache(), now_s, &mut found);
    }
    let of_crls =
        [HealthCode::RevocationsMissing, HealthCode::RevocationsEnding, HealthCode::RevocationsPostdated];
    for code in [HealthCode::OcspUnavailable].into_iter().chain(of_crls) {
        let messages = found.remove(&code).unwrap_or_default();
        observe.check(code, !messages.is_empty(), || Vec::from_iter(messages).join("; "));
    }
    let unchecked: Vec<String> = gateway.revocations.unchecked(now_s).iter().map(|it| describe(it)).collect();
    observe.check(HealthCode::RevocationsUnchecked, !unchecked.is_empty(), || unchecked.join("; "));
    let tolerated = match gateway.revocations.sources().rules {
        PathRules::Lenient => [refused_by_cas(gateway, now_s), tolerated_peers(gateway)].concat(),
        PathRules::Rfc5280 => Vec::new(),
    };
    observe.check(HealthCode::CertificatesUnenforced, !tolerated.is_empty(), || {
        format!("this revision admits what the next `config apply` refuses: {}", tolerated.join("; "))
    });
}

/// Returns the CAs that have a configured source, a tunnel or a recent login.
fn needed_cas<'a>(sources: &'a Sources, gateway: &'a Gateway) -> BTreeMap<IssuerId, Authority<'a>> {
    let configured = gateway.crl_sources.iter().map(|source| (&**source, true));
    let needed = sources.rows.values().filter(|row| row.is_configured || row.is_in_use || row.is_named);
    let mut all = BTreeMap::new();
    for (source, has_crl_key) in configured.chain(needed.map(|row| (&row.of, false))) {
        // Of several certificates of one CA, that which lasts longest counts.
        let mut cas = Vec::from_iter(&source.certificates);
        cas.sort_by_key(|it| std::cmp::Reverse(it.valid.1));
        for ca in cas {
            let new = || Authority { name: &source.authority, ca, has_crl_key, urls: Vec::new(), gateway };
            all.entry(IssuerId::of(ca)).or_insert_with(new);
        }
    }
    for (key, row) in sources.rows.iter().filter(|(key, _)| matches!(key, Key::Crl(_))) {
        for ca in &row.of.certificates {
            all.entry(IssuerId::of(ca)).and_modify(|authority| authority.urls.push((key.url(), row)));
        }
    }
    all
}

/// Returns whether a URL has no CRL, or has missed a refresh. A cached CRL may be valid for weeks, but lacks all later
/// revocations.
fn has_failed(row: &Source) -> bool {
    let failure = row.requests.failure.as_ref();
    let Some(CachedCrl { list, confirmed_at, .. }) = &row.cached else {
        return failure.is_some() || row.requests.started_at.is_some_and(|at| at.elapsed() >= GRACE);
    };
    failure.is_some_and(|failure| failure.since.elapsed() >= OUTAGE_MIN)
        && confirmed_at.is_none_or(|at| at.elapsed() >= 2 * refresh_interval(list))
}

impl Authority<'_> {
    fn examine(&self, sources: &Sources, cache: &CrlCache, now_s: i64, found: &mut Findings) {
        let Authority { name, gateway, .. } = *self;
        let mut report = |code: HealthCode, text: String| _ = found.entry(code).or_default().insert(text);
        let urls = Vec::from_iter(self.urls.iter().map(|(url, _)| (*url).clone()));
        // Without the CRLs of a key whose URLs another key has taken over.
        let signers = gateway.revocations.signers_at(&urls, self.ca);
        let lists = Vec::from_iter(signers.iter().flat_map(|signer| gateway.revocations.lists_of(*signer)));
        for list in lists.iter().filter(|list| list.is_postdated(now_s)) {
            let date = format_time(list.this_update);
            report(
                HealthCode::RevocationsPostdated,
                format!("a CRL of {name} is dated {date}, which is in the future"),
            );
        }

        let responders = Vec::from_iter(sources.responders(IssuerId::of(self.ca)));
        let describe = |(url, row): &(&String, &Source)| {
            Some(format!(
                "no OCSP status from {} for {name}: {}",
                shown(url),
                row.requests.failure.as_ref()?.why
            ))
        };
        let mut working = responders.iter().map(|(_, row)| row).filter(|row| row.requests.failure.is_none());
        // A login asks only the responders of its certificate.
        let has_answer = working.clone().any(|row| row.requests.answered_at.is_some());
        let lacks_status = sources.unanswered(IssuerId::of(self.ca)).next().is_some();
        let failed = responders.iter().filter(|(_, row)| row.requests.failure.is_some());
        let failed = Vec::from_iter(failed.filter(|_| lacks_status || !has_answer));
        let has_responder = !responders.is_empty() && failed.is_empty();
        // Some certificates may name only a CRL, so a responder that others name does not replace one that is in use.
        let uses_crl = self.urls.iter().any(|(_, row)| lacks_status || row.requests.needed_by.is_some())
            || !lists.is_empty() && !working.any(|row| row.is_configured);
        if has_responder && !self.has_crl_key && !uses_crl {
            return;
        }
        let mut missing = self.failed_urls(&signers, &lists, cache);
        for list in lists.iter().filter(|list| !list.is_delta()) {
            let succeeds = |it: &Arc<RevocationList>| {
                it.can_replace(list) && it.is_newer_than(list) && !it.is_postdated(now_s)
            };
            if lists.iter().any(succeeds) {
                continue;
            }
            let problem = self.delta_problem(list, now_s);
            missing.extend(problem.map(|problem| format!("the delta CRL of {name} {problem}")));
            let end = format_time(list.next_update);
            if list.is_expired(now_s) {
                missing.push(format!("the CRL of {name} expired on {end}"));
            } else if (list.next_update - now_s) * EXPIRY_WARNING_DIVISOR
                < list.next_update - list.this_update
            {
                let text = format!("the CRL of {name} expires on {end}, and no newer one is available");
                report(HealthCode::RevocationsEnding, text);
            }
        }
        if missing.is_empty() && !has_responder && self.ca.is_valid_at(now_s) && self.refuses_without_crl() {
            let subject = name_text(&self.ca.subject).unwrap_or_default();
            missing.push(format!(
                "`crl` of {name} has no CRL of {subject:?}, so `revocation` refuses its certificates"
            ));
        }
        let has_crl = !lists.is_empty() && missing.is_empty();
        for responder @ (url, row) in failed {
            // As with a CRL's URL, the administrator can remove a configured one, but not one that certificates name.
            if !has_crl || row.is_configured || !row.is_covered(url, lists.iter().filter(|it| !it.is_delta()))
            {
                describe(responder).into_iter().for_each(|text| report(HealthCode::OcspUnavailable, text));
            }
            missing.extend(describe(responder).filter(|_| !has_crl));
        }
        missing.into_iter().for_each(|text| report(HealthCode::RevocationsMissing, text));
    }

    /// Returns a message for each failed URL that neither a working one nor a file replaces. `lists` are the CRLs in
    /// force, and `signers` their keys.
    fn failed_urls(
        &self,
        signers: &[IssuerId],
        lists: &[Arc<RevocationList>],
        cache: &CrlCache,
    ) -> Vec<String> {
        let is_file =
            |list: &&Arc<RevocationList>| cache.all().iter().all(|(_, it)| !Arc::ptr_eq(list, &it.list));
        let name = self.name;
        let message = |&(url, row): &(&String, &Source)| {
            let mirrors = self.urls.iter().filter(|(_, it)| !has_failed(it)).flat_map(|(_, it)| &it.cached);
            // The administrator can remove a configured URL, but not one that certificates name.
            let files = lists.iter().filter(|_| !row.is_configured).filter(is_file);
            let mut fresh = mirrors.map(|it| &it.list).chain(files);
            let Some(CachedCrl { list: last, .. }) = &row.cached else {
                let own = IssuerId::of(self.ca);
                let is_covered = row.is_covered(url, fresh.filter(|it| it.issuer() == own && !it.is_delta()));
                return (!is_covered).then(|| format!("no CRL received from {} for {name}", shown(url)));
            };
            let is_needed = signers.contains(&last.issuer()) && !fresh.any(|it| is_substitute(it, last));
            is_needed.then(|| format!("the CRL of {name} cannot be refreshed from {}", shown(url)))
        };
        self.urls.iter().filter(|(_, row)| has_failed(row)).filter_map(message).collect()
    }

    /// Returns whether `crl` supplies nothing for this CA, and a connection refuses its certificates for that.
    fn refuses_without_crl(&self) -> bool {
        let gateway = self.gateway;
        let cas = gateway.crl_sources.iter().flat_map(|source| &source.certificates);
        let mut keys = cas.filter(|it| it.subject == self.ca.subject);
        let mut stores = gateway.connections.iter().filter_map(|it| it.remote_auth.trust_store());
        self.has_crl_key
            && self.ca.is_ca
            && self.urls.iter().all(|(_, row)| row.cached.is_some())
            && keys.all(|key| gateway.revocations.lists_of(IssuerId::of(key)).is_empty())
            && stores
                .any(|it| it.policy() != RevocationPolicy::Relaxed && it.certificates().contains(self.ca))
    }

    /// Returns why no delta CRL completes `base`, if one should.
    fn delta_problem(&self, base: &RevocationList, now_s: i64) -> Option<String> {
        let lists = self.gateway.revocations.lists_of(base.issuer());
        let is_pending = |url: &String| self.urls.iter().any(|(own, row)| *own == url && !has_failed(row));
        match (base.coverage(&lists, now_s), base.newest_delta(&lists, now_s)) {
            (Coverage::NoBase | Coverage::Complete, _) => None,
            (_, Some(delta)) if delta.is_postdated(now_s) => Some("is not valid yet".to_owned()),
            (_, Some(delta)) if delta.is_expired(now_s) => {
                Some(format!("expired on {}", format_time(delta.next_update)))
            }
            (_, Some(_)) => Some("requires a base CRL that has not been received".to_owned()),
            (_, None) if base.http_delta_urls().any(is_pending) => None,
            (_, None) => Some("has not been received: name a URL for it in `crl`".to_owned()),
        }
    }
}

/// Returns whether `other` is of the same key, series and kind as `list`, and at least as new.
fn is_substitute(other: &RevocationList, list: &RevocationList) -> bool {
    other.issuer() == list.issuer()
        && other.is_same_series(list)
        && other.is_delta() == list.is_delta()
        && !list.is_newer_than(other)
}

fn describe(Unchecked { certificate, sources, .. }: &Unchecked) -> String {
    let [subject, issuer] =
        [&certificate.subject, &certificate.issuer].map(|name| name_text(name).unwrap_or_default());
    let sources = Vec::from_iter(sources.iter().map(|it| shown(it)));
    let from = if sources.is_empty() { String::new() } else { format!(" from {sources:?}") };
    let text = format!(
        "the certificate {subject:?} of the CA {issuer:?} was accepted without a revocation status{from}"
    );
    match text.char_indices().nth(TEXT_LEN_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
