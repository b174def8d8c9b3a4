//! A peer that narrows a network to a part of it: the rest is requested when a packet needs it.

use ipsec::ike::{Event, SaCommand, TriggerPacket};
use ipsec::policy::{Child, Matching, Selector, Start};
use ipsec::record::ChildPhase;

use crate::children::child;
use crate::common::lab::selectors;
use crate::start::{NAME, Sites};

/// Lyon has one child for 10.20.0.0/16. Paris has one for each of `parts`.
fn sites(start: Start, matching: Matching, parts: &[Selector]) -> Sites {
    Sites::with(start, Start::None, |_, paris| {
        let of_part = |part: &Selector| Child {
            local_ts: vec![*part],
            ..child(paris, &part.to_string(), &[], &["10.10.0.0/24"])
        };
        paris.connections[0].children = parts.iter().map(of_part).collect();
        paris.connections[0].criteria.matching = matching;
    })
}

fn send(sites: &mut Sites, destination: &str, port: u16) {
    let (source, destination) = ([10, 10, 0, 7].into(), destination.parse().unwrap());
    let packet = TriggerPacket { source, destination, protocol: 6, ports: Some((40_000, port)) };
    let is_trapped = sites.lyon.gateway.connections[0].start == Start::Trap;
    sites.lyon.engine(|endpoint, ctx| endpoint.unserved(NAME, packet, is_trapped, ctx));
    sites.pass(0);
}

fn agreed(sites: &Sites) -> Vec<Selector> {
    sites.assert_one();
    let record = sites.lyon.only();
    assert!(record.children.iter().all(|it| it.local_ts == selectors(&["10.10.0.0/24"])));
    record.children.iter().flat_map(|it| it.remote_ts.clone()).collect()
}

#[test]
fn each_part_is_requested_by_its_first_packet() {
    let parts = selectors(&["10.20.1.0/24", "10.20.2.0/24", "10.20.3.0/24"]);
    for matching in [Matching::default(), Matching::Best] {
        for (start, expected) in [(Start::Trap, [2, 0, 1]), (Start::Always, [0, 2, 1])] {
            let mut sites = sites(start, matching, &parts);
            sites.pass(0);
            send(&mut sites, "10.20.3.5", 22);
            sites.lyon.take_over();
            sites.pass(0);
            for destination in ["10.20.3.6", "10.20.1.5", "10.20.2.5", "10.20.2.5"] {
                send(&mut sites, destination, 22);
            }
            assert_eq!(agreed(&sites), expected.map(|at| parts[at]), "{start:?} {matching:?}");
        }
    }
}

#[test]
fn packet_names_its_ports_if_only_those_are_missing() {
    let with_port =
        |port| Selector { protocol: 6, start_port: port, end_port: port, ..selectors(&["10.20.0.0/16"])[0] };
    let parts = [with_port(443), with_port(22)];
    let mut sites = sites(Start::Always, Matching::default(), &parts).connect();
    // The peer answers this one with a duplicate, which must neither stay nor block another port.
    for _ in 0..100 {
        send(&mut sites, "10.20.2.5", 80);
        sites.pass(1_000);
    }
    let receives_while_closing = |event: &Event| match event {
        Event::ChildDown { why, .. } => Some(ChildPhase::Closing { why: *why }.receives()),
        _ => None,
    };
    let duplicates = Vec::from_iter(sites.lyon.events.iter().filter_map(receives_while_closing));
    assert_eq!(duplicates, [true], "one duplicate, which receives until it is deleted");
    assert_eq!(agreed(&sites), parts[..1]);
    send(&mut sites, "10.20.2.5", 22);
    assert_eq!(agreed(&sites), parts);
}

#[test]
fn stray_packet_does_not_block_the_part_beside_it() {
    let parts = selectors(&["10.20.1.0/24", "10.20.2.0/24"]);
    let mut sites = sites(Start::Always, Matching::default(), &parts).connect();
    send(&mut sites, "10.20.3.5", 22);
    assert_eq!(agreed(&sites), parts);
    let record = sites.paris.only();
    sites.paris.submit(SaCommand::TerminateChild(record.spi, record.children[1].spi_in));
    sites.pass_in_steps(5_000);
    assert_eq!(agreed(&sites), parts[..1]);
    send(&mut sites, "10.20.2.5", 22);
    assert_eq!(agreed(&sites), parts);
}

#[test]
fn scan_of_the_refused_rest_is_requested_with_backoff() {
    let parts = selectors(&["10.20.1.0/24"]);
    let mut sites = sites(Start::Always, Matching::default(), &parts).connect();
    for step in 0..1_200 {
        sites.pass(100);
        send(&mut sites, &format!("10.20.{}.{}", 128 + step % 100, step % 250), 22);
    }
    assert_eq!(agreed(&sites), parts);
    assert!((3..12).contains(&sites.paris.refusals().len()), "{}", sites.paris.refusals().len());
}

#[test]
fn trap_gets_the_whole_network_from_a_peer_that_has_it() {
    let whole = selectors(&["10.20.0.0/16"]);
    let mut sites = sites(Start::Trap, Matching::default(), &whole);
    send(&mut sites, "10.20.2.5", 22);
    assert_eq!(agreed(&sites), whole);
}
