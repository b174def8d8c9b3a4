//! Raises health codes when a CA's CRL is missing, postdated, expired or about to expire, and when a certificate was
//! accepted without a status or only under the lenient rules.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crypto::certificate::{Coverage, PathRules, RevocationList, Unchecked, name_text};
use ipsec::policy::{CrlSource, Gateway};
use node_config::path_rules::{refused_by_cas, tolerated_peers};
use node_config::url::TEXT_LEN_MAX;
use node_observe::{HealthCode, Observe};

/// Time allowed for the first CRL from a URL before it is reported as missing.
pub const GRACE: Duration = Duration::from_secs(10);

/// A CA should publish a new CRL before the last 1/20 of the old one's validity period.
const EXPIRY_WARNING_DIVISOR: i64 = 20;

/// Updates the health codes. `is_available` returns whether a URL's CRL has arrived or is still within `GRACE`.
/// `outages` describes the CRLs that cannot be refreshed, and `responders` the OCSP responders that fail.
pub fn check(
    observe: &Observe,
    gateway: &Gateway,
    sources: &[Arc<CrlSource>],
    outages: Vec<String>,
    responders: Vec<String>,
    now_s: i64,
    is_available: impl Fn(&str) -> bool,
) {
    observe.check(HealthCode::OcspUnavailable, !responders.is_empty(), || responders.join("; "));
    let (mut missing, ending) = find_problems(gateway, sources, is_available, now_s);
    missing.extend(outages);
    missing.extend(responders);
    observe.check(HealthCode::RevocationsMissing, !missing.is_empty(), || missing.join("; "));
    observe.check(HealthCode::RevocationsEnding, !ending.is_empty(), || ending.join("; "));
    let unchecked: Vec<String> = gateway.revocations.unchecked(now_s).iter().map(|it| describe(it)).collect();
    observe.check(HealthCode::RevocationsUnchecked, !unchecked.is_empty(), || unchecked.join("; "));
    let postdated = find_postdated(gateway, sources, now_s);
    observe.check(HealthCode::RevocationsPostdated, !postdated.is_empty(), || postdated.join("; "));
    let tolerated = match gateway.revocations.sources().rules {
        PathRules::Lenient => [refused_by_cas(gateway, now_s), tolerated_peers(gateway)].concat(),
        PathRules::Rfc5280 => Vec::new(),
    };
    observe.check(HealthCode::CertificatesUnenforced, !tolerated.is_empty(), || {
        format!("this revision admits what the next `config apply` refuses: {}", tolerated.join("; "))
    });
}

/// Returns the CRLs of the CAs of `source`, without those of a key whose URLs another key has taken over.
fn lists_of(gateway: &Gateway, source: &CrlSource) -> Vec<Arc<RevocationList>> {
    let signers = source.certificates.iter().flat_map(|ca| gateway.revocations.signers_at(&source.urls, ca));
    signers.flat_map(|signer| gateway.revocations.lists_of(signer)).collect()
}

fn find_postdated(gateway: &Gateway, sources: &[Arc<CrlSource>], now_s: i64) -> Vec<String> {
    let mut found = BTreeSet::new();
    for source in sources {
        for list in lists_of(gateway, source).iter().filter(|it| it.is_postdated(now_s)) {
            let (name, date) = (&source.authority, format_time(list.this_update));
            found.insert(format!("a CRL of {name} is dated {date}, which is in the future"));
        }
    }
    Vec::from_iter(found)
}

