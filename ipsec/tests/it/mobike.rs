//! MOBIKE address changes (RFC 4555): with lost, duplicated, reordered, forged or redirected messages, during rekeys,
//! and with owner failure at every step.

use std::net::SocketAddr;

use ipsec::client::{self, Client, ClientCommand, EndReason};
use ipsec::datagram::Datagram;
use ipsec::ike::{self, Action, DropReason, Event};
use ipsec::limits;
use ipsec::policy::Gateway;
use ipsec::record::{CloseReason, IkeRecord, Phase};
use ipsec::types::{MessageId, Millis};
use ipsec::wire::{ExchangeType, Notify, NotifyType, Payloads};

use crate::ca::Key;
use crate::certificates::{Corp, start};
use crate::common::crafted;
use crate::common::lab::{CLIENT, GATEWAY, Lab, client_config, connected, policy};
use crate::eap;

/// The client's second and third addresses.
const SECOND_ADDRESS: &str = "203.0.113.9:4500";
const THIRD_ADDRESS: &str = "192.0.2.77:4500";

fn at(address: &str) -> SocketAddr {
    address.parse().unwrap()
}

pub fn mobile() -> (Lab, Client) {
    mobile_in(policy())
}

fn mobile_in(gateway: Gateway) -> (Lab, Client) {
    let mut lab = Lab::with(gateway);
    let (mut client, first) = lab.client(client_config("anna"));
    client.announce_mobike();
    lab.settle(&mut client, first);
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.drops);
    (lab, client)
}

/// Keeps only the datagrams sent to the client's current address.
fn reaching(client: &Client, mut sent: Vec<Datagram>) -> Vec<Datagram> {
    sent.retain(|datagram| datagram.local == client.path().0);
    sent
}

/// Exchanges messages until idle. Datagrams to a previous address of the client are lost.
fn settle(lab: &mut Lab, client: &mut Client, mut to_gateway: Vec<Datagram>) {
    for _ in 0..32 {
        let mut received = lab.deliver_all(&to_gateway);
        received.extend(lab.sleep(0));
        received = reaching(client, received);
        if received.is_empty() {
            return;
        }
        to_gateway = lab.client_handle(client, &received);
    }
    panic!("the exchange does not terminate");
}

/// Advances the time on both sides, so that unanswered requests are retransmitted.
fn wait(lab: &mut Lab, client: &mut Client, millis: u64) {
    let sent = lab.sleep(millis);
    let sent = reaching(client, sent);
    let mut to_gateway = lab.client_handle(client, &sent);
    to_gateway.extend(client.timeout(Millis(lab.now), &mut lab.rng).datagrams);
    settle(lab, client, to_gateway);
}

/// Returns the destinations of IKE messages and of ESP packets.
fn destinations(record: &IkeRecord) -> (SocketAddr, SocketAddr) {
    (record.ike_path().peer, record.path.peer)
}

/// Asserts that IKE and ESP both use this address, and that no exchange is pending.
fn assert_at(lab: &Lab, client: &Client, address: &str) {
    lab.assert_in_sync(client);
    let record = lab.only();
    assert_eq!(destinations(&record), (at(address), at(address)));
    assert!(record.outstanding.is_none() && record.mobility.unwrap().unverified.is_none());
}

/// Moves the client, and asserts that the gateway follows.
fn assert_moves(lab: &mut Lab, client: &mut Client, address: &str) {
    let update = lab.client_command(client, ClientCommand::Move(at(address)));
    settle(lab, client, update);
    assert_at(lab, client, address);
}

//= test EX-5
//= test IK-101
//= test CL-2
#[test]
fn mobike_and_additional_addresses_are_announced_on_request() {
    let v6 = "2001:db8::1";
    for (addresses, notified) in [
        (vec![GATEWAY], NotifyType::NO_ADDITIONAL_ADDRESSES),
        (vec![GATEWAY, v6], NotifyType::ADDITIONAL_IP6_ADDRESS),
    ] {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let mut lab = Lab::with(Gateway { addresses, ..policy() });
        for announced in [true, false] {
            let (mut client, first) = lab.client(client_config("anna"));
            if announced {
                client.announce_mobike();
            }
            let auth = lab.step(&mut client, &first);
            assert_eq!(auth[0].peer.port(), 4500);
            let reply = lab.deliver(&auth[0]);
            let response = crafted::open(&client, &reply[0]);
            assert_eq!(response.has_notify(NotifyType::MOBIKE_SUPPORTED), announced);
            assert_eq!(response.has_notify(notified), announced);
            assert_eq!(lab.only().mobility.is_some(), announced);
        }
    }
    let (mut lab, mut fixed) = connected();
    let (taken, _) = fixed.command(ClientCommand::Move(at(SECOND_ADDRESS)), Millis(lab.now), &mut lab.rng);
    assert!(!taken, "a client without MOBIKE cannot move");
}

