//! Certificate authentication in fragmented IKE_AUTH: admission, refusal, and owner failure during the exchange.

use std::net::Ipv4Addr;
use std::sync::Arc;

use crypto::certificate::{Certificate, Credential, RevocationList, TrustStore};
use crypto::hash::sha1;
use ipsec::client::{Certificates, Client, Config, PayloadSlot};
use ipsec::datagram::Datagram;
use ipsec::ike::{DropReason, ExchangeResult};
use ipsec::policy::{Auth, Connection, Gateway, IdKind, IdPattern, Identity};
use ipsec::types::Millis;
use ipsec::wire::{CertEncoding, CertReq, Message, PayloadType};

use crate::ca::{Ca, Issued, Key};
use crate::common::lab::{AUTH_FAILED, Lab, client_config, policy};

/// The lab's UTC time when its monotonic clock is zero.
const EPOCH_S: u64 = 1_700_000_000;
/// A fragment size in bytes at which a certificate takes several fragments.
const FRAGMENT_LEN: usize = 250;

pub fn credential(issued: &Issued) -> Arc<Credential> {
    Arc::new(Credential::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes()).unwrap())
}

pub fn trusting(root: &Ca) -> Arc<TrustStore> {
    let mut authorities = TrustStore::default();
    authorities.add(root.certificate.as_bytes()).unwrap();
    Arc::new(authorities)
}

/// Like `trusting`, and subject to the CRLs of `gateway`.
pub fn trusting_with_crls(root: &Ca, gateway: &Gateway) -> Arc<TrustStore> {
    let mut authorities = TrustStore::with_revocations(gateway.revocations.clone());
    authorities.add(root.certificate.as_bytes()).unwrap();
    Arc::new(authorities)
}

/// Puts a CRL into force that was issued `made` seconds after `EPOCH_S`.
pub fn revoke(lab: &Lab, root: &Ca, serials: &[u64], made: u64) {
    let own = Certificate::from_pem(root.certificate.as_bytes()).unwrap();
    let octets = root.revoke(serials, (EPOCH_S + made, 1_800_000_000));
    assert!(lab.gateway.revocations.put(RevocationList::parse_all(&octets, &own).unwrap().remove(0).into()));
}

/// A test PKI: one root CA and the gateway's credential.
pub struct Corp {
    pub root: Ca,
    gateway: Arc<Credential>,
}

impl Corp {
    pub fn new(key: Key) -> Corp {
        let root = Ca::root("Corp");
        let gateway = credential(&root.issue("gateway", &["gw.example.org"], key));
        Corp { root, gateway }
    }

    /// Returns a policy with certificates on both sides. `shape` modifies the connection.
    pub fn policy(&self, shape: impl FnOnce(&mut Connection)) -> Gateway {
        let mut gateway = policy();
        gateway.connections[0].local_auth = Auth::Certificate(self.gateway.clone());
        gateway.connections[0].remote_auth = Auth::Certificate(trusting(&self.root));
        shape(&mut gateway.connections[0]);
        gateway
    }

    /// Returns the credentials of a client that has this certificate and trusts the root.
    pub fn client(&self, own: &Issued) -> Certificates {
        let trust_store = Some(trusting(&self.root));
        Certificates { own: Some(credential(own)), trust_store, epoch_s: EPOCH_S }
    }

    pub fn anna(&self, key: Key) -> Certificates {
        self.client(&self.root.issue("anna", &["anna@example.org"], key))
    }

    /// Returns a valid certificate of Anna with the private key of another.
    pub fn anna_with_wrong_key(&self) -> Certificates {
        let [own, other] = [(); 2].map(|()| self.root.issue("anna", &["anna@example.org"], Key::P256));
        let key = crypto::signature::SigningKey::from_pem(other.key.as_bytes()).unwrap();
        let own = Credential {
            roots: Vec::new(),
            ca_key_hashes: Vec::new(),
            chain: credential(&own).chain.clone(),
            key,
        };
        Certificates { own: Some(Arc::new(own)), ..self.anna(Key::P256) }
    }