fn describe(Unchecked { certificate, sources, .. }: &Unchecked) -> String {
    let [subject, issuer] =
        [&certificate.subject, &certificate.issuer].map(|name| name_text(name).unwrap_or_default());
    let from = if sources.is_empty() { String::new() } else { format!(" from {sources:?}") };
    let text = format!(
        "the certificate {subject:?} of the CA {issuer:?} was accepted without a revocation status{from}"
    );
    match text.char_indices().nth(TEXT_LEN_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Returns the messages for missing or expired CRLs, and for those that expire soon.
fn find_problems(
    gateway: &Gateway,
    sources: &[Arc<CrlSource>],
    is_available: impl Fn(&str) -> bool,
    now_s: i64,
) -> (Vec<String>, Vec<String>) {
    let (mut missing, mut ending) = (Vec::new(), Vec::new());
    for source in sources {
        let name = &source.authority;
        let absent = source.urls.iter().filter(|url| !is_available(url));
        missing.extend(absent.map(|url| format!("no CRL received from {url} for {name}")));
        let lists = lists_of(gateway, source);
        for list in &lists {
            let has_successor = lists
                .iter()
                .any(|it| it.can_replace(list) && it.is_newer_than(list) && !it.is_postdated(now_s));
            if list.is_delta() || has_successor {
                continue;
            }
            let problem = delta_problem(gateway, list, &is_available, now_s);
            missing.extend(problem.map(|problem| format!("the delta CRL of {name} {problem}")));
            let end = format_time(list.next_update);
            if list.is_expired(now_s) {
                missing.push(format!("the CRL of {name} expired on {end}"));
            } else if (list.next_update - now_s) * EXPIRY_WARNING_DIVISOR
                < list.next_update - list.this_update
            {
                ending.push(format!("the CRL of {name} expires on {end}, and no newer one is available"));
            }
        }
    }
    // Several sources may have the same CA.
    for messages in [&mut missing, &mut ending] {
        messages.sort();
        messages.dedup();
    }
    (missing, ending)
}

/// Returns why no delta CRL completes `base`, if one should.
fn delta_problem(
    gateway: &Gateway,
    base: &RevocationList,
    is_available: &impl Fn(&str) -> bool,
    now_s: i64,
) -> Option<String> {
    let lists = gateway.revocations.lists_of(base.issuer());
    match (base.coverage(&lists, now_s), base.newest_delta(&lists, now_s)) {
        (Coverage::NoBase | Coverage::Complete, _) => None,
        (_, Some(delta)) if delta.is_postdated(now_s) => Some("is not valid yet".to_owned()),
        (_, Some(delta)) if delta.is_expired(now_s) => {
            Some(format!("expired on {}", format_time(delta.next_update)))
        }
        (_, Some(_)) => Some("requires a base CRL that has not been received".to_owned()),
        (_, None) if base.http_delta_urls().any(|url| is_available(url)) => None,
        (_, None) => Some("has not been received: name a URL for it in `crl`".to_owned()),
    }
}

/// Formats a Unix time, such as `2026-12-31T23:59:59Z`.
pub fn format_time(seconds: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revocation::tests::{Ca, certificates, gateway};

    #[test]
    fn delta_crl_is_reported_if_missing_expired_or_ahead_of_its_base() {
        let root = Ca::root("corp");
        let gateway = gateway(&root, &[]);
        for (crl, expected) in [
            (root.base_crl(1, &[], (1_000, 9_000), "ldap:///cn=corp"), &["has not been received: name"][..]),
            (root.delta_crl((2, 1), &[], &[], (1_000, 2_000)), &["expired on"][..]),
            (root.delta_crl((4, 3), &[], &[], (2_000, 4_000)), &["requires a base CRL"][..]),
            (root.base_crl(3, &[], (2_000, 9_000), "ldap:///cn=corp"), &[][..]),
        ] {
            gateway
                .revocations
                .put(Arc::new(RevocationList::parse_all(&crl, &certificates(&root)).unwrap().remove(0)));
            let (missing, _) = find_problems(&gateway, &gateway.crl_sources, |_| true, 3_000);
            assert_eq!(missing.len(), expected.len(), "{missing:?}");
            assert!(expected.iter().all(|text| missing[0].contains(*text)), "{missing:?}");
        }
    }

    #[test]
    fn crl_is_reported_shortly_before_and_after_expiry() {
        let root = Ca::root("corp");
        const URL: &str = "http://pki.example.org/corp.crl";
        let gateway = gateway(&root, &[URL]);
        let problems = |now_s: i64, is_available: bool| {
            let (missing, ending) = find_problems(&gateway, &gateway.crl_sources, |_| is_available, now_s);
            (missing.len(), ending.len())
        };
        assert_eq!(problems(1_000_000, true), (0, 0), "within the grace period");
        assert_eq!(problems(1_000_000, false), (1, 0));
        let list = RevocationList::parse_all(&root.revoke(&[], (1_000_000, 1_002_000)), &certificates(&root));
        gateway.revocations.put(Arc::new(list.unwrap().remove(0)));
        for (now_s, expected) in [
            (1_000_000, (0, 0)),
            (1_001_900, (0, 0)),
            (1_001_901, (0, 1)),
            (1_001_999, (0, 1)),
            (1_002_000, (1, 0)),
        ] {
            assert_eq!(problems(now_s, true), expected, "{now_s}");
        }
    }
}
