//! Tests the fetch schedule and the distribution of CRLs to all nodes.

mod cache;
mod deltas;
mod health;
mod responders;

use crypto::certificate::RevocationList;
use ipsec::policy::{CrlDiscovery, CrlSource};
use node_config::crl_cache::{CachedCrl, StoreOutcome};

use super::crl::{RANK_DELAY, download, is_due};
use super::fetch::Validators;
use super::sources::Requests;
use super::*;
pub use crate::ca::Ca;
use crate::cluster::rpc::tests::TestNetwork;
use crate::revocation::fetch::tests::{ok_response, server};

/// A validity period from 2026 into the far future.
pub const VALID_PERIOD: (u64, u64) = (1_780_000_000, 4_000_000_000);

pub fn certificates(ca: &Ca) -> Vec<Certificate> {
    Certificate::from_pem(ca.certificate.as_bytes()).unwrap()
}

/// Returns a configuration with one CA whose CRLs are at `urls`.
pub fn gateway(ca: &Ca, urls: &[&str]) -> Gateway {
    let source = CrlSource {
        authority: "corp".into(),
        certificates: certificates(ca),
        urls: urls.iter().map(|&url| url.to_owned()).collect(),
    };
    Gateway { revision: 1, crl_sources: vec![Arc::new(source)], ..Gateway::default() }
}

fn new_updater(rpc: &Rpc, configuration: &Gateway, view: View) -> Updater {
    let gateway = CurrentGateway::default();
    let revocations = crypto::certificate::Revocations::default();
    revocations.set_sources((*configuration.revocations.sources()).clone());
    gateway.enforce(Arc::new(Gateway { revocations, ..configuration.clone() }));
    let mut updater =
        Updater::new(rpc.clone(), gateway, Observe::new(), ClusterClock::default(), move || view.clone());
    updater.update_sources();
    updater
}

/// Returns the updater of a node that is alone.
fn alone(configuration: &Gateway) -> Updater {
    new_updater(&TestNetwork::default().connect(NodeId(1)), configuration, View::default())
}

fn ranked(rank: u32, others: Vec<(NodeId, String)>) -> View {
    View { rank, others, cas_in_use: None }
}

impl Updater {
    fn cache(&self) -> &CrlCache {
        self.shared.cache()
    }

    fn requests<T>(&self, url: &str, read: impl FnOnce(&mut Requests) -> T) -> T {
        read(&mut self.shared.sources.lock().crl(url).unwrap().requests)
    }
}

fn events(observe: &Observe) -> Vec<String> {
    observe.events().past().iter().map(|stamped| stamped.event.to_string()).collect()
}

//= test RV-6
#[test]
fn fetch_is_due_by_rank_and_crl_age() {
    let (now, second) = (Instant::now(), Duration::from_secs(1));
    let root = Ca::root("corp");
    let cached = |valid_s: u64, confirmed_at: Option<Instant>| {
        let octets = root.revoke(&[], (VALID_PERIOD.0, VALID_PERIOD.0 + valid_s));
        let list = RevocationList::parse_all(&octets, &certificates(&root)).unwrap().remove(0);
        CachedCrl { list: Arc::new(list), hash: [0; 32], confirmed_at }
    };
    let (day, minute) = (86_400, 60);
    let mut requests = Requests::new();
    (requests.added_at, requests.next) = (now, now);
    for (what, cached, rank, after_s, due) in [
        ("no CRL: the leader fetches immediately", None, 0, 0_u32, true),
        ("no CRL: the second node waits", None, 1, 14, false),
        ("no CRL: the second node fetches", None, 1, 15, true),
        ("no CRL: the third node waits", None, 2, 29, false),
        ("cached by an earlier process", Some(cached(day, None)), 0, 0, true),
        ("recently confirmed", Some(cached(day, Some(now))), 0, 3_599, false),
        ("confirmed an hour ago", Some(cached(day, Some(now))), 0, 3_600, true),
        ("the leader has not fetched it", Some(cached(day, Some(now))), 1, 3_615, true),
        ("valid for one minute", Some(cached(minute, Some(now))), 0, 10, true),
        ("valid for ten minutes", Some(cached(10 * minute, Some(now))), 0, 74, false),
    ] {
        let now_s = VALID_PERIOD.0 as i64 + i64::from(after_s);
        assert_eq!(is_due(&requests, cached.as_ref(), rank, now + after_s * second, now_s), due, "{what}");
    }

    let crl = cached(day, Some(now));
    for (remaining_s, interval_s) in
        [(9_000_i64, 3_600_u32), (900, 450), (5, 10), (-5, 10), (-60, 30), (-9_000, 3_600)]
    {
        let is_due_after = |after_s: u32| {
            let now_s = crl.list.next_update - remaining_s + i64::from(after_s);
            is_due(&requests, Some(&crl), 0, now + after_s * second, now_s)
        };
        assert!(!is_due_after(interval_s - 1) && is_due_after(interval_s), "{remaining_s} s before expiry");
    }

    requests.reset_at = Some(now + second);
    assert!(is_due(&requests, Some(&crl), 0, now + second, 0), "a confirmation from before an apply");
}

