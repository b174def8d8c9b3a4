//! Tests for RADIUS authentication settings and their diagnostics.

use super::super::*;
use super::certificates::{assert_edits_report, diagnose, with_all_files as staff};

const STAFF: &str = r#"version = 1
[pools.staff]
addresses = "10.99.0.0/16"
[radius.corp]
servers = ["10.10.0.5:1645", "10.10.0.6", "[2001:db8::5]:1812"]
secret  = { file = "corp.secret" }
timeout = "2s"
accounting = true
requests = true
[connections.staff]
local  = { id = "gw.example.org", auth = "cert", cert = "gw.pem", key = "gw.key" }
remote = { id = "*", auth = "eap-radius" }
pool   = "staff"
[connections.staff.children.net]
local_ts = ["10.10.0.0/24"]
"#;

#[test]
fn radius_section_compiles() {
    let staff = staff(STAFF);
    assert_eq!(diagnose(&staff), Vec::<String>::new());
    let gateway = compile(&staff, 1).unwrap();
    let Auth::Radius(radius) = &gateway.connections[0].remote_auth else {
        panic!("expected RADIUS authentication")
    };
    assert_eq!(Some(radius), gateway.radius("corp"));
    let servers: Vec<String> = radius.servers.iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["10.10.0.5:1645", "10.10.0.6:1812", "[2001:db8::5]:1812"]);
    assert_eq!(radius.secret.as_bytes(), b"a secret of some length");
    assert_eq!((radius.timeout_ms, radius.accounting, radius.requests), (2_000, true, true));
}

#[test]
fn long_timeout_needs_dialect_2() {
    use ipsec::policy::Dialect::{V1, V2};
    for (timeout, dialect, expected) in
        [("15s", V1, Some(15_000)), ("16s", V1, None), ("2m", V2, Some(120_000)), ("121s", V2, None)]
    {
        let source = staff(&STAFF.replace("2s", timeout)).with_dialect(dialect);
        assert_eq!(
            compile(&source, 1).ok().map(|gateway| gateway.radius[0].timeout_ms),
            expected,
            "{timeout}"
        );
    }
}

#[test]
fn radius_errors_are_reported() {
    let second =
        "[radius.lab]\nservers = \"10.10.0.7\"\nsecret = { file = \"corp.secret\" }\n[connections.staff]";
    let cases = [
        ("[radius.corp]", "[radius.corp]\nserver = 1", "5:1 unknown-key: unknown key server in radius.corp"),
        (
            "servers = [\"10.10.0.5:1645\", ",
            "servers = [\"radius.example.org\", ",
            "5:12 value: \"radius.example.org\" is not an address with a port",
        ),
        (":1645", ":65535", "5:12 value: \"10.10.0.5:65535\" is not an address with a port"),
        ("secret  = { file = \"corp.secret\" }\n", "", "4:9 missing: radius.corp has no secret"),
        ("corp.secret", "gone.secret", "6:20 file: the file \"gone.secret\" was not supplied"),
        (
            "corp.secret",
            "short.secret",
            "6:20 secret: the secret is short: it can be guessed offline from a recorded response",
        ),
        (
            "{ file = \"corp.secret\" }",
            "\"a secret of some length\"",
            "6:1 secret: the secret is stored inline",
        ),
        ("\"2s\"", "\"1m\"", "7:11 value: timeout is out of range"),
        ("= true", "= \"yes\"", "8:14 value: expected a boolean, found a string"),
        ("[radius.corp]", "[pools.other]", "12:22 reference: no RADIUS server is configured"),
        ("[connections.staff]", second, "15:22 reference: several RADIUS sections are defined; select one"),
        (
            "\"eap-radius\"",
            "\"eap-radius\", radius = \"crop\"",
            "12:52 reference: [radius.crop] is not defined",
        ),
        (
            "\"eap-radius\"",
            "\"eap-mschapv2\", radius = \"corp\"",
            "12:45 conflict: radius requires auth = \"eap-radius\"",
        ),
        (
            "auth = \"cert\", cert = \"gw.pem\", key = \"gw.key\"",
            "auth = \"psk\"",
            "11:1 conflict: passwords require a gateway certificate: any holder of the pre-shared key \
             could pose as the gateway",
        ),
    ];
    assert_edits_report(STAFF, &cases);
}