    /// Returns certificates that must not authenticate Anna, each with the reason that the gateway reports.
    pub fn unacceptable(&self) -> [(Certificates, &'static str); 4] {
        let anna = &["anna@example.org"];
        let issue =
            |shape: fn(&mut rcgen::CertificateParams)| self.root.issue_with("anna", anna, Key::P256, shape);
        let expired = issue(|it| it.not_after = rcgen::date_time_ymd(2023, 1, 1));
        let mail = issue(|it| it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::EmailProtection]);
        let bob = self.root.issue("bob", &["bob@example.org"], Key::P256);
        [
            (Ca::root("Other").issue("anna", anna, Key::P256), "a certificate from an untrusted CA"),
            (expired, "a certificate that has expired or is not yet valid"),
            (mail, "a certificate for another purpose"),
            (bob, "the certificate does not match the identity"),
        ]
        .map(|(issued, reason)| (self.client(&issued), reason))
    }
}

/// Starts a client that sends small fragments. Returns it with its first request.
pub fn start(lab: &mut Lab, config: Config, certificates: Certificates) -> (Client, Vec<Datagram>) {
    let (mut client, output) = Client::with_certificates(config, certificates, Millis(lab.now), &mut lab.rng);
    client.set_max_message_len(FRAGMENT_LEN);
    (client, output.datagrams)
}

pub fn try_connect(lab: &mut Lab, config: Config, certificates: Certificates) -> Client {
    let (mut client, first) = start(lab, config, certificates);
    lab.settle(&mut client, first);
    client
}

//= test EX-2
//= test IK-29
//= test IK-44
//= test IK-45
//= test IK-55
//= test IK-106
#[test]
fn every_key_type_authenticates_both_sides() {
    for (ours, theirs) in
        [(Key::P256, Key::P384), (Key::P384, Key::Ed25519), (Key::Ed25519, Key::Rsa), (Key::Rsa, Key::P256)]
    {
        let corp = Corp::new(ours);
        let mut lab = Lab::with(corp.policy(|_| {}));
        let client = try_connect(&mut lab, client_config("anna"), corp.anna(theirs));
        assert!(client.is_up(), "{ours:?} {theirs:?}: {:?} {:?}", client.ended(), lab.events);
        lab.assert_in_sync(&client);
        assert!(lab.sent.len() > 2, "the gateway's certificate is sent in fragments");
    }
}

/// One side uses a pre-shared key and the other a certificate, in both arrangements.
#[test]
fn sides_can_use_different_methods() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(corp.policy(|connection| connection.remote_auth = Auth::Psk));
    let certificates = Certificates { own: None, ..corp.anna(Key::P256) };
    assert!(try_connect(&mut lab, client_config("anna"), certificates).is_up(), "{:?}", lab.events);

    let mut lab = Lab::with(corp.policy(|connection| connection.local_auth = Auth::Psk));
    let certificates = Certificates { trust_store: None, ..corp.anna(Key::P256) };
    assert!(try_connect(&mut lab, client_config("anna"), certificates).is_up(), "{:?}", lab.events);
}

//= test IK-46
#[test]
fn every_certified_identity_is_accepted() {
    let corp = Corp::new(Key::P256);
    let names = ["anna.example.org", "anna@example.org", "198.51.100.7", "2001:db8::7"];
    let issued = corp.root.issue("anna", &names, Key::P256);
    let own = credential(&issued);
    let subject = Identity::subject_of(own.certificate());
    let key_id = own.certificate().key.as_ref().unwrap().sha1().to_vec();
    let key_id = Identity { kind: IdKind::KeyId, data: key_id };
    let named = names.iter().map(|name| Identity::parse(name)).chain([subject, key_id]);
    for identity in named {
        let mut lab = Lab::with(
            corp.policy(|connection| connection.remote_id = IdPattern(identity.to_string()).into()),
        );
        let config = Config { local_id: identity.clone(), ..client_config("anna") };
        let client = try_connect(&mut lab, config, corp.client(&issued));
        assert!(client.is_up(), "{identity}: {:?}", lab.events);
        assert_eq!(lab.only().peer_id, identity);
    }
}

