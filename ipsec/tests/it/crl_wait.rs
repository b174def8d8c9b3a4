//! IKE_AUTH messages that wait for the CRL that a certificate names: as responder, in EAP-TLS, and as initiator.

use std::sync::Arc;

use crypto::certificate::{PeerRules, RevocationPolicy, TrustStore};
use crypto::tls::Version;
use ipsec::client::Client;
use ipsec::datagram::Datagram;
use ipsec::ike::{DropReason, Event};
use ipsec::policy::{Auth, CrlDiscovery, Dialect, Gateway};

use crate::ca::{Ca, Issued, Key};
use crate::certificates::{Corp, credential, revoke, start};
use crate::common::lab::{Lab, client_config};
use crate::eap::ANNA;
use crate::start::Sites;

const URL: &str = "http://pki.example.org/corp.crl";
const SERIAL: u64 = 7;

/// The serial numbers on the CRL if it arrives, the policy, and the reason for the refusal.
type Case = (Option<&'static [u64]>, RevocationPolicy, Option<&'static str>);

const CASES: [Case; 4] = [
    (Some(&[SERIAL]), RevocationPolicy::Relaxed, Some("a revoked certificate")),
    (Some(&[]), RevocationPolicy::Strict, None),
    (None, RevocationPolicy::Relaxed, None),
    (None, RevocationPolicy::IfUri, Some("a certificate that no current CRL covers")),
];

fn issue(ca: &Ca, name: &str) -> Issued {
    ca.issue_with("peer", &[name], Key::P256, |params| {
        params.serial_number = Some(SERIAL.into());
        params.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris: vec![URL.into()] }];
    })
}

/// Makes `gateway` follow the distribution points below `root`. Returns the trust store for its connection.
fn follow(gateway: &mut Gateway, root: &Ca, policy: RevocationPolicy) -> Arc<TrustStore> {
    let mut authorities =
        TrustStore::with_revocations(gateway.revocations.clone()).with_rules(PeerRules::default());
    authorities.add(root.certificate.as_bytes()).unwrap();
    gateway.dialect = Dialect::V2;
    gateway.crl_discovery =
        Some(Arc::new(CrlDiscovery { authorities: authorities.clone(), pinned: Vec::new() }));
    Arc::new(authorities.with_policy(policy))
}

/// Checks that one message waits for `URL`, and puts the CRL into force if there is one.
fn fetch(lab: &Lab, root: &Ca, serials: Option<&[u64]>) {
    let [wait] = &lab.crl_waits[..] else { panic!("{:?} {:?}", lab.crl_waits, lab.events) };
    assert_eq!(wait.missing[0].urls, [URL]);
    if let Some(serials) = serials {
        revoke(lab, root, serials, 0);
    }
}

fn refusal(lab: &Lab) -> Option<&'static str> {
    lab.events.iter().find_map(|event| match event {
        Event::Refused { reason, .. } | Event::StartFailed { reason, .. } => Some(*reason),
        _ => None,
    })
}

fn responder(corp: &Corp, policy: RevocationPolicy, by_eap: bool) -> Lab {
    let mut gateway = corp.policy(|_| {});
    let authorities = follow(&mut gateway, &corp.root, policy);
    gateway.connections[0].remote_auth =
        if by_eap { Auth::Tls(authorities) } else { Auth::Certificate(authorities) };
    Lab::with(gateway)
}

/// Runs a login until the gateway stops responding. Returns the client and its last request.
fn log_in(lab: &mut Lab, corp: &Corp, ca: &Ca, tls: Option<Version>) -> (Client, Vec<Datagram>) {
    let (mut client, mut request) = start(lab, client_config("anna"), corp.client(&issue(ca, ANNA)));
    tls.into_iter().for_each(|version| client.log_in_with_tls(ANNA, version, false));
    for _ in 0..16 {
        let reply = lab.deliver_all(&request);
        if reply.is_empty() {
            break;
        }
        request = lab.client_handle(&mut client, &reply);
    }
    (client, request)
}

#[test]
fn responder_decides_only_after_the_fetch() {
    let corp = Corp::new(Key::P256);
    for (serials, policy, expected) in CASES {
        for tls in [None, Some(Version::Tls12), Some(Version::Tls13)] {
            let mut lab = responder(&corp, policy, tls.is_some());
            let (mut client, request) = log_in(&mut lab, &corp, &corp.root, tls);
            assert!(lab.deliver_all(&request).is_empty() && lab.records.is_empty());
            assert_eq!(lab.drops, [DropReason::Busy], "a retransmission is not held again");
            fetch(&lab, &corp.root, serials);
            let reply = lab.settle_crls();
            lab.continue_with(&mut client, &reply);
            assert_eq!((refusal(&lab), client.is_up()), (expected, expected.is_none()), "{policy:?} {tls:?}");
        }
    }
}

#[test]
fn untrusted_certificate_causes_no_fetch() {
    let corp = Corp::new(Key::P256);
    let mut lab = responder(&corp, RevocationPolicy::Relaxed, false);
    log_in(&mut lab, &corp, &Ca::root("Corp"), None);
    assert!(lab.crl_waits.is_empty() && lab.records.is_empty() && refusal(&lab).is_some());
}

#[test]
fn held_message_is_dropped_once_its_sa_has_expired() {
    let corp = Corp::new(Key::P256);
    let mut lab = responder(&corp, RevocationPolicy::Relaxed, false);
    log_in(&mut lab, &corp, &corp.root, None);
    lab.sleep(600_000);
    assert!(lab.settle_crls().is_empty() && lab.records.is_empty());
    assert_eq!(lab.drops, [DropReason::UnknownSpi]);
}

#[test]
fn initiator_decides_only_after_the_fetch() {
    let root = Ca::root("Corp");
    for (serials, policy, expected) in CASES {
        let mut sites = Sites::initiating(|lyon, paris| {
            lyon.connections[0].remote_auth = Auth::Certificate(follow(lyon, &root, policy));
            paris.connections[0].local_auth = Auth::Certificate(credential(&issue(&root, "paris")));
        });
        sites.pass(0);
        assert!(sites.lyon.records.values().all(|record| record.children.is_empty()));
        fetch(&sites.lyon, &root, serials);
        sites.lyon.settle_crls();
        assert_eq!(refusal(&sites.lyon), expected, "{policy:?}");
        if expected.is_none() {
            sites.assert_one();
        }
    }
}
