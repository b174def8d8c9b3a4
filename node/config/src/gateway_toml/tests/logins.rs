//! Tests for the connections that `pontoon access` and `pontoon user` expect for a name.

use crypto::certificate::IssuerId;
use crypto::mschapv2::PasswordHash;
use ipsec::policy::access::Issued;
use ipsec::policy::{ManagedUser, UserName};
use ipsec::types::Millis;

use super::certificates::ca::{Ca, Key};
use super::certificates::with_all_files;
use super::*;

#[test]
fn access_counts_the_connections_that_are_meant_for_a_name() {
    let connection = |name: &str| {
        let (auth, keys) = match name {
            "site" => ("psk", "remote.id = 'anna@corp.org'"),
            "sites" => ("psk", "remote.id = '*@corp.org'"),
            "certified" => ("cert", "remote.id = 'anna@corp.org'"),
            "local" => ("eap-mschapv2", "remote.address = '192.0.2.50'"),
            "radius" => ("eap-radius", ""),
            "admins" => ("eap-radius", "remote.groups = 'admins'"),
            "sales" => ("eap-radius", "remote.groups = 'sales'"),
            auth => (auth, ""),
        };
        format!(
            "[connections.{name}]\nlocal = {{ auth = 'cert', cert = 'gw.pem', key = 'gw.key' }}\n{keys}\n\
             remote.auth = '{auth}'\nchildren.net = {{ local_ts = '10.10.0.0/24', remote_ts = '10.20.0.0/24' }}\n"
        )
    };
    let id = Identity::parse("anna@corp.org");
    let user = ManagedUser::new(UserName::of_identity(&id), PasswordHash::of("secret"), Millis(0));
    // The connections, the `ids` of the key, and the logins of another peer and of a managed user.
    for (names, ids, of_peer, of_user) in [
        ("site radius cert", "*", "site", ""),
        ("sites radius", "*@corp.org", "sites", ""),
        ("certified radius", "*", "certified", ""),
        ("psk radius cert", "anna@corp.org", "psk", ""),
        ("psk radius cert", "*@corp.org", "psk", ""),
        ("psk radius cert", "*", "psk radius cert", ""),
        ("radius", "anna@corp.org", "radius", ""),
        ("local radius psk", "*", "radius psk", "local"),
        ("admins sales", "*", "admins sales", ""),
    ] {
        let text = format!(
            "version = 1\nauthorities.a.file = 'corp-ca.pem'\nsecrets.key = {{ ids = '{ids}', psk.file = 'corp.secret' }}\n\
             radius.a = {{ servers = '10.0.0.1', secret.file = 'corp.secret' }}\n{}",
            String::from_iter(names.split(' ').map(connection))
        );
        let gateway = compile(&with_all_files(&text).with_dialect(Dialect::V3), 1).unwrap();
        let found = [None, Some(&user)].map(|user| {
            Vec::from_iter(gateway.logins(&id, user, None).iter().map(|(it, _)| &it.name[..])).join(" ")
        });
        assert_eq!(found, [of_peer, of_user], "{names} with a key for {ids}");

        // An issued certificate counts only where its CA is trusted.
        if let Some(trusted) = gateway.connection("cert").and_then(|it| it.remote_auth.trust_store()) {
            let issuers = [IssuerId::of(&trusted.certificates()[0]), IssuerId([0; 32])];
            assert_eq!(
                issuers.map(|it| gateway
                    .logins(&id, Some(&user), Some(&[Issued::new(it, "anna@corp.org", &[])]))
                    .len()),
                [1, 0],
                "{names}"
            );
        }
    }
}

#[test]
fn access_gives_an_unverified_name_no_groups() {
    for (keys, name, is_member) in [
        ("", "anna@corp.org", true),
        ("", "unverified:anna@corp.org", false),
        ("methods = ['eap-ttls']", "anna@corp.org", false),
        ("methods = ['eap-ttls']\nnames_verified = true", "anna@corp.org", true),
    ] {
        let text = format!(
            "version = 1\ngroups.staff.ids = '*@corp.org'\n[radius.a]\nservers = '10.0.0.1'\nsecret.file = 'corp.secret'\n{keys}\n\
             [connections.staff]\nlocal = {{ auth = 'cert', cert = 'gw.pem', key = 'gw.key' }}\nremote.auth = 'eap-radius'\n\
             access = 'rules'\nchildren.net = {{ local_ts = '10.10.0.0/24', remote_ts = '10.20.0.0/24' }}\n\
             [access.all]\ngroups = 'staff'\nto = '10.10.0.0/24'\n"
        );
        let (gateway, id) =
            (compile(&with_all_files(&text).with_dialect(Dialect::V3), 1).unwrap(), Identity::parse(name));
        let groups = gateway.access.permit(&gateway.logins(&id, None, None)[0].1).groups();
        assert_eq!(groups == ["staff"], is_member, "{name} with {keys}");
    }
}

