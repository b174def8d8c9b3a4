//! Tests for identities, selection, pools and secret files, in both dialects.

use crypto::Secret;
use crypto::mschapv2::PasswordHash;
use ipsec::policy::IdKind;

use super::certificates::{diagnose, with_all_files};
use super::*;

const STAFF: &str = r#"version = 1
[pools.staff]
addresses = "10.99.0.0/24"
[connections.staff]
local  = { id = "gw.example.org", auth = "psk" }
remote = { id = "*", auth = "psk" }
pool   = "staff"
[connections.staff.children.net]
local_ts = ["10.10.0.0/24"]
[secrets.all]
ids = ["*"]
psk = { file = "branch1.psk" }
"#;
const BEST: (&str, &str) = ("version = 1", "version = 1\nselection = \"best\"");
const CERTIFIED: &str = "auth = \"cert\", cert = \"gw.pem\", key = \"gw.key\"";

fn edited(edits: &[(&str, &str)]) -> GatewaySource {
    let text = edits.iter().fold(STAFF.to_owned(), |text, (from, to)| text.replacen(from, to, 1));
    with_all_files(&text).with_dialect(Dialect::V2)
}

#[test]
fn new_keys_and_values_need_dialect_2() {
    for edit in [
        BEST,
        ("10.99.0.0/24", "10.99.0.200/24"),
        ("10.99.0.0/24", "10.99.0.5-10.99.0.9"),
        ("pool   = \"staff\"", "pool = [\"staff\"]"),
        ("id = \"gw.example.org\", ", ""),
        ("[secrets.all]", "[secrets.j]\nids = [\"jürgen\"]\neap = { file = \"alice.pw\" }\n[secrets.all]"),
    ] {
        assert_eq!(diagnose(&edited(&[edit])), Vec::<String>::new(), "{edit:?}");
        assert!(compile(&edited(&[edit]).with_dialect(Dialect::V1), 1).is_err(), "{edit:?}");
    }
}

#[test]
fn mistakes_are_reported() {
    let remote = |to| ("id = \"*\"", to);
    for (edits, expected) in [
        (vec![("10.99.0.0/24", "10.99.0.255/24")], "contains no address to lease"),
        (vec![("10.99.0.0/24", "10.99.0.9-::1")], "contains no address to lease"),
        (
            vec![("\"10.99.0.0/24\"", "[\"10.99.0.9-10.99.1.0\", \"10.99.1.0/24\"]")],
            "10.99.1.0/24 overlaps pool",
        ),
        (vec![("\"10.99.0.0/24\"", "[\"10.99.0.7\", \"10.99.0.0/16\"]")], "10.99.0.0/16 overlaps pool"),
        (vec![("pool   = \"staff\"", "pool = [\"staff\", \"guests\"]")], "[pools.guests] is not defined"),
        (vec![("pool   = \"staff\"", "pool = []")], "pool is empty"),
        (vec![("pool   =", "preference = 4\npool =")], "preference requires selection"),
        (vec![remote("eap_id = \"anna\"")], "eap_id requires an EAP method"),
        (vec![BEST, remote("id = \"asn1gn:x\"")], "this identity type is not supported"),
        (vec![BEST, remote("id = \"branch*\"")], "matches only itself"),
        (vec![BEST, ("gw.example.org", "10.0.0.0/8")], "the local identity must be exact"),
        (vec![remote("id = \"10.0.0.0/8\""), ("[\"*\"]", "[\"11.0.0.1\"]")], "no secret matches the peers"),
        (vec![remote("id = \"anna\""), ("[\"*\"]", "[\"gw.example.org\"]")], "no secret matches the peers"),
    ] {
        let messages = diagnose(&edited(&edits));
        std::assert_matches!(&messages[..], [only] if only.contains(expected), "{expected}: {messages:?}");
    }
    let own = edited(&[BEST, remote("id = \"anna\""), ("[\"*\"]", "[\"gw.example.org\"]")]);
    assert_eq!(diagnose(&own), Vec::<String>::new(), "a secret that names the gateway is for every peer");
}

