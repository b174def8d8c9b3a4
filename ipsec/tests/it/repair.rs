//! A site tunnel repairs itself: closed Child SAs, and peers that have lost the IKE SA.

use std::sync::Arc;

use crypto::Secret;
use ipsec::ike::{Event, NoticeKind, SaCommand, StartTrigger};
use ipsec::policy::{Start, Unique};
use ipsec::record::{Mobility, Side};
use ipsec::types::Segment;
use ipsec::wire::{ExchangeType, Header, NotifyType};

use crate::common::lab::Lab;
use crate::start::{NAME, Sites};

const DPD_MS: u64 = 5_000;

/// Returns sites whose IKE SA Lyon has opened by command. Paris then gets `start`, and a new owner.
fn opened_by_lyon(start: Start) -> Sites {
    let mut sites = Sites::new(Start::None, Start::None);
    sites.start(StartTrigger::Administrator);
    let connection = &mut sites.paris.gateway.connections[0];
    (connection.start, connection.dpd_ms) = (start, DPD_MS);
    sites.paris.take_over();
    sites
}

fn close_child(lab: &mut Lab) {
    let record = lab.only();
    lab.submit(SaCommand::TerminateChild(record.spi, record.children[0].spi_in));
}

fn reboot(lab: &mut Lab) {
    lab.records.clear();
    lab.take_over();
}

fn trap_packet(lab: &mut Lab) {
    assert!(lab.engine(|endpoint, ctx| endpoint.start(NAME, StartTrigger::Packet, ctx)));
}

fn children_created(lab: &Lab) -> usize {
    lab.events.iter().filter(|event| matches!(event, Event::ChildUp { .. })).count()
}

#[test]
fn closed_child_returns_on_the_ike_sa_of_the_peer() {
    for (start, expected) in [(Start::Always, (1, 1)), (Start::Trap, (0, 1)), (Start::None, (0, 0))] {
        let mut sites = opened_by_lyon(start);
        let spi = sites.paris.only().spi;
        close_child(&mut sites.lyon);
        sites.pass(0);
        sites.paris.take_over();
        sites.pass_in_steps(5_000);
        let without_packet = sites.paris.only().children.len();
        trap_packet(&mut sites.paris);
        sites.pass(0);
        assert_eq!((without_packet, sites.paris.only().children.len()), expected, "{start:?}");
        assert_eq!(sites.paris.only().spi, spi);
    }
}

#[test]
fn two_reconciling_sides_create_one_child() {
    let mut sites = Sites::new(Start::Always, Start::Always);
    sites.pass_in_steps(15_000);
    for at_paris in [false, true] {
        let before = children_created(&sites.lyon);
        close_child(if at_paris { &mut sites.paris } else { &mut sites.lyon });
        sites.pass_in_steps(60_000);
        sites.assert_one();
        assert_eq!(children_created(&sites.lyon), before + 1);
    }
}

#[test]
fn crossing_requests_create_one_child() {
    let mut sites = Sites::new(Start::Always, Start::Trap).connect();
    close_child(&mut sites.paris);
    let delete = sites.paris.sleep(0);
    let response = sites.lyon.deliver(&delete[0].reversed());
    sites.paris.deliver(&response[0].reversed());
    trap_packet(&mut sites.paris);
    sites.pass_in_steps(5_000);
    sites.assert_one();
    assert_eq!(sites.failures()[0].1, Some(NotifyType::TEMPORARY_FAILURE));
    assert_eq!(children_created(&sites.lyon), 2);
}

#[test]
fn child_that_the_peer_deletes_at_once_is_requested_with_backoff() {
    let mut sites = Sites::new(Start::Always, Start::None).connect();
    for _ in 0..120 {
        if !sites.paris.only().children.is_empty() {
            close_child(&mut sites.paris);
        }
        sites.pass(500);
    }
    let created = children_created(&sites.lyon);
    assert!((5..10).contains(&created), "{created}");
}

