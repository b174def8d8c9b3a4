//! The causes that failed attempts report, with what the peer offered and what the nearest connection accepts.

use crypto::Secret;
use crypto::cipher::Cipher;
use ipsec::client::{Certificates, ClientCommand, Config};
use ipsec::datagram::Datagram;
use ipsec::ike::{Cause, Diagnosis, Event, Unverified};
use ipsec::limits::HALF_OPEN_MS;
use ipsec::policy::*;

use crate::ca::Key;
use crate::certificates::{Corp, start};
use crate::common::lab::{Lab, aead, client_config, connected, net, policy, secret};
use crate::eap::{self, ANNA, PASSWORD, log_in};
use crate::start::Sites;

/// Returns the diagnosis of the only failure.
pub fn only_failure(lab: &Lab) -> Diagnosis {
    let mut failures = lab.events.iter().filter_map(|event| match event {
        Event::Refused { diagnosis, .. }
        | Event::Abandoned { diagnosis, .. }
        | Event::StartFailed { diagnosis, .. }
        | Event::RekeyFailed { diagnosis, .. } => Some((**diagnosis).clone()),
        _ => None,
    });
    let first = failures.next().unwrap_or_else(|| panic!("no failure in {:?}", lab.events));
    assert_eq!(failures.next(), None, "after {first:?}");
    first
}

fn texts(diagnosis: &Diagnosis) -> (&str, &str) {
    (diagnosis.offered.as_deref().unwrap_or_default(), diagnosis.accepted.as_deref().unwrap_or_default())
}

/// Runs an attempt, and lets its half-open SA expire: that must not report it again.
fn fail(gateway: Gateway, config: Config) -> Diagnosis {
    let mut lab = Lab::with(gateway);
    lab.attempt(config);
    lab.sleep(HALF_OPEN_MS);
    only_failure(&lab)
}

#[test]
fn nearest_connection_is_reported_in_any_order() {
    let corp = Corp::new(Key::P256);
    let anna = client_config("anna");
    let guess = Config { psk: Secret::from(b"another".to_vec()), ..anna.clone() };
    let stranger = Config { local_id: Identity::parse("eve@elsewhere.org"), ..anna.clone() };
    let elsewhere = Config { gateway_id: Some(Identity::parse("other.example.org")), ..anna };
    for (config, cause) in
        [(guess, Cause::PskWrong), (stranger, Cause::IdentityUnknown), (elsewhere, Cause::GatewayId)]
    {
        for position in [0, 1] {
            let (mut gateway, mut users) = (policy(), eap::policy(&corp).connections.remove(0));
            (users.name, users.remote_id) = ("users".into(), IdPattern("*".into()).into());
            gateway.connections.insert(position, users);
            let found = fail(gateway.indexed(), config.clone());
            assert_eq!((found.cause, found.connection.as_deref()), (cause, Some("staff")));
            assert_eq!(texts(&found).1, "auth psk, id *@example.org, gateway id gw.example.org");
        }
    }
    let found = fail(eap::policy(&corp), client_config("anna"));
    assert_eq!(found.cause, Cause::AuthMethod);
    assert_eq!(texts(&found).0, "auth psk, id anna@example.org, gateway id gw.example.org");
}

#[test]
fn missing_local_ppk_is_not_attributed_to_the_peer() {
    for (ppks, cause) in [(vec![], Cause::PpkMissing), (vec![secret("q", [7; 32])], Cause::PpkUnused)] {
        let mut gateway = Gateway { ppks, ..policy() };
        gateway.connections[0].ppk = Ppk { id: IdPattern("q".into()), required: true };
        assert_eq!(fail(gateway, client_config("anna")).cause, cause);
    }
}

#[test]
fn refused_children_name_both_sides() {
    let anna = client_config("anna");
    let esp = vec![EspProposal::new(aead(Cipher::ChaCha20Poly1305), None, Some(false))];
    let remote_ts = vec![Selector::network(net("172.16.0.0/12"))];
    for (config, cause, offered, accepted) in [
        (Config { esp, ..anna.clone() }, Cause::EspProposal, "chacha20poly1305", "aes128gcm16"),
        (
            Config { remote_ts, ..anna.clone() },
            Cause::Selectors,
            "to 172.16.0.0/12",
            "from 10.99.0.1/32 to 10.10.0.0/24",
        ),
        (Config { ask_ip4: false, ..anna }, Cause::AddressNotRequested, "requests no address", "pool staff"),
    ] {
        let mut lab = Lab::new();
        lab.attempt(config);
        let found = only_failure(&lab);
        assert_eq!(found.cause, cause);
        assert!(texts(&found).0.contains(offered) && texts(&found).1.starts_with(accepted), "{found:?}");
    }
}

#[test]
fn refused_rekey_names_both_proposals() {
    let (mut lab, mut client) = connected();
    lab.gateway.connections[0]
        .ike
        .iter_mut()
        .for_each(|suite| suite.protection = aead(Cipher::ChaCha20Poly1305));
    lab.run(&mut client, ClientCommand::RekeyIke);
    let found = only_failure(&lab);
    assert_eq!(
        (found.cause, texts(&found).1),
        (Cause::IkeProposal, "chacha20poly1305-prfsha256-x25519-ecp256")
    );
    assert!(texts(&found).0.contains("aes256gcm16-prfsha256-x25519"), "{found:?}");
}

