//! What the gateway makes of a RADIUS server's choices: the EAP method, the user's name, groups, pools and addresses.

use std::sync::Arc;

use crypto::Secret;
use ipsec::client::{Client, Supplicant};
use ipsec::policy::access::{self, Group, Rules};
use ipsec::policy::{Dialect, IdPattern, Pool};
use ipsec::radius::{Accept, AccessResponse, Attribute, Granted, Restrictions};
use ipsec::wire::{Eap, EapCode, EapType};

use crate::certificates::Corp;
use crate::common::lab::{Lab, net};
use crate::eap::{ANNA, PASSWORD, log_in, take_over};
use crate::radius::{try_log_in, world};
use crate::radius_server::{Server, value};

const MD5: u8 = 4;
const TLS: u8 = 13;
const TTLS: u8 = 21;
const PEAP: u8 = 25;
const MSCHAPV2: u8 = 26;
const KEY: [u8; 64] = [7; 64];
const FIXED: &str = "10.99.0.77";

/// A peer that gives Anna's name, and agrees to these methods.
#[derive(Debug)]
struct Peer(Vec<u8>);

impl Supplicant for Peer {
    fn respond(&self, request: &Eap) -> Option<Eap> {
        let (kind, content) = match request.method()?.0 {
            EapType::IDENTITY => (EapType::IDENTITY, ANNA.as_bytes()),
            method if self.0.contains(&method.0) => (method, "proof".as_bytes()),
            _ => (EapType::NAK, &self.0[..]),
        };
        Some(Eap::new(EapCode::RESPONSE, request.identifier, kind, content))
    }

    fn key(&self, _: &Eap) -> Option<Secret> {
        Some(Secret::from(KEY))
    }
}

/// Logs in with a new owner after every message. The server proposes EAP-MD5 unless a Nak names one of `offered`, and
/// accepts any response. Returns the client and the methods that the server proposed.
fn negotiate(lab: &mut Lab, corp: &Corp, agreed: &[u8], offered: &[u8]) -> (Client, Vec<u8>) {
    negotiate_with(lab, corp, agreed, offered, &Restrictions::default())
}

fn negotiate_with(
    lab: &mut Lab,
    corp: &Corp,
    agreed: &[u8],
    offered: &[u8],
    restrictions: &Restrictions,
) -> (Client, Vec<u8>) {
    let (mut client, mut request) = log_in(lab, corp, ANNA, PASSWORD);
    client.log_in_through(Arc::new(Peer(agreed.to_vec())));
    let (mut proposed, mut mirrored) = (Vec::new(), Vec::new());
    while !request.is_empty() {
        take_over(lab, &mirrored);
        let mut reply = lab.deliver_all(&request);
        while let Some(query) = lab.radius_queries.pop() {
            let response = Eap::parse(&query.access.eap).unwrap();
            assert_eq!(query.access.state, (!proposed.is_empty()).then(|| vec![response.identifier]));
            let next = match response.method().unwrap() {
                (EapType::IDENTITY, _) => Some(MD5),
                (EapType::NAK, wanted) => {
                    wanted.iter().copied().find(|it| offered.contains(it)).or(Some(MD5))
                }
                _ => None,
            };
            let answer = if let Some(method) = next {
                proposed.push(method);
                let id = response.identifier + 1;
                AccessResponse::Challenge { eap: vec![1, id, 0, 5, method], state: Some(vec![id]) }
            } else {
                AccessResponse::Accept(Box::new(Accept {
                    key: Some(Secret::from(KEY)),
                    user: Some(ANNA.as_bytes().to_vec()),
                    granted: Granted {
                        addresses: vec![FIXED.parse().unwrap()],
                        class: vec![b"admins".to_vec()],
                        ..Granted::default()
                    },
                    restrictions: restrictions.clone(),
                }))
            };
            reply.extend(lab.radius_response(query.ticket, Ok((Server::address(), answer))));
        }
        mirrored.extend(lab.export_changed());
        request = lab.client_handle(&mut client, &reply);
    }
    (client, proposed)
}