#[tokio::test]
async fn failed_fetches_back_off_exponentially() {
    let root = Ca::root("corp");
    let url = "http://pki.example.org/corp.crl";
    let updater = alone(&gateway(&root, &[url]));
    let fail = |why: &str| {
        let start = updater.requests(url, |it| it.next);
        crl::record(&updater.shared, url, Err(why.into()), start);
        updater.requests(url, |it| {
            assert!(!is_due(it, None, 0, start, 0) && is_due(it, None, 0, it.next, 0));
            (it.next - start).as_secs()
        })
    };
    assert_eq!([(); 9].map(|()| fail("the server returned 404")), [10, 20, 40, 80, 160, 320, 640, 900, 900]);
    let start = r#"config revocations-failed authority=corp url=http://pki.example.org/corp.crl why="the server returned 404" again_s="#;
    assert!(events(&updater.shared.observe)[0].starts_with(start));

    let expiry = updater.shared.now_s() as u64 + 300;
    updater.cache().store(url, &root.revoke(&[], (1_000, expiry)), &certificates(&root)).unwrap();
    updater.shared.sources.lock().update(&updater.gateway, updater.cache());
    let wait_s = fail("timed out");
    assert!((100..=150).contains(&wait_s), "{wait_s} s, five minutes before the CRL expires");

    crl::record(&updater.shared, url, Ok((StoreOutcome::Same, Validators::default())), Instant::now());
    assert_eq!(fail("timed out"), 10);
}

/// A download is verified before it is cached or shared.
#[tokio::test]
async fn invalid_download_leaves_cache_unchanged() {
    let (root, namesake, other) = (Ca::root("corp"), Ca::root("corp"), Ca::root("other"));
    for (octets, expected) in [
        (root.revoke(&[7], VALID_PERIOD), Ok(StoreOutcome::New)),
        (root.revoke(&[], (VALID_PERIOD.0 - 1, VALID_PERIOD.1)), Err("it is older than the CRL in force")),
        (other.revoke(&[], VALID_PERIOD), Err("the CRL is from another CA")),
        (namesake.revoke(&[], VALID_PERIOD), Err("the CRL's signature is invalid or unsupported")),
        (b"<html>404</html>".to_vec(), Err("it contains no valid CRL (PEM or DER)")),
    ] {
        let cache = CrlCache::default();
        let (url, _) = server(ok_response(&octets), false).await;
        let source = gateway(&root, &[&url]).crl_sources.remove(0);
        if expected != Ok(StoreOutcome::New) {
            cache.store(&url, &root.revoke(&[7], VALID_PERIOD), &source.certificates).unwrap();
        }
        let result =
            download(url.clone(), Validators::default(), source.certificates.clone(), cache.clone()).await;
        assert_eq!(result.map(|(taken, _)| taken), expected.map_err(str::to_owned));
        assert_eq!(cache.get(&url).map(|cached| cached.list.len()), Some(1));
    }
}

