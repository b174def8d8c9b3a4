//! Which Child SAs the initiator requests: `start` per child, and the networks that a peer has narrowed away.

use ipsec::datagram::Datagram;
use ipsec::ike::{Event, Notice, NoticeKind, SaCommand, StartTrigger, missing_networks, unserved_networks};
use ipsec::limits::CHILDREN_PER_IKE_SA;
use ipsec::policy::{Child, Gateway, Start};
use ipsec::record::ChildRecord;
use ipsec::wire::NotifyType;

use crate::common::lab::selectors;
use crate::start::{NAME, Sites};

/// Returns sites with the children `lab`, `office` and `voice`, which Lyon starts as given.
pub fn three_children(connection: Start, starts: [Option<Start>; 3]) -> Sites {
    Sites::with(connection, Start::None, |lyon, paris| {
        let theirs = ["10.21.0.0/24", "10.22.0.0/24", "10.23.0.0/24"];
        let all = ["lab", "office", "voice"].into_iter().zip(theirs).zip(starts);
        lyon.connections[0].children = all
            .map(|((name, theirs), start)| Child { start, ..child(lyon, name, &["10.10.0.0/24"], &[theirs]) })
            .collect();
        paris.connections[0].children = vec![child(paris, "all", &["10.20.0.0/14"], &["10.10.0.0/24"])];
    })
}

pub fn names(sites: &Sites) -> Vec<String> {
    sites.lyon.only().children.iter().map(|child| child.name.clone()).collect()
}

/// Adds the child `voice`, which differs from the first in its networks.
pub fn add_child<'a>(gateway: &'a mut Gateway, ours: &str, theirs: &str) -> &'a mut Child {
    let voice = child(gateway, "voice", &[ours], &[theirs]);
    gateway.connections[0].children.push(voice);
    gateway.connections[0].children.last_mut().unwrap()
}

pub fn child(gateway: &Gateway, name: &str, ours: &[&str], theirs: &[&str]) -> Child {
    let model = gateway.connections[0].children[0].clone();
    Child { name: name.into(), local_ts: selectors(ours), remote_ts: selectors(theirs), ..model }
}

#[test]
fn start_of_child_overrides_connection() {
    for (connection, starts) in [
        (Start::None, [None, Some(Start::Always), Some(Start::Trap)]),
        (Start::Always, [Some(Start::None), None, Some(Start::Trap)]),
    ] {
        let mut sites = three_children(connection, starts);
        sites.pass_in_steps(3_000);
        assert_eq!(names(&sites), ["office"]);
        sites.start(StartTrigger::Packet);
        sites.pass_in_steps(3_000);
        assert_eq!(names(&sites), ["office", "voice"]);
        sites.start(StartTrigger::Administrator);
        sites.pass_in_steps(10_000);
        assert_eq!(names(&sites), ["office", "voice", "lab"]);
        sites.paris.submit(SaCommand::Terminate(sites.paris.only().spi));
        sites.pass_in_steps(3_000);
        assert_eq!(names(&sites), ["office"], "only this child is kept up");
    }
}

/// Lyon has one child with two networks on each side, and one of another family. Paris has one child for each pair.
fn narrowing(pairs: &[(&str, &str)]) -> Sites {
    Sites::with(Start::Always, Start::None, |lyon, paris| {
        let ours = ["10.10.0.0/24", "10.11.0.0/24", "2001:db8:10::/48"];
        lyon.connections[0].children = vec![child(lyon, "net", &ours, &["10.20.0.0/16", "10.21.0.0/16"])];
        let single = |&(lyon, own): &(&str, &str)| child(paris, &format!("{lyon} {own}"), &[own], &[lyon]);
        paris.connections[0].children = pairs.iter().map(single).collect();
    })
}

fn assert_pairs(sites: &Sites, expected: &[(&str, &str)]) {
    sites.assert_one();
    let pair = |sa: &ChildRecord| format!("{} {}", sa.local_ts[0], sa.remote_ts[0]);
    let mut found: Vec<String> = sites.lyon.only().children.iter().map(pair).collect();
    found.sort();
    assert_eq!(found, expected.iter().map(|(ours, theirs)| format!("{ours} {theirs}")).collect::<Vec<_>>());
}

const PAIRS: [(&str, &str); 4] = [
    ("10.10.0.0/24", "10.20.0.0/16"),
    ("10.10.0.0/24", "10.21.0.0/16"),
    ("10.11.0.0/24", "10.20.0.0/16"),
    ("10.11.0.0/24", "10.21.0.5/32"),
];

