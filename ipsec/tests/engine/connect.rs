//! Getting in: inner addresses, another group asked for, a repeated first request, cookies, coming back.

use std::net::IpAddr;

use crypto::cipher::Cipher;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::client::{Client, Order};
use ipsec::datagram::Datagram;
use ipsec::ike::{Decision, DropReason, Event};
use ipsec::limits::{self, HALF_OPEN_CHANCE_MS, HALF_OPEN_PER_PLACE, HALF_OPEN_PER_SEGMENT};
use ipsec::policy::{Gateway, IkeProposal};
use ipsec::record::Step;
use ipsec::types::{EspSeq, Millis};

use crate::authority::Key;
use crate::certificates::{Corp, start};
use crate::eap;
use crate::lab::{Lab, aead, client_config, policy};

//= test IK-31
//= test IK-32
//= test IK-42
//= test IK-43
//= test IK-56
//= test IK-66
//= test IK-80
#[test]
fn a_client_gets_in_with_an_inner_address() {
    let mut lab = Lab::new();
    let client = lab.connect(client_config("anna"));
    let record = lab.only();
    assert_eq!(record.inner_addresses, client.addresses());
    assert_eq!(record.children[0].remote_ts[0].to_string(), "10.99.0.1/32", "narrowed to the lease");
    assert_eq!(record.children[0].local_ts[0].to_string(), "10.10.0.0/24");
    assert_eq!(record.children[0].granted, EspSeq(ipsec::limits::FIRST_BLOCK), "the first block comes along");
    assert!(lab.events.iter().any(|event| matches!(event, Event::Up { .. })));
    lab.assert_in_step(&client);
}

//= test IK-58
//= test IK-60
#[test]
fn both_families_are_leased_and_one_when_the_other_is_not_there() {
    let mut lab = Lab::new();
    let client = lab.connect(ipsec::client::Config { ask_ip6: true, ..client_config("anna") });
    assert_eq!(client.addresses().len(), 2);
    assert_eq!(lab.only().children[0].remote_ts.len(), 2, "one selector for each lease");

    let mut gateway = policy();
    gateway.pools[0].addresses.truncate(1);
    let mut lab = Lab::with(gateway);
    let client = lab.connect(ipsec::client::Config { ask_ip6: true, ..client_config("anna") });
    assert_eq!(client.addresses().len(), 1);
}

//= test IK-23
#[test]
fn another_group_is_asked_for_and_taken() {
    let mut lab = Lab::new();
    let mut config = client_config("anna");
    let other = IkeProposal::new(aead(Cipher::AesGcm256), Prf::HmacSha256, Group::Ecp384);
    config.ike.insert(0, other);
    let client = lab.connect(config);
    assert_eq!(lab.only().suite.group, Group::Curve25519);
    lab.assert_in_step(&client);
}

//= test IK-15
#[test]
fn a_repeated_first_request_gets_the_same_octets() {
    let mut lab = Lab::new();
    let (_, first) = lab.client(client_config("anna"));
    let replies = (lab.deliver(&first[0]), lab.deliver(&first[0]));
    assert_eq!(replies.0, replies.1);
    assert_eq!(lab.endpoint.as_ref().unwrap().half_open(), 1);
}

//= test IK-20
//= test IK-22
#[test]
fn under_load_an_address_must_be_proven() {
    let mut lab = Lab::new();
    for number in 0..limits::HALF_OPEN_BEFORE_COOKIE {
        let (_, first) = lab.client(client_config(&format!("flood{number}")));
        lab.deliver(&first[0]);
    }
    let before = lab.endpoint.as_ref().unwrap().half_open();
    let (_, first) = lab.client(client_config("stranger"));
    let reply = lab.deliver(&first[0]);
    assert!(reply[0].octets.len() < 100, "a cookie and nothing else");
    assert_eq!(lab.endpoint.as_ref().unwrap().half_open(), before, "no state for an unproven address");
    lab.connect(client_config("anna"));
}

/// An IKE_SA_INIT from there, with a cookie where one is asked for, and nothing more.
fn begin_only(lab: &mut Lab, from: &str) {
    lab.outside = Some(from.parse().unwrap());
    let (mut client, first) = lab.client(client_config("flood"));
    let reply = lab.deliver(&first[0]);
    // Without a cookie it is at IKE_AUTH by now, on another port.
    for again in lab.answer(&mut client, &reply).iter().filter(|it| it.peer.port() == 500) {
        lab.deliver(again);
    }
}