/// With a multi-message IKE_AUTH, the last response announces MOBIKE.
//= test IK-101
#[test]
fn mobike_works_with_certificate_and_password() {
    let corp = Corp::new(Key::P256);
    let (mut by_password, mut by_certificate) =
        (Lab::with(eap::policy(&corp)), Lab::with(corp.policy(|_| {})));
    let (user, hello) = eap::log_in(&mut by_password, &corp, eap::ANNA, eap::PASSWORD);
    let (anna, first) = start(&mut by_certificate, client_config("anna"), corp.anna(Key::P256));
    for (mut lab, mut client, first) in [(by_password, user, hello), (by_certificate, anna, first)] {
        client.announce_mobike();
        lab.settle(&mut client, first);
        assert_moves(&mut lab, &mut client, SECOND_ADDRESS);
    }
}

/// MOBIKE uses port 4500 even without a NAT. ESP is UDP-encapsulated only behind one, because kernels accept only one
/// form.
//= test IK-101
#[test]
fn esp_is_udp_encapsulated_only_behind_nat() {
    let mut lab = Lab::new();
    let (mut client, first) = lab.client(client::Config { encapsulate: false, ..client_config("anna") });
    client.announce_mobike();
    lab.settle(&mut client, first);
    let path = lab.only().path;
    assert_eq!((path.local.port(), path.peer.port(), path.encapsulates()), (4500, 4500, false));
    let mut update = lab.client_command(&mut client, ClientCommand::Move(at("10.0.0.7:4500")));
    update[0].local = at(SECOND_ADDRESS);
    lab.deliver(&update[0]);
    let request = lab.sleep(0);
    let answer = lab.client_handle(&mut client, &request);
    lab.deliver(&answer[0]);
    let path = lab.only().path;
    assert_eq!((path.peer, path.peer_behind_nat, path.encapsulates()), (at(SECOND_ADDRESS), true, true));
}

//= test IK-102
#[test]
fn esp_moves_after_routability_check() {
    let (mut lab, mut client) = mobile();
    let before = lab.only();
    let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    let reply = lab.deliver(&update[0]);
    assert_eq!(reply[0].local, at(SECOND_ADDRESS), "the reply goes to the new address");
    let old = before.path.peer;
    assert_eq!(destinations(&lab.only()), (at(SECOND_ADDRESS), old), "only IKE messages use the new address");
    let request = lab.sleep(0);
    assert_eq!((request.len(), request[0].local), (1, at(SECOND_ADDRESS)));
    assert!(crafted::open(&client, &request[0]).has_notify(NotifyType::COOKIE2));
    lab.client_handle(&mut client, &reply);
    assert_eq!(destinations(&lab.only()), (at(SECOND_ADDRESS), old), "ESP does not move before the response");
    let answer = lab.client_handle(&mut client, &request);
    lab.deliver(&answer[0]);
    assert_at(&lab, &client, SECOND_ADDRESS);
    let (now, moved) = (lab.only(), |event: &&Event| matches!(event, Event::Moved { .. }));
    assert_eq!((now.spi, &now.children), (before.spi, &before.children), "the same SAs");
    assert_eq!(lab.events.iter().filter(moved).count(), 1);
    // A repeated update starts no new check.
    let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    lab.deliver(&update[0]);
    assert!(lab.sleep(0).is_empty());
}

/// Each message in turn is lost once, while all others are duplicated.
//= test IK-102
#[test]
fn move_survives_loss_and_duplication() {
    for lost in 0..6 {
        let (mut lab, mut client) = mobile();
        let mut number = 0;
        let mut copies = |sent: Vec<Datagram>| -> Vec<Datagram> {
            let copies = |datagram: Datagram| {
                number += 1;
                vec![datagram; if number - 1 == lost { 0 } else { 2 }]
            };
            sent.into_iter().flat_map(copies).collect()
        };
        let mut to_gateway = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
        for _ in 0..12 {
            let mut received = lab.deliver_all(&copies(to_gateway));
            received.extend(lab.sleep(1_000));
            let received = copies(reaching(&client, received));
            to_gateway = lab.client_handle(&mut client, &received);
            to_gateway.extend(client.timeout(Millis(lab.now), &mut lab.rng).datagrams);
        }
        settle(&mut lab, &mut client, to_gateway);
        assert_at(&lab, &client, SECOND_ADDRESS);
    }
}

