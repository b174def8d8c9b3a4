//! The limits that a RADIUS server sets on a session: restrictions, timeouts, and CoA and Disconnect requests.

use std::sync::Arc;

use crypto::Secret;
use ipsec::client::ClientCommand;
use ipsec::ike::{self, Event};
use ipsec::policy::{Dialect, Radius};
use ipsec::radius::{Attribute, Cause, DiscardReason, DynamicRequest, RestrictionPolicy};
use ipsec::record::{CloseReason, Coa, Phase};
use ipsec::types::Millis;

use crate::common::lab::AUTH_FAILED;
use crate::eap::{ANNA, PASSWORD};
use crate::radius::{radius, try_log_in, world};
use crate::radius_server::{self, SIGNATURE};

/// Logs in with `grants` in the Access-Accept. Returns whether the client is up, and the attributes that were reported.
fn log_in_restricted(grants: radius_server::Attributes, restrictions: RestrictionPolicy) -> (bool, String) {
    let (mut lab, corp, mut server) = world();
    lab.gateway.radius = vec![Arc::new(Radius { restrictions, ..(*radius()).clone() })];
    server.grants = grants;
    let client = try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
    let mut reported = Vec::new();
    for event in &lab.events {
        if let Event::Unenforced { attributes, admitted, .. } = event {
            assert_eq!(*admitted, client.is_up());
            reported.extend(attributes.iter().copied());
        }
    }
    if !client.is_up() {
        assert_eq!(client.ended(), AUTH_FAILED);
        assert_eq!(lab.refusals(), [reported[0].rejection()]);
        assert!(lab.records.is_empty());
    }
    (client.is_up(), reported.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
}

//= test RA-17
#[test]
fn unenforced_restrictions_reject_the_user() {
    let number = |kind: u8, value: u32| (kind, value.to_be_bytes().to_vec());
    let text = |kind: u8, value: &str| (kind, value.as_bytes().to_vec());
    let vendor = |vendor: u32, content: &[u8]| (26, [&vendor.to_be_bytes(), content].concat());
    let pool = world().0.gateway.connections[0].pools[0].clone();
    for (grants, expected) in [
        (
            vec![
                number(6, 2),
                number(7, 1),
                number(28, 0),
                number(12, 1_400),
                text(18, "hi"),
                text(88, &pool),
            ],
            "",
        ),
        (vec![vendor(311, &[45, 6, 0, 0, 0, 0]), vendor(99_999, &[1, 3, 0]), (26, vec![1])], ""),
        (
            vec![text(92, "deny in ip from any to any"), text(11, "a"), text(11, "b")],
            "Filter-Id NAS-Filter-Rule",
        ),
        (vec![number(6, 2), number(6, 8)], "Service-Type"),
        (vec![(6, vec![2])], "Service-Type"),
        (vec![number(7, 2)], "Framed-Protocol"),
        (vec![number(28, 600), number(62, 1)], "Idle-Timeout Port-Limit"),
        (vec![(27, vec![60])], "Session-Timeout"),
        (vec![text(81, "42")], "Tunnel-Private-Group-Id"),
        (vec![text(88, "guests")], "Framed-Pool"),
        (vec![text(200, "?")], "200"),
        (vec![vendor(311, &[7, 3, 0, 22, 3, 0])], "MS-Filter"),
        (vec![vendor(311, &[45, 6, 0, 0, 0, 1])], "MS-Quarantine-State"),
        (vec![vendor(9, &[1, 200, 0]), vendor(9, &[1, 0]), vendor(9, &[1])], "Cisco-AVPair"),
    ] {
        let outcome = log_in_restricted(grants, RestrictionPolicy::default());
        assert_eq!(outcome, (expected.is_empty(), expected.to_owned()));
    }
}

#[test]
fn restrictions_can_be_ignored_by_name_or_only_warned_about() {
    let (filter, rule) = ((11, b"guests".to_vec()), (92, b"deny in ip from any to any".to_vec()));
    let ignoring =
        RestrictionPolicy { warn_only: false, ignored: vec![Attribute::parse("filter-id").unwrap()] };
    assert_eq!(log_in_restricted(vec![filter.clone()], ignoring.clone()), (true, String::new()));
    assert_eq!(log_in_restricted(vec![filter.clone(), rule], ignoring), (false, "NAS-Filter-Rule".into()));
    let warning = RestrictionPolicy { warn_only: true, ignored: Vec::new() };
    assert_eq!(log_in_restricted(vec![filter], warning), (true, "Filter-Id".into()));
}

//= test RA-9
#[test]
fn session_timeout_closes_sa() {
    let (mut lab, corp, mut server) = world();
    server.grants = vec![(27, vec![0, 0, 0, 100])];
    let mut client = try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
    assert_eq!(lab.only().session.as_ref().and_then(|it| it.until), Some(Millis(1_700_000_101_000)));
    lab.gateway.connections[0].dpd_ms = 0;
    assert!(lab.sleep(99_000).is_empty());
    lab.run(&mut client, ClientCommand::RekeyIke);
    lab.take_over();
    let spi = lab.only().spi;
    assert!(!lab.sleep(1_001).is_empty(), "the timeout survives a rekey and a takeover");
    assert_eq!(lab.records[&spi].phase, Phase::Closing { why: CloseReason::Expired });
}

#[test]
fn shorter_idle_timeout_applies_unless_the_attribute_is_ignored() {
    for (idle_ms, ignored, expected_ms) in
        [(0, "", 10_000), (20_000, "", 10_000), (5_000, "", 5_000), (20_000, "Idle-Timeout", 20_000)]
    {
        let (mut lab, corp, mut server) = world();
        (lab.gateway.dialect, lab.gateway.connections[0].idle_ms) = (Dialect::V3, idle_ms);
        Arc::make_mut(&mut lab.gateway.radius[0]).restrictions.ignored.extend(Attribute::parse(ignored));
        server.grants = vec![(28, vec![0, 0, 0, 10])];
        let mut client = try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
        lab.take_over();
        assert!(lab.sleep(expected_ms - 1).is_empty());
        lab.run(&mut client, ClientCommand::RekeyIke);
        lab.pass(&mut client, 1);
        assert_eq!(lab.downs(), [CloseReason::Idle], "{idle_ms} {ignored}");
    }
}

/// The server first extends the session, then ends it immediately.
//= test RA-13
#[test]
fn server_can_change_session_timeout() {
    let (mut lab, corp, mut server) = world();
    server.grants = vec![(27, vec![0, 0, 0, 100])];
    try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
    lab.gateway.connections[0].dpd_ms = 0;
    let (spi, until) = (lab.only().spi, Millis(1_700_000_301_000));
    assert!(
        lab.command(ike::SaCommand::SetSessionEnd(spi, until, None)).is_empty(),
        "nothing is sent to the client"
    );
    assert_eq!(lab.only().session.as_ref().and_then(|it| it.until), Some(until));
    assert!(lab.sleep(200_000).is_empty() && lab.only().phase == Phase::Established);
    lab.take_over();
    assert!(!lab.command(ike::SaCommand::SetSessionEnd(spi, Millis(1_700_000_000_000), None)).is_empty());
    assert_eq!(lab.records[&spi].phase, Phase::Closing { why: CloseReason::Expired });
}

//= test RA-15
#[test]
fn replayed_coa_does_not_undo_a_later_one() {
    let (mut lab, corp, mut server) = world();
    try_log_in(&mut lab, &corp, &mut server, ANNA, PASSWORD);
    let mut until = Millis(1_700_000_900_000);
    for (at, id, takes_effect) in [
        (1_000, 1, true),
        (1_000, 2, true),
        (1_000, 1, false),
        (2_000, 3, true),
        (1_000, 2, false),
        (2_000, 3, false),
    ] {
        until = until.after(1_000);
        let coa = Coa { at: Millis(at), id };
        lab.command(ike::SaCommand::SetSessionEnd(lab.only().spi, until, Some(coa)));
        let end = lab.only().session.as_ref().and_then(|it| it.until);
        assert_eq!(end == Some(until), takes_effect, "{coa:?}");
        lab.take_over();
    }
}

/// Builds a Disconnect-Request as a server would.
fn disconnect(attributes: &[(u8, Vec<u8>)]) -> Vec<u8> {
    let blank = [&[0, 9][..], &[0; 18]].concat();
    radius_server::reply(&blank, 40, attributes, &radius().secret)
}

//= test RA-12
//= test RA-14
#[test]
fn disconnect_request_must_be_authentic() {
    const PROXY_STATE: u8 = 33;
    let secret = &radius().secret;
    let attributes =
        [(44, b"0700000012345678".to_vec()), (55, vec![0x65, 0x53, 0xf1, 0x00]), (PROXY_STATE, vec![7; 9])];
    let good = disconnect(&attributes);
    let demand = DynamicRequest::open(&good, secret).unwrap();
    assert!(demand.command.is_ok() && demand.at == Some(Millis(1_700_000_000_000)));
    let padded = [&good[..], &[0; 9]].concat();
    assert_eq!(DynamicRequest::open(&padded, secret).unwrap().authenticator(), demand.authenticator());
    let blank = [&[0, 9][..], &[0; 18]].concat();
    let unsigned = radius_server::bare(&blank, 40, &attributes, secret);
    assert!(DynamicRequest::open(&unsigned, secret).is_ok(), "the Request Authenticator is sufficient");

    let state = (PROXY_STATE, vec![7; 9]);
    let cause = (101, 503u32.to_be_bytes().to_vec());
    assert_eq!(
        demand.respond(Ok(())).unwrap(),
        radius_server::reply(&good, 41, std::slice::from_ref(&state), secret)
    );
    let refused = demand.respond(Err(Cause::SessionNotFound)).unwrap();
    assert_eq!(refused, radius_server::reply(&good, 42, &[state, cause], secret));

    let bad_signature = [(SIGNATURE, vec![9; 16]), (44, b"x".to_vec())];
    for (what, datagram, stray) in [
        ("invalid signature", radius_server::bare(&blank, 40, &bad_signature, secret), DiscardReason::Forged),
        ("an answer", radius_server::reply(&blank, 41, &attributes, secret), DiscardReason::Malformed),
        ("an odd time", disconnect(&[(55, vec![1])]), DiscardReason::Malformed),
        ("nothing", Vec::new(), DiscardReason::Malformed),
        ("cut short", good[..good.len() - 1].to_vec(), DiscardReason::Malformed),
    ] {
        assert_eq!(DynamicRequest::open(&datagram, secret).map(drop), Err(stray), "{what}");
    }
    assert_eq!(
        DynamicRequest::open(&good, &Secret::from_slice(b"guessed")).map(drop),
        Err(DiscardReason::Forged)
    );
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 0x40;
        assert!(DynamicRequest::open(&changed, secret).is_err(), "octet {at}");
    }
}
