//! Tests of the choices and refusals behind a profile. The scenarios `profiles` give the files to their real parsers.

use std::sync::LazyLock;

use ipsec::policy::{Dialect, IdKind};
use node_api::error::Exit;
use node_api::profile::ClientKind::{Android, Apple, Swanctl, Windows};
use node_config::{GatewaySource, compile};

use super::*;
use crate::ca::{Ca, Issued, Key};

const STAFF: &str = r#"version = 1
[authorities.corp]
file = "ca.pem"
[pools.staff]
addresses = "10.99.0.0/16"
dns       = ["10.10.0.53"]
[secrets.alice]
ids = ["alice"]
eap = { file = "alice.pw" }
[secrets.key]
ids = ["*"]
psk = { file = "all.psk" }
[connections.staff]
local  = { id = "gw.example.org", auth = "cert", cert = "gw.pem", key = "gw.key" }
remote = { id = "*", auth = "eap-mschapv2" }
pool   = "staff"
#ike
[connections.staff.children.net]
local_ts = ["10.10.0.0/24", "fd00:10::/64"]
#esp
"#;

const SECOND: &str = r#"
[connections.second]
local  = { id = "gw.example.org", auth = "psk" }
remote = { id = "*", auth = "psk" }
pool   = "staff"
children.net.local_ts = ["10.20.0.0/24"]
"#;

/// The root's certificate, and the gateway's.
static PKI: LazyLock<(String, Issued)> = LazyLock::new(|| {
    let root = Ca::root("corp");
    let own = root.issue("gateway", &["gw.example.org"], Key::Rsa);
    (root.certificate, own)
});

fn request(client: ClientKind) -> Request {
    let user = "alice".to_owned();
    Request {
        user,
        client,
        connection: None,
        server: None,
        ca: Vec::new(),
        password: None,
        without_certificate: false,
        always_on: false,
        post_quantum: false,
    }
}

fn derive_at(service: &str, toml: &str, request: &Request) -> Result<Written, UserError> {
    derive_with(&PKI.1, &[], service, toml, request)
}

fn derive_with(
    own: &Issued,
    system_cas: &[Certificate],
    service: &str,
    toml: &str,
    request: &Request,
) -> Result<Written, UserError> {
    let files = [
        ("ca.pem", PKI.0.as_str()),
        ("gw.pem", &own.certificate),
        ("gw.key", &own.key),
        ("alice.pw", "wonderland"),
        ("all.psk", "a pre-shared key of some length"),
    ];
    let files = files.into_iter().filter(|(name, _)| toml.contains(name));
    let files = files.map(|(name, text)| (name.to_owned(), Secret::from_slice(text.as_bytes()))).collect();
    let source = GatewaySource { toml: toml.to_owned(), files }.with_dialect(Dialect::V2);
    let gateway = &Gateway { addresses: vec![service.parse().unwrap()], ..compile(&source, 1).unwrap() };
    let sources = Sources {
        gateway,
        files: &source.files,
        system_cas,
        cluster_name: "lab",
        cluster_id: b"1",
        has_own_addresses: false,
        managed_password: None,
    };
    Profile::new(request, sources).map(Profile::write)
}

fn derive(toml: &str, request: &Request) -> Result<Written, UserError> {
    derive_at("192.0.2.1", toml, request)
}

fn with_proposals(ike: &str, esp: &str) -> String {
    STAFF.replace("#ike", &format!("ike = [{ike}]")).replace("#esp", &format!("esp = [{esp}]"))
}

