//! Tests the cache of downloaded CRLs.

use crypto::certificate::{CrlError, IssuerId};
use node_config::crl_cache::{CrlCache, CrlRejection, StoreOutcome};

use super::*;

const URL: &str = "http://pki.example.org/corp.crl";

#[test]
fn newest_crl_of_the_right_ca_is_kept() {
    let (root, other) = (Ca::root("corp"), Ca::root("other"));
    let cache = CrlCache::default();
    let store = |bytes: &[u8]| cache.store(URL, bytes, &certificates(&root));
    let (from, until) = VALID_PERIOD;
    let list = root.revoke(&[7], VALID_PERIOD);
    assert_eq!(store(&other.revoke(&[], VALID_PERIOD)), Err(CrlRejection::Bad(CrlError::UnknownIssuer)));
    assert_eq!(store(&list), Ok(StoreOutcome::New));
    assert_eq!(store(&list), Ok(StoreOutcome::Same));
    assert_eq!(store(&root.revoke(&[], (from - 1, until))), Err(CrlRejection::Older));
    assert_eq!(store(b"<html>"), Err(CrlRejection::Bad(CrlError::Malformed)));
    assert_eq!(
        cache.get(URL).map(|cached| cached.list.len()),
        Some(1),
        "rejected input leaves the cache unchanged"
    );
    assert_eq!(store(&root.revoke(&[7, 8], (from + 1, until))), Ok(StoreOutcome::New));

    let now = Instant::now();
    cache.confirm(URL, now);
    cache.confirm(URL, now - Duration::from_secs(1));
    assert_eq!(cache.get(URL).and_then(|cached| cached.confirmed_at), Some(now));
}

/// The CRL must be in force before any client can be admitted.
#[test]
fn cached_crls_are_in_force_immediately_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let root = Ca::root("corp");
    CrlCache::open(dir.path()).store(URL, &root.revoke(&[7], VALID_PERIOD), &certificates(&root)).unwrap();

    let in_force = |gateway: &Gateway| {
        CrlCache::open(dir.path()).fill(gateway);
        gateway.revocations.lists_of(IssuerId::of(&gateway.crl_sources[0].certificates[0])).len()
    };
    assert_eq!(in_force(&gateway(&root, &[URL])), 1);
    assert_eq!(in_force(&gateway(&root, &["http://pki.example.org/other.crl"])), 0);
    assert_eq!(in_force(&gateway(&Ca::root("corp"), &[URL])), 0, "same CA name, different key");

    let cache = CrlCache::open(dir.path());
    cache.retain(&BTreeSet::from([URL]));
    assert_eq!(in_force(&gateway(&root, &[URL])), 1);
    cache.retain(&BTreeSet::new());
    assert_eq!(in_force(&gateway(&root, &[URL])), 0);
    CrlCache::remove(dir.path());
    assert!(std::fs::read_dir(dir.path()).unwrap().next().is_none());
}

#[test]
fn url_that_is_learned_after_its_crl_has_arrived_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let root = Ca::root("corp");
    let (gateway, MissingCrl { issuer, anchor, .. }) = (following(&root), missing(&root, &[]));
    let cache = CrlCache::open(dir.path());
    cache.store(URL, &root.revoke(&[7], VALID_PERIOD), &certificates(&root)).unwrap();
    cache.learned().learn(URL, &issuer, anchor);
    cache.set_cas_in_use(BTreeSet::from([anchor]));
    cache.save_urls();
    let restarted = CrlCache::open(dir.path());
    restarted.restore_points(&gateway);
    assert_eq!(restarted.sources(&gateway).len(), 1);
}

#[test]
fn postdated_crl_that_an_earlier_release_stored_blocks_no_revocation() {
    let (dir, root, (from, until)) = (tempfile::tempdir().unwrap(), Ca::root("corp"), VALID_PERIOD);
    let cas = certificates(&root);
    CrlCache::open(dir.path()).store(URL, &root.revoke(&[], VALID_PERIOD), &cas).unwrap();
    let file = std::fs::read_dir(dir.path().join("revocations")).unwrap().next().unwrap().unwrap().path();
    std::fs::write(file, root.revoke(&[7], (until - 1, until))).unwrap();
    let restart = || {
        let (cache, gateway) = (CrlCache::open(dir.path()), gateway(&root, &[URL]));
        cache.fill(&gateway);
        (cache, Vec::from_iter(gateway.revocations.lists_of(IssuerId::of(&cas[0])).iter().map(|it| it.len())))
    };
    for (serials, this_update, in_force) in [(&[8, 9][..], from, &[2, 1][..]), (&[7, 8, 9], from + 1, &[3])] {
        assert_eq!(
            restart().0.store(URL, &root.revoke(serials, (this_update, until)), &cas),
            Ok(StoreOutcome::New)
        );
        assert_eq!(restart().1, in_force);
    }
}

#[test]
fn crl_that_may_not_follow_evicts_nothing_across_a_restart() {
    let (root, other, (from, until)) = (Ca::root("corp"), Ca::root("other"), VALID_PERIOD);
    let cas = [certificates(&root), certificates(&other)].concat();
    let revoking = root.base_crl(6, &[7], VALID_PERIOD, "ldap:///delta");
    for unrelated in
        [other.revoke(&[], (from + 1, until)), root.base_crl(5, &[], (from + 1, until), "ldap:///delta")]
    {
        for order in [[&revoking, &unrelated], [&unrelated, &revoking]] {
            let (dir, gateway) = (tempfile::tempdir().unwrap(), gateway(&root, &[URL]));
            let cache = CrlCache::open(dir.path());
            for expected in [StoreOutcome::New, StoreOutcome::Same] {
                assert_eq!(order.map(|it| cache.store(URL, it, &cas)), [Ok(expected); 2]);
            }
            CrlCache::open(dir.path()).fill(&gateway);
            assert!(gateway.revocations.lists_of(IssuerId::of(&cas[0])).iter().any(|it| it.len() == 1));
        }
    }
}

#[test]
fn crls_of_one_url_are_limited() {
    let cache = CrlCache::default();
    let store = |ca: Ca| cache.store(URL, &ca.revoke(&[7], VALID_PERIOD), &certificates(&ca)).err();
    assert_eq!(
        ["a", "b", "c", "d", "e"].map(Ca::root).map(store),
        [None, None, None, None, Some(CrlRejection::TooMany)]
    );
}

#[test]
fn newest_crl_is_current_beside_those_of_other_cas() {
    let (cache, (from, until)) = (CrlCache::default(), VALID_PERIOD);
    for (name, this_update) in [("corp", from), ("corp", from + 2), ("other", from + 1)] {
        let ca = Ca::root(name);
        cache.store(URL, &ca.revoke(&[7], (this_update, until)), &certificates(&ca)).unwrap();
    }
    assert_eq!((cache.lists_at(URL).len(), cache.get(URL).unwrap().list.this_update), (3, from as i64 + 2));
}