/// The leader fetches from the server once; the other nodes copy from the leader.
//= test RV-6
#[tokio::test(flavor = "multi_thread")]
async fn one_node_fetches_crl_for_cluster() {
    let root = Ca::root("corp");
    let (url, requests) = server(ok_response(&root.revoke(&[7], VALID_PERIOD)), false).await;
    let configuration = gateway(&root, &[&url]);
    let issuer = IssuerId::of(&certificates(&root)[0]);
    let wire = TestNetwork::default();
    let mut nodes = Vec::new();
    for me in 0..3 {
        let others = (0..3).filter(|it| *it != me).map(|it| (NodeId(it), format!("edge-{it}"))).collect();
        let updater = new_updater(&wire.connect(NodeId(me)), &configuration, ranked(me as u32, others));
        nodes.push((updater.shared.gateway.clone(), updater.shared.observe.clone()));
        tokio::spawn(updater.run());
    }
    let start = Instant::now();
    let has_crl =
        |(gateway, _): &(CurrentGateway, Observe)| !gateway.load().revocations.lists_of(issuer).is_empty();
    while !nodes.iter().all(has_crl) {
        assert!(start.elapsed() < RANK_DELAY, "the CRL must arrive before a second node would fetch it");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(requests.lock().len(), 1);
    for (place, (_, observe)) in nodes.iter().enumerate() {
        let mut emitted = events(observe);
        emitted.retain(|event| event.starts_with("config "));
        let from = if place == 0 {
            format!("from=\"{}?…\"", url.split_once('?').unwrap().0)
        } else {
            "from=edge-".to_owned()
        };
        assert!(
            emitted.len() == 1 && emitted[0].starts_with("config revocations authority=corp entries=1 "),
            "{emitted:?}"
        );
        assert!(emitted[0].contains(&from), "{emitted:?}");
    }
}

#[tokio::test]
async fn crl_that_arrives_during_the_selection_of_a_revision_is_in_force_under_it() {
    const URL: &str = "http://pki.example.org/corp.crl";
    let root = Ca::root("corp");
    let mut updater = alone(&gateway(&root, &[URL]));
    let next = Arc::new(Gateway { revision: 2, ..gateway(&root, &[URL]) });
    updater.cache().fill(&next);
    updater.cache().store(URL, &root.revoke(&[7], VALID_PERIOD), &certificates(&root)).unwrap();
    crl::activate(&updater.shared, URL, URL);
    updater.shared.gateway.enforce(next.clone());
    updater.update_sources();
    assert_eq!(next.revocations.lists_of(IssuerId::of(&certificates(&root)[0])).len(), 1);
}

fn following(ca: &Ca) -> Gateway {
    let mut discovery = CrlDiscovery::default();
    discovery.authorities.add(ca.certificate.as_bytes()).unwrap();
    Gateway { revision: 1, crl_discovery: Some(Arc::new(discovery)), ..Gateway::default() }
}

fn missing(ca: &Ca, urls: &[&str]) -> MissingCrl {
    let issuer = certificates(ca).remove(0);
    let urls = Vec::from_iter(urls.iter().map(|&url| url.to_owned()));
    let issued = ca.issue_with("peer", &[], crate::ca::Key::P256, |params| {
        let points = urls.iter().map(|url| rcgen::CrlDistributionPoint { uris: vec![url.clone()] });
        params.crl_distribution_points = points.collect();
    });
    let certificate = Certificate::from_pem(issued.certificate.as_bytes()).unwrap().remove(0);
    MissingCrl {
        urls,
        responders: Vec::new(),
        delta_urls: Vec::new(),
        signers: Vec::new(),
        certificate,
        anchor: IssuerId::of(&issuer),
        issuer,
    }
}

/// The node of the last rank fetches at once, for any number of waiting peers, and the leader copies the CRL.
#[tokio::test(flavor = "multi_thread")]
async fn named_crl_is_in_force_when_the_wait_ends() {
    let root = Ca::root("corp");
    let (url, requests) = server(ok_response(&root.revoke(&[7], VALID_PERIOD)), false).await;
    let (broken, attempts) = server(ok_response(b"<html>"), false).await;
    let wire = TestNetwork::default();
    let [leader, last] = [0, 1].map(|me| {
        let order = ranked(9 * me as u32, vec![(NodeId(1 - me), "other".to_owned())]);
        let updater = new_updater(&wire.connect(NodeId(me)), &following(&root), order);
        let gateway = updater.shared.gateway.clone();
        tokio::spawn(updater.run());
        gateway
    });
    let (failing, mirrored) = ([missing(&root, &[&broken])], [missing(&root, &[&broken, &url])]);
    let has_crl =
        |gateway: &CurrentGateway| !gateway.load().revocations.lists_of(failing[0].anchor).is_empty();
    let learned = last.crl_cache().learned();
    learned.fetch(&failing).await;
    assert!(!has_crl(&last));
    tokio::join!(learned.fetch(&mirrored), learned.fetch(&mirrored));
    assert!(has_crl(&last));
    assert_eq!((requests.lock().len(), attempts.lock().len()), (1, 1));
    let copied = async {
        while !has_crl(&leader) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), copied).await.expect("the leader copies the CRL");
    assert_eq!(leader.crl_cache().sources(&leader.load()).len(), 1, "no tunnel needs the broken URL");
}