#[test]
fn local_identity_has_a_type_and_a_default() {
    let local = |text: &str| {
        let source = edited(&[("id = \"gw.example.org\", auth = \"psk\"", text)]);
        compile(&source, 1).unwrap().connections.remove(0).local_id
    };
    assert_eq!(local("auth = \"psk\""), Identity::ANY);
    for (id, kind) in [("keyid:gw", IdKind::KeyId), ("gw:1", IdKind::Fqdn), ("O=Example, CN=gw", IdKind::Dn)]
    {
        assert_eq!(local(&format!("id = {id:?}, auth = \"psk\"")).kind, kind, "{id}");
    }
    assert_eq!(local(CERTIFIED).to_string(), "O=Example, CN=gateway");
    assert_eq!(local(&format!("id = \"/o = Example/CN=gateway\", {CERTIFIED}")), local(CERTIFIED));
}

#[test]
fn pools_lease_exactly_their_ranges() {
    let entries =
        r#"["10.99.0.200/24", "10.99.1.255-10.99.3.0", "10.99.4.0", "10.99.5.0/24", "fd00::10/120"]"#;
    let gateway = compile(&edited(&[("\"10.99.0.0/24\"", entries)]), 1).unwrap();
    let pool = &gateway.pools[0];
    let ranges = pool.leasable(true).chain(pool.leasable(false));
    assert_eq!(
        ranges.map(|range| format!("{}-{}", range.first, range.last)).collect::<Vec<_>>().join(" "),
        "10.99.0.200-10.99.0.254 10.99.1.255-10.99.3.0 10.99.4.0-10.99.4.0 10.99.5.1-10.99.5.254 fd00::10-fd00::ff"
    );
    let is_routed = |ip: &str| pool.contains(ip.parse().unwrap());
    assert_eq!(["10.99.0.199", "10.99.0.200", "10.99.2.7"].map(is_routed), [false, true, true]);
}

