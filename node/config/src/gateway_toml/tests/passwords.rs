//! Tests for password users, the setup that built-in clients expect, and its diagnostics.

use crypto::mschapv2::PasswordHash;
use ipsec::policy::{Auth, Identity};

use super::super::*;
use super::certificates::{assert_edits_report, diagnose, with_all_files as staff};

/// The gateway authenticates by certificate and its clients by password, as in docs/reference/configuration.md.
pub(super) const STAFF: &str = r#"version = 1
[pools.staff]
addresses = "10.99.0.0/16"
[connections.staff]
local  = { id = "gw.example.org", auth = "cert", cert = "gw.pem", key = "gw.key" }
remote = { id = "*", auth = "eap-mschapv2" }
pool   = "staff"
[connections.staff.children.net]
local_ts = ["10.10.0.0/24"]
[secrets.alice]
ids  = ["alice"]
eap  = { file = "alice.pw" }
"#;

#[test]
fn password_users_compile() {
    let staff = staff(STAFF);
    assert_eq!(diagnose(&staff), Vec::<String>::new());
    let gateway = compile(&staff, 1).unwrap();
    std::assert_matches!(gateway.connections[0].remote_auth, Auth::Eap);
    // The file's trailing newline is not part of the password.
    assert_eq!(gateway.password(&Identity::parse("alice")), Some(&PasswordHash::of("wonderland")));
    assert_eq!(gateway.password(&Identity::parse("bob")), None);
    assert!(gateway.secrets.is_empty(), "a password is not a pre-shared key");
}

#[test]
fn managed_users_need_no_secrets() {
    let source = staff(&STAFF[..STAFF.find("[secrets").unwrap()]).with_dialect(ipsec::policy::Dialect::V2);
    assert_eq!(diagnose(&source), Vec::<String>::new());
    assert!(compile(&source, 1).unwrap().users.is_empty());
}

/// One table may hold both, for a peer that uses either method.
#[test]
fn section_can_hold_password_and_psk() {
    let both = staff(&STAFF.replace("eap  =", "psk  = { file = \"branch1.psk\" }\neap  ="));
    assert_eq!(diagnose(&both), Vec::<String>::new());
    let gateway = compile(&both, 1).unwrap();
    let alice = Identity::parse("alice");
    assert!(gateway.psk(&alice).is_some() && gateway.password(&alice).is_some());
}

#[test]
fn password_errors_are_reported() {
    let cases = [
        (
            "auth = \"cert\", cert = \"gw.pem\", key = \"gw.key\"",
            "auth = \"psk\"",
            "5:1 conflict: passwords require a gateway certificate: any holder of the pre-shared key \
             could pose as the gateway",
        ),
        (
            "auth = \"cert\", cert",
            "auth = \"eap-mschapv2\", cert",
            "5:42 value: \"eap-mschapv2\" is not a valid value for auth",
        ),
        (
            "auth = \"eap-mschapv2\"",
            "auth = \"eap-mschapv2\", authority = \"x\"",
            "6:45 conflict: authority requires auth = \"cert\" or \"eap-tls\"",
        ),
        ("[\"alice\"]", "[\"CORP\\\\alice\"]", "11:9 value: \"CORP\\\\alice\" is not a valid user name"),
        ("[\"alice\"]", "[\"alice liddell\"]", "11:9 value: \"alice liddell\" is not a valid user name"),
        ("alice.pw", "empty.pw", "12:17 secret: the secret is empty"),
        ("alice.pw", "long.pw", "12:17 secret: the password has more than 256 characters"),
        ("alice.pw", "gone.pw", "12:17 file: the file \"gone.pw\" was not supplied"),
        (
            "eap  = { file = \"alice.pw\" }",
            "eap  = \"wonderland\"",
            "12:1 secret: the secret is stored inline",
        ),
        ("eap  =", "pas  =", "10:10 missing: secrets.alice has no psk"),
        (
            "id = \"*\"",
            "id = \"*@example.org\"",
            "4:14 reference: no password matches the users of connection \"staff\"",
        ),
    ];
    assert_edits_report(STAFF, &cases);
}
