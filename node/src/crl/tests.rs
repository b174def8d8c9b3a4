//! Who fetches when, and that all nodes have what one has got.

use crypto::certificate::{Certificate, IssuerId};
use ipsec::policy::Gateway;

use super::*;
use crate::cluster::rpc::tests::Wire;
use crate::cluster::time::Calendar;
use crate::crl::fetch::tests::{found, server};

pub use crate::config::authority::Authority;

/// From 2026 on, for longer than this test will be run.
pub const TODAY: (u64, u64) = (1_780_000_000, 4_000_000_000);

pub fn certificates(authority: &Authority) -> Vec<Certificate> {
    Certificate::from_pem(authority.certificate.as_bytes()).unwrap()
}

/// A configuration whose one authority has its lists there.
pub fn gateway(authority: &Authority, urls: &[&str]) -> Gateway {
    let source = CrlSource {
        authority: "corp".into(),
        certificates: certificates(authority),
        urls: urls.iter().map(|&url| url.to_owned()).collect(),
    };
    Gateway { revision: 1, crl_sources: vec![Arc::new(source)], ..Gateway::default() }
}

fn keeper(asks: &Asks, configuration: &Gateway, place: Place) -> Keeper {
    let gateway = CurrentGateway::default();
    let revocations = Default::default();
    gateway.enforce(Arc::new(Gateway { revocations, ..configuration.clone() }));
    let mut keeper =
        Keeper::new(asks.clone(), gateway, Observe::new(), Calendar::default(), move || place.clone());
    keeper.reconfigured();
    keeper
}

fn events(observe: &Observe) -> Vec<String> {
    observe.events().past().iter().map(|stamped| stamped.event.to_string()).collect()
}

//= test RV-6
#[test]
fn one_node_fetches_and_the_next_when_that_does_not_help() {
    let (now, second) = (Instant::now(), Duration::from_secs(1));
    let root = Authority::root("corp");
    let held = |valid_s: u64, seen: Option<Instant>| {
        let octets = root.revoke(&[], (TODAY.0, TODAY.0 + valid_s));
        let list = RevocationList::all_of(&octets, &certificates(&root)).unwrap().remove(0);
        Held { list: Arc::new(list), hash: [0; 32], seen }
    };
    let (day, minute) = (86_400, 60);
    for (what, held, rank, after_s, due) in [
        ("nobody has it: the leader at once", None, 0, 0, true),
        ("the next one waits", None, 1, 14, false),
        ("and tries", None, 1, 15, true),
        ("the last one", None, 2, 29, false),
        ("it is of an earlier process", Some(held(day, None)), 0, 0, true),
        ("it is young", Some(held(day, Some(now))), 0, 3_599, false),
        ("it is an hour old", Some(held(day, Some(now))), 0, 3_600, true),
        ("the leader has not fetched it", Some(held(day, Some(now))), 1, 3_615, true),
        ("one that lives for a minute only", Some(held(minute, Some(now))), 0, 10, true),
        ("ten minutes", Some(held(10 * minute, Some(now))), 0, 74, false),
    ] {
        let tries = Tries::new(now);
        assert_eq!(tries.are_due(held.as_ref(), rank, now + after_s * second), due, "{what}");
        let under_way = Tries { under_way: true, ..Tries::new(now) };
        assert!(!under_way.are_due(held.as_ref(), rank, now + after_s * second), "{what}");
    }
}

#[test]
fn who_fetches_is_asked_most_often_and_the_others_too() {
    let asked = |others: usize| (0..9).map(|turn| whom_to_ask(turn, others)).collect::<Vec<_>>();
    assert_eq!(asked(1), [0; 9]);
    assert_eq!(asked(2), [0, 0, 1, 0, 0, 1, 0, 0, 1]);
    assert_eq!(asked(4), [0, 0, 1, 0, 0, 2, 0, 0, 3]);
}