/// One who can answer cookies has a few places, and nobody else has fewer for it. More of the same network are no others.
//= test EX-14
#[test]
fn a_flood_from_one_place_takes_the_room_of_nobody_else() {
    let waiting = |lab: &Lab| lab.endpoint.as_ref().unwrap().half_open();
    let places: [fn(usize) -> String; 2] =
        [|_| "203.0.113.9".into(), |number| format!("2001:db8:7:7::{number:x}")];
    for from in places {
        let mut lab = Lab::new();
        (0..HALF_OPEN_PER_PLACE + 20).for_each(|number| begin_only(&mut lab, &from(number)));
        assert_eq!(waiting(&lab), HALF_OPEN_PER_PLACE);
        assert_eq!(lab.drops, [DropReason::Overload; 20]);
        lab.outside = None;
        let mut anna = lab.connect(client_config("anna"));
        let end = lab.ask(&mut anna, Order::Delete);
        lab.settle(&mut anna, end);

        lab.drops.clear();
        lab.now += HALF_OPEN_CHANCE_MS;
        (0..HALF_OPEN_PER_PLACE + 1).for_each(|number| begin_only(&mut lab, &from(900 + number)));
        assert_eq!(waiting(&lab), HALF_OPEN_PER_PLACE, "the oldest have given way");
        assert_eq!(lab.drops, [DropReason::Overload], "the new ones have their time, too");
    }
}

/// From so many places that all room is taken: whoever is alone stays.
//= test EX-14
#[test]
fn who_is_alone_stays_when_all_room_is_taken() {
    let mut lab = Lab::new();
    let (mut anna, first) = lab.client(client_config("anna"));
    let reply = lab.deliver(&first[0]);
    let auth = lab.answer(&mut anna, &reply);
    for number in 0..2 * HALF_OPEN_PER_SEGMENT {
        lab.now += 1;
        begin_only(&mut lab, &format!("203.0.113.{}", number % 16));
    }
    assert_eq!(lab.endpoint.as_ref().unwrap().half_open(), HALF_OPEN_PER_SEGMENT);
    lab.outside = None;
    lab.settle(&mut anna, auth);
    assert!(anna.is_up(), "{:?}", lab.drops.last());
}

//= test IK-54
#[test]
fn who_connects_again_keeps_the_address_and_the_old_sa_goes() {
    for initial_contact in [true, false] {
        let mut lab = Lab::new();
        let mut old = lab.connect(client_config("anna"));
        let config = ipsec::client::Config { initial_contact, ..client_config("anna") };
        let (mut new, first) = lab.client(config);
        lab.settle(&mut new, first);
        assert_eq!(new.addresses(), old.addresses());
        let told = lab.sent.len();
        let deletes = lab.sleep(0);
        assert_eq!(deletes.is_empty(), initial_contact || told == lab.sent.len());
        let left: Vec<_> = lab.sent.iter().rev().take(2).cloned().collect();
        let answers = lab.answer(&mut old, &left.iter().map(flip).collect::<Vec<_>>());
        answers.iter().for_each(|answer| {
            lab.deliver(answer);
        });
        assert_eq!(lab.records.len(), 1, "initial_contact: {initial_contact}");
    }
}

/// A client that is behind IKE_SA_INIT, and its IKE_AUTH, which has not arrived.
fn half_way(lab: &mut Lab) -> (Client, Vec<Datagram>) {
    let (mut client, first) = lab.client(client_config("anna"));
    let reply = lab.deliver(&first[0]);
    let auth = lab.answer(&mut client, &reply);
    (client, auth)
}

#[test]
fn an_attempt_that_was_given_up_does_not_put_out_the_one_after_it() {
    for at_the_standby in [false, true] {
        let mut lab = Lab::new();
        let (_, recorded) = half_way(&mut lab);
        let mirrored = lab.engine(|engine, ctx| engine.take_fresh(ctx)).unwrap();
        lab.sleep(4_000);
        let client = lab.connect(client_config("anna"));
        if at_the_standby {
            lab.take_over();
            lab.engine(|engine, ctx| engine.import(&mirrored, 4_000, ctx)).unwrap();
        }
        assert_eq!(lab.deliver(&recorded[0]).len(), 1, "it is answered");
        lab.assert_in_step(&client);
    }
}

