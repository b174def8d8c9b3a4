//! RADIUS authentication: admission and granted attributes, missing, forged or malformed responses, and owner failure
//! at every step.

use std::sync::Arc;

use crypto::Secret;
use ipsec::client::{Client, ClientCommand};
use ipsec::datagram::Datagram;
use ipsec::ike::{DropReason, RadiusQueryError};
use ipsec::limits::{HALF_OPEN_MS, HALF_OPEN_MS_MAX, RADIUS_TIMEOUT_MS_MAX};
use ipsec::policy::{Auth, Gateway, Identity, Radius};
use ipsec::radius::{AccessResponse, DiscardReason, RestrictionPolicy};
use ipsec::wire::{Eap, EapCode, EapType};

use crate::ca::Key;
use crate::certificates::Corp;
use crate::common::lab::{AUTH_FAILED, CLIENT, GATEWAY, Lab, client_config};
use crate::eap::{ANNA, PASSWORD, log_in, log_in_with, take_over};
use crate::radius_server::{
    self, ACCEPT, CHALLENGE, EAP_MESSAGE, SIGNATURE, STATE, Server, USER_NAME, value,
};

/// IKE_SA_INIT and five IKE_AUTH requests: IDi, EAP identity, challenge response, success, AUTH.
const REQUESTS: usize = 6;

pub fn radius() -> Arc<Radius> {
    Arc::new(Radius {
        name: "corp".into(),
        servers: vec![Server::address()],
        secret: Secret::from_slice(b"between us"),
        timeout_ms: 3_000,
        accounting: true,
        requests: true,
        keyless_eap: false,
        methods: Vec::new(),
        names_verified: false,
        restrictions: RestrictionPolicy::default(),
    })
}

fn policy(corp: &Corp) -> Gateway {
    let mut gateway = corp.policy(|connection| connection.remote_auth = Auth::Radius(radius()));
    gateway.radius = vec![radius()];
    gateway
}

pub fn world() -> (Lab, Corp, Server) {
    let corp = Corp::new(Key::P256);
    (Lab::with(policy(&corp)), corp, Server::new(&radius().secret, PASSWORD))
}

/// Sends a request to the gateway and lets the server answer the resulting queries.
fn deliver(lab: &mut Lab, server: &mut Server, request: &[Datagram]) -> Vec<Datagram> {
    let mut reply = lab.deliver_all(request);
    while let Some(query) = lab.radius_queries.pop() {
        reply.extend(lab.radius_response(query.ticket, server.answer(&query)));
    }
    reply
}

fn settle(lab: &mut Lab, server: &mut Server, client: &mut Client, mut request: Vec<Datagram>) {
    while !request.is_empty() {
        let reply = deliver(lab, server, &request);
        request = lab.client_handle(client, &reply);
    }
}

pub fn try_log_in(lab: &mut Lab, corp: &Corp, server: &mut Server, name: &str, password: &str) -> Client {
    let (mut client, first) = log_in(lab, corp, name, password);
    settle(lab, server, &mut client, first);
    client
}

//= test RA-1
//= test RA-4
//= test RA-5
//= test RA-8
#[test]
fn access_accept_admits_user_with_granted_attributes() {
    let (mut lab, corp, mut server) = world();
    server.grants = vec![(8, vec![10, 99, 0, 5]), (25, vec![1, 2]), (25, vec![3]), (85, vec![0, 0, 0, 60])];
    let (mut client, mut request) = log_in(&mut lab, &corp, "CORP\\Anna@example.org", PASSWORD);
    for step in 1..=REQUESTS {
        assert!(lab.records.is_empty() && !client.is_up(), "before request {step}");
        let reply = deliver(&mut lab, &mut server, &request);
        request = lab.client_handle(&mut client, &reply);
    }
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.events);
    lab.assert_in_sync(&client);

    let record = lab.only();
    assert_eq!(record.peer_id, Identity::parse("corp\\anna@example.org"));
    assert_eq!(record.inner_addresses, ["10.99.0.5".parse::<std::net::IpAddr>().unwrap()]);
    let session = record.session.clone().unwrap();
    assert_eq!((session.id, session.epoch, &*session.radius), (record.spi, lab.guard.epoch, "corp"));
    assert_eq!((session.class.clone(), session.interim_ms), (vec![vec![1, 2], vec![3]], Some(60_000)));

    assert_eq!(server.requests.len(), 3);
    for packet in &server.requests {
        assert_eq!(packet[20], SIGNATURE, "Message-Authenticator precedes all peer-controlled data");
        for (kind, expected) in [
            (USER_NAME, "CORP\\Anna@example.org".as_bytes()),
            (4, &[192, 0, 2, 1]),
            (30, GATEWAY.as_bytes()),
            (31, CLIENT.as_bytes()),
            (32, b"gw.example.org"),
            (44, record.spi.to_string().as_bytes()),
        ] {
            assert_eq!(value(packet, kind), expected, "attribute {kind}");
        }
    }

    lab.run(&mut client, ClientCommand::RekeyIke);
    assert_eq!(lab.only().session, Some(session), "the new IKE SA inherits the session");
    assert!(lab.only().spi != record.spi);
}