#[test]
fn silent_peer_is_reported_when_its_attempt_expires() {
    let corp = Corp::new(Key::P256);
    let id_i = Some(Identity::parse(crate::common::lab::CLIENT));
    for (requests, cause, peer) in [
        (1, Cause::NoIkeAuth, None),
        (2, Cause::EapSilent, id_i),
        (3, Cause::EapSilent, Some(Identity::parse(ANNA))),
    ] {
        let (mut lab, mut client, mut request) = eap::logging_in(&corp);
        lab.steps(&mut client, &mut request, requests);
        lab.sleep(HALF_OPEN_MS);
        let found = only_failure(&lab);
        assert_eq!((found.cause, found.peer), (cause, peer));
    }
}

#[test]
fn refused_attempt_is_not_reported_again_after_a_takeover() {
    let mut lab = Lab::new();
    let (mut client, first) = lab.client(Config { psk: Secret::from([9; 32]), ..client_config("anna") });
    let reply = lab.deliver_all(&first);
    let mut mirrored = Vec::from_iter(lab.export_changed());
    let request = lab.client_handle(&mut client, &reply);
    lab.deliver_all(&request);
    mirrored.extend(lab.export_changed());
    eap::take_over(&mut lab, &mirrored);
    lab.sleep(HALF_OPEN_MS);
    assert_eq!(only_failure(&lab).cause, Cause::PskWrong);
}

#[test]
fn lost_fragments_are_distinguished_from_silence() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(corp.policy(|_| {}));
    let (mut client, first) = start(&mut lab, client_config("anna"), corp.anna(Key::P256));
    let fragments = lab.step(&mut client, &first);
    assert!(lab.deliver_all(&fragments[1..]).is_empty());
    lab.sleep(HALF_OPEN_MS);
    assert_eq!(only_failure(&lab).cause, Cause::FragmentsLost);
}

#[test]
fn peer_that_distrusts_the_gateway_is_reported_with_our_certificate() {
    let (corp, other) = (Corp::new(Key::P256), Corp::new(Key::P256));
    for by_password in [false, true] {
        let mut lab = Lab::with(if by_password { eap::policy(&corp) } else { corp.policy(|_| {}) });
        let certificates = Certificates { own: corp.anna(Key::P256).own, ..other.anna(Key::P256) };
        let (mut client, first) = match by_password {
            true => log_in(&mut lab, &other, ANNA, PASSWORD),
            false => start(&mut lab, client_config("anna"), certificates),
        };
        lab.settle(&mut client, first);
        lab.sleep(HALF_OPEN_MS);
        let found = only_failure(&lab);
        assert_eq!(found.cause, Cause::GatewayRejected);
        assert!(texts(&found).1.contains("from CA \"O=Example, CN=Corp\""), "{found:?}");
    }
}

#[test]
fn dropped_first_messages_are_explained() {
    let mut gateway = policy();
    gateway.connections[0].remote_address = "203.0.113.9".parse::<std::net::IpAddr>().unwrap().into();
    let mut lab = Lab::with(gateway);
    let (_, first) = lab.client(client_config("anna"));
    let mut version_1 = first[0].clone();
    (version_1.octets[17], version_1.octets[18]) = (0x10, 4);
    let mut explain = |datagram: &Datagram| {
        let action = lab.engine(|endpoint, ctx| endpoint.handle(datagram, ctx));
        let refusal = Unverified::of(&action, datagram).unwrap();
        assert_eq!(refusal.notify, None);
        refusal.explain(datagram, &lab.gateway)
    };
    let (old, unknown) = (explain(&version_1), explain(&first[0]));
    assert_eq!((old.cause, texts(&old)), (Cause::Ikev1, ("IKEv1 aggressive mode", "IKEv2")));
    assert_eq!((unknown.cause, texts(&unknown).1), (Cause::AddressUnknown, "address 203.0.113.9"));
}

#[test]
fn our_failed_attempts_have_a_cause_and_an_address() {
    type Shape = fn(&mut Gateway, &mut Gateway);
    let cases: [(Shape, Cause); 3] = [
        (|_, paris| paris.secrets[0].psk = Secret::from([9; 32]), Cause::GatewayRejected),
        (|_, paris| paris.connections[0].ike.clear(), Cause::IkeProposal),
        (|_, paris| paris.connections[0].children[0].esp.clear(), Cause::EspProposal),
    ];
    for (shape, cause) in cases {
        let mut sites = Sites::initiating(shape);
        sites.pass(0);
        let found = only_failure(&sites.lyon);
        assert_eq!((found.cause, found.address), (cause, sites.paris.gateway.addresses.first().copied()));
        assert!(found.peer.is_some() && found.accepted.is_some(), "{found:?}");
    }
}

#[test]
fn every_cause_is_documented() {
    let page = include_str!("../../../docs/reference/causes.md");
    for cause in Cause::ALL {
        assert!(page.contains(&format!("| `{}` |", cause.code())), "{cause:?}");
    }
}