#[test]
fn each_client_gets_the_best_proposals_that_it_supports() {
    let (modern, legacy) = (r#""modern""#, r#""legacy""#);
    let mixed = r#""aes256-sha1-modp1024", "aes256-sha256-prfsha512-ecp256", "aes128-sha256-modp2048""#;
    let quantum = r#""aes256gcm16-prfsha384-x25519-ke1_mlkem768""#;
    for (client, ike, esp, expected) in [
        (Swanctl, modern, modern, ["aes256gcm16-prfsha256-x25519", "aes256gcm16-x25519"]),
        (Android, modern, modern, ["aes256gcm16-prfsha256-x25519", "aes256gcm16-x25519"]),
        (Apple, modern, modern, ["aes256gcm16-prfsha256-x25519", "aes256gcm16-x25519"]),
        (Windows, modern, modern, ["aes256gcm16-prfsha256-ecp256", "aes256gcm16-ecp256"]),
        (Windows, legacy, legacy, ["aes256-sha1-prfsha1-modp2048", "aes256-sha1-modp2048"]),
        (
            Apple,
            mixed,
            r#""aes192gcm16", "aes128gcm16-ecp384""#,
            ["aes128-sha256-prfsha256-modp2048", "aes128gcm16-ecp384"],
        ),
        (
            Swanctl,
            quantum,
            r#""aes128gcm16-esn""#,
            ["aes256gcm16-prfsha384-x25519-ke1_mlkem768", "aes128gcm16-x25519-esn"],
        ),
    ] {
        let settings = derive(&with_proposals(ike, esp), &request(client)).unwrap().settings;
        assert_eq!([settings.ike.as_str(), settings.children[0].esp.as_str()], expected, "{client:?} {ike}");
    }
}

#[test]
fn proposal_that_an_error_names_fits_every_client() {
    let (ike, esp) = (r#""aes256gcm16-prfsha384-x25519-ke1_mlkem512""#, r#""aes128gcm16-esn""#);
    let named = |error: UserError| format!("\"{}\"", error.tries[0].split('"').nth(1).unwrap());
    for client in [Apple, Windows, Android] {
        let ike =
            format!("{ike}, {}", named(derive(&with_proposals(ike, esp), &request(client)).unwrap_err()));
        let error = derive(&with_proposals(&ike, esp), &request(client)).unwrap_err();
        assert!(error.what.ends_with("esp proposals of [connections.staff.children.net]"), "{error}");
        derive(&with_proposals(&ike, &format!("{esp}, {}", named(error))), &request(client)).unwrap();
    }
}

#[test]
fn only_connection_that_fits_is_chosen() {
    let both = format!("{STAFF}{SECOND}");
    assert_eq!(derive(&both, &request(Windows)).unwrap().settings.connection, "staff");
    let error = derive(&both, &request(Apple)).unwrap_err();
    assert_eq!((error.exit, error.what.as_str()), (Exit::Usage, "2 connections fit alice: staff, second"));
    let second = |client| Request { connection: Some("second".into()), ..request(client) };
    assert!(derive(&both, &second(Apple)).unwrap().settings.has_secret);
    assert!(derive(&both, &second(Android)).unwrap_err().to_string().contains("pre-shared key"));
}

#[test]
fn requests_that_cannot_work_are_refused() {
    let user = |user: &str| Request { user: user.into(), ..request(Swanctl) };
    let password = |client, text: &str| Request {
        password: Some(Secret::from_slice(text.as_bytes())),
        ..request(client)
    };
    let server = |client, server: &str| Request { server: Some(server.into()), ..request(client) };
    let other_ca = Certificate::from_pem(Ca::root("corp").certificate.as_bytes()).unwrap();
    let (by_certificate, best) = (
        STAFF.replace("eap-mschapv2", "cert"),
        STAFF.replace("version = 1", "version = 1\nselection = \"best\""),
    );
    for (toml, request, exit, expected) in [
        (STAFF, user("bob"), Exit::NotFound, "there is no user bob"),
        (STAFF, user("a\nb"), Exit::Usage, "not a valid user name"),
        (STAFF, user("\u{202e}a"), Exit::Usage, "not a valid user name"),
        (STAFF, user(" "), Exit::Usage, "not a valid user name"),
        (STAFF, password(Apple, "guess"), Exit::Usage, "not the password of alice"),
        (STAFF, password(Windows, "wonderland"), Exit::Usage, "Windows asks for it"),
        (STAFF, server(Swanctl, "a }"), Exit::Usage, "not a host name"),
        (STAFF, server(Windows, "192.0.2.1"), Exit::Usage, "does not name 192.0.2.1"),
        (STAFF, Request { ca: other_ca, ..request(Apple) }, Exit::Usage, "--ca has no root CA"),
        (STAFF, Request { without_certificate: true, ..request(Android) }, Exit::Usage, "needs none"),
        (&by_certificate, request(Android), Exit::Usage, "no entry of [authorities] has a key"),
        (&STAFF.replace("id = \"gw.example.org\", ", ""), request(Apple), Exit::Usage, "set local.id"),
        (&STAFF.replace("id = \"*\"", "id = \"b*\""), request(Apple), Exit::NotFound, "does not admit"),
        (&best.replace("id = \"*\"", "id = \"alice\""), request(Windows), Exit::NotFound, "remote.eap_id"),
    ] {
        let error = derive(toml, &request).unwrap_err();
        assert!(error.exit == exit && error.to_string().contains(expected), "{expected}: {error}");
    }
}

#[test]
fn server_is_a_public_address_or_else_the_name() {
    for (client, service, expected) in [
        (Swanctl, "192.0.2.1", "192.0.2.1"),
        (Swanctl, "10.0.0.1", "gw.example.org"),
        (Apple, "100.64.0.1", "gw.example.org"),
        (Windows, "192.0.2.1", "gw.example.org"),
    ] {
        assert_eq!(derive_at(service, STAFF, &request(client)).unwrap().settings.server, expected);
    }
}

#[test]
fn omissions_are_reported() {
    let without_ca = STAFF.replace("[authorities.corp]\nfile = \"ca.pem\"\n", "");
    let second_child = format!("{STAFF}[connections.staff.children.lab]\nlocal_ts = [\"10.11.0.0/24\"]\n");
    let shadowed = format!(
        "{STAFF}{}",
        STAFF[STAFF.find("[connections").unwrap()..].replace("connections.staff", "connections.late")
    );
    let late = Request { connection: Some("late".into()), ..request(Apple) };
    for (toml, request, expected) in [
        (&without_ca, request(Swanctl), "trusts only the gateway's current certificate"),
        (&without_ca, request(Windows), "must trust it already"),
        (&second_child, request(Android), "uses only the child net"),
        (&shadowed, late, "tries connection staff first"),
    ] {
        let warnings = derive(toml, &request).unwrap().settings.warnings;
        assert!(warnings.len() == 1 && warnings[0].contains(expected), "{expected}: {warnings:?}");
    }
    let with_ca = Request { ca: Certificate::from_pem(PKI.0.as_bytes()).unwrap(), ..request(Apple) };
    let settings = derive(&without_ca, &with_ca).unwrap().settings;
    assert_eq!((settings.ca.as_deref(), settings.warnings.len()), (Some("O=Example, CN=corp"), 0));
    assert_eq!(settings.children[0].routes, ["10.10.0.0/24"], "the pool has no IPv6 address");
}

#[test]
fn renewal_by_another_intermediate_of_a_public_ca_changes_no_profile() {
    let root = Ca::root("public");
    let system =
        Certificate::from_pem((Ca::root("other").certificate + &root.certificate).as_bytes()).unwrap();
    let chains = ["first", "second"].map(|name| {
        let ca = root.intermediate(name, |_| {});
        let mut own = ca.issue("gateway", &["gw.example.org"], Key::P256);
        own.certificate += &ca.certificate;
        own
    });
    for client in [Apple, Windows, Android, Swanctl] {
        let [old, new] = chains
            .each_ref()
            .map(|own| derive_with(own, &system, "192.0.2.1", STAFF, &request(client)).unwrap());
        assert!(old.content == new.content, "{client:?}");
        assert_eq!(old.settings.ca.as_deref(), (client == Swanctl).then_some("O=Example, CN=public"));
        assert!(old.settings.warnings.iter().all(|it| !it.contains("root CA")), "{client:?}");
    }
}

#[test]
fn every_format_is_recognized_and_repeatable() {
    for client in [Apple, Windows, Android, Swanctl] {
        let [one, again] = [(); 2].map(|()| derive(STAFF, &request(client)).unwrap().content);
        assert!(one == again && is_profile(&one.as_bytes()[..256]), "{client:?}");
    }
    assert!(!is_profile(STAFF.as_bytes()));
}

#[test]
fn windows_script_escapes_all_quotes_and_routes_a_full_tunnel() {
    let name = "a'b\u{2019}$(c)";
    let toml = STAFF.replace("[\"alice\"]", &format!("[\"{name}\"]")).replace("10.10.0.0/24", "0.0.0.0/0");
    let script = text_of(&derive(&toml, &Request { user: name.into(), ..request(Windows) }).unwrap().content);
    assert!(
        script.starts_with('\u{feff}') && script.contains("\r\n$user = 'a''b\u{2019}\u{2019}$(c)'\r\n"),
        "{script}"
    );
    assert!(!script.contains("-SplitTunneling") && !script.contains("Add-VpnConnectionRoute"), "{script}");
}

#[test]
fn android_blocks_ipv6_only_beside_a_full_tunnel() {
    for (network, blocks) in [("0.0.0.0/0", Some(true)), ("10.10.0.0/24", None)] {
        let written = derive(&STAFF.replace("10.10.0.0/24", network), &request(Android)).unwrap();
        let document: serde_json::Value = serde_json::from_slice(written.content.as_bytes()).unwrap();
        assert_eq!(document["split-tunneling"]["block-ipv6"].as_bool(), blocks, "{document}");
    }
}

#[test]
fn apple_profile_lists_required_post_quantum_key_exchanges() {
    let toml = with_proposals(
        r#""aes256gcm16-prfsha384-x25519-ke1_mlkem768""#,
        r#""aes256gcm16-x25519-ke2_mlkem1024""#,
    );
    let written = derive(&toml, &request(Apple)).unwrap();
    let xml: String = text_of(&written.content).split_whitespace().collect();
    for methods in ["<integer>36</integer>", "<integer>0</integer><integer>37</integer>"] {
        assert!(
            xml.contains(&format!("<key>PostQuantumKeyExchangeMethods</key><array>{methods}</array>")),
            "{xml}"
        );
    }
    assert_eq!(written.settings.warnings, ["additional key exchanges need macOS 26 or iOS 26"]);
}

fn compact(toml: &str, request: &Request) -> String {
    text_of(&derive(toml, request).unwrap().content).split_whitespace().collect()
}

#[test]
fn apple_profile_offers_ml_kem_with_a_fallback_if_the_gateway_has_both() {
    let fallback = "<key>AllowPostQuantumKeyExchangeFallback</key><integer>1</integer>";
    let method = "<key>PostQuantumKeyExchangeMethods</key><array><integer>36</integer></array>";
    for (ike, expected) in [
        ("modern", (true, true)),
        ("aes256gcm16-prfsha384-x25519", (false, false)),
        ("aes256gcm16-prfsha384-x25519-ke1_mlkem768", (false, true)),
    ] {
        let xml = compact(&with_proposals(&format!("{ike:?}"), r#""modern""#), &request(Apple));
        assert_eq!((xml.contains(fallback), xml.contains(method)), expected, "{ike}");
    }
}

#[test]
fn swanctl_profile_offers_ml_kem_on_request() {
    let proposals = "proposals=aes256gcm16-prfsha256-x25519-ke1_mlkem768,aes256gcm16-prfsha256-x25519dpd";
    let on_request = |client, post_quantum| Request { post_quantum, ..request(client) };
    assert_eq!(
        [false, true].map(|it| compact(STAFF, &on_request(Swanctl, it)).contains(proposals)),
        [false, true]
    );
    let classic = with_proposals(r#""aes256gcm16-prfsha384-x25519""#, r#""modern""#);
    for (gateway, client) in [(STAFF, Windows), (&classic, Swanctl)] {
        assert!(derive(gateway, &on_request(client, true)).unwrap_err().what.contains("ML-KEM"));
    }
}

#[test]
fn always_on_is_written_or_refused() {
    let rule =
        "<key>OnDemandRules</key><array><dict><key>Action</key><string>Connect</string></dict></array>";
    for (client, setting) in [(Apple, rule), (Swanctl, "start_action=startclose_action=start")] {
        let has_setting =
            |always_on| compact(STAFF, &Request { always_on, ..request(client) }).contains(setting);
        assert_eq!([false, true].map(has_setting), [false, true], "{client:?}");
    }
    for client in [Android, Windows] {
        let error = derive(STAFF, &Request { always_on: true, ..request(client) }).unwrap_err();
        assert!(error.what.contains("--always-on"), "{error:?}");
    }
}

#[test]
fn apple_profile_warns_of_removed_algorithms_and_a_dual_stack_split_tunnel() {
    let dual_stack = STAFF.replace("\"10.99.0.0/16\"", "[\"10.99.0.0/16\", \"fd00:99::/112\"]");
    for (toml, expected) in [
        (with_proposals(r#""legacy""#, r#""modern""#), Some("have removed SHA-1")),
        (with_proposals(r#""modern""#, r#""legacy""#), Some("have removed SHA-1")),
        (dual_stack.clone(), Some("split tunnel")),
        (dual_stack.replace("fd00:10::/64", "::/0"), None),
    ] {
        let warnings = derive(&toml, &request(Apple)).unwrap().settings.warnings;
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{warnings:?}");
        assert!(expected.is_none_or(|text| warnings[0].contains(text)), "{warnings:?}");
    }
}

#[test]
fn windows_script_names_the_issuer_and_disables_the_classful_route() {
    for (auth, without_certificate) in [("cert", true), ("eap-mschapv2", false)] {
        let request = Request { without_certificate, ..request(Windows) };
        let script = text_of(&derive(&STAFF.replace("eap-mschapv2", auth), &request).unwrap().content);
        assert_eq!(script.contains("-MachineCertificateIssuerFilter $issuer"), auth == "cert", "{script}");
        assert!(script.contains("DisableClassBasedDefaultRoute=1"), "{script}");
    }
}

#[test]
fn strongswan_identities_keep_their_type() {
    for (kind, data, expected) in [
        (IdKind::Fqdn, "gw.example.org", "gw.example.org"),
        (IdKind::Rfc822, "a+b@example.org", "a+b@example.org"),
        (IdKind::Fqdn, "%any", "fqdn:%any"),
        (IdKind::Fqdn, "10.0.0.1", "fqdn:10.0.0.1"),
        (IdKind::Fqdn, "CN=a", "fqdn:CN=a"),
        (IdKind::Fqdn, "#61", "fqdn:#233631"),
        (IdKind::Fqdn, "é", "fqdn:#c3a9"),
        (IdKind::KeyId, "\0", "keyid:#00"),
    ] {
        assert_eq!(swanctl::identity(&Identity { kind, data: data.into() }), expected);
    }
}

#[test]
fn profile_without_a_user_leaves_the_name_to_the_client() {
    let shared = |client| Request { user: String::new(), ..request(client) };
    for (client, setting) in [(Apple, "AuthName"), (Android, "eap_id"), (Windows, "sign in as")] {
        let has_name = |request| {
            let written = derive(&format!("{STAFF}{SECOND}"), &request).unwrap();
            String::from_utf8_lossy(written.content.as_bytes()).contains(setting)
        };
        let own = Request { connection: Some("staff".into()), ..request(client) };
        assert_eq!([has_name(own), has_name(shared(client))], [true, false], "{client:?}");
    }
    for client in [Apple, Android] {
        let of_corp = derive(&STAFF.replace("id = \"*\"", "id = \"*@corp\""), &shared(client)).unwrap();
        assert!(String::from_utf8_lossy(of_corp.content.as_bytes()).contains("vpn-user@corp"), "{client:?}");
    }
    assert_eq!(derive(STAFF, &shared(Swanctl)).unwrap_err().exit, Exit::Usage);
}
