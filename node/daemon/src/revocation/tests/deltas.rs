//! Tests how delta CRLs are fetched, shared, stored and forgotten.

use crypto::certificate::RevocationSources;
use node_config::crl_cache::CrlRejection;

use super::*;
use crate::cluster::method;
use crate::proto::CrlRequest;

const BASE_URL: &str = "http://pki.example.org/corp.crl";
const DELTA_URL: &str = "http://pki.example.org/corp+.crl";

fn configured(root: &Ca) -> Gateway {
    Gateway { crl_sources: gateway(root, &[BASE_URL]).crl_sources, ..following(root) }
}

fn in_force(gateway: &Gateway, root: &Ca) -> usize {
    gateway.revocations.lists_of(IssuerId::of(&certificates(root)[0])).len()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_wait_covers_base_and_delta_and_both_are_shared() {
    let root = Ca::root("corp");
    let (delta, _) = server(ok_response(&root.delta_crl((2, 1), &[8], &[], VALID_PERIOD)), false).await;
    let (base, _) = server(ok_response(&root.base_crl(1, &[7], VALID_PERIOD, &delta)), false).await;
    let wire = TestNetwork::default();
    let updater = new_updater(&wire.connect(NodeId(1)), &following(&root), ranked(9, Vec::new()));
    let current = updater.shared.gateway.clone();
    tokio::spawn(updater.run());
    current.crl_cache().fetch(&[missing(&root, &[&base])]).await;
    assert_eq!(in_force(&current.load(), &root), 2);

    let (rpc, cache, other) = (wire.connect(NodeId(2)), CrlCache::default(), following(&root));
    for url in [&base, &delta] {
        assert_eq!(share::sync_from(&rpc, NodeId(1), &cache, &other).await, Ok(vec![url.clone()]));
        cache.fill(&other);
    }
    assert_eq!(in_force(&other, &root), 2);

    // An earlier release would fetch and copy each listed point, and reject a delta CRL every time.
    let listed = rpc.call(NodeId(1), method::CRL, &CrlRequest::default(), RANK_DELAY).await.unwrap();
    assert_eq!(listed.points.into_iter().map(|point| point.url).collect::<Vec<String>>(), [base]);
}

#[test]
fn stored_delta_is_in_force_after_restart_if_urls_are_followed() {
    let (dir, root) = (tempfile::tempdir().unwrap(), Ca::root("corp"));
    let (cache, cas) = (CrlCache::open(dir.path()), certificates(&root));
    let delta = root.delta_crl((2, 1), &[8], &[], VALID_PERIOD);
    cache.store(BASE_URL, &root.base_crl(1, &[7], VALID_PERIOD, DELTA_URL), &cas).unwrap();
    cache.store(DELTA_URL, &delta, &cas).unwrap();
    assert_eq!(cache.store(BASE_URL, &delta, &cas), Err(CrlRejection::Delta));
    for (follows_crl_urls, lists) in [(true, 2), (false, 1)] {
        let gateway = configured(&root);
        gateway
            .revocations
            .set_sources(RevocationSources { follows_crl_urls, ..RevocationSources::default() });
        CrlCache::open(dir.path()).fill(&gateway);
        assert_eq!(in_force(&gateway, &root), lists);
    }
}

#[tokio::test]
async fn delta_demands_its_base_and_is_forgotten_when_no_base_names_it() {
    let root = Ca::root("corp");
    let mut updater = alone(&configured(&root));
    for (url, crl, is_demanded, cached) in [
        (BASE_URL, root.base_crl(1, &[], VALID_PERIOD, DELTA_URL), false, 1),
        (DELTA_URL, root.delta_crl((2, 1), &[], &[], VALID_PERIOD), false, 2),
        (DELTA_URL, root.delta_crl((4, 3), &[], &[], VALID_PERIOD), true, 2),
        (BASE_URL, root.base_crl(5, &[], VALID_PERIOD, "http://pki.example.org/5+.crl"), false, 1),
    ] {
        updater.cache().store(url, &crl, &certificates(&root)).unwrap();
        crl::activate(&updater.shared, url, url);
        updater.update_sources();
        let demanded = updater.requests(BASE_URL, |it| std::mem::take(&mut it.is_demanded));
        assert_eq!((demanded, updater.cache().all().len()), (is_demanded, cached));
    }
}
