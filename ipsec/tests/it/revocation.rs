//! Revocation of the certificates of connected peers: which tunnels close and which stay.

use std::sync::Arc;

use crypto::certificate::{Certificate, RevocationList, TrustStore};
use ipsec::client::{Certificates, Client, ClientCommand, EndReason};
use ipsec::ike::Event;
use ipsec::limits::TERMINATE_BATCH_MAX;
use ipsec::policy::{Auth, Gateway};
use ipsec::record::{CloseReason, Phase};
use ipsec::wire::NotifyType;

use crate::ca::{Ca, Key};
use crate::certificates::{credential, start, trusting};
use crate::common::lab::{Lab, client_config, connected, policy};

/// The lab's UTC time when its monotonic clock is zero.
const EPOCH_S: u64 = 1_700_000_000;

struct Corp(Ca);

impl Corp {
    fn policy(&self) -> Gateway {
        let mut gateway = policy();
        let own = self.0.issue("gateway", &["gw.example.org"], Key::P256);
        let mut authorities = TrustStore::with_revocations(gateway.revocations.clone());
        authorities.add(self.0.certificate.as_bytes()).unwrap();
        gateway.connections[0].local_auth = Auth::Certificate(credential(&own));
        gateway.connections[0].remote_auth = Auth::Certificate(Arc::new(authorities));
        gateway
    }

    /// Attempts to connect with a certificate that has this serial number.
    fn connect(&self, lab: &mut Lab, name: &str, serial: u64) -> Client {
        let own = self.0.issue_numbered(name, &[&format!("{name}@example.org")], serial);
        let trust_store = Some(trusting(&self.0));
        let certificates = Certificates { own: Some(credential(&own)), trust_store, epoch_s: EPOCH_S };
        let (mut client, first) = start(lab, client_config(name), certificates);
        lab.settle(&mut client, first);
        client
    }

    fn revoke(&self, lab: &Lab, serials: &[u64], made: u64) {
        let own = Certificate::from_pem(self.0.certificate.as_bytes()).unwrap();
        let octets = self.0.revoke(serials, (EPOCH_S + made, EPOCH_S + 100_000));
        let list = RevocationList::parse_all(&octets, &own).unwrap().remove(0);
        assert!(lab.gateway.revocations.put(Arc::new(list)));
    }
}

/// Rechecks all certificates, as an owner does for a new CRL, and completes the resulting exchanges. Returns the number
/// of batches.
fn check(lab: &mut Lab, client: &mut Client) -> u32 {
    let mut rounds = 1;
    while lab.engine(|engine, ctx| engine.check_certificates(ctx)) {
        rounds += 1;
    }
    let sent = lab.sleep(0);
    lab.continue_with(client, &sent);
    rounds
}

fn downs(lab: &Lab) -> Vec<CloseReason> {
    let down = |event: &Event| match event {
        Event::Down { why, .. } => Some(*why),
        _ => None,
    };
    lab.events.iter().filter_map(down).collect()
}

//= test EX-6
//= test RV-5
#[test]
fn revoked_peer_is_disconnected_and_refused() {
    let corp = Corp(Ca::root("Corp"));
    let mut lab = Lab::with(corp.policy());
    let mut anna = corp.connect(&mut lab, "anna", 7);
    let bob = corp.connect(&mut lab, "bob", 8);
    assert!(anna.is_up() && bob.is_up(), "{:?}", lab.events);
    corp.revoke(&lab, &[5], 1);
    check(&mut lab, &mut anna);
    assert!(anna.is_up(), "its certificate is not revoked yet");

    // The certification path survives a rekey and a takeover.
    lab.run(&mut anna, ClientCommand::RekeyIke);
    lab.take_over();
    corp.revoke(&lab, &[5, 7], 2);
    check(&mut lab, &mut anna);
    assert_eq!(downs(&lab), [CloseReason::Revoked]);
    assert_eq!(lab.only().peer_id.to_string(), "bob@example.org");
    assert!(anna.ended().is_some(), "the client received a Delete");

    let again = corp.connect(&mut lab, "anna", 7);
    assert_eq!(again.ended(), Some(EndReason::Refused(NotifyType::AUTHENTICATION_FAILED)));
    let reported = |event: &Event| matches!(event, Event::Refused { reason: "a revoked certificate", .. });
    assert!(lab.events.iter().any(reported), "{:?}", lab.events);
    let renewed = corp.connect(&mut lab, "anna", 9);
    assert!(renewed.is_up(), "with another certificate: {:?}", lab.events);
}