#[test]
fn narrowed_child_is_completed_pair_by_pair() {
    let mut sites = narrowing(&PAIRS);
    sites.pass_in_steps(5_000);
    assert_pairs(&sites, &PAIRS);
    sites.lyon.take_over();
    let record = sites.paris.only();
    sites.paris.submit(SaCommand::TerminateChild(record.spi, record.children[2].spi_in));
    sites.pass_in_steps(5_000);
    assert_pairs(&sites, &PAIRS);
    assert!(!sites.lyon.events.iter().any(|event| matches!(event, Event::NetworksRefused { .. })));
}

#[test]
fn refused_first_child_does_not_lead_the_next_attempt() {
    let mut sites = Sites::initiating(|lyon, _| {
        add_child(lyon, "10.10.0.0/24", "10.99.0.0/24");
        lyon.connections[0].children.reverse();
    });
    sites.pass(0);
    let refused = |event: &Event| match event {
        Event::StartFailed { diagnosis, .. } => diagnosis.child.clone(),
        _ => None,
    };
    let first = sites.lyon.gateway.connections[0].children[0].name.clone();
    assert_eq!(sites.lyon.events.iter().find_map(refused), Some(first));
    // The peer closes every IKE SA that has no child.
    for _ in 0..20 {
        let empty = Vec::from_iter(sites.paris.records.values().filter(|it| it.is_empty()).map(|it| it.spi));
        empty.into_iter().for_each(|spi| sites.paris.submit(SaCommand::Terminate(spi)));
        sites.pass(500);
    }
    sites.assert_one();
}

#[test]
fn administrator_requests_the_rest_of_a_widened_network() {
    // The peer's children, and the Child SAs that result.
    let cases: [(&[&str], &[&str], bool); 3] = [
        (&["10.20.0.0/22"], &["10.20.0.0/24", "10.20.0.0/22"], true),
        (&["10.20.0.0/24"], &["10.20.0.0/24"], false),
        (&["10.20.0.0/24", "10.20.3.0/24"], &["10.20.0.0/24", "10.20.3.0/24"], false),
    ];
    for (at_peer, expected, is_complete) in cases {
        let mut sites = Sites::initiating(|lyon, paris| {
            lyon.connections[0].children[0].remote_ts = selectors(&["10.20.0.0/24"]);
            let children = at_peer.iter().map(|own| child(paris, own, &[own], &["10.10.0.0/24"]));
            paris.connections[0].children = children.collect();
        })
        .connect();
        sites.lyon.gateway.connections[0].children[0].remote_ts = selectors(&["10.20.0.0/22"]);
        let unserved = |sites: &Sites| {
            let (gateway, record) = (&sites.lyon.gateway, sites.lyon.only());
            unserved_networks(gateway, &gateway.connections[0], &record, std::slice::from_ref(&record))
        };
        let (names, pairs): (Vec<_>, Vec<_>) = unserved(&sites).into_iter().unzip();
        assert_eq!(pairs, ["10.10.0.0/24 to 10.20.0.0/22"]);

        let kind = NoticeKind::RequestChildren { names, by_administrator: true, packet: None };
        let notice = Notice { connection: NAME.into(), spi: sites.lyon.only().spi, kind };
        sites.lyon.engine(|endpoint, ctx| endpoint.notice(notice, ctx));
        sites.pass_in_steps(2_000);
        sites.assert_one();
        let remote = Vec::from_iter(sites.lyon.only().children.iter().map(|it| it.remote_ts[0].to_string()));
        assert_eq!(remote, expected);
        assert_eq!((unserved(&sites).is_empty(), sites.failures()), (is_complete, Vec::new()), "{at_peer:?}");
    }
}

#[test]
fn refused_pair_is_reported_once_and_blocks_no_other() {
    let accepted = [PAIRS[0], PAIRS[2], PAIRS[3]];
    let mut sites = narrowing(&accepted);
    sites.pass_in_steps(120_000);
    assert_pairs(&sites, &accepted);
    let refusal = |event: &Event| match event {
        Event::NetworksRefused { local, remote, notify, .. } => Some((format!("{local} {remote}"), *notify)),
        _ => None,
    };
    let refusals: Vec<_> = sites.lyon.events.iter().filter_map(refusal).collect();
    assert_eq!(refusals, [("10.10.0.0/24 10.21.0.0/16".to_owned(), Some(NotifyType::TS_UNACCEPTABLE))]);
    assert_eq!(sites.failures(), []);
}