/// The response to a check that was sent to two addresses verifies neither (RFC 4555, 3.7).
//= test IK-102
#[test]
fn second_move_repeats_routability_check() {
    let (mut lab, mut client) = mobile();
    let old = lab.only().path.peer;
    let late = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    let reply = lab.deliver(&late[0]);
    let first = lab.sleep(0);
    lab.client_handle(&mut client, &reply);
    let update = lab.client_command(&mut client, ClientCommand::Move(at(THIRD_ADDRESS)));
    lab.step(&mut client, &update);
    let again = lab.sleep(0);
    assert_eq!(
        (&again[0].octets, again[0].local),
        (&first[0].octets, at(THIRD_ADDRESS)),
        "retransmitted immediately"
    );
    let answer = lab.client_handle(&mut client, &again);
    lab.deliver(&answer[0]);
    assert_eq!(destinations(&lab.only()), (at(THIRD_ADDRESS), old));
    let second = lab.sleep(0);
    assert_ne!(second[0].octets, first[0].octets);
    let answer = lab.client_handle(&mut client, &second);
    settle(&mut lab, &mut client, answer);
    assert_at(&lab, &client, THIRD_ADDRESS);
    assert!(lab.deliver(&late[0]).is_empty(), "a delayed update is dropped");
    assert_eq!(lab.drops, [DropReason::Window]);
    assert_at(&lab, &client, THIRD_ADDRESS);
}

/// An on-path attacker captures the update and delivers it first, from its own address.
//= test IK-102
#[test]
fn redirected_update_does_not_move_esp() {
    let (mut lab, mut client) = mobile();
    let old = lab.only().path.peer;
    let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    let mut damaged = update[0].clone();
    damaged.octets[40] ^= 1;
    assert!(lab.deliver(&damaged).is_empty());
    assert_eq!((lab.drops.pop(), destinations(&lab.only())), (Some(DropReason::Integrity), (old, old)));

    let taken = Datagram { local: at(THIRD_ADDRESS), ..update[0].clone() };
    lab.deliver(&taken);
    for _ in 0..20 {
        let sent = lab.sleep(1_000);
        assert!(
            sent.iter().all(|datagram| datagram.local == at(THIRD_ADDRESS)),
            "the check goes only to the attacker's address"
        );
        assert_eq!(lab.only().path.peer, old, "the attacker cannot answer the check");
    }
    // NAT detection in the reply shows the client that its address is wrong, so it repeats the update.
    settle(&mut lab, &mut client, update);
    assert_moves(&mut lab, &mut client, SECOND_ADDRESS);
}

//= test IK-102
#[test]
fn wrong_cookie2_closes_ike_sa() {
    let (mut lab, mut client) = mobile();
    let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    lab.deliver(&update[0]);
    let request = lab.sleep(0);
    lab.client_handle(&mut client, &request);
    let id = lab.only().outstanding.as_ref().unwrap().message_id;
    let wrong = Payloads::default().with(Notify::new(NotifyType::COOKIE2, vec![1; 16]));
    let answer = crafted::seal(&mut lab, &client, ExchangeType::INFORMATIONAL, (true, id), wrong);
    lab.deliver(&answer);
    let phase = Phase::Closing { why: CloseReason::Misbehaved };
    assert!(lab.records.values().all(|record| record.phase == phase));
    let delete = lab.sleep(0);
    lab.client_handle(&mut client, &delete);
    assert_eq!(client.ended(), Some(EndReason::GatewayDeleted));
}

fn update() -> Payloads {
    Payloads::default().with(Notify::bare(NotifyType::UPDATE_SA_ADDRESSES))
}

fn inform(lab: &mut Lab, client: &Client, payloads: Payloads) -> Payloads {
    let expected = lab.only().expected;
    crafted::request(lab, client, ExchangeType::INFORMATIONAL, expected, payloads)
}