#[test]
fn idi_replaces_an_empty_eap_identity() {
    for (id_i, is_admitted) in [(ANNA, true), (CLIENT, false)] {
        let (mut lab, corp, mut server) = world();
        let config = ipsec::client::Config {
            local_id: Identity::parse(id_i),
            hides_eap_identity: true,
            ..client_config("anna")
        };
        let (mut client, first) = log_in_with(&mut lab, &corp, config, (ANNA, PASSWORD));
        settle(&mut lab, &mut server, &mut client, first);
        assert_eq!((client.is_up(), !server.requests.is_empty()), (is_admitted, is_admitted), "{id_i}");
        assert!(server.requests.iter().all(|packet| value(packet, USER_NAME) == ANNA.as_bytes()));
        assert!(
            server
                .requests
                .first()
                .is_none_or(|packet| value(packet, EAP_MESSAGE).ends_with(ANNA.as_bytes()))
        );
    }
}

/// A User-Name in the Access-Accept overrides the EAP identity and selects the connection.
//= test RA-8
#[test]
fn access_accept_user_name_overrides_identity() {
    for (grants, reason, connected) in [
        (vec![(USER_NAME, b"Eva@Example.org".to_vec())], None, "eva@example.org"),
        (vec![(USER_NAME, b"eva@elsewhere.org".to_vec())], Some("no connection for this user"), ""),
        // An address outside the pool is ignored.
        (vec![(8, vec![10, 99, 9, 9])], None, ANNA),
    ] {
        let (mut lab, corp, mut server) = world();
        server.grants = grants;
        let client = try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
        assert_eq!(lab.refusals(), reason.into_iter().collect::<Vec<_>>());
        assert_eq!(client.is_up(), reason.is_none());
        if client.is_up() {
            assert_eq!(lab.only().peer_id, Identity::parse(connected));
            assert_eq!(lab.only().inner_addresses.len(), 1);
        }
    }
}

/// Every failure looks the same to the client. The administrator gets the reason.
//= test RA-6
#[test]
fn radius_failures_refuse_user_and_report_reason() {
    let request = |content: &[u8]| AccessResponse::Challenge { eap: content.to_vec(), state: None };
    let response = |answer: AccessResponse| Ok((Server::address(), answer));
    for (reason, result) in [
        ("rejected by the RADIUS server", response(AccessResponse::Reject)),
        ("no response from any RADIUS server", Err(RadiusQueryError::Timeout)),
        ("the EAP message is too long for RADIUS", Err(RadiusQueryError::TooLong)),
        // An EAP-Success is not an Access-Accept (RFC 3579, 2.6.3).
        ("the RADIUS challenge contains no EAP request", response(request(&[3, 101, 0, 4]))),
        ("the RADIUS challenge contains no EAP request", response(request(&[]))),
        ("the RADIUS challenge contains no EAP request", response(request(&[1, 101, 0, 5]))),
        ("the RADIUS challenge contains no EAP request", response(request(&[1, 101, 0xff, 0xff, 26]))),
    ] {
        let (mut lab, corp, _) = world();
        let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        let query = loop {
            let reply = lab.deliver_all(&request);
            if let Some(query) = lab.radius_queries.pop() {
                break query;
            }
            request = lab.client_handle(&mut client, &reply);
        };
        assert!(
            lab.deliver_all(&request).is_empty() && lab.radius_queries.is_empty(),
            "a retransmission causes no second query"
        );
        assert_eq!(lab.drops, [DropReason::Busy]);
        let reply = lab.radius_response(query.ticket, result);
        lab.client_handle(&mut client, &reply);
        assert_eq!(client.ended(), AUTH_FAILED, "{reason}");
        assert_eq!(lab.refusals(), [reason]);
        assert!(
            lab.radius_response(query.ticket, response(AccessResponse::Reject)).is_empty(),
            "a second response is ignored"
        );
        assert!(lab.records.is_empty());
    }
    let (mut lab, corp, mut server) = world();
    let client = try_log_in(&mut lab, &corp, &mut server, ANNA, "battery staple");
    assert_eq!(lab.refusals(), ["rejected by the RADIUS server"]);
    assert_eq!(client.ended(), AUTH_FAILED);
}

