//! Initial exchanges: inner addresses, group negotiation, retransmitted IKE_SA_INIT, cookies and reconnection.

use std::net::IpAddr;

use crypto::cipher::Cipher;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::client::{Client, ClientCommand};
use ipsec::datagram::Datagram;
use ipsec::ike::{Decision, DropReason, Event};
use ipsec::limits::{self, HALF_OPEN_MIN_AGE_MS, HALF_OPEN_PER_SEGMENT, HALF_OPEN_PER_SOURCE};
use ipsec::policy::{Gateway, IkeProposal};
use ipsec::record::Step;
use ipsec::types::{EspSeq, Millis};

use crate::ca::Key;
use crate::certificates::{Corp, start};
use crate::common::lab::{Lab, aead, client_config, connected, policy};
use crate::eap;

//= test IK-31
//= test IK-32
//= test IK-42
//= test IK-43
//= test IK-56
//= test IK-66
//= test IK-80
#[test]
fn client_connects_with_inner_address() {
    let (lab, client) = connected();
    let record = lab.only();
    assert_eq!(record.inner_addresses, client.addresses());
    assert_eq!(record.children[0].remote_ts[0].to_string(), "10.99.0.1/32", "narrowed to the lease");
    assert_eq!(record.children[0].local_ts[0].to_string(), "10.10.0.0/24");
    assert_eq!(
        record.children[0].granted,
        EspSeq(ipsec::limits::SMALLEST_BLOCK),
        "the first block is granted with the SA"
    );
    assert!(lab.events.iter().any(|event| matches!(event, Event::Up { .. })));
    lab.assert_in_sync(&client);
}