/// Builds NO_NATS_ALLOWED (RFC 4555, 4.2.6) for a message from `source`.
fn no_nats(source: [u8; 4]) -> Notify {
    let [ours, ports] = [[192, 0, 2, 1], [0x11, 0x94, 0x11, 0x94]];
    Notify::new(NotifyType::NO_NATS_ALLOWED, [source, ours, ports].concat())
}

//= test IK-104
#[test]
fn no_nats_allowed_reports_unexpected_nat() {
    let (mut lab, client) = mobile();
    let before = lab.only().mobility;
    let response = inform(&mut lab, &client, update().with(no_nats([198, 51, 100, 8])));
    assert!(response.has_notify(NotifyType::UNEXPECTED_NAT_DETECTED));
    assert_eq!(lab.only().mobility, before);
    let response = inform(&mut lab, &client, update().with(no_nats([198, 51, 100, 7])));
    assert!(response.error().is_none(), "{response:?}");

    let (client, _) = lab.complete_init(client_config("eva"));
    let hello = Payloads::default().with(no_nats([10, 0, 0, 7]));
    let response = crafted::request(&mut lab, &client, ExchangeType::IKE_AUTH, MessageId(1), hello);
    assert!(response.has_notify(NotifyType::UNEXPECTED_NAT_DETECTED));
}

//= test IK-104
#[test]
fn remote_address_prevents_move() {
    let mut gateway = policy();
    gateway.connections[0].remote_address = CLIENT.parse::<std::net::IpAddr>().unwrap().into();
    let (mut lab, mut client) = mobile_in(gateway);
    let before = lab.only().mobility;
    let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    let reply = lab.deliver(&update[0]);
    let notified = client.handle(&reply[0], Millis(lab.now), &mut lab.rng).unwrap();
    let refused =
        client::Event::Refused { request: "address update", notify: NotifyType::UNACCEPTABLE_ADDRESSES };
    assert_eq!(notified.events, [refused]);
    assert_eq!(lab.only().mobility, before);
}

#[test]
fn roaming_peer_leaves_remote_address() {
    let mut gateway = policy();
    gateway.connections[0].remote_address = CLIENT.parse::<std::net::IpAddr>().unwrap().into();
    gateway.connections[0].criteria.roams = true;
    let (mut lab, mut client) = mobile_in(gateway);
    let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
    lab.deliver(&update[0]);
    let record = lab.only();
    assert_eq!(record.ike_path().peer, at(SECOND_ADDRESS));
    assert!(ipsec::admission::admit(&lab.gateway, &record, Millis(lab.now)).is_ok());
    lab.gateway.connections[0].criteria.roams = false;
    assert!(ipsec::admission::admit(&lab.gateway, &record, Millis(lab.now)).is_err());
}

/// A peer may test paths before it moves. These tests change no state.
//= test IK-103
//= test CL-34
#[test]
fn path_test_is_answered_without_moving() {
    let (mut lab, client) = mobile();
    let before = lab.only();
    let cookie = Notify::new(NotifyType::COOKIE2, vec![9; 64]);
    let detection = Notify::new(NotifyType::NAT_DETECTION_SOURCE_IP, vec![0; 20]);
    let payloads = Payloads::default().with(cookie.clone()).with(detection);
    let informational = ExchangeType::INFORMATIONAL;
    let mut probe = crafted::seal(&mut lab, &client, informational, (false, before.expected), payloads);
    probe.local = at(SECOND_ADDRESS);
    let reply = lab.deliver(&probe);
    assert_eq!(reply[0].local, at(SECOND_ADDRESS));
    let response = crafted::open(&client, &reply[0]);
    assert_eq!(response.notify(NotifyType::COOKIE2), Some(&cookie), "COOKIE2 is echoed unchanged");
    assert!(response.has_notify(NotifyType::NAT_DETECTION_SOURCE_IP));
    assert!(response.has_notify(NotifyType::NAT_DETECTION_DESTINATION_IP));
    let now = lab.only();
    assert_eq!((now.path, now.mobility), (before.path, before.mobility));
}