#[test]
fn learned_points_are_bounded_stored_and_tied_to_their_ca() {
    let (dir, root) = (tempfile::tempdir().unwrap(), Ca::root("corp"));
    let (cache, point) = (CrlCache::open(dir.path()), missing(&root, &[]));
    let url = |number: usize| format!("http://pki.example.org/{number}.crl");
    for number in 0..=POINTS_MAX {
        assert_eq!(cache.learned().learn(&url(number), &point.issuer, point.anchor), number < POINTS_MAX);
    }
    cache.store(&url(0), &root.revoke(&[7], VALID_PERIOD), &certificates(&root)).unwrap();
    for (gateway, lists) in
        [(following(&root), 1), (following(&Ca::root("corp")), 0), (Gateway::default(), 0)]
    {
        let restarted = CrlCache::open(dir.path());
        restarted.restore_points(&gateway);
        restarted.fill(&gateway);
        assert_eq!(gateway.revocations.lists_of(point.anchor).len(), lists);
    }
}

#[tokio::test]
async fn unanswered_point_is_stored_shared_and_kept_while_a_tunnel_depends_on_it() {
    const URL: &str = "http://pki.example.org/corp.crl";
    let dir = tempfile::tempdir().unwrap();
    let root = Ca::root("corp");
    let gateway = following(&root);
    let MissingCrl { issuer, anchor, .. } = missing(&root, &[]);
    let wire = TestNetwork::default();
    let [owner_rpc, rpc] = [1, 2].map(|node| wire.connect(NodeId(node)));
    let owner = CrlCache::open(dir.path());
    share::register_handler(&owner_rpc, owner.clone());
    let mut standby = new_updater(&rpc, &gateway, View::default());

    owner.learned().learn(URL, &issuer, anchor);
    owner.learned().retain(&gateway, |_, _| false);
    assert_eq!(owner.sources(&gateway).len(), 1, "the login is still in progress");
    for cas in [BTreeSet::from([anchor]), BTreeSet::new()] {
        owner.set_cas_in_use(cas.clone());
        owner.save_urls();
        let restarted = CrlCache::open(dir.path());
        restarted.restore_points(&gateway);
        assert_eq!(restarted.sources(&gateway).len(), cas.len());

        standby.cache().set_cas_in_use(cas.clone());
        share::sync_from(&rpc, NodeId(1), standby.cache(), &gateway).await.unwrap();
        standby.shared.sources.lock().forget_unused(&gateway, standby.cache(), 0);
        standby.update_sources();
        assert_eq!(standby.shared.sources.lock().rows.len(), cas.len());
    }
    share::sync_from(&rpc, NodeId(1), standby.cache(), &gateway).await.unwrap();
    assert!(standby.cache().sources(&gateway).is_empty(), "a forgotten URL does not return");
}

#[test]
fn learned_point_stays_while_a_lower_ca_of_its_path_is_configured() {
    let root = Ca::root("corp");
    let policy = root.intermediate("policy", |_| {});
    let issuing = policy.intermediate("issuing", |_| {});
    let cache = CrlCache::default();
    cache.learned().learn(
        "http://pki.example.org/a.crl",
        &missing(&issuing, &[]).issuer,
        missing(&root, &[]).anchor,
    );
    for (ca, sources) in [(&root, 1), (&policy, 1), (&issuing, 1), (&Ca::root("issuing"), 0)] {
        cache.learned().retain(&following(ca), |_, _| true);
        assert_eq!(cache.sources(&following(ca)).len(), sources);
    }
}