fn addresses(client: &Client) -> String {
    client.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

#[test]
fn gateway_declines_methods_that_are_not_admitted() {
    let all = [MSCHAPV2, PEAP, TTLS];
    for (keyless_eap, methods, agreed, expected, refusal) in [
        (false, vec![], vec![MD5, MSCHAPV2], vec![MD5, MSCHAPV2], None),
        (true, vec![], vec![MD5, MSCHAPV2], vec![MD5], None),
        (false, vec![], vec![MD5, TTLS], vec![MD5, MSCHAPV2, TTLS], None),
        (
            false,
            vec![],
            vec![MD5],
            vec![MD5, MSCHAPV2],
            Some("the peer asks for an EAP method that derives no key"),
        ),
        (true, vec![PEAP], vec![MD5, PEAP], vec![MD5, PEAP], None),
        (
            false,
            vec![PEAP],
            vec![TTLS],
            vec![MD5, PEAP],
            Some("the peer asks for no EAP method that is admitted for RADIUS"),
        ),
        (
            false,
            vec![TLS],
            vec![MD5],
            vec![MD5, MD5],
            Some("the RADIUS server offers no admitted EAP method"),
        ),
    ] {
        let (mut lab, corp, _) = world();
        let radius = Arc::make_mut(&mut lab.gateway.radius[0]);
        (radius.keyless_eap, radius.names_verified) = (keyless_eap, true);
        radius.methods = methods.into_iter().map(EapType).collect();
        let (client, proposed) = negotiate(&mut lab, &corp, &agreed, &all);
        assert_eq!((proposed, lab.refusals()), (expected, Vec::from_iter(refusal)));
        assert_eq!(client.is_up(), refusal.is_none(), "{agreed:?}: {:?} {:?}", client.ended(), lab.drops);
    }
}

#[test]
fn unverified_name_selects_no_connection_and_gets_no_fixed_address() {
    for (method, names_verified, is_trusted) in [
        (MSCHAPV2, false, true),
        (PEAP, true, true),
        (PEAP, false, false),
        (TTLS, false, false),
        (TLS, false, false),
    ] {
        let (mut lab, corp, _) = world();
        Arc::make_mut(&mut lab.gateway.radius[0]).names_verified = names_verified;
        let mut any = lab.gateway.connections[0].clone();
        (any.name, any.remote_id) = ("any".to_owned(), IdPattern("*".to_owned()).into());
        lab.gateway.connections.push(any);
        let (client, _) = negotiate(&mut lab, &corp, &[method], &[method]);
        let found = format!("{} {} {}", lab.only().connection, lab.only().peer_id, addresses(&client));
        let expected = if is_trusted {
            format!("staff {ANNA} {FIXED}")
        } else {
            format!("any unverified:{ANNA} 10.99.0.1")
        };
        assert_eq!(found, expected, "method {method}");
    }
}

/// Returns the restrictions of an Access-Accept with these values of one attribute.
fn restricted_by(kind: u8, values: &[&str]) -> Restrictions {
    let (mut lab, corp, mut server) = world();
    server.grants = values.iter().map(|it| (kind, it.as_bytes().to_vec())).collect();
    let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, PASSWORD);
    loop {
        assert!(!request.is_empty(), "no Access-Accept");
        let mut reply = lab.deliver_all(&request);
        while let Some(query) = lab.radius_queries.pop() {
            match server.answer(&query) {
                Ok((_, AccessResponse::Accept(accept))) => return accept.restrictions,
                answer => reply.extend(lab.radius_response(query.ticket, answer)),
            }
        }
        request = lab.client_handle(&mut client, &reply);
    }
}

#[test]
fn certificate_does_not_get_the_group_or_pool_of_the_claimed_name() {
    let refused = Some("the group or pool belongs to an unverified name: see names_verified");
    let restrictions = restricted_by(88, &["staff"]);
    for (method, names_verified, group, has_two_pools, refusal) in [
        (TLS, false, Some("admins"), false, refused),
        (TLS, false, None, true, refused),
        (TLS, false, None, false, None),
        (TLS, true, Some("admins"), true, None),
        (PEAP, false, Some("admins"), true, None),
    ] {
        let (mut lab, corp, _) = world();
        Arc::make_mut(&mut lab.gateway.radius[0]).names_verified = names_verified;
        let guests = Pool {
            name: "guests".to_owned(),
            addresses: vec![net("10.98.0.0/24")],
            ..lab.gateway.pools[0].clone()
        };
        lab.gateway.pools.push(guests);
        lab.gateway.dialect = Dialect::V3;
        let connection = &mut lab.gateway.connections[0];
        connection.remote_id = IdPattern("*".to_owned()).into();
        connection.criteria.groups.extend(group.map(str::to_owned));
        connection.pools.extend(has_two_pools.then(|| "guests".to_owned()));
        let (client, _) = negotiate_with(&mut lab, &corp, &[method], &[method], &restrictions);
        let expected = (refusal.is_none(), Vec::from_iter(refusal));
        assert_eq!((client.is_up(), lab.refusals()), expected, "{method} {group:?} {has_two_pools}");
        // A group that is required later is judged like one at the login.
        lab.gateway.connections[0].criteria.groups = vec!["admins".to_owned()];
        for record in lab.records.values() {
            let is_admitted = ipsec::admission::admit(&lab.gateway, record, record.established_at).is_ok();
            assert_eq!(is_admitted, names_verified || method == PEAP, "{method}");
        }
    }
}