/// The NAT changes the peer's port without its knowledge. Only ESP follows the new mapping.
//= test CL-34
//= test IK-99
#[test]
fn esp_follows_new_nat_mapping_and_requests_try_both() {
    let (mut lab, mut client) = mobile();
    let (spi, path) = (lab.only().spi, lab.only().path);
    let mapped = SocketAddr::new(path.peer.ip(), 61_000);
    let action = lab.engine(|endpoint, ctx| endpoint.peer_moved(spi, (path.local, mapped), ctx));
    let Some(Action::Commit(decision)) = action else { panic!("{action:?}") };
    lab.commit(decision).unwrap();
    assert_eq!(destinations(&lab.only()), (path.peer, mapped));
    let to = |sent: &[Datagram]| sent.iter().map(|datagram| datagram.local).collect::<Vec<_>>();
    let request = lab.command(ike::SaCommand::RekeyIke(spi));
    assert_eq!(to(&request), [path.peer]);
    let again = lab.sleep(1_000);
    assert_eq!(to(&again), [path.peer, mapped]);
    assert!(again.iter().all(|copy| copy.octets == request[0].octets));
    let answer = lab.client_handle(&mut client, &again[1..]);
    settle(&mut lab, &mut client, answer);
    lab.assert_in_sync(&client);
    assert_eq!(destinations(&lab.only()), (path.peer, mapped), "also after a rekey");
}

/// Our request was sent to the peer's old address.
#[test]
fn move_during_gateway_rekey_completes() {
    for rekey_ike in [true, false] {
        let (mut lab, mut client) = mobile();
        let before = lab.only();
        let lost = lab.command(lab.rekey(rekey_ike));
        let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
        lab.step(&mut client, &update);
        let again = reaching(&client, lab.sleep(0));
        assert_eq!(again[0].octets, lost[0].octets, "retransmitted immediately to the new address");
        let answer = lab.client_handle(&mut client, &again);
        settle(&mut lab, &mut client, answer);
        assert_at(&lab, &client, SECOND_ADDRESS);
        let now = lab.only();
        assert_ne!((now.spi, now.children[0].spi_in), (before.spi, before.children[0].spi_in));
    }
}

#[test]
fn move_during_peer_rekey_completes() {
    for rekey_ike in [true, false] {
        let (mut lab, mut client) = mobile();
        let child = client.children()[0].spi_in;
        let command = if rekey_ike { ClientCommand::RekeyIke } else { ClientCommand::RekeyChild(child) };
        let request = lab.client_command(&mut client, command);
        let lost = lab.deliver(&request[0]);
        assert!(
            lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS))).is_empty(),
            "its window is one"
        );
        assert!(reaching(&client, lost).is_empty());
        wait(&mut lab, &mut client, 1_000);
        assert_at(&lab, &client, SECOND_ADDRESS);
    }
}

/// The owner fails after each step. The next owner sends the identical request with the same message ID.
//= test IK-102
#[test]
fn move_survives_takeover_at_every_step() {
    for step in 0..4 {
        let (mut lab, mut client) = mobile();
        let old = lab.only().path.peer;
        let update = lab.client_command(&mut client, ClientCommand::Move(at(SECOND_ADDRESS)));
        if step == 0 {
            // Processed, and never committed.
            lab.hold = true;
            assert!(lab.deliver(&update[0]).is_empty());
            lab.hold = false;
            lab.take_over();
            assert_eq!(destinations(&lab.only()), (old, old));
        }
        let reply = lab.deliver(&update[0]);
        if step == 1 {
            lab.take_over();
            assert_eq!(lab.deliver(&update[0]), reply);
        }
        lab.client_handle(&mut client, &reply);
        let mut request = lab.sleep(0);
        if step == 2 {
            lab.take_over();
            assert!(lab.sleep(0).is_empty());
            let again = lab.sleep(limits::RETRANSMIT_FIRST_MS);
            assert_eq!(again, request);
            request = again;
        }
        let answer = lab.client_handle(&mut client, &request);
        lab.deliver(&answer[0]);
        if step == 3 {
            lab.take_over();
            assert!(lab.deliver(&answer[0]).is_empty(), "answered already");
        }
        assert_at(&lab, &client, SECOND_ADDRESS);
        assert_moves(&mut lab, &mut client, THIRD_ADDRESS);
    }
}

/// A mobile peer may be unreachable for five minutes, for example on a train.
//= test IK-105
#[test]
fn mobike_peer_gets_longer_timeout() {
    let (mut lab, mut client) = mobile();
    lab.sleep(31_000);
    lab.sleep_seconds(300);
    assert_moves(&mut lab, &mut client, SECOND_ADDRESS);
    lab.sleep_seconds(600);
    assert!(lab.records.is_empty());
}