/// DNS name constraints do not stop a CA from putting a host name into a subject or an email address.
//= test IK-46
#[test]
fn identity_of_another_type_is_rejected() {
    let corp = Corp::new(Key::P256);
    let issued = corp.root.issue("boss.corp.org", &["eve@boss.corp.org"], Key::P256);
    let subject = Identity::subject_of(credential(&issued).certificate());
    for identity in [subject, Identity::parse("eve@boss.corp.org")] {
        for by_tls in [false, true] {
            let mut lab = Lab::with(if by_tls { crate::eap_tls::policy(&corp) } else { corp.policy(|_| {}) });
            lab.gateway.connections[0].remote_id = IdPattern("*.corp.org".into()).into();
            let config = Config { local_id: identity.clone(), ..client_config("anna") };
            let (mut client, first) = start(&mut lab, config, corp.client(&issued));
            if by_tls {
                client.log_in_with_tls("boss.corp.org", crypto::tls::Version::Tls13, false);
            }
            lab.settle(&mut client, first);
            let reported = lab.refusals().iter().any(|it| it.contains("identity type does not match"));
            assert!(lab.records.is_empty() && reported, "{identity}: {:?}", lab.events);
        }
    }
}

/// During a CA rollover the gateway has a certificate from each CA, and a client trusts one of them.
//= test IK-45
#[test]
fn certreq_selects_gateway_certificate() {
    let (corp, next) = (Corp::new(Key::P256), Ca::root("Next"));
    let hash = |root: &Ca| sha1(&[&trusting(root).certificates()[0].spki]).to_vec();
    let mut newer = next.issue("gateway", &["gw.example.org"], Key::P256);
    newer.certificate.push_str(&next.certificate);
    let mut gateway = corp.policy(|_| {});
    let (name, local_auth) = ("next".into(), Auth::Certificate(credential(&newer)));
    gateway.connections.push(Connection { name, local_auth, ..gateway.connections[0].clone() });
    for trusted in [&corp.root, &next] {
        let mut lab = Lab::with(gateway.clone());
        let mut config = client_config("anna");
        let own = [PayloadType::IDi, PayloadType::CERT, PayloadType::AUTH, PayloadType::CP, PayloadType::SA];
        let own = own.into_iter().chain([PayloadType::TSi, PayloadType::TSr]).map(PayloadSlot::Own);
        let request = CertReq { encoding: CertEncoding::X509_SIGNATURE, ca_hashes: hash(trusted) };
        config.dialect.auth = own.chain([PayloadSlot::Always(request.into())]).collect();
        let certificates = Certificates { trust_store: Some(trusting(trusted)), ..corp.anna(Key::P256) };
        let (mut client, first) = start(&mut lab, config, certificates);
        let reply = lab.deliver(&first[0]);
        let reported = Message::parse(&reply[0].octets).unwrap().payloads;
        assert_eq!(reported.cert_reqs().next().unwrap().ca_hashes, hash(&corp.root));
        lab.continue_with(&mut client, &reply);
        assert!(client.is_up(), "{:?}", client.ended());
        assert_eq!(
            lab.only().connection,
            gateway.connections[0].name,
            "CERTREQ must not select the connection"
        );
    }
}

/// Only the administrator sees the reason. The peer always gets AUTHENTICATION_FAILED.
//= test IK-51
#[test]
fn refusal_does_not_reveal_reason() {
    let corp = Corp::new(Key::P256);
    let none = Certificates { own: None, ..corp.anna(Key::P256) };
    for (certificates, reason) in corp.unacceptable().into_iter().chain([
        (corp.anna_with_wrong_key(), "invalid signature"),
        (none, "the authentication method does not match the configuration"),
    ]) {
        let mut lab = Lab::with(corp.policy(|_| {}));
        let client = try_connect(&mut lab, client_config("anna"), certificates);
        assert_eq!(client.ended(), AUTH_FAILED, "{reason}");
        assert!(lab.records.is_empty(), "{reason}");
        assert!(lab.refusals().contains(&reason), "{reason}: {:?}", lab.events);
    }
}

#[test]
fn client_rejects_untrusted_gateway() {
    let (corp, other) = (Corp::new(Key::P256), Corp::new(Key::P256));
    let mut lab = Lab::with(corp.policy(|_| {}));
    let certificates = Certificates { trust_store: Some(trusting(&other.root)), ..corp.anna(Key::P256) };
    let client = try_connect(&mut lab, client_config("anna"), certificates);
    assert!(!client.is_up());
}

/// Completes IKE_SA_INIT. Returns the client and the fragments of its IKE_AUTH request.
fn fragments(lab: &mut Lab, corp: &Corp) -> (Client, Vec<Datagram>) {
    let (mut client, first) = start(lab, client_config("anna"), corp.anna(Key::P256));
    let auth = lab.step(&mut client, &first);
    assert!(auth.len() > 2, "{} fragments", auth.len());
    (client, auth)
}

