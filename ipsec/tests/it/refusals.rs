//! The notifies that refused clients receive, and forged messages, which must not affect the real peer.

use crypto::Secret;
use crypto::cipher::Cipher;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::client::{Config, EndReason, Event as ClientEvent};
use ipsec::ike::{DropReason, Event};
use ipsec::policy::*;
use ipsec::types::Millis;
use ipsec::wire::NotifyType;

use crate::common::lab::{CLIENT, Lab, aead, client_config, net, policy, selectors};

//= test IK-24
//= test IK-41
//= test IK-51
#[test]
fn refused_client_receives_matching_notify() {
    let odd = IkeProposal::new(aead(Cipher::ChaCha20Poly1305), Prf::HmacSha512, Group::Modp2048);
    let anna = client_config("anna");
    let wrong_key = Config { psk: Secret::from(b"another".to_vec()), ..anna.clone() };
    let wrong_id = Config { local_id: Identity::parse("anna@elsewhere.org"), ..anna.clone() };
    let wrong_gateway = Config { gateway_id: Some(Identity::parse("other.example.org")), ..anna.clone() };
    for (config, notify, reason) in [
        (wrong_key, NotifyType::AUTHENTICATION_FAILED, "wrong pre-shared key"),
        (wrong_id, NotifyType::AUTHENTICATION_FAILED, "no connection for these identities"),
        (wrong_gateway, NotifyType::AUTHENTICATION_FAILED, "the peer asks for another gateway identity"),
        (Config { ike: vec![odd], ..anna }, NotifyType::NO_PROPOSAL_CHOSEN, "no IKE proposal in common"),
    ] {
        let mut lab = Lab::new();
        let client = lab.attempt(config);
        assert_eq!(client.ended(), Some(EndReason::Refused(notify)), "{reason}");
        assert!(lab.records.is_empty(), "{reason}: nothing is committed for an unauthenticated peer (I11)");
        let reported = |event: &Event| match event {
            Event::Refused { reason: reported, .. } => *reported == reason,
            Event::InitRefused(refusal) => refusal.reason.text == reason,
            _ => false,
        };
        assert!(lab.events.iter().any(reported), "{reason}: {:?}", lab.events);
    }
}

//= test IK-52
//= test IK-57
//= test IK-58
//= test IK-64
//= test IK-82
#[test]
fn refused_child_keeps_ike_sa() {
    let esp = EspProposal::new(aead(Cipher::ChaCha20Poly1305), None, Some(false));
    let mut no_pool = policy();
    no_pool.pools[0].addresses.clear();
    let (anna, foreign) = (client_config("anna"), selectors(&["172.16.0.0/12"]));
    for (gateway, config, notify) in [
        (no_pool, anna.clone(), NotifyType::INTERNAL_ADDRESS_FAILURE),
        (policy(), Config { ask_ip4: false, ..anna.clone() }, NotifyType::FAILED_CP_REQUIRED),
        (policy(), Config { remote_ts: foreign, ..anna.clone() }, NotifyType::TS_UNACCEPTABLE),
        (policy(), Config { esp: vec![esp], ..anna }, NotifyType::NO_PROPOSAL_CHOSEN),
    ] {
        let mut lab = Lab::with(gateway);
        let (mut client, auth) = lab.complete_init(config);
        let reply = lab.deliver(&auth[0]);
        let output = client.handle(&reply[0], Millis(lab.now), &mut lab.rng).unwrap();
        let refused = |event: &ClientEvent| matches!(event, ClientEvent::Refused { notify: reported, .. } if *reported == notify);
        assert!(output.events.iter().any(refused), "{notify}: {:?}", output.events);
        assert!(lab.only().children.is_empty(), "{notify}");
    }
}

//= test IK-96
#[test]
fn forged_ike_auth_does_not_end_attempt() {
    let mut lab = Lab::new();
    let (mut client, auth) = lab.complete_init(client_config("anna"));
    let mut forged = auth[0].clone();
    *forged.octets.last_mut().unwrap() ^= 1;
    assert!(lab.deliver(&forged).is_empty());
    assert_eq!(lab.drops, [DropReason::Integrity]);
    lab.settle(&mut client, auth);
    assert!(client.is_up());
}

//= test IK-51
#[test]
fn failed_attempt_retransmits_same_refusal() {
    let mut lab = Lab::new();
    let (_, auth) =
        lab.complete_init(Config { psk: Secret::from(b"another".to_vec()), ..client_config("anna") });
    let (once, again) = (lab.deliver(&auth[0]), lab.deliver(&auth[0]));
    assert!(!once.is_empty());
    assert_eq!(once, again);
}

//= test IK-3
//= test IK-5
#[test]
fn wrong_version_is_answered_and_stray_response_is_not() {
    let mut lab = Lab::new();
    let (_, first) = lab.client(client_config("anna"));
    let mut newer = first[0].clone();
    newer.octets[17] = 0x30;
    let reply = lab.deliver(&newer);
    assert_eq!(reply.len(), 1, "the reply names the supported version");
    let mut response = first[0].clone();
    response.octets[19] |= 0x20;
    assert!(lab.deliver(&response).is_empty(), "a response is never answered");
}

#[test]
fn unconfigured_address_gets_no_reply() {
    let mut gateway = policy();
    gateway.connections[0].remote_address = "203.0.113.9".parse::<std::net::IpAddr>().unwrap().into();
    let mut lab = Lab::with(gateway);
    let (_, first) = lab.client(client_config("anna"));
    assert!(lab.deliver(&first[0]).is_empty());
    assert_eq!(lab.drops, [DropReason::NoConnection]);
    assert_eq!(first[0].local.ip(), CLIENT.parse::<std::net::IpAddr>().unwrap());
}

#[test]
fn outer_address_is_a_selector_only_if_it_is_proven_and_not_routed_elsewhere() {
    for (source, pool, expected) in [
        (CLIENT, "10.99.0.0/24", Some(1)),
        (CLIENT, "198.51.100.0/24", Some(0)),
        ("203.0.113.53", "10.99.0.0/24", None),
    ] {
        let mut gateway = Gateway { dialect: Dialect::V2, ..policy() };
        gateway.connections[0].pools.clear();
        gateway.pools[0].addresses = vec![net(pool)];
        let mut lab = Lab::with(gateway);
        let (mut client, init) = lab.client(Config { ask_ip4: false, ..client_config("anna") });
        let response = lab.deliver(&init[0]);
        lab.outside = Some(source.parse().unwrap());
        for auth in lab.client_handle(&mut client, &response) {
            lab.deliver(&auth);
        }
        let record = lab.records.values().next();
        assert_eq!(record.map(|record| record.children.len()), expected, "from {source} beside {pool}");
        assert_eq!(record.is_some_and(|record| record.selects_outer_address()), expected == Some(1));
    }
}