/// Authentication fails if the server supplies no key, or one that the client does not share.
//= test RA-4
#[test]
fn missing_or_wrong_session_key_is_refused() {
    for (key, reason) in [
        (None, "the EAP method derived no key"),
        (Some(Secret::from([1; 64])), "AUTH does not match the EAP session key"),
    ] {
        let (mut lab, corp, mut server) = world();
        let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        while !request.is_empty() {
            let mut reply = lab.deliver_all(&request);
            while let Some(query) = lab.radius_queries.pop() {
                let mut result = server.answer(&query);
                if let Ok((_, AccessResponse::Accept(accept))) = &mut result {
                    accept.key = key.clone();
                }
                reply.extend(lab.radius_response(query.ticket, result));
            }
            request = lab.client_handle(&mut client, &reply);
        }
        assert_eq!(lab.refusals(), [reason]);
        assert!(lab.records.is_empty() && !client.is_up());
    }
}

/// On overload the gateway sends nothing, and the client retransmits.
#[test]
fn query_overload_costs_one_retransmission() {
    let (mut lab, corp, mut server) = world();
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    lab.steps(&mut client, &mut request, 2);
    assert!(lab.deliver_all(&request).is_empty());
    let query = lab.radius_queries.pop().unwrap();
    assert!(lab.radius_response(query.ticket, Err(RadiusQueryError::Overload)).is_empty());
    settle(&mut lab, &mut server, &mut client, request);
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.drops);
}

/// Starts a login with the longest timeout. Returns the request that carries the user's password.
fn until_password() -> (Lab, Server, Client, Vec<Datagram>) {
    let (mut lab, corp, mut server) = world();
    lab.gateway.radius = vec![Arc::new(Radius { timeout_ms: RADIUS_TIMEOUT_MS_MAX, ..(*radius()).clone() })];
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    for _ in 0..3 {
        let reply = deliver(&mut lab, &mut server, &request);
        request = lab.client_handle(&mut client, &reply);
    }
    (lab, server, client, request)
}

#[test]
fn login_waits_for_second_factor() {
    let (mut lab, mut server, mut client, request) = until_password();
    for _ in 0..11 {
        assert!(lab.deliver_all(&request).is_empty() && lab.sleep(10_000).is_empty());
    }
    assert_eq!(lab.radius_queries.len(), 1, "retransmissions cause no further query");
    let query = lab.radius_queries.remove(0);
    let reply = lab.radius_response(query.ticket, server.answer(&query));
    let request = lab.client_handle(&mut client, &reply);
    lab.sleep(HALF_OPEN_MS - 1);
    settle(&mut lab, &mut server, &mut client, request);
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.drops);
}

#[test]
fn standby_keeps_login_that_waits_for_second_factor() {
    let (mut lab, mut server, mut client, request) = until_password();
    let mut mirrored: Vec<Secret> = lab.export_changed().into_iter().collect();
    lab.deliver_all(&request);
    mirrored.extend(lab.export_changed());
    lab.radius_queries.clear();
    lab.sleep(70_000);
    lab.take_over();
    for state in &mirrored {
        lab.engine(|engine, ctx| engine.import(state, 70_000, ctx)).unwrap();
    }
    lab.sleep(1_000);
    settle(&mut lab, &mut server, &mut client, request);
    assert!(client.is_up(), "{:?} {:?}", client.ended(), lab.drops);
}

#[test]
fn only_a_slow_server_extends_a_half_open_sa() {
    let (mut lab, ..) = until_password();
    lab.sleep(HALF_OPEN_MS);
    assert_eq!(lab.half_open(), 0, "prompt responses leave no extra time");

    let (mut lab, mut server, mut client, request) = until_password();
    lab.deliver_all(&request);
    lab.sleep(RADIUS_TIMEOUT_MS_MAX);
    let query = lab.radius_queries.remove(0);
    let reply = lab.radius_response(query.ticket, server.answer(&query));
    let request = lab.client_handle(&mut client, &reply);
    lab.deliver_all(&request);
    lab.sleep(HALF_OPEN_MS_MAX - RADIUS_TIMEOUT_MS_MAX - 1);
    assert_eq!(lab.half_open(), 1);
    lab.sleep(1);
    assert_eq!(lab.half_open(), 0, "all queries together are limited");
}