#[tokio::test]
async fn a_server_that_fails_is_left_alone_for_longer_and_longer() {
    let root = Authority::root("corp");
    let url = "http://pki.example.org/corp.crl";
    let mut keeper = keeper(&Wire::default().plug(NodeId(1)), &gateway(&root, &[url]), Place::default());
    let mut waits = Vec::new();
    for _ in 0..9 {
        let begun = Instant::now();
        keeper.ended(Ended::Fetched { url: url.into(), result: Err("the server answers 404".into()) });
        let tries = &keeper.tries[url];
        waits.push((tries.next - begun).as_secs());
        assert!(!tries.are_due(None, 0, begun) && tries.are_due(None, 0, tries.next));
    }
    assert_eq!(waits, [10, 20, 40, 80, 160, 320, 640, 900, 900]);
    let told = events(&keeper.observe);
    assert_eq!(
        told[0],
        r#"config revocations-failed authority=corp url=http://pki.example.org/corp.crl why="the server answers 404" again_s=10"#
    );
    let version = Version::default();
    keeper.ended(Ended::Fetched { url: url.into(), result: Ok((Taken::Same, version)) });
    assert_eq!(keeper.tries[url].wait, WAIT_FIRST);
}

/// What the server has is judged before anybody hears of it.
#[tokio::test]
async fn what_is_no_list_of_that_authority_changes_nothing() {
    let (root, namesake, other) =
        (Authority::root("corp"), Authority::root("corp"), Authority::root("other"));
    for (octets, expected) in [
        (root.revoke(&[7], TODAY), Ok(Taken::New)),
        (root.revoke(&[], (TODAY.0 - 1, TODAY.1)), Err("it is older than the list in force")),
        (other.revoke(&[], TODAY), Err("it is the list of another authority")),
        (
            namesake.revoke(&[], TODAY),
            Err("its authority has not signed it, or in a way that is not accepted"),
        ),
        (b"<html>404</html>".to_vec(), Err("no revocation list can be read in it (PEM or DER)")),
    ] {
        let shelf = Shelf::default();
        let (url, _) = server(found(&octets), false).await;
        let source = gateway(&root, &[&url]).crl_sources.remove(0);
        if expected != Ok(Taken::New) {
            shelf.take(&url, &root.revoke(&[7], TODAY), &source.certificates).unwrap();
        }
        let result = fetch_one(url.clone(), Version::default(), source, shelf.clone()).await;
        assert_eq!(result.map(|(taken, _)| taken), expected.map_err(str::to_owned));
        assert_eq!(shelf.get(&url).map(|held| held.list.len()), Some(1));
    }
}

/// The leader asks the server, once; the others ask the leader.
//= test RV-6
#[tokio::test(flavor = "multi_thread")]
async fn one_node_fetches_for_all() {
    let root = Authority::root("corp");
    let (url, asked) = server(found(&root.revoke(&[7], TODAY)), false).await;
    let configuration = gateway(&root, &[&url]);
    let issuer = IssuerId::of(&certificates(&root)[0]);
    let wire = Wire::default();
    let mut nodes = Vec::new();
    for me in 0..3 {
        let others = (0..3).filter(|it| *it != me).map(|it| (NodeId(it), format!("edge-{it}"))).collect();
        let keeper = keeper(&wire.plug(NodeId(me)), &configuration, Place { rank: me as u32, others });
        nodes.push((keeper.gateway.clone(), keeper.observe.clone()));
        tokio::spawn(keeper.run());
    }
    let begun = Instant::now();
    let is_there =
        |(gateway, _): &(CurrentGateway, Observe)| !gateway.load().revocations.lists_of(issuer).is_empty();
    while !nodes.iter().all(is_there) {
        assert!(begun.elapsed() < TURN, "not before another one would have fetched it");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(asked.lock().unwrap().len(), 1);
    for (place, (_, observe)) in nodes.iter().enumerate() {
        let mut told = events(observe);
        told.retain(|event| event.starts_with("config "));
        let from = if place == 0 { format!("from={url}") } else { "from=edge-".to_owned() };
        assert!(
            told.len() == 1 && told[0].starts_with("config revocations authority=corp entries=1 "),
            "{told:?}"
        );
        assert!(told[0].contains(&from), "{told:?}");
    }
}