#[test]
fn access_follows_the_certificates_of_the_built_in_ca() {
    let root = Ca::root("corp");
    let (own, other) = (root.intermediate("vpn", |_| {}), Ca::root("other"));
    let (server, ca_key) =
        (root.issue("gateway", &["gw.example.org"], Key::P256), own.issuer().key().serialize_pem());
    let files = [
        ("corp.pem", &*root.certificate),
        ("other.pem", &other.certificate),
        ("vpn.pem", &own.certificate),
        ("vpn.key", &ca_key),
        ("gw.pem", &server.certificate),
        ("gw.key", &server.key),
    ];
    // The connections, each named after its CA, and the logins with a valid certificate, without any, and with a revoked one.
    for (names, expected) in [
        ("vpn", ["vpn", "vpn", ""]),
        ("other corp", ["corp", "other corp", "other corp"]),
        ("vpn other", ["vpn", "other", "other"]),
    ] {
        let connection = |name| {
            format!(
                "[connections.{name}]\nlocal = {{ auth = 'cert', cert = 'gw.pem', key = 'gw.key' }}\n\
                 remote = {{ auth = 'cert', authority = '{name}' }}\n\
                 children.net = {{ local_ts = '10.10.0.0/24', remote_ts = '10.20.0.0/24' }}\n"
            )
        };
        let text = format!(
            "version = 1\n[authorities]\ncorp.file = 'corp.pem'\nother.file = 'other.pem'\n\
             vpn = {{ file = 'vpn.pem', key = 'vpn.key' }}\n{}",
            String::from_iter(names.split(' ').map(connection))
        );
        let gateway = compile(&certificates::source(&text, &files).with_dialect(Dialect::V3), 1).unwrap();
        let id = Identity::parse("anna@corp.org");
        let issued = [Issued::new(gateway.issuing_ca.as_ref().unwrap().id, "anna@corp.org", &[])];
        let found = [Some(&issued[..]), None, Some(&[])].map(|issued| {
            Vec::from_iter(gateway.logins(&id, None, issued).iter().map(|(it, _)| &it.name[..])).join(" ")
        });
        assert_eq!(found, expected, "{names}");
    }
}

/// Compiles connections that are given as `NAME: AUTH KEY=VALUE...`, with keys of `remote`. The cluster's CA is `vpn`.
fn with_connections(selection: &str, connections: &[&str]) -> Gateway {
    let (own, other) = (Ca::root("vpn"), Ca::root("other"));
    let [server, anna, boss] = ["gw.example.org", "anna", "boss"].map(|it| own.issue(it, &[it], Key::P256));
    let ca_key = own.issuer().key().serialize_pem();
    let files = [
        ("vpn.pem", &*own.certificate),
        ("vpn.key", &ca_key),
        ("other.pem", &other.certificate),
        ("gw.pem", &server.certificate),
        ("gw.key", &server.key),
        ("anna.pem", &anna.certificate),
        ("boss.pem", &boss.certificate),
        ("secret", "a secret of sufficient length"),
    ];
    let connection = |text: &&str| {
        let (name, rest) = text.split_once(": ").unwrap();
        let (auth, keys) = rest.split_once(' ').unwrap();
        format!(
            "[connections.{name}]\nlocal = {{ id = 'gw.example.org', auth = 'cert', cert = 'gw.pem', key = 'gw.key' }}\n\
             remote = {{ auth = '{auth}', {keys} }}\n\
             children.net = {{ local_ts = '10.10.0.0/24', remote_ts = '10.20.0.0/24' }}\n"
        )
    };
    let text = format!(
        "version = 1\nselection = '{selection}'\nauthorities.other.file = 'other.pem'\n\
         authorities.vpn = {{ file = 'vpn.pem', key = 'vpn.key' }}\n\
         secrets.gateway = {{ ids = 'gw.example.org', psk.file = 'secret' }}\n\
         radius.a = {{ servers = '10.0.0.1', secret.file = 'secret' }}\n{}",
        String::from_iter(connections.iter().map(connection))
    );
    compile(&certificates::source(&text, &files).with_dialect(Dialect::V3), 1).unwrap()
}

