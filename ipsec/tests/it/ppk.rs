//! Post-quantum pre-shared keys: admission with a matching, different or missing key.

use std::sync::Arc;

use crypto::Secret;
use crypto::certificate::{PeerRules, TrustStore};
use crypto::kex::Group;
use ipsec::client::{self, EndReason};
use ipsec::policy::{AdditionalKe, Auth, Gateway, IdPattern, Ppk};
use ipsec::wire::NotifyType;

use crate::additional_ke::with_additional;
use crate::ca::Key;
use crate::certificates::{Corp, start};
use crate::common::lab::{AUTH_FAILED, Lab, client_config, policy, secret};
use crate::eap::{ANNA, PASSWORD, log_in_with};
use crate::start::Sites;

const KEY: &[u8] = b"one that no quantum computer will guess";

fn with_ppk(mut gateway: Gateway, id: &str, required: bool) -> Gateway {
    gateway.ppks = vec![secret("quantum", KEY)];
    gateway.connections[0].ppk = Ppk { id: IdPattern(id.into()), required };
    gateway
}

fn client_ppk(id: &str, key: &[u8], required: bool) -> Option<client::Ppk> {
    Some(client::Ppk { id: id.into(), key: Secret::from_slice(key), required })
}

//= test EX-11
//= test PP-1
//= test PP-2
//= test PP-3
#[test]
fn ppk_admission_follows_both_policies() {
    let refused = AUTH_FAILED;
    let (known, none) = (with_ppk(policy(), "*", false), policy());
    let required = with_ppk(policy(), "*", true);
    for (what, gateway, ppk, end) in [
        ("both have it", &known, client_ppk("quantum", KEY, true), None),
        ("both have it, and the gateway requires it", &required, client_ppk("quantum", KEY, false), None),
        ("another key of the same name", &known, client_ppk("quantum", b"a guess", false), refused),
        ("a name that the gateway does not know", &known, client_ppk("other", KEY, false), None),
        ("an unknown name, and the client requires it", &known, client_ppk("other", KEY, true), refused),
        (
            "an unknown name, and the gateway requires a PPK",
            &required,
            client_ppk("other", KEY, false),
            refused,
        ),
        ("the client has none", &known, None, None),
        ("the client has none, and the gateway requires one", &required, None, refused),
        ("the gateway has none", &none, client_ppk("quantum", KEY, false), None),
        (
            "the gateway has none, and the client requires it",
            &none,
            client_ppk("quantum", KEY, true),
            Some(EndReason::NotAuthentic),
        ),
        (
            "a PPK that this connection does not allow",
            &with_ppk(policy(), "site*", false),
            client_ppk("quantum", KEY, false),
            None,
        ),
    ] {
        let mut lab = Lab::with(gateway.clone());
        let mut client = lab.attempt(client::Config { ppk, ..client_config("anna") });
        assert_eq!(client.ended(), end, "{what}: {:?}", lab.events);
        if end.is_some() {
            assert!(lab.records.is_empty(), "{what}");
            continue;
        }
        lab.assert_in_sync(&client);
        lab.run(&mut client, client::ClientCommand::RekeyIke);
        lab.assert_in_sync(&client);
    }
}

/// A PPK with ML-KEM, with a certificate and with a password, where PPK_IDENTITY accompanies the last AUTH. The owner
/// fails at every step.
//= test PP-4
#[test]
fn ppk_works_with_certificate_and_password() {
    let corp = Corp::new(Key::P256);
    let additional = AdditionalKe::first(Group::MlKem768);
    for by_password in [false, true] {
        let gateway = if by_password { crate::eap::policy(&corp) } else { corp.policy(|_| {}) };
        let gateway = with_ppk(with_additional(gateway, additional), "*", true);
        for (key, admitted) in [(KEY, true), (b"a guess", false)] {
            let mut lab = Lab::with(gateway.clone());
            let ike = gateway.connections[0].ike.clone();
            let config =
                client::Config { ike, ppk: client_ppk("quantum", key, true), ..client_config("anna") };
            let (mut client, first) = match by_password {
                true => log_in_with(&mut lab, &corp, config, (ANNA, PASSWORD)),
                false => start(&mut lab, config, corp.anna(Key::P256)),
            };
            crate::eap::settle_with_takeovers(&mut lab, &mut client, first);
            assert_eq!(
                client.is_up(),
                admitted,
                "{by_password} {admitted}: {:?} {:?}",
                client.ended(),
                lab.events
            );
            if admitted {
                lab.assert_in_sync(&client);
            }
        }
    }
}

