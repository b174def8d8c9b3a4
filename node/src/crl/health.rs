//! Whether each authority that has revocation lists has one in date, here and for a while to come.

use std::time::{Duration, UNIX_EPOCH};

use crypto::certificate::IssuerId;
use ipsec::policy::Gateway;
use ipsec::types::Millis;

use crate::observe::{HealthCode, Observe};

/// How long the first list of an address may take before its want is told.
pub const GRACE: Duration = Duration::from_secs(10);

/// An authority makes a new list before the last part of the old one's time; this part.
const LAST_PART: i64 = 20;

/// `is_there`: whether a list has come from an address, or may still.
pub fn check(observe: &Observe, gateway: &Gateway, utc: Millis, is_there: impl Fn(&str) -> bool) {
    let now_s = i64::try_from(utc.0 / 1_000).unwrap_or(i64::MAX);
    let (missing, ending) = judge(gateway, is_there, now_s);
    observe.check(HealthCode::RevocationsMissing, !missing.is_empty(), || missing.join("; "));
    observe.check(HealthCode::RevocationsEnding, !ending.is_empty(), || ending.join("; "));
}

/// What is missing, and what soon will be.
fn judge(gateway: &Gateway, is_there: impl Fn(&str) -> bool, now_s: i64) -> (Vec<String>, Vec<String>) {
    let (mut missing, mut ending) = (Vec::new(), Vec::new());
    for source in &gateway.crl_sources {
        let name = &source.authority;
        let absent = source.urls.iter().filter(|url| !is_there(url));
        missing.extend(absent.map(|url| format!("nothing has come from {url} for {name}")));
        for list in source.certificates.iter().flat_map(|it| gateway.revocations.lists_of(IssuerId::of(it))) {
            let end = time(list.next_update);
            if list.has_ended(now_s) {
                missing.push(format!("the list of {name} ended on {end}"));
            } else if (list.next_update - now_s) * LAST_PART < list.next_update - list.this_update {
                ending.push(format!("the list of {name} ends on {end}, and there is no newer one"));
            }
        }
    }
    (missing, ending)
}

/// `2026-12-31T23:59:59Z`
pub fn time(seconds: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crypto::certificate::RevocationList;

    use super::*;
    use crate::crl::tests::{Authority, certificates, gateway};

    #[test]
    fn a_list_is_missed_when_it_ends_and_a_little_before() {
        let root = Authority::root("corp");
        const URL: &str = "http://pki.example.org/corp.crl";
        let gateway = gateway(&root, &[URL]);
        let told = |now_s: i64, is_there: bool| {
            let (missing, ending) = judge(&gateway, |_| is_there, now_s);
            (missing.len(), ending.len())
        };
        assert_eq!(told(1_000_000, true), (0, 0), "it may still come");
        assert_eq!(told(1_000_000, false), (1, 0));
        let list = RevocationList::all_of(&root.revoke(&[], (1_000_000, 1_002_000)), &certificates(&root));
        gateway.revocations.put(Arc::new(list.unwrap().remove(0)));
        for (now_s, expected) in [
            (1_000_000, (0, 0)),
            (1_001_900, (0, 0)),
            (1_001_901, (0, 1)),
            (1_001_999, (0, 1)),
            (1_002_000, (1, 0)),
        ] {
            assert_eq!(told(now_s, true), expected, "{now_s}");
        }
    }
}