/// The holder of a stolen key need not respond. Our request window is one, so the Delete has to wait.
#[test]
fn revocation_closes_tunnel_with_request_outstanding() {
    let corp = Corp(Ca::root("Corp"));
    let mut lab = Lab::with(corp.policy());
    let thief = corp.connect(&mut lab, "anna", 7);
    assert!(thief.is_up(), "{:?}", lab.events);
    let record = lab.only();
    let request = lab.command(ipsec::ike::SaCommand::RekeyChild(record.spi, record.children[0].spi_in));
    assert_eq!((request.len(), lab.only().children.len()), (1, 1));
    corp.revoke(&lab, &[7], 1);
    lab.engine(|engine, ctx| engine.check_certificates(ctx));
    assert!(lab.sleep(0).is_empty(), "the window allows no further request");
    let closing = &lab.records[&record.spi];
    assert_eq!((closing.phase, closing.children.len()), (Phase::Closing { why: CloseReason::Revoked }, 0));
    for _ in 0..120 {
        lab.sleep(1_000);
    }
    assert_eq!((downs(&lab), lab.records.len()), (vec![CloseReason::Revoked], 0));
}

/// One CRL may revoke many certificates.
#[test]
fn mass_revocation_closes_sas_in_batches() {
    let corp = Corp(Ca::root("Corp"));
    let mut lab = Lab::with(corp.policy());
    let names = ["a", "b", "c", "d", "e"];
    assert!(names.len() > TERMINATE_BATCH_MAX);
    let mut clients: Vec<Client> =
        (1..).zip(names).map(|(serial, name)| corp.connect(&mut lab, name, serial)).collect();
    assert!(clients.iter().all(Client::is_up), "{:?}", lab.events);
    corp.revoke(&lab, &[1, 2, 3, 4, 5], 1);
    assert!(lab.engine(|engine, ctx| engine.check_certificates(ctx)), "there are more");
    lab.sleep(0);
    let closing = lab.records.values().filter(|it| it.phase == Phase::Closing { why: CloseReason::Revoked });
    assert_eq!(closing.count(), TERMINATE_BATCH_MAX);
    assert_eq!(check(&mut lab, &mut clients[4]), 1, "the last one");
    assert!(lab.records.values().all(|it| it.phase == Phase::Closing { why: CloseReason::Revoked }));
}

#[test]
fn expired_certificate_is_found_without_any_change() {
    let corp = Corp(Ca::root("Corp"));
    let mut lab = Lab::with(corp.policy());
    let mut anna = corp.connect(&mut lab, "anna", 7);
    check(&mut lab, &mut anna);
    let until = lab.only().certified.as_ref().unwrap().until as u64;
    for (at, expected) in [(until, vec![]), (until + 1, vec![CloseReason::Distrusted])] {
        lab.engine(|engine, ctx| {
            ctx.utc.0 = at * 1_000;
            engine.check_certificates(ctx)
        });
        let sent = lab.sleep(0);
        lab.continue_with(&mut anna, &sent);
        assert_eq!(downs(&lab), expected);
    }
}

/// Removing a CA disconnects its peers. Peers that authenticated with a pre-shared key are not checked.
#[test]
fn removing_ca_disconnects_its_peers() {
    let corp = Corp(Ca::root("Corp"));
    let mut lab = Lab::with(corp.policy());
    let mut anna = corp.connect(&mut lab, "anna", 7);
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
    assert_eq!(downs(&lab), [CloseReason::Distrusted]);

    let (mut lab, mut by_key) = connected();
    lab.gateway.connections[0].remote_auth = Auth::Certificate(trusting(&other_ca));
    check(&mut lab, &mut by_key);
    assert!(by_key.is_up());
}