#[test]
fn requiring_a_ppk_ends_only_the_tunnels_that_used_none() {
    let corp = Corp::new(Key::P256);
    let mut authorities = TrustStore::default();
    authorities.add(corp.root.certificate.as_bytes()).unwrap();
    let authorities = Arc::new(authorities.with_rules(PeerRules::default()));
    let certified = corp.policy(|it| it.remote_auth = Auth::Certificate(authorities));
    for (gateway, by_certificate) in [(policy(), false), (certified, true)] {
        for (uses_ppk, is_of_first_release) in [(false, false), (true, false), (true, true)] {
            let mut lab = Lab::with(with_ppk(gateway.clone(), "*", false));
            let ppk = client_ppk("quantum", KEY, true).filter(|_| uses_ppk);
            let config = client::Config { ppk, ..client_config("anna") };
            let (mut client, first) = if by_certificate {
                start(&mut lab, config, corp.anna(Key::P256))
            } else {
                lab.client(config)
            };
            lab.settle(&mut client, first);
            lab.run(&mut client, client::ClientCommand::RekeyIke);
            if is_of_first_release {
                let record = Arc::make_mut(lab.records.values_mut().next().unwrap());
                record.secrets.clear();
                record.certified.iter_mut().for_each(|path| path.profile = None);
            }
            lab.gateway.connections[0].ppk.required = true;
            lab.engine(|endpoint, ctx| endpoint.reconfigured(ctx));
            lab.pass(&mut client, 0);
            let end = (!uses_ppk).then_some(EndReason::GatewayDeleted);
            assert_eq!(client.ended(), end, "{by_certificate} {uses_ppk} {is_of_first_release}");
        }
    }
}

/// Two pontoon gateways, one of which initiates.
//= test PP-2
//= test PP-3
#[test]
fn initiator_negotiates_ppk() {
    let refused = ("the peer refused IKE_AUTH", Some(NotifyType::AUTHENTICATION_FAILED));
    type Shape = fn(&mut Gateway, &mut Gateway);
    type Failure = (&'static str, Option<NotifyType>);
    let cases: [(&str, Shape, Option<Failure>); 6] = [
        ("both have it", |_, _| {}, None),
        (
            "only we have it, and it is optional",
            |lyon, paris| {
                lyon.connections[0].ppk.required = false;
                (paris.connections[0].ppk, paris.ppks) = (Ppk::default(), Vec::new());
            },
            None,
        ),
        (
            "the peer has another of that name",
            |_, paris| paris.ppks = vec![secret("quantum", b"a guess")],
            Some(refused),
        ),
        (
            "the peer has other PPKs, and ours is optional",
            |lyon, paris| {
                lyon.connections[0].ppk.required = false;
                paris.connections[0].ppk = Ppk::default();
                paris.ppks = vec![secret("other", KEY)];
            },
            None,
        ),
        (
            "the peer has none",
            |_, paris| (paris.connections[0].ppk, paris.ppks) = (Ppk::default(), Vec::new()),
            Some(("the peer does not use the required post-quantum pre-shared key", None)),
        ),
        (
            "our PPK was removed",
            |lyon, _| lyon.ppks.clear(),
            Some(("the post-quantum pre-shared key is not configured", None)),
        ),
    ];
    for (what, shape, failure) in cases {
        let mut sites = Sites::initiating(|lyon, paris| {
            (*lyon, *paris) =
                (with_ppk(lyon.clone(), "quantum", true), with_ppk(paris.clone(), "quantum", true));
            shape(lyon, paris);
        });
        sites.pass(0);
        assert_eq!(sites.failures().first().copied(), failure, "{what}");
        match failure {
            None => sites.assert_one(),
            Some(_) => assert!(sites.lyon.records.is_empty() && sites.paris.records.is_empty(), "{what}"),
        }
    }
}
