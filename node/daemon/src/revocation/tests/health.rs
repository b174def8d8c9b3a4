//! Tests when a CA counts as having no fresh CRL.

use crypto::certificate::{RevocationSources, TrustStore};

use super::*;
use crate::revocation::health::{OUTAGE_MIN, check};

const URL: &str = "http://pki.example.org/corp.crl";
const MIRROR: &str = "http://mirror.example.org/corp.crl";
const MISSING: &str = "revocations-missing";

impl Updater {
    /// Returns the health codes and their texts at the Unix time `now_s`.
    pub(super) fn health_at(&mut self, now_s: i64) -> String {
        self.shared.gateway.apply_crls();
        self.update_sources();
        check(&self.shared, &self.gateway, now_s);
        self.shared.observe.health().iter().map(|it| format!("{it:?}\n")).collect()
    }

    pub(super) fn health(&mut self) -> String {
        self.health_at(self.shared.now_s())
    }

    /// Records a download that has started `ago`, and failed.
    pub(super) fn fail(&mut self, url: &str, ago: Duration) {
        self.update_sources();
        self.requests(url, |it| it.failure = None);
        self.requests(url, |it| it.started_at = Some(Instant::now() - ago));
        crl::record(&self.shared, url, Err("timed out".into()), Instant::now());
    }

    pub(super) fn put_file(&self, ca: &Ca, crl: &[u8]) {
        let list = RevocationList::parse_all(crl, &certificates(ca)).unwrap().remove(0);
        self.gateway.revocations.put(Arc::new(list));
    }
}

/// Returns a CRL whose issuing distribution point is `url`.
fn partition(ca: &Ca, url: &str) -> Vec<u8> {
    let wrap = |content: Vec<u8>, tag: u8| [vec![tag, content.len() as u8], content].concat();
    let point = [0x86, 0xa0, 0xa0, 0x30].into_iter().fold(url.as_bytes().to_vec(), wrap);
    ca.with_extensions(&ca.revoke(&[], VALID_PERIOD), &[(28, true, point)])
}

#[tokio::test]
async fn lasting_outage_is_reported_until_any_node_reaches_a_mirror() {
    let root = Ca::root("corp");
    let mut updater = alone(&gateway(&root, &[URL, MIRROR]));
    for url in [URL, MIRROR] {
        updater.cache().store(url, &root.revoke(&[], VALID_PERIOD), &certificates(&root)).unwrap();
        updater.fail(url, Duration::ZERO);
    }
    assert_eq!(updater.health(), "", "one failure");
    for url in [URL, MIRROR] {
        updater.fail(url, OUTAGE_MIN);
    }
    assert!(updater.health().contains(MISSING), "a lasting failure");
    updater.reconfigure(true);
    assert!(updater.health().contains(MISSING), "a new configuration");
    updater.cache().confirm(MIRROR, Instant::now());
    assert_eq!(updater.health(), "", "another node has reached the mirror");
    updater.reconfigure(true);
    assert_eq!(updater.health(), "", "an ended outage does not return");
    let newer = root.revoke(&[7], (VALID_PERIOD.0 + 1, VALID_PERIOD.1));
    updater.cache().store(URL, &newer, &certificates(&root)).unwrap();
    assert!(updater.health().contains(MISSING), "the mirror has an older CRL");

    updater.cache().confirm(URL, Instant::now() - RANK_DELAY);
    updater.fail(URL, 2 * RANK_DELAY);
    updater.update_sources();
    assert!(
        updater.requests(URL, |it| it.failure.is_none()),
        "another node has succeeded during the download"
    );
}

#[tokio::test]
async fn crl_file_ends_the_outage_of_a_learned_url() {
    let root = Ca::root("corp");
    let cas = certificates(&root);
    let crl = |this_update: u64| root.revoke(&[], (this_update, VALID_PERIOD.1));
    for (what, configuration, file_date, is_reported) in [
        ("an older file", following(&root), 999, true),
        ("the same CRL", following(&root), 1_000, false),
        ("a newer file", following(&root), 1_001, false),
        ("a configured URL", gateway(&root, &[URL]), 1_001, true),
    ] {
        let mut updater = alone(&configuration);
        updater.put_file(&root, &crl(file_date));
        updater.cache().learned().learn(URL, &cas[0], IssuerId::of(&cas[0]));
        updater.cache().store(URL, &crl(1_000), &cas).unwrap();
        updater.fail(URL, OUTAGE_MIN);
        assert_eq!(updater.health().contains(MISSING), is_reported, "{what}");
    }
}

#[tokio::test]
async fn url_that_a_file_replaces_is_learned_but_needed_only_without_that_file() {
    let root = Ca::root("corp");
    let mut updater = alone(&following(&root));
    let (gateway, now_s) = (updater.gateway.clone(), updater.shared.now_s());
    updater.put_file(&root, &root.revoke(&[], VALID_PERIOD));
    let mut store = TrustStore::with_revocations(gateway.revocations.clone());
    store.add(root.certificate.as_bytes()).unwrap();
    for url in [URL, MIRROR] {
        assert_eq!(store.missing_crls(&[missing(&root, &[url]).certificate], &[], now_s as u64), []);
    }
    updater.learn_spare_points();
    updater.fail(URL, Duration::ZERO);
    assert_eq!(updater.health(), "");
    let sources = updater.shared.sources.lock();
    assert_eq!(Vec::from_iter(sources.unneeded_urls(&gateway, now_s)), [MIRROR, URL]);
    assert!(sources.unneeded_urls(&gateway, VALID_PERIOD.1 as i64).is_empty(), "the file has expired");
    assert!(sources.unneeded_urls(&following(&root), now_s).is_empty(), "the file was removed");
}