#[test]
fn secret_files_lose_only_a_byte_order_mark_and_one_line_end() {
    const KEY: &str = "a pre-shared key of some length";
    let framed = |start: &[u8], end: &[u8]| [start, KEY.as_bytes(), end].concat();
    let (marked, wide) =
        (framed(b"\xef\xbb\xbf", b""), KEY.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    for (dialect, file, secret, warning) in [
        (Dialect::V2, framed(b"\xef\xbb\xbf", b"\r\n"), framed(b"", b""), None),
        (Dialect::V1, marked.clone(), marked, Some("a byte order mark")),
        (Dialect::V2, framed(b"", b" \n"), framed(b"", b" "), Some("trailing white space")),
        (Dialect::V2, framed(b"", b"\n\n"), framed(b"", b"\n"), Some("trailing white space")),
        (Dialect::V2, framed(b"\x80", b" "), framed(b"\x80", b" "), None),
        (Dialect::V2, wide.clone(), wide, Some("UTF-16")),
    ] {
        let mut source = edited(&[]).with_dialect(dialect);
        source.files.insert("branch1.psk".into(), Secret::from(file));
        assert_eq!(compile(&source, 1).unwrap().secrets[0].psk.as_bytes(), secret);
        let messages = diagnose(&source);
        assert_eq!(messages.len(), usize::from(warning.is_some()), "{messages:?}");
        assert!(warning.is_none_or(|text| messages[0].contains(text)), "{messages:?}");
    }
}

#[test]
fn many_inline_secrets_give_one_warning() {
    let users: String =
        (0..3_000).map(|n| format!("[secrets.u{n}]\nids = [\"u{n}@corp.org\"]\neap = \"pw{n}\"\n")).collect();
    let source = with_all_files(&(STAFF.to_owned() + &users)).with_dialect(Dialect::V2);
    assert_eq!(diagnose(&source), ["15:1 secret: the secret is stored inline (and 2999 more)"]);
    let gateway = compile(&source, 1).unwrap();
    assert_eq!(gateway.password(&Identity::parse("U2500@corp.org")), Some(&PasswordHash::of("pw2500")));
    assert_eq!(gateway.password(&Identity::parse("u3000@corp.org")), None);
}

#[test]
fn identities_are_listed_and_commas_draw_a_warning() {
    let with = |id: &str| edited(&[("id = \"*\"", &format!("id = {id}"))]).with_dialect(Dialect::V3);
    let gateway = compile(&with("['anna', '*.example.org']"), 1).unwrap();
    let admits = |name| gateway.client_identities(&gateway.connections[0], name).is_some();
    assert_eq!(["anna", "a.example.org", "bert"].map(admits), [true, true, false]);
    assert!(compile(&with("['a', 'b']").with_dialect(Dialect::V2), 1).is_err());
    for (source, expected) in [
        (with("['a', 'O=Example, CN=b']"), None),
        (with("'a, b'"), Some("\"a, b\" is one identity")),
        (edited(&[("[\"*\"]", "['*', 'a,b']")]), Some("\"a,b\" is one identity")),
        (with("[]"), Some("id is empty")),
        (with("['a', 1]"), Some("expected a string")),
        (with(&format!("{:?}", ["a"; 1_001])), Some("more than 1000 entries")),
    ] {
        let messages = diagnose(&source);
        assert_eq!(messages.len(), usize::from(expected.is_some()), "{messages:?}");
        assert!(expected.is_none_or(|text| messages[0].contains(text)), "{messages:?}");
    }
}

#[test]
fn certified_identity_needs_the_type_of_the_entry_that_it_matches() {
    let remote = ("id = \"*\", auth = \"psk\"", "id = ['*.corp.org', 'anna@other.org'], auth = 'cert'");
    let ca = ("[pools", "[authorities.a]\nfile = 'corp-ca.pem'\n[pools");
    let gateway = compile(&edited(&[remote, ca]).with_dialect(Dialect::V3), 1).unwrap();
    let admits = |name| gateway.client_identities(&gateway.connections[0], name).is_some();
    assert_eq!(["a.corp.org", "anna@other.org", "eve@a.corp.org"].map(admits), [true, true, false]);
}

#[test]
fn only_completely_shadowed_connections_draw_a_warning() {
    // The selection, the method or both methods, the keys of two connections, and whether the first shadows the second.
    for (selection, auth, first, second, expected) in [
        ("first", "psk", "", "remote.id = 'anna'", true),
        ("first", "psk", "remote.id = 'anna'", "", false),
        ("first", "psk", "remote.id = '*.org'", "remote.id = ['*@a.org', 'B.org']", true),
        ("first", "psk", "remote.id = '*.org'", "remote.id = ['a.org', 'b.net']", false),
        ("first", "psk", "remote.id = ['a', 'b']", "remote.id = 'B'", true),
        ("first", "psk", "remote.id = '10.0.0.0/8'", "remote.id = '10.1.0.0/16'", true),
        ("first", "psk", "remote.id = '10.0.0.0/16'", "remote.id = '10.0.0.0/8'", false),
        ("first", "psk", "remote.address = '192.0.2.0/24'", "remote.address = '192.0.2.7'", true),
        ("first", "psk", "remote.address = '192.0.2.7'", "", false),
        ("first", "psk", "local.address = '192.0.2.1'", "", false),
        ("first", "psk", "ike = 'aes128gcm16-prfsha256-x25519'", "", false),
        ("first", "psk", "", "remote.id = 'a'\nremote.address = '192.0.2.7'\nstart = 'always'", false),
        ("first", "cert", "remote.id = 'O=A, CN=*'", "remote.id = 'O=A, CN=b'\nremote.authority = 'a'", true),
        ("first", "cert", "remote.id = '*.org'", "remote.id = '*@a.org'", false),
        ("first", "cert", "remote.revocation = 'strict'", "", false),
        ("first", "cert", "", "remote.cert = 'gw.pem'", false),
        ("first", "eap-mschapv2", "", "remote.id = 'anna'", true),
        ("first", "eap-mschapv2", "remote.eap_id = 'anna'", "", false),
        ("first", "eap-radius", "", "remote.groups = 'a'", true),
        ("first", "eap-radius", "remote.groups = 'a'", "", false),
        ("first", "eap-radius", "pool = 'p'", "pool = 'p'", true),
        ("first", "eap-radius", "pool = 'p'", "pool = 'q'", false),
        ("first", "eap-radius eap-mschapv2", "remote.groups = 'a'", "", true),
        ("first", "eap-mschapv2 eap-radius", "", "", true),
        ("first", "eap-mschapv2 eap-radius", "remote.eap_id = 'anna'", "", false),
        ("best", "psk", "", "remote.id = 'anna'", false),
        ("best", "psk", "", "preference = 1", false),
        ("best", "psk", "remote.id = 'anna'", "remote.id = 'anna'", true),
        ("best", "eap-mschapv2", "", "remote.eap_id = 'anna'", true),
    ] {
        let (first_auth, second_auth) = auth.split_once(' ').unwrap_or((auth, auth));
        let [first, second] = [(first_auth, first), (second_auth, second)].map(|(auth, keys)| {
            let remote_ts = if keys.starts_with("pool") { "" } else { ", remote_ts = '10.20.0.0/24'" };
            format!(
                "local.auth = 'cert'\nlocal.cert = 'gw.pem'\nlocal.key = 'gw.key'\nremote.auth = '{auth}'\n\
                 children.net = {{ local_ts = '10.10.0.0/24'{remote_ts} }}\n{keys}"
            )
        });
        let text = format!(
            "version = 1\nselection = '{selection}'\nauthorities.a.file = 'corp-ca.pem'\n\
             pools.p.addresses = '10.98.0.0/24'\npools.q.addresses = '10.99.0.0/24'\n\
             radius.a = {{ servers = '10.0.0.1', secret.file = 'corp.secret' }}\n\
             [connections.one]\n{first}\n[connections.two]\n{second}\n"
        );
        let source = with_all_files(&text).with_dialect(Dialect::V3);
        let messages = diagnose(&source);
        let warns = messages.iter().any(|it| it.contains("connection \"two\" is shadowed by \"one\""));
        assert_eq!((compile(&source, 1).is_ok(), warns), (true, expected), "{text}{messages:?}");
    }
}

#[test]
fn check_and_access_follow_the_order_of_eap_methods() {
    use ipsec::policy::Identity;

    let connection = |name: &str| {
        let (method, keys) = match name {
            "local" => ("mschapv2", ""),
            "phones" => ("mschapv2", "remote.id = 'phone.corp.org'"),
            "bob" => ("tls", "remote.id = 'bob@corp.org'"),
            "preferred" => ("tls", "preference = 1"),
            "staff" => ("radius", "remote.id = '*@corp.org'"),
            "corp" => ("tls", "remote.id = '*@corp.org'"),
            method => (method, ""),
        };
        format!(
            "[connections.{name}]\nlocal = {{ auth = 'cert', cert = 'gw.pem', key = 'gw.key' }}\n{keys}\n\
             remote.auth = 'eap-{method}'\nchildren.net = {{ local_ts = '10.10.0.0/24', remote_ts = '10.20.0.0/24' }}\n"
        )
    };
    // The selection, the connections, the shadowed ones, and those for a name with and without a local password.
    for (selection, names, shadowed, with_password, without) in [
        ("first", "tls radius local", "radius", "local", "tls"),
        ("first", "radius local", "local", "radius", "radius"),
        ("first", "radius tls", "tls", "radius", "radius"),
        ("first", "local radius", "radius", "local", ""),
        ("first", "radius bob local", "bob local", "radius", "radius"),
        ("first", "local staff radius", "staff radius", "local", ""),
        ("first", "local tls", "", "local", "tls"),
        ("first", "bob radius local", "", "radius", "radius"),
        ("first", "corp staff radius", "", "corp staff", "corp staff"),
        ("best", "radius local preferred", "", "local", "radius preferred"),
        ("best", "local phones", "", "local phones", ""),
    ] {
        let text = format!(
            "version = 1\nselection = '{selection}'\nauthorities.a.file = 'corp-ca.pem'\n\
             secrets.anna = {{ ids = 'anna@corp.org', eap.file = 'corp.secret' }}\n\
             secrets.unused = {{ ids = '*', psk.file = 'corp.secret' }}\n\
             radius.a = {{ servers = '10.0.0.1', secret.file = 'corp.secret' }}\n{}",
            String::from_iter(names.split(' ').map(connection))
        );
        let gateway = compile(&with_all_files(&text).with_dialect(Dialect::V3), 1).unwrap();
        let found = gateway.connections.iter().enumerate().filter(|(at, _)| gateway.shadowing(*at).is_some());
        assert_eq!(Vec::from_iter(found.map(|(_, it)| &it.name[..])).join(" "), shadowed, "{names}");
        for (user, expected) in [("anna@corp.org", with_password), ("carl@corp.org", without)] {
            let id = Identity::parse(user);
            let logins = gateway.logins(&id, None, None);
            let usable = Vec::from_iter(logins.iter().map(|(it, _)| &it.name[..]));
            assert_eq!(usable.join(" "), expected, "{user} with {names}");
        }
    }
}
