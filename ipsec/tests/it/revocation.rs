//! Revocation of the certificates of connected peers: which tunnels close and which stay.

use ipsec::client::{Client, ClientCommand};
use ipsec::limits::TERMINATE_BATCH_MAX;
use ipsec::policy::Auth;
use ipsec::record::{CloseReason, Phase};

use crate::ca::{Ca, Key};
use crate::certificates::{Corp, revoke, trusting, trusting_with_crls, try_connect};
use crate::common::lab::{AUTH_FAILED, Lab, client_config, connected};

/// Returns a gateway that requires certificates and applies CRLs.
fn with_crls() -> (Lab, Corp) {
    let corp = Corp::new(Key::P256);
    let mut gateway = corp.policy(|_| {});
    gateway.connections[0].remote_auth = Auth::Certificate(trusting_with_crls(&corp.root, &gateway));
    (Lab::with(gateway), corp)
}

/// Attempts to connect with a certificate that has this serial number.
fn connect(lab: &mut Lab, corp: &Corp, name: &str, serial: u64) -> Client {
    let own = corp.root.issue_numbered(name, &[&format!("{name}@example.org")], serial);
    try_connect(lab, client_config(name), corp.client(&own))
}

/// Rechecks all certificates, as an owner does for a new CRL, and completes the resulting exchanges. Returns the number
/// of batches.
fn check(lab: &mut Lab, client: &mut Client) -> u32 {
    let mut rounds = 1;
    while lab.engine(|engine, ctx| engine.check_certificates(ctx)) {
        rounds += 1;
    }
    lab.pass(client, 0);
    rounds
}

//= test EX-6
//= test RV-5
#[test]
fn revoked_peer_is_disconnected_and_refused() {
    let (mut lab, corp) = with_crls();
    let mut anna = connect(&mut lab, &corp, "anna", 7);
    let bob = connect(&mut lab, &corp, "bob", 8);
    assert!(anna.is_up() && bob.is_up(), "{:?}", lab.events);
    revoke(&lab, &corp.root, &[5], 1);
    check(&mut lab, &mut anna);
    assert!(anna.is_up(), "its certificate is not revoked yet");

    // The certification path survives a rekey and a takeover.
    lab.run(&mut anna, ClientCommand::RekeyIke);
    lab.take_over();
    revoke(&lab, &corp.root, &[5, 7], 2);
    check(&mut lab, &mut anna);
    assert_eq!(lab.downs(), [CloseReason::Revoked]);
    assert_eq!(lab.only().peer_id.to_string(), "bob@example.org");
    assert!(anna.ended().is_some(), "the client received a Delete");

    let again = connect(&mut lab, &corp, "anna", 7);
    assert_eq!(again.ended(), AUTH_FAILED);
    assert!(lab.refusals().contains(&"a revoked certificate"), "{:?}", lab.events);
    let renewed = connect(&mut lab, &corp, "anna", 9);
    assert!(renewed.is_up(), "with another certificate: {:?}", lab.events);
}

/// The holder of a stolen key need not respond. Our request window is one, so the Delete has to wait.
#[test]
fn revocation_closes_tunnel_with_request_outstanding() {
    let (mut lab, corp) = with_crls();
    let thief = connect(&mut lab, &corp, "anna", 7);
    assert!(thief.is_up(), "{:?}", lab.events);
    let record = lab.only();
    let request = lab.command(lab.child_rekey());
    assert_eq!((request.len(), lab.only().children.len()), (1, 1));
    revoke(&lab, &corp.root, &[7], 1);
    lab.engine(|engine, ctx| engine.check_certificates(ctx));
    assert!(lab.sleep(0).is_empty(), "the window allows no further request");
    let closing = &lab.records[&record.spi];
    assert_eq!((closing.phase, closing.children.len()), (Phase::Closing { why: CloseReason::Revoked }, 0));
    lab.sleep_seconds(120);
    assert_eq!((lab.downs(), lab.records.len()), (vec![CloseReason::Revoked], 0));
}

/// One CRL may revoke many certificates.
#[test]
fn mass_revocation_closes_sas_in_batches() {
    let (mut lab, corp) = with_crls();
    let names = ["a", "b", "c", "d", "e"];
    assert!(names.len() > TERMINATE_BATCH_MAX);
    let mut clients: Vec<Client> =
        (1..).zip(names).map(|(serial, name)| connect(&mut lab, &corp, name, serial)).collect();
    assert!(clients.iter().all(Client::is_up), "{:?}", lab.events);
    revoke(&lab, &corp.root, &[1, 2, 3, 4, 5], 1);
    assert!(lab.engine(|engine, ctx| engine.check_certificates(ctx)), "there are more");
    lab.sleep(0);
    let closing = lab.records.values().filter(|it| it.phase == Phase::Closing { why: CloseReason::Revoked });
    assert_eq!(closing.count(), TERMINATE_BATCH_MAX);
    assert_eq!(check(&mut lab, &mut clients[4]), 1, "the last one");
    assert!(lab.records.values().all(|it| it.phase == Phase::Closing { why: CloseReason::Revoked }));
}

#[test]
fn expired_certificate_is_found_without_any_change() {
    let (mut lab, corp) = with_crls();
    let mut anna = connect(&mut lab, &corp, "anna", 7);
    check(&mut lab, &mut anna);
    let until = lab.only().certified.as_ref().unwrap().until as u64;
    for (at, expected) in [(until, vec![]), (until + 1, vec![CloseReason::Distrusted])] {
        lab.engine(|engine, ctx| {
            ctx.utc.0 = at * 1_000;
            engine.check_certificates(ctx)
        });
        lab.pass(&mut anna, 0);
        assert_eq!(lab.downs(), expected);
    }
}

/// Removing a CA disconnects its peers. Peers that authenticated with a pre-shared key are not checked.
#[test]
fn removing_ca_disconnects_its_peers() {
    let (mut lab, corp) = with_crls();
    let mut anna = connect(&mut lab, &corp, "anna", 7);
    let other_ca = Ca::root("Other");
    let remote_auth = std::mem::replace(&mut lab.gateway.connections[0].remote_auth, Auth::Psk);
    check(&mut lab, &mut anna);
    assert!(anna.is_up(), "the connection no longer requires certificates");
    lab.gateway.connections[0].remote_auth = remote_auth;
    lab.gateway.revision += 1;
    check(&mut lab, &mut anna);
    assert!(anna.is_up());
    lab.gateway.connections[0].remote_auth = Auth::Certificate(trusting(&other_ca));
    check(&mut lab, &mut anna);
    assert!(anna.is_up(), "nothing is rechecked until the revision changes");
    lab.gateway.revision += 1;
    check(&mut lab, &mut anna);
    assert_eq!(lab.downs(), [CloseReason::Distrusted]);

    let (mut lab, mut by_key) = connected();
    lab.gateway.connections[0].remote_auth = Auth::Certificate(trusting(&other_ca));
    check(&mut lab, &mut by_key);
    assert!(by_key.is_up());
}