#[test]
fn access_groups_come_only_from_verified_names_and_attributes() {
    for (method, filter_ids, has_rules, required, expected) in [
        (MSCHAPV2, &["Web"][..], true, None, Some("admins named web")),
        (PEAP, &["web"], true, None, Some("admins web")),
        (TLS, &[], true, None, Some("")),
        (TLS, &["web"], true, None, None),
        (MSCHAPV2, &["web"], false, None, None),
        (MSCHAPV2, &["web", "unknown"], true, None, None),
        (MSCHAPV2, &["web"], true, Some("web"), None),
    ] {
        let (mut lab, corp, _) = world();
        let groups = [("admins", None), ("web", None), ("named", Some(IdPattern(format!("*{ANNA}"))))]
            .map(|(name, id)| Group { name: name.to_owned(), ids: Vec::from_iter(id) });
        lab.gateway.access = Arc::new(Rules::new(groups.into(), Vec::new(), lab.gateway.matching));
        lab.gateway.dialect = Dialect::V3;
        let connection = &mut lab.gateway.connections[0];
        connection.remote_id = IdPattern("*".to_owned()).into();
        connection.has_rules = has_rules;
        connection.criteria.groups.extend(required.map(str::to_owned));
        negotiate_with(&mut lab, &corp, &[method], &[method], &restricted_by(11, filter_ids));
        let found = lab.records.values().next().map(|record| {
            let peer = access::Peer::of(record, None, &lab.gateway.connections[0], &lab.gateway);
            lab.gateway.access.permit(&peer).groups().join(" ")
        });
        assert_eq!(found.as_deref(), expected, "{method} {filter_ids:?} {has_rules} {required:?}");
    }
}

#[test]
fn unverified_name_closes_no_tunnel() {
    let (mut lab, corp, _) = world();
    lab.gateway.connections[0].remote_id = IdPattern("*".to_owned()).into();
    for method in [MSCHAPV2, PEAP, PEAP] {
        negotiate(&mut lab, &corp, &[method], &[method]);
    }
    let phases: Vec<_> = lab.records.values().map(|record| &record.phase).collect();
    assert_eq!(phases, [&ipsec::record::Phase::Established; 3]);
}

#[test]
fn all_classes_count_from_version_3() {
    for (dialect, count, len, refusal) in [
        (Dialect::V3, 40, 10, None),
        (Dialect::V2, 4, 10, Some("no connection for this user")),
        (Dialect::V3, 13, 253, Some("the Class attributes are too long for accounting")),
    ] {
        let (mut lab, corp, mut server) = world();
        lab.gateway.dialect = dialect;
        lab.gateway.connections[0].criteria.groups = vec!["last".to_owned()];
        server.grants = vec![(25, vec![b'x'; len]); count];
        server.grants.push((25, b"last".to_vec()));
        let client = try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
        assert_eq!((client.is_up(), lab.refusals()), (refusal.is_none(), Vec::from_iter(refusal)));
    }
}