#[test]
fn issued_certificate_counts_by_each_of_its_identities_where_it_is_verified() {
    let id = Identity::parse("anna");
    let user = ManagedUser::new(UserName::of_identity(&id), PasswordHash::of("secret"), Millis(0));
    // The connections, and the logins of a managed user and of another holder.
    let cases: [(&[&str], &str, &str); 8] = [
        (&["a: eap-mschapv2 id='anna'", "b: eap-mschapv2 id='*'"], "a", ""),
        (&["a: eap-tls id='anna'", "b: eap-tls id='*'"], "a", "a"),
        (&["a: cert id='anna'", "b: cert id='*'"], "a", "a"),
        (&["a: cert id='CN=*'", "b: eap-mschapv2 id='*'"], "a b", "a"),
        (&["a: cert id='*@example.org'", "b: cert id='*@other.org'"], "a", "a"),
        (&["a: cert id='CN=*', authority='vpn'", "b: cert id='*', authority='other'"], "a", "a"),
        (&["a: cert id='*', cert='boss.pem'", "b: cert id='*'"], "b", "b"),
        (&["a: cert id='*', cert='anna.pem'", "b: cert id='boss'"], "a", "a"),
    ];
    for (connections, of_user, of_holder) in cases {
        let gateway = with_connections("first", connections);
        let issuer = gateway.issuing_ca.as_ref().unwrap().id;
        let issued = [Issued::new(issuer, "anna", &["anna@example.org".to_owned()])];
        let found = [Some(&user), None].map(|user| {
            let logins = gateway.logins(&id, user, Some(&issued));
            Vec::from_iter(logins.iter().map(|(it, _)| &it.name[..])).join(" ")
        });
        assert_eq!(found, [of_user, of_holder], "{connections:?}");
    }
}

#[test]
fn key_of_the_gateway_counts_for_every_peer() {
    let (gateway, id) = (with_connections("best", &["a: psk id='*'"]), Identity::parse("branch"));
    let logins = gateway.logins(&id, None, None);
    assert!(matches!(&logins[..], [(_, peer)] if peer.id.is_none()), "the key proves no identity");
}

#[test]
fn subject_can_select_another_connection_than_the_name() {
    let gateway = with_connections("first", &["a: cert id='*@example.org'", "b: cert id='*'"]);
    let issuer = gateway.issuing_ca.as_ref().unwrap().id;
    let issued = [Issued::new(issuer, "anna@example.org", &["anna".to_owned()])];
    let [address, short] = ["anna@example.org", "anna"].map(Identity::parse);
    let found = [
        gateway.logins(&address, None, Some(&issued)),
        gateway.logins(&short, None, Some(&issued)),
        gateway.subject_logins(None, &issued[0]),
    ];
    let names = found.map(|logins| Vec::from_iter(logins.iter().map(|(it, _)| &it.name[..])).join(" "));
    assert_eq!(names, ["a", "b a", "b"]);
}

#[test]
fn radius_login_takes_the_first_connection_unless_the_server_names_a_pool() {
    let connection = |name: &str, network: u8| {
        format!(
            "pools.{name}.addresses = '10.99.{network}.0/24'\n\
             connections.{name} = {{ local = {{ auth = 'cert', cert = 'gw.pem', key = 'gw.key' }}, \
             remote.auth = 'eap-radius', pool = '{name}', children.net.local_ts = '10.10.0.0/24' }}\n"
        )
    };
    let text = format!(
        "version = 1\nradius.a = {{ servers = '10.0.0.1', secret.file = 'corp.secret' }}\n{}{}",
        connection("first", 1),
        connection("second", 2)
    );
    let gateway = compile(&with_all_files(&text).with_dialect(Dialect::V3), 1).unwrap();
    let id = Identity::parse("anna");
    assert_eq!(Vec::from_iter(gateway.logins(&id, None, None).iter().map(|(it, _)| &it.name[..])), ["first"]);
    assert_eq!(gateway.other_ways_in("anna").len(), 2);
}

#[test]
fn other_ways_in_omit_only_what_no_spelling_selects() {
    let cases: [(&[&str], &str); 8] = [
        (&["a: eap-mschapv2 id='anna'", "b: eap-radius id='*'"], "b"),
        (&["a: eap-mschapv2 id='*'", "b: eap-radius id='*'"], ""),
        (&[r"a: eap-radius id='CORP\*'"], "a"),
        (&["a: eap-radius id='*@partner.org'"], ""),
        (&["a: cert id='O=Corp, CN=*', authority='other'"], "a"),
        (&["a: cert id='O=Corp, CN=Anna', authority='other'"], "a"),
        (&["a: cert id='O=Savannah, CN=branch', authority='other'"], ""),
        (&["a: cert id='*', authority='vpn'"], ""),
    ];
    for (connections, expected) in cases {
        let gateway = with_connections("first", connections);
        let found = Vec::from_iter(gateway.other_ways_in("anna").into_iter().map(|it| &it.name[..]));
        assert_eq!(found.join(" "), expected, "{connections:?}");
    }
}
