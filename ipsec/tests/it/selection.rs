//! `selection = "best"` in the engine: what an established SA depends on, and what an EAP client cannot claim. The
//! scenarios `same_as_strongswan` compare the order of connections and secrets with strongSwan.

use crypto::Secret;
use ipsec::admission::{self, Deletion, Denial};
use ipsec::client::Config;
use ipsec::policy::access::Peer;
use ipsec::policy::{Auth, Connection, Gateway, IdPattern, Identity, Matching, RemoteAddress, SharedSecret};
use ipsec::types::Millis;

use crate::ca::Key;
use crate::certificates::{Corp, start, try_connect};
use crate::common::lab::{CLIENT, GATEWAY, Lab, PSK, client_config, policy};
use crate::start::Sites;

fn with(matching: Matching, mut gateway: Gateway) -> Gateway {
    gateway.matching = matching;
    gateway.connections.iter_mut().for_each(|connection| connection.criteria.matching = matching);
    gateway.indexed()
}

fn secret(ids: &[&str], value: &[u8]) -> SharedSecret {
    let ids = ids.iter().map(|id| IdPattern((*id).into())).collect();
    SharedSecret { name: "key".into(), ids, psk: Secret::from_slice(value) }
}

#[test]
fn file_order_decides_unless_selection_is_best() {
    let mut gateway = policy();
    let staff = gateway.connections.remove(0);
    let named =
        |name: String, id: &str| Connection { name, remote_id: IdPattern(id.into()).into(), ..staff.clone() };
    gateway.connections = (0..500).map(|n| named(format!("site{n}"), &format!("*@site{n}.org"))).collect();
    let remote_address = RemoteAddress::from(CLIENT.parse::<std::net::IpAddr>().unwrap());
    gateway.connections.extend([
        named("domain".into(), "*@example.org"),
        named("anna".into(), "anna@example.org"),
        Connection { remote_address, ..named("office".into(), "*") },
    ]);
    for (matching, expected) in
        [(Matching::Text, "domain"), (Matching::First, "domain"), (Matching::Best, "anna")]
    {
        let mut lab = Lab::with(with(matching, gateway.clone()));
        lab.connect(client_config("anna"));
        assert_eq!(lab.only().connection, expected, "{matching:?}");
        let mut lab = Lab::with(with(matching, gateway.clone()));
        lab.connect(Config { local_id: Identity::parse("bert"), ..client_config("anna") });
        assert_eq!(lab.only().connection, "office", "{matching:?}");
    }
}

/// Every secret names the gateway, so after its removal Anna still matches Bert's.
#[test]
fn removal_of_the_used_secret_closes_the_sa() {
    let anna = secret(&["gw.example.org", "anna@example.org"], PSK);
    let bert = secret(&["gw.example.org", "bert@example.org"], b"the key of Bert");
    let keeping = |secrets: &[&SharedSecret]| {
        with(Matching::Best, Gateway { secrets: secrets.iter().copied().cloned().collect(), ..policy() })
    };
    let mut lab = Lab::with(keeping(&[&anna, &bert]));
    lab.connect(client_config("anna"));
    let deletion = |gateway| admission::deletion(&gateway, &lab.only(), Millis(0));
    assert_eq!(deletion(keeping(&[&anna])), None);
    assert_eq!(deletion(keeping(&[&bert])), Some(Deletion::Ike(Denial::Secret)));
}

#[test]
fn key_of_another_peer_proves_no_identity_for_groups() {
    for (name, is_proven) in [("anna", true), ("bert", false)] {
        let secrets = vec![secret(&["gw.example.org", "anna@example.org"], PSK)];
        let mut lab = Lab::with(with(Matching::Best, Gateway { secrets, ..policy() }));
        lab.connect(client_config(name));
        let record = lab.only();
        assert_eq!(
            Peer::of(&record, None, &lab.gateway.connections[0], &lab.gateway).id.is_some(),
            is_proven
        );
    }
}

#[test]
fn sa_depends_on_the_less_specific_key_that_it_used() {
    let corp = Corp::new(Key::P256);
    let keeping = |secrets| {
        with(
            Matching::Best,
            Gateway { secrets, ..corp.policy(|connection| connection.remote_auth = Auth::Psk) },
        )
    };
    let (old, new) = (secret(&["*"], PSK), secret(&["*@example.org"], b"the next key"));
    let mut lab = Lab::with(keeping(vec![old.clone(), new.clone()]));
    let certificates = ipsec::client::Certificates { own: None, ..corp.anna(Key::P256) };
    try_connect(&mut lab, client_config("anna"), certificates);
    let deletion = |gateway| admission::deletion(&gateway, &lab.only(), Millis(0));
    assert_eq!(deletion(keeping(vec![old])), None);
    assert_eq!(deletion(keeping(vec![new])), Some(Deletion::Ike(Denial::Secret)));
}

#[test]
fn default_identity_is_the_requested_one_or_the_service_address() {
    for requested in [None, Some("vpn.example.org")] {
        let mut gateway = policy();
        gateway.connections[0].local_id = Identity::ANY;
        let mut lab = Lab::with(with(Matching::First, gateway));
        lab.connect(Config { gateway_id: requested.map(Identity::parse), ..client_config("anna") });
        assert_eq!(lab.only().local_id, Identity::parse(requested.unwrap_or(GATEWAY)));
    }
}

#[test]
fn initiator_needs_no_identities() {
    let mut sites = Sites::initiating(|lyon, paris| {
        for gateway in [lyon, paris] {
            let connection = &mut gateway.connections[0];
            (connection.local_id, connection.remote_id) = (Identity::ANY, IdPattern("*".into()).into());
            *gateway = with(Matching::Best, gateway.clone());
        }
    });
    sites.pass_in_steps(10_000);
    let (ours, theirs) = (sites.lyon.only(), sites.paris.only());
    assert_eq!((&ours.local_id, &ours.peer_id), (&theirs.peer_id, &theirs.local_id));
    assert_eq!(ours.peer_id, Identity::from(ours.path.peer.ip()));
}

/// EAP does not authenticate IDi.
#[test]
fn eap_tls_user_cannot_claim_the_connection_of_another() {
    let corp = Corp::new(Key::P256);
    for (name, eap_id, admitted) in [
        ("anna", None, true),
        ("eve", None, false),
        ("eve", Some("*@example.org"), true),
        ("eve", Some("bert"), false),
    ] {
        let mut gateway = crate::eap_tls::policy(&corp);
        gateway.connections[0].remote_id = IdPattern("anna@example.org".into()).into();
        gateway.connections[0].criteria.eap_id = eap_id.map(|id| IdPattern(id.into()).into());
        let mut lab = Lab::with(with(Matching::Best, gateway));
        let user = format!("{name}@example.org");
        let own = corp.client(&corp.root.issue(name, &[&user], Key::P256));
        let (mut client, first) = start(&mut lab, client_config("anna"), own);
        client.log_in_with_tls(&user, crypto::tls::Version::Tls13, false);
        lab.settle(&mut client, first);
        assert_eq!(client.is_up(), admitted, "{name} {eap_id:?}: {:?}", lab.events);
    }
}