#[test]
fn server_chooses_pool_and_address() {
    let pool = |name: &str| vec![(88_u8, name.as_bytes().to_vec())];
    let address = |bytes: [u8; 4]| vec![(8_u8, bytes.to_vec())];
    for (dialect, pools, grants, expected) in [
        (Dialect::V3, "staff guests", pool("guests"), "10.98.0.1"),
        (Dialect::V2, "staff guests", pool("guests"), ""),
        (Dialect::V3, "staff", pool("guests"), ""),
        (Dialect::V3, "fixed", address([10, 97, 0, 9]), "10.97.0.9"),
        (Dialect::V3, "fixed", address([10, 96, 0, 9]), ""),
        (Dialect::V3, "fixed staff", vec![], "10.99.0.1"),
        (Dialect::V3, "any", address([10, 96, 0, 9]), "10.96.0.9"),
        (Dialect::V3, "any", address([10, 99, 0, 9]), ""),
        (Dialect::V3, "any", address([192, 0, 2, 1]), ""),
        (Dialect::V3, "any staff", address([255, 255, 255, 254]), "10.99.0.1"),
    ] {
        let (mut lab, corp, mut server) = world();
        for (name, network) in
            [("guests", Some("10.98.0.0/24")), ("fixed", Some("10.97.0.0/24")), ("any", None)]
        {
            let (addresses, from_radius) = (Vec::from_iter(network.map(net)), name != "guests");
            let added =
                Pool { name: name.to_owned(), addresses, from_radius, ..lab.gateway.pools[0].clone() };
            lab.gateway.pools.push(added);
        }
        lab.gateway.connections[0].pools = pools.split(' ').map(str::to_owned).collect();
        (lab.gateway.dialect, server.grants) = (dialect, grants);
        let client = try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
        assert_eq!(addresses(&client), expected, "{pools} {:?}", server.grants);
        for record in lab.records.values() {
            assert!(ipsec::admission::admit(&lab.gateway, record, record.established_at).is_ok(), "{pools}");
        }
    }
}

#[test]
fn device_that_logs_in_again_gets_the_address_of_the_server_back() {
    let (mut lab, corp, mut server) = world();
    lab.gateway.connections[0].unique = ipsec::policy::Unique::Never;
    server.grants = vec![(8, vec![10, 99, 0, 77])];
    for _ in 0..2 {
        lab.now += 1_000;
        assert_eq!(addresses(&try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD)), FIXED);
    }
}

#[test]
fn pool_selects_the_first_connection_that_admits_the_user_and_lists_it() {
    let unenforced = Err("the RADIUS server sent Framed-Pool, which the gateway does not enforce");
    let unverified = Err("the group or pool belongs to an unverified name: see names_verified");
    for (method, (kind, pools), group, is_ignored, expected) in [
        (PEAP, (88, &["guests"][..]), None, false, Ok("later 10.98.0.1")),
        (MSCHAPV2, (100, &["guests"]), Some("admins"), false, Ok("later 10.98.0.1")),
        (PEAP, (88, &["staff"]), None, false, Ok("staff 10.99.0.1")),
        (PEAP, (88, &[]), None, false, Ok("staff 10.99.0.1")),
        (PEAP, (88, &["guests"]), None, true, Ok("staff 10.99.0.1")),
        (PEAP, (88, &["guests"]), Some("sales"), false, unenforced),
        (PEAP, (88, &["unknown"]), None, false, unenforced),
        (TLS, (88, &["guests"]), None, false, unverified),
    ] {
        let (mut lab, corp, _) = world();
        let gateway = &mut lab.gateway;
        let ignored = &mut Arc::make_mut(&mut gateway.radius[0]).restrictions.ignored;
        ignored.extend(is_ignored.then_some(Attribute::Standard(kind)));
        let addresses = vec![net("10.98.0.0/24")];
        gateway.pools.push(Pool { name: "guests".to_owned(), addresses, ..gateway.pools[0].clone() });
        (gateway.dialect, gateway.connections[0].remote_id) = (Dialect::V3, IdPattern("*".to_owned()).into());
        let mut later = gateway.connections[0].clone();
        (later.name, later.pools) = ("later".to_owned(), vec!["guests".to_owned()]);
        later.criteria.groups.extend(group.map(str::to_owned));
        gateway.connections.push(later);
        negotiate_with(&mut lab, &corp, &[method], &[method], &restricted_by(kind, pools));
        let found =
            lab.records.values().next().map(|it| format!("{} {}", it.connection, it.inner_addresses[0]));
        assert_eq!(
            found.as_deref().ok_or_else(|| lab.refusals()[0]),
            expected,
            "{method} {pools:?} {group:?}"
        );
    }
}

#[test]
fn nas_port_is_sent_and_stored_from_version_3() {
    for dialect in [Dialect::V2, Dialect::V3] {
        let (mut lab, corp, mut server) = world();
        lab.gateway.dialect = dialect;
        try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
        let port = lab.only().session.as_ref().unwrap().port;
        assert_eq!(port.is_some(), dialect == Dialect::V3);
        let expected: Vec<u8> = port.into_iter().flat_map(u32::to_be_bytes).collect();
        assert!(server.requests.iter().all(|request| value(request, 5) == expected));
    }
}