#[tokio::test]
async fn url_of_a_covered_certificate_is_needed_once_it_is_followed_and_the_other_fails() {
    let root = Ca::root("corp");
    let mut updater = alone(&following(&root));
    let (gateway, now_s) = (updater.gateway.clone(), updater.shared.now_s());
    let follow = |follows_crl_urls| {
        gateway.revocations.set_sources(RevocationSources { follows_crl_urls, ..Default::default() });
    };
    follow(false);
    let mut store = TrustStore::with_revocations(gateway.revocations.clone());
    store.add(root.certificate.as_bytes()).unwrap();
    for url in [URL, MIRROR] {
        assert_eq!(store.missing_crls(&[missing(&root, &[url]).certificate], &[], now_s as u64), []);
    }
    updater.learn_spare_points();
    updater.cache().learned().retain(&gateway, |_, _| true);
    assert!(updater.cache().sources(&gateway).is_empty());

    follow(true);
    updater.cache().store(URL, &root.revoke(&[], VALID_PERIOD), &certificates(&root)).unwrap();
    assert_eq!(updater.health(), "");
    assert_eq!(Vec::from_iter(updater.shared.sources.lock().unneeded_urls(&gateway, now_s)), [MIRROR]);
    updater.fail(URL, Duration::ZERO);
    assert!(updater.shared.sources.lock().unneeded_urls(&gateway, now_s).is_empty());
}

#[tokio::test]
async fn url_is_replaced_by_a_crl_that_names_another_point_of_its_certificate() {
    let root = Ca::root("corp");
    let mut updater = alone(&following(&root));
    let (gateway, now_s) = (updater.gateway.clone(), updater.shared.now_s());
    updater.put_file(&root, &partition(&root, MIRROR));
    let mut store = TrustStore::with_revocations(gateway.revocations.clone());
    store.add(root.certificate.as_bytes()).unwrap();
    assert_eq!(store.missing_crls(&[missing(&root, &[URL, MIRROR]).certificate], &[], now_s as u64), []);
    updater.learn_spare_points();
    updater.cache().set_cas_in_use([IssuerId::of(&certificates(&root)[0])].into());

    let mut other = alone(&following(&root));
    other.put_file(&root, &partition(&root, MIRROR));
    other.cache().import_urls(&updater.cache().learned_urls(), &other.gateway);
    for node in [&mut updater, &mut other] {
        node.fail(URL, Duration::ZERO);
        assert_eq!(node.health(), "");
        let sources = node.shared.sources.lock();
        assert_eq!(Vec::from_iter(sources.unneeded_urls(&node.gateway, now_s)), [MIRROR, URL]);
        assert!(sources.unneeded_urls(&following(&root), now_s).is_empty(), "the file was removed");
    }
}

#[tokio::test]
async fn url_without_a_crl_is_reported_unless_another_serves_its_partition() {
    let root = Ca::root("corp");
    for (crl, is_reported) in [
        (root.revoke(&[], VALID_PERIOD), false),
        (partition(&root, URL), false),
        (partition(&root, MIRROR), true),
    ] {
        let mut updater = alone(&gateway(&root, &[URL, MIRROR]));
        assert_eq!(updater.health(), "", "nothing has been asked yet");
        updater.fail(URL, Duration::ZERO);
        assert!(updater.health().contains(URL));
        updater.cache().store(MIRROR, &crl, &certificates(&root)).unwrap();
        updater.reconfigure(true);
        assert_eq!(updater.health().contains(URL), is_reported);
    }
}

#[tokio::test]
async fn delta_crl_is_reported_if_missing_expired_or_ahead_of_its_base() {
    let root = Ca::root("corp");
    let mut updater = alone(&gateway(&root, &[]));
    for (crl, expected) in [
        (root.base_crl(1, &[], (1_000, 9_000), "ldap:///cn=corp"), "has not been received: name"),
        (root.delta_crl((2, 1), &[], &[], (1_000, 2_000)), "expired on"),
        (root.delta_crl((4, 3), &[], &[], (2_000, 4_000)), "requires a base CRL"),
        (root.base_crl(3, &[], (2_000, 9_000), "ldap:///cn=corp"), ""),
    ] {
        updater.put_file(&root, &crl);
        let health = updater.health_at(3_000);
        assert!(health.contains(expected) && health.is_empty() == expected.is_empty(), "{health}");
    }
}

#[tokio::test]
async fn crl_is_reported_shortly_before_and_after_expiry() {
    let root = Ca::root("corp");
    let mut updater = alone(&gateway(&root, &[URL]));
    updater.put_file(&root, &root.revoke(&[], (1_000_000, 1_002_000)));
    for (now_s, expected) in [
        (1_000_000, [false, false]),
        (1_001_900, [false, false]),
        (1_001_901, [false, true]),
        (1_001_999, [false, true]),
        (1_002_000, [true, false]),
    ] {
        let health = updater.health_at(now_s);
        assert_eq!([MISSING, "revocations-ending"].map(|code| health.contains(code)), expected, "{now_s}");
    }
}