#[test]
fn rebooted_peer_is_called_beside_the_old_sa() {
    for (start, mobike, down_ms) in [
        (Start::Always, false, 0),
        (Start::Trap, true, 0),
        (Start::Trap, true, 50_000),
        (Start::Always, true, 200_000),
    ] {
        let mut sites = opened_by_lyon(start);
        let record = Arc::make_mut(sites.paris.records.values_mut().next().unwrap());
        record.mobility = mobike.then_some(Mobility { path: record.path, unverified: None, announced: 0 });
        let old = record.spi;
        sites.cut = true;
        reboot(&mut sites.lyon);
        sites.pass_in_steps(down_ms);
        assert_eq!((sites.paris.only().spi, sites.paris.only().children.len()), (old, 1));
        sites.cut = false;
        sites.pass_in_steps(DPD_MS + 15_000);
        let new = sites.paris.only();
        assert_eq!((new.initiator, new.children.len()), (Side::Us, 1), "{start:?} {down_ms}");
        assert_eq!(new.spis(), sites.lyon.only().spis());
    }
}

#[test]
fn old_sa_stays_unless_the_new_one_is_authenticated() {
    let mut sites = Sites::initiating(|lyon, _| lyon.connections[0].dpd_ms = DPD_MS).connect();
    let old = sites.lyon.only();
    reboot(&mut sites.paris);
    sites.paris.gateway.secrets[0].psk = Secret::from_slice(b"another secret");
    sites.pass_in_steps(40_000);
    assert!(!sites.failures().is_empty());
    assert_eq!(sites.lyon.only().children, old.children);
}

#[test]
fn outage_of_the_path_leaves_one_sa() {
    for (outage_ms, unique) in [(10_000, Unique::Replace), (20_000, Unique::Replace), (20_000, Unique::Keep)]
    {
        let mut sites = Sites::initiating(|lyon, paris| {
            for gateway in [lyon, paris] {
                (gateway.connections[0].dpd_ms, gateway.connections[0].unique) = (DPD_MS, unique);
            }
        })
        .connect();
        let old = sites.lyon.only().spi;
        sites.cut = true;
        sites.pass_in_steps(outage_ms);
        sites.cut = false;
        sites.pass_in_steps(120_000);
        sites.assert_one();
        assert!(outage_ms > 10_000 || sites.lyon.only().spi == old, "a short outage replaces nothing");
    }
}

/// `home` is the connection's segment at Paris, and `sites.paris` that of the IKE SA.
#[test]
fn notices_repair_an_ike_sa_in_another_segment() {
    let mut sites = Sites::with(Start::None, Start::Trap, |_, paris| paris.connections[0].dpd_ms = DPD_MS);
    let other = Lab::of(sites.paris.gateway.clone(), Segment(Segment::of_connection(NAME).0 ^ 1), 3);
    let mut home = std::mem::replace(&mut sites.paris, other);
    sites.start(StartTrigger::Administrator);
    close_child(&mut sites.lyon);
    sites.pass(0);
    home.records.clone_from(&sites.paris.records);
    trap_packet(&mut home);
    assert_eq!(home.sleep(0), []);
    let request = home.notices.pop().unwrap();
    assert_eq!(request.segment(), sites.paris.guard.segment);
    sites.paris.engine(|endpoint, ctx| endpoint.notice(request, ctx));
    sites.pass(0);
    sites.assert_one();

    reboot(&mut sites.lyon);
    sites.pass_in_steps(DPD_MS + 8_000);
    let silence = sites.paris.notices.pop().unwrap();
    assert_eq!((silence.segment(), &silence.kind), (home.guard.segment, &NoticeKind::Unresponsive));
    (home.records, home.now) = (sites.paris.records.clone(), sites.paris.now);
    home.engine(|endpoint, ctx| endpoint.notice(silence, ctx));
    let mut sent = home.sleep_seconds(2);
    for exchange in [ExchangeType::IKE_SA_INIT, ExchangeType::IKE_AUTH] {
        assert_eq!(Header::peek(&sent[0].octets).unwrap().exchange, exchange);
        assert_eq!(home.only().initiator, Side::Peer);
        let response = sites.lyon.deliver(&sent[0].reversed());
        sent = home.deliver(&response[0].reversed());
    }
    home.sleep(0);
    assert_eq!(home.only().initiator, Side::Us);
}