#[test]
fn an_attempt_that_was_given_up_does_not_keep_out_the_one_after_it() {
    let mut lab = Lab::new();
    let (_, recorded) = half_way(&mut lab);
    lab.sleep(4_000);
    let (mut client, auth) = half_way(&mut lab);
    lab.sleep(4_000);
    lab.deliver(&recorded[0]);
    let ghost = lab.only().spi;
    lab.settle(&mut client, auth);
    assert!(client.is_up() && lab.only().spi != ghost);
}

#[test]
fn an_sa_of_a_clock_that_was_ahead_keeps_nobody_out() {
    let mut lab = Lab::new();
    lab.now += 3_600_000;
    lab.connect(client_config("anna"));
    lab.now -= 3_600_000;
    lab.take_over();
    let client = lab.connect(client_config("anna"));
    assert_eq!(lab.only().spi, client.ike_keys().last().unwrap().1);
}

/// What a decision gives to a client.
fn offered(decision: &Decision) -> Vec<IpAddr> {
    let established = decision.change.steps.iter().find_map(|step| match step {
        Step::Establish(record) => Some(record.inner_addresses.clone()),
        _ => None,
    });
    established.unwrap()
}

/// A client up to its last IKE_AUTH, and the decision on that.
fn decided(lab: &mut Lab, (mut client, mut request): (Client, Vec<Datagram>)) -> (Client, Decision) {
    lab.hold = true;
    while lab.held.is_empty() {
        let replies: Vec<_> = request.iter().flat_map(|datagram| lab.deliver(datagram)).collect();
        assert!(!(replies.is_empty() && lab.held.is_empty()), "{:?}", lab.drops);
        request = lab.answer(&mut client, &replies);
    }
    lab.hold = false;
    (client, lab.held.pop().unwrap())
}

/// Segments offer free addresses without asking each other; apply refuses the slower one. Its client is not to wait until it
/// asks again, however it has proved itself, and however many fragments that took.
#[test]
fn an_address_that_was_taken_meanwhile_is_replaced_at_once() {
    let (corp, password) = (Corp::new(Key::P256), Corp::new(Key::Rsa));
    type Begin = fn(&mut Lab, &Corp) -> (Client, Vec<Datagram>);
    let begins: [(Gateway, &Corp, Begin); 3] = [
        (policy(), &corp, |lab, _| lab.client(client_config("anna"))),
        (corp.policy(|_| {}), &corp, |lab, corp| start(lab, client_config("anna"), corp.anna(Key::P256))),
        (eap::policy(&password), &password, |lab, corp| eap::log_in(lab, corp, eap::ANNA, eap::PASSWORD)),
    ];
    for (gateway, corp, begin) in begins {
        let mut lab = Lab::with(gateway);
        let begun = begin(&mut lab, corp);
        let (mut client, first) = decided(&mut lab, begun);
        let replies = lab.taken(&first);
        assert!(!replies.is_empty(), "{:?}", lab.drops);
        lab.answer(&mut client, &replies);
        assert!(client.is_up(), "{:?}", client.ended());
        lab.assert_in_step(&client);
    }
}

#[test]
fn it_is_decided_anew_by_what_is_left_and_not_for_ever() {
    let mut lab = Lab::new();
    let (anna, bert) = (lab.client(client_config("anna")), lab.client(client_config("bert")));
    let ((mut anna, quicker), (mut bert, slower)) = (decided(&mut lab, anna), decided(&mut lab, bert));
    assert_eq!(offered(&quicker), offered(&slower), "both segments think that it is free");
    let reply = lab.commit(quicker).unwrap();
    lab.answer(&mut anna, &reply);
    lab.hold = true;
    for anew in 0..limits::ANEW_MAX {
        lab.taken(&slower);
        let again = lab.held.pop().unwrap();
        assert_ne!(offered(&again), anna.addresses(), "decided anew {anew} times");
    }
    assert!(lab.taken(&slower).is_empty() && lab.held.is_empty(), "then its client has to ask again");
    lab.hold = false;
    lab.now += limits::RETRANSMIT_FIRST_MS;
    let asked = bert.timeout(Millis(lab.now), &mut lab.rng).datagrams;
    lab.settle(&mut bert, asked);
    assert!(anna.is_up() && bert.is_up() && anna.addresses() != bert.addresses());
}

fn flip(datagram: &Datagram) -> Datagram {
    Datagram::new(datagram.peer, datagram.local, datagram.octets.clone())
}