#[test]
fn refused_pair_is_requested_with_backoff_until_the_peer_adds_it() {
    for (start, by_administrator) in [(Start::Always, false), (Start::Trap, false), (Start::None, true)] {
        let mut sites = narrowing(&PAIRS);
        sites.lyon.gateway.connections[0].start = start;
        let late = sites.paris.gateway.connections[0].children.pop().unwrap();
        let send_packets = |sites: &mut Sites, seconds: u32| {
            for _ in 0..seconds {
                sites.pass(1_000);
                sites.start(StartTrigger::Packet);
            }
        };
        sites.start(StartTrigger::Administrator);
        send_packets(&mut sites, 100);
        assert_pairs(&sites, &PAIRS[..3]);
        let refusals = sites.paris.refusals().len();
        assert!((1..12).contains(&refusals), "{start:?}: {refusals}");
        sites.paris.gateway.connections[0].children.push(late);
        match by_administrator {
            true => sites.start(StartTrigger::Administrator),
            false => send_packets(&mut sites, 30),
        }
        assert_pairs(&sites, &PAIRS);
    }
}

#[test]
fn backoff_of_a_refused_pair_does_not_delay_a_closed_one() {
    let mut sites = narrowing(&PAIRS[..3]);
    sites.pass_in_steps(70_000);
    let record = sites.paris.only();
    sites.paris.submit(SaCommand::TerminateChild(record.spi, record.children[1].spi_in));
    sites.pass(0);
    assert_pairs(&sites, &PAIRS[..3]);
}

#[test]
fn response_after_terminate_adds_no_child() {
    let mut sites = Sites::initiating(|lyon, paris| {
        add_child(lyon, "10.11.0.0/24", "10.21.0.0/24").start = Some(Start::None);
        add_child(paris, "10.21.0.0/24", "10.11.0.0/24");
    })
    .connect();
    assert!(sites.lyon.engine(|endpoint, ctx| endpoint.start(NAME, StartTrigger::Administrator, ctx)));
    let request = sites.lyon.sleep(0).remove(0);
    let response = sites.paris.deliver(&request.reversed()).remove(0);
    assert_eq!(sites.paris.only().children.len(), 2);
    sites.lyon.command(SaCommand::Terminate(sites.lyon.only().spi));
    sites.lyon.deliver(&response.reversed());
    assert!(sites.lyon.records.values().all(|it| it.children.is_empty()));
    sites.pass_in_steps(500);
    assert!(sites.paris.records.values().all(|it| it.children.len() < 2), "the Delete has reached the peer");
}

#[test]
fn rekeys_do_not_count_towards_the_limit_of_children() {
    let networks =
        |second: u8, count: u8| Vec::from_iter((0..count).map(|third| format!("10.{second}.{third}.0/24")));
    let (ours, theirs) = (networks(10, 9), networks(20, 8));
    let (ours, theirs) =
        (Vec::from_iter(ours.iter().map(String::as_str)), Vec::from_iter(theirs.iter().map(String::as_str)));
    let mut sites = Sites::initiating(|lyon, paris| {
        lyon.connections[0].children = vec![child(lyon, "net", &ours, &theirs)];
        let pairs = ours.iter().flat_map(|lyon| theirs.iter().map(move |own| (*lyon, *own)));
        let singles =
            pairs.map(|(lyon, own)| child(paris, &format!("{lyon} {own}"), &[own], &[lyon])).collect();
        paris.connections[0].children = singles;
    });
    let mut to_paris = sites.lyon.sleep(0);
    for _ in 0..2 * CHILDREN_PER_IKE_SA {
        let reversed = |all: Vec<Datagram>| Vec::from_iter(all.iter().map(Datagram::reversed));
        let to_lyon = reversed(sites.paris.deliver_all(&reversed(to_paris)));
        to_paris = [sites.lyon.deliver_all(&to_lyon), sites.lyon.sleep(0)].concat();
    }
    for at_paris in [false, true] {
        let lab = if at_paris { &mut sites.paris } else { &mut sites.lyon };
        let old = lab.only().children[0].spi_in;
        lab.submit(lab.child_rekey());
        sites.pass(0);
        let record = if at_paris { sites.paris.only() } else { sites.lyon.only() };
        assert_eq!((record.children.len(), record.child(old)), (CHILDREN_PER_IKE_SA, None));
    }
    let (gateway, record) = (&sites.lyon.gateway, sites.lyon.only());
    let missing = missing_networks(gateway, &gateway.connections[0], &record, std::slice::from_ref(&record));
    assert_eq!((missing.len(), missing[0].as_str()), (8, "net (10.10.8.0/24 to 10.20.0.0/24)"));
}