/// The standby has the server's State attribute. An unanswered query is repeated.
#[test]
fn login_survives_takeover_at_every_step() {
    for (last, query_pending) in (1..REQUESTS).flat_map(|last| [(last, false), (last, true)]) {
        let (mut lab, corp, mut server) = world();
        let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
        let mut mirrored = Vec::new();
        for _ in 1..=last {
            let reply = deliver(&mut lab, &mut server, &request);
            mirrored.extend(lab.export_changed());
            request = lab.client_handle(&mut client, &reply);
        }
        let sent = lab.sent.len();
        if query_pending && last + 1 < REQUESTS {
            lab.deliver_all(&request);
            lab.radius_queries.clear();
            // Replies before the end of IKE_AUTH may differ between owners (I3).
            lab.sent.truncate(sent);
        }
        take_over(&mut lab, &mirrored);
        settle(&mut lab, &mut server, &mut client, request);
        assert!(client.is_up(), "after {last}: {:?} {:?} {:?}", client.ended(), lab.drops, lab.refusals());
        lab.assert_in_sync(&client);
    }
}

/// With one connection for local users and one for RADIUS users, the user name selects the connection.
#[test]
fn local_and_radius_users_coexist() {
    let (mut lab, corp, mut server) = world();
    let ours = crate::eap::policy(&corp);
    lab.gateway.users = ours.users;
    lab.gateway.connections.insert(0, ours.connections[0].clone());
    lab.gateway.connections[0].remote_id = ipsec::policy::IdPattern(ANNA.into()).into();
    lab.gateway.connections[1].name = "company".into();
    for (name, sent) in [(ANNA, 0), ("eva@example.org", 3)] {
        let client = try_log_in(&mut lab, &corp, &mut server, name, PASSWORD);
        assert!(client.is_up(), "{name}: {:?} {:?}", client.ended(), lab.refusals());
        assert_eq!(server.requests.len(), sent, "{name}");
    }
}

/// Only an authentic response to this exact request is accepted.
//= test RA-2
//= test RA-3
#[test]
fn forged_or_unrelated_responses_are_dropped() {
    let (mut lab, corp, _) = world();
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    while lab.radius_queries.is_empty() {
        request = lab.step(&mut client, &request);
    }
    let mut query = lab.radius_queries.pop().unwrap();
    let secret = radius().secret.clone();
    // A long EAP message is split across attributes and reassembled.
    let long = Eap::new(EapCode::REQUEST, 5, EapType::IDENTITY, &[7; 600]);
    query.access.eap.clear();
    long.emit(&mut query.access.eap);
    let sent = query.access.request(9, [3; 16], &secret).unwrap();
    assert_eq!(value(sent.octets(), EAP_MESSAGE), query.access.eap);
    let attributes = [(STATE, vec![1; 16]), (EAP_MESSAGE, query.access.eap.clone())];
    let good = radius_server::reply(sent.octets(), CHALLENGE, &attributes, &secret);
    let challenge = AccessResponse::Challenge { eap: query.access.eap.clone(), state: Some(vec![1; 16]) };
    assert_eq!(AccessResponse::from(&sent.open(&good).unwrap()), challenge);
    let padded = [&good[..], &[0; 9]].concat();
    assert_eq!(
        AccessResponse::from(&sent.open(&padded).unwrap()),
        challenge,
        "octets beyond the Length field are ignored"
    );

    let other = query.access.request(9, [4; 16], &secret).unwrap();
    let answer = |code, secret: &Secret| radius_server::reply(sent.octets(), code, &attributes, secret);
    for (what, datagram, stray) in [
        ("another secret", answer(ACCEPT, &Secret::from_slice(b"guessed")), DiscardReason::Forged),
        (
            "no signature",
            radius_server::bare(sent.octets(), ACCEPT, &attributes, &secret),
            DiscardReason::Unsigned,
        ),
        ("an accounting response", answer(5, &secret), DiscardReason::Unsolicited),
        ("our own request", sent.octets().to_vec(), DiscardReason::Unsolicited),
        (
            "to an earlier request",
            radius_server::reply(other.octets(), ACCEPT, &[], &secret),
            DiscardReason::Forged,
        ),
        ("nothing", Vec::new(), DiscardReason::Malformed),
        ("cut short", good[..good.len() - 1].to_vec(), DiscardReason::Malformed),
    ] {
        assert_eq!(sent.open(&datagram).map(|_| ()), Err(stray), "{what}");
    }
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 0x40;
        assert!(sent.open(&changed).is_err(), "octet {at}");
    }
    query.access.eap = vec![0; 4_000];
    assert!(query.access.request(9, [3; 16], &secret).is_err(), "the request is too long for a packet");
}