/// Fragments arrive out of order and duplicated, with forged ones among them.
//= test IK-108
#[test]
fn forged_fragments_do_not_disturb_reassembly() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(corp.policy(|_| {}));
    let (mut client, auth) = fragments(&mut lab, &corp);
    let (last, others) = auth.split_last().unwrap();
    for fragment in others.iter().rev() {
        for octet in [40, fragment.octets.len() - 1] {
            let mut forged = fragment.clone();
            forged.octets[octet] ^= 1;
            assert!(lab.deliver(&forged).is_empty());
            assert_eq!(lab.drops.pop(), Some(DropReason::Integrity));
        }
        // A forged fragment that claims a higher total must fail the integrity check.
        let mut forged = fragment.clone();
        forged.octets[35] += 1;
        assert!(lab.deliver(&forged).is_empty());
        assert_eq!(lab.drops.pop(), Some(DropReason::Integrity));
        assert!(lab.deliver(fragment).is_empty());
        assert!(lab.deliver(fragment).is_empty());
        assert_eq!(lab.drops.pop(), Some(DropReason::Fragment), "a second copy");
    }
    lab.settle(&mut client, vec![last.clone()]);
    assert!(client.is_up(), "{:?}", lab.events);
}

/// Each retransmitted request triggers exactly one identical copy of all reply fragments.
//= test IK-15
//= test EX-1
//= test IK-110
#[test]
fn retransmitted_request_gets_all_fragments_from_any_node() {
    let corp = Corp::new(Key::Rsa);
    let mut lab = Lab::with(corp.policy(|_| {}));
    let (mut client, auth) = fragments(&mut lab, &corp);
    let reply = lab.deliver_all(&auth);
    assert!(reply.len() > 1);
    assert_eq!(lab.deliver_all(&auth), reply);
    lab.take_over();
    assert_eq!(lab.deliver_all(&auth), reply, "by the next owner");
    lab.client_handle(&mut client, &reply);
    lab.assert_in_sync(&client);
}

/// Reassembly state is lost with the owner. The standby has the half-open SA, so a retransmission is enough.
#[test]
fn auth_survives_takeover_between_fragments() {
    let corp = Corp::new(Key::P256);
    for delivered in 0..3 {
        let mut lab = Lab::with(corp.policy(|_| {}));
        let (mut client, auth) = fragments(&mut lab, &corp);
        let mirrored = lab.export_changed();
        auth.iter().take(delivered).for_each(|fragment| assert!(lab.deliver(fragment).is_empty()));
        lab.take_over_with(|_, _| mirrored);
        auth.iter().skip(delivered).for_each(|fragment| {
            if delivered > 0 {
                assert!(lab.deliver(fragment).is_empty(), "the first ones are missing");
            }
        });
        lab.settle(&mut client, auth);
        assert!(client.is_up(), "{delivered}: {:?}", lab.events);
        lab.assert_in_sync(&client);
        assert_eq!(lab.exchanges(ExchangeResult::Done), 2, "one IKE_SA_INIT and one IKE_AUTH");
    }
}

/// Many peers send all fragments but one. Memory stays bounded, and a legitimate client still connects.
//= test IK-108
#[test]
fn reassembly_is_bounded_in_memory_and_time() {
    let corp = Corp::new(Key::P256);
    let mut lab = Lab::with(corp.policy(|_| {}));
    let anna = corp.anna(Key::P256);
    for peer in 0..200 {
        lab.outside = Some(Ipv4Addr::new(203, 0, 113, peer).into());
        let (mut client, first) = start(&mut lab, client_config("anna"), anna.clone());
        let mut to_gateway = first;
        // The gateway may request a cookie first.
        while to_gateway.len() == 1 {
            to_gateway = lab.step(&mut client, &to_gateway);
        }
        to_gateway.pop();
        to_gateway.iter().for_each(|fragment| assert!(lab.deliver(fragment).is_empty()));
        lab.now += 1;
    }
    let buffered = lab.endpoint.as_ref().unwrap().fragment_bytes();
    assert!((1..=ipsec::limits::REASSEMBLY_PER_SEGMENT).contains(&buffered), "{buffered}");
    let client = try_connect(&mut lab, client_config("anna"), anna);
    assert!(client.is_up(), "{:?}", lab.drops);
    lab.sleep(ipsec::limits::HALF_OPEN_MS);
    assert_eq!(lab.endpoint.as_ref().unwrap().fragment_bytes(), 0);
}