//= test IK-58
//= test IK-60
#[test]
fn every_available_family_is_leased() {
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
fn invalid_ke_payload_selects_another_group() {
    let mut lab = Lab::new();
    let mut config = client_config("anna");
    let other = IkeProposal::new(aead(Cipher::AesGcm256), Prf::HmacSha256, Group::Ecp384);
    config.ike.insert(0, other);
    let client = lab.connect(config);
    assert_eq!(lab.only().suite.group, Group::Curve25519);
    lab.assert_in_sync(&client);
}

//= test IK-15
#[test]
fn retransmitted_init_gets_identical_reply() {
    let mut lab = Lab::new();
    let (_, first) = lab.client(client_config("anna"));
    let replies = (lab.deliver(&first[0]), lab.deliver(&first[0]));
    assert_eq!(replies.0, replies.1);
    assert_eq!(lab.half_open(), 1);
}

//= test IK-20
//= test IK-22
#[test]
fn cookie_is_required_under_load() {
    let mut lab = Lab::new();
    for number in 0..limits::HALF_OPEN_BEFORE_COOKIE {
        let (_, first) = lab.client(client_config(&format!("flood{number}")));
        lab.deliver(&first[0]);
    }
    let before = lab.half_open();
    let (_, first) = lab.client(client_config("unknown"));
    let reply = lab.deliver(&first[0]);
    assert!(reply[0].octets.len() < 100, "a cookie and nothing else");
    assert_eq!(lab.half_open(), before, "no state is created without a cookie");
    lab.connect(client_config("anna"));
}

/// Sends only IKE_SA_INIT from `from`, repeated with a cookie if one is requested.
fn send_init_only(lab: &mut Lab, from: &str) {
    lab.outside = Some(from.parse().unwrap());
    let (mut client, first) = lab.client(client_config("flood"));
    let reply = lab.deliver(&first[0]);
    // If no cookie was requested, the next message is IKE_AUTH on another port, which is skipped.
    for again in lab.client_handle(&mut client, &reply).iter().filter(|it| it.peer.port() == 500) {
        lab.deliver(again);
    }
}

/// A source that answers cookies is limited to its quota and does not affect others. One IPv6 /64 is one source.
//= test EX-14
#[test]
fn flood_from_one_source_does_not_block_others() {
    let sources: [fn(usize) -> String; 2] =
        [|_| "203.0.113.9".into(), |number| format!("2001:db8:7:7::{number:x}")];
    for from in sources {
        let mut lab = Lab::new();
        (0..HALF_OPEN_PER_SOURCE + 20).for_each(|number| send_init_only(&mut lab, &from(number)));
        assert_eq!(lab.half_open(), HALF_OPEN_PER_SOURCE);
        assert_eq!(lab.drops, [DropReason::Overload; 20]);
        lab.outside = None;
        let mut anna = lab.connect(client_config("anna"));
        lab.run(&mut anna, ClientCommand::Delete);

        lab.drops.clear();
        lab.now += HALF_OPEN_MIN_AGE_MS;
        (0..HALF_OPEN_PER_SOURCE + 1).for_each(|number| send_init_only(&mut lab, &from(900 + number)));
        assert_eq!(lab.half_open(), HALF_OPEN_PER_SOURCE, "the oldest were evicted");
        assert_eq!(lab.drops, [DropReason::Overload], "the new entries also get their grace period");
    }
}

/// When many sources fill the table, a source with a single entry is not evicted.
//= test EX-14
#[test]
fn single_entry_source_survives_full_table() {
    let mut lab = Lab::new();
    let (mut anna, auth) = lab.complete_init(client_config("anna"));
    for number in 0..2 * HALF_OPEN_PER_SEGMENT {
        lab.now += 1;
        send_init_only(&mut lab, &format!("203.0.113.{}", number % 16));
    }
    assert_eq!(lab.half_open(), HALF_OPEN_PER_SEGMENT);
    lab.outside = None;
    lab.settle(&mut anna, auth);
    assert!(anna.is_up(), "{:?}", lab.drops.last());
}

//= test IK-54
#[test]
fn reconnect_keeps_address_and_replaces_old_sa() {
    for initial_contact in [true, false] {
        let (mut lab, mut old) = connected();
        let config = ipsec::client::Config { initial_contact, ..client_config("anna") };
        let new = lab.attempt(config);
        assert_eq!(new.addresses(), old.addresses());
        assert!(lab.sleep(0).is_empty());
        // Without INITIAL_CONTACT, the old SA remains until its peer confirms the Delete.
        assert_eq!(lab.records.len(), if initial_contact { 1 } else { 2 });
        let left: Vec<_> = lab.sent.iter().rev().take(2).cloned().collect();
        let answers = lab.client_handle(&mut old, &left.iter().map(Datagram::reversed).collect::<Vec<_>>());
        answers.iter().for_each(|answer| {
            lab.deliver(answer);
        });
        assert_eq!(lab.records.len(), 1, "initial_contact: {initial_contact}");
    }
}

#[test]
fn abandoned_attempt_does_not_replace_newer_sa() {
    for at_the_standby in [false, true] {
        let mut lab = Lab::new();
        let (_, recorded) = lab.complete_init(client_config("anna"));
        let mirrored = lab.export_changed().unwrap();
        lab.sleep(4_000);
        let client = lab.connect(client_config("anna"));
        if at_the_standby {
            lab.take_over();
            lab.engine(|engine, ctx| engine.import(&mirrored, 4_000, ctx)).unwrap();
        }
        assert_eq!(lab.deliver(&recorded[0]).len(), 1, "the late IKE_AUTH gets a response");
        lab.assert_in_sync(&client);
    }
}

#[test]
fn abandoned_attempt_does_not_block_newer_attempt() {
    let mut lab = Lab::new();
    let (_, recorded) = lab.complete_init(client_config("anna"));
    lab.sleep(4_000);
    let (mut client, auth) = lab.complete_init(client_config("anna"));
    lab.sleep(4_000);
    lab.deliver(&recorded[0]);
    let abandoned = lab.only().spi;
    lab.settle(&mut client, auth);
    assert!(client.is_up() && lab.only().spi != abandoned);
}

#[test]
fn sa_with_future_timestamp_does_not_block_reconnect() {
    let mut lab = Lab::new();
    lab.now += 3_600_000;
    lab.connect(client_config("anna"));
    lab.now -= 3_600_000;
    lab.take_over();
    let client = lab.connect(client_config("anna"));
    assert_eq!(lab.only().spi, client.ike_keys().last().unwrap().1);
}

/// Returns the inner addresses that a decision leases.
fn offered(decision: &Decision) -> Vec<IpAddr> {
    let established = decision.change.steps.iter().find_map(|step| match step {
        Step::Establish(record) => Some(record.inner_addresses.clone()),
        _ => None,
    });
    established.unwrap()
}

/// Runs a client up to its last IKE_AUTH request. Returns it with the uncommitted decision.
fn run_until_decision(
    lab: &mut Lab,
    (mut client, mut request): (Client, Vec<Datagram>),
) -> (Client, Decision) {
    lab.hold = true;
    while lab.held.is_empty() {
        let replies = lab.deliver_all(&request);
        assert!(!(replies.is_empty() && lab.held.is_empty()), "{:?}", lab.drops);
        request = lab.client_handle(&mut client, &replies);
    }
    lab.hold = false;
    (client, lab.held.pop().unwrap())
}

/// Segments lease addresses without coordination, and the state machine rejects the slower change. That client must not
/// have to retransmit, whatever its authentication method and number of fragments.
#[test]
fn address_conflict_is_retried_immediately() {
    let (corp, password) = (Corp::new(Key::P256), Corp::new(Key::Rsa));
    type Begin = fn(&mut Lab, &Corp) -> (Client, Vec<Datagram>);
    let begins: [(Gateway, &Corp, Begin); 3] = [
        (policy(), &corp, |lab, _| lab.client(client_config("anna"))),
        (corp.policy(|_| {}), &corp, |lab, corp| start(lab, client_config("anna"), corp.anna(Key::P256))),
        (eap::policy(&password), &password, |lab, corp| eap::log_in(lab, corp, eap::ANNA, eap::PASSWORD)),
    ];
    for (gateway, corp, begin) in begins {
        let mut lab = Lab::with(gateway);
        let started = begin(&mut lab, corp);
        let (mut client, first) = run_until_decision(&mut lab, started);
        let replies = lab.reject_with_conflict(&first);
        assert!(!replies.is_empty(), "{:?}", lab.drops);
        lab.client_handle(&mut client, &replies);
        assert!(client.is_up(), "{:?}", client.ended());
        lab.assert_in_sync(&client);
    }
}

#[test]
fn address_conflict_retries_are_bounded() {
    let mut lab = Lab::new();
    let (anna, bert) = (lab.client(client_config("anna")), lab.client(client_config("bert")));
    let ((mut anna, quicker), (mut bert, slower)) =
        (run_until_decision(&mut lab, anna), run_until_decision(&mut lab, bert));
    assert_eq!(offered(&quicker), offered(&slower), "both segments consider the address free");
    let reply = lab.commit(quicker).unwrap();
    lab.client_handle(&mut anna, &reply);
    lab.hold = true;
    for retries in 0..limits::AUTH_RETRIES_MAX {
        lab.reject_with_conflict(&slower);
        let again = lab.held.pop().unwrap();
        assert_ne!(offered(&again), anna.addresses(), "after {retries} retries");
    }
    assert!(
        lab.reject_with_conflict(&slower).is_empty() && lab.held.is_empty(),
        "after the last retry the client has to retransmit"
    );
    lab.hold = false;
    lab.now += limits::RETRANSMIT_FIRST_MS;
    let request = bert.timeout(Millis(lab.now), &mut lab.rng).datagrams;
    lab.settle(&mut bert, request);
    assert!(anna.is_up() && bert.is_up() && anna.addresses() != bert.addresses());
}
