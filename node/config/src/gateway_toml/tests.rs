//! Tests for compiling `gateway.toml` and for reporting all of its errors in one pass.

use ipsec::policy::suites::{modern_esp, modern_ike};
use ipsec::policy::{Identity, Ppk, Start, Unique};

use super::*;

pub mod certificates;
mod containers;
mod eap_tls;
mod logins;
mod passwords;
mod paths;
mod radius;
mod selection;
mod starting;

fn source(toml: &str) -> GatewaySource {
    let files =
        [("branch1.psk", "a pre-shared key of some length\n"), ("short.psk", "short"), ("empty.psk", "\n")];
    certificates::source(toml, &files)
}

fn diagnose(toml: &str) -> Vec<String> {
    certificates::diagnose(&source(toml))
}

const SITE: &str = r#"
version = 1
[connections.branch]
local  = { id = "gw", auth = "psk" }
remote = { address = "198.51.100.40", id = "branch1", auth = "psk" }
[connections.branch.children.lan]
local_ts  = ["10.10.0.0/24"]
remote_ts = ["10.20.0.0/16"]
[secrets.branch1]
ids = ["branch1"]
psk = { file = "branch1.psk" }
"#;

#[test]
fn site_to_site_connection_gets_defaults() {
    assert_eq!(diagnose(SITE), Vec::<String>::new());
    let gateway = compile(&source(SITE), 7).unwrap();
    assert_eq!(gateway.revision, 7);
    let connection = &gateway.connections[0];
    assert_eq!(connection.name, "branch");
    assert_eq!(connection.local_id.to_string(), "gw");
    assert_eq!(connection.remote_id, IdPattern("branch1".into()).into());
    assert_eq!(connection.remote_address, "198.51.100.40".parse::<std::net::IpAddr>().unwrap().into());
    assert_eq!(connection.ike, modern_ike());
    assert_eq!(
        (connection.unique, connection.dpd_ms, connection.rekey_ms),
        (Unique::Replace, 30_000, 14_400_000)
    );
    let child = &connection.children[0];
    assert_eq!((child.local_ts.len(), child.remote_ts.len()), (1, 1));
    assert_eq!((child.rekey_after_ms, child.rekey_bytes, child.strict_replay), (3_600_000, 500 << 30, false));
    assert_eq!(child.esp, modern_esp());
    // The file's trailing newline is not part of the key.
    assert_eq!(
        gateway.psk(&Identity::parse("branch1")).unwrap().as_bytes(),
        b"a pre-shared key of some length"
    );
}

#[test]
fn explicit_options_and_pool_are_read() {
    let text = r#"
version = 1
[pools.staff]
addresses = ["10.99.0.0/16", "2001:db8:99::/64"]
dns = ["10.10.0.53"]
[connections.zulu]
local  = { id = "gw.example.org", auth = "psk" }
remote = { id = "*", auth = "psk" }
ike    = ["aes256gcm16-prfsha384-ecp384", "aes128gcm16-prfsha256-x25519"]
pool   = "staff"
unique = "never"
dpd    = "0s"
rekey  = "90m"
start  = "none"
[connections.zulu.children.net]
local_ts = ["10.10.0.0/24", "2001:db8::/32"]
esp      = ["aes128gcm16", "chacha20poly1305"]
rekey    = { after = "1h", bytes = "5GiB" }
replay   = "bounded"
[connections.alpha]
local  = { id = "gw.example.org", auth = "psk" }
remote = { id = "*.example.org", auth = "psk" }
ike    = "modern"
pool   = "staff"
[connections.alpha.children.net]
local_ts = "0.0.0.0/0"
rekey    = "2h"
replay   = "strict"
[secrets.all]
ids = ["*"]
psk = "a pre-shared key in the file"
"#;
    assert_eq!(
        diagnose(text),
        [
            "12:10 advice: connection \"zulu\" disables dpd: a dead peer is detected only at rekey",
            "31:1 secret: the secret is stored inline",
        ]
    );
    let gateway = compile(&source(text), 1).unwrap();
    let names: Vec<_> = gateway.connections.iter().map(|connection| connection.name.as_str()).collect();
    assert_eq!(names, ["zulu", "alpha"], "connections keep the order of the file");
    let zulu = &gateway.connections[0];
    assert_eq!((zulu.ike.len(), zulu.unique, zulu.dpd_ms, zulu.rekey_ms), (2, Unique::Never, 0, 5_400_000));
    assert_eq!(zulu.children[0].rekey_bytes, 5 << 30);
    assert_eq!((zulu.children[0].remote_ts.len(), zulu.children[0].strict_replay), (0, false));
    let child = &gateway.connections[1].children[0];
    assert_eq!((child.rekey_after_ms, child.strict_replay), (7_200_000, true));
    assert_eq!(gateway.pool("staff").unwrap().addresses.len(), 2);
}

/// An unimplemented option is rejected by name, never ignored.
#[test]
fn unsupported_option_is_rejected_by_name() {
    let text = r#"
version = 1
[pools.staff]
addresses = "10.99.0.0/16"
dns       = ["10.10.0.53"]
[connections.staff]
local  = { id = "gw.example.org", auth = "psk" }
remote = { id = "*", auth = "eap-peap" }
pool   = "staff"
[connections.staff.children.net]
local_ts = ["10.10.0.0/24"]
"#;
    assert_eq!(diagnose(text), ["8:29 not-built: auth = \"eap-peap\" is not supported yet"]);
}

#[test]
fn ppk_ids_are_separate_from_peer_identities() {
    let with = |ppk: &str, secret: &str| {
        let secret = format!("[secrets.q]\nids = [\"branch1\"]\n{secret}\n[secrets.branch1]");
        SITE.replace("[connections.branch.ch", &format!("{ppk}\n[connections.branch.ch"))
            .replace("[secrets.branch1]", &secret)
    };
    let (exact, secret) = ("ppk = { id = \"branch1\", required = true }", "ppk = { file = \"branch1.psk\" }");
    let short = "12:16 secret: the secret is short: it can be guessed offline from a recorded IKE_AUTH";
    assert_eq!(diagnose(&with(exact, secret)), [short]);
    let gateway = compile(&source(&with(exact, secret)), 1).unwrap();
    let ppk = &gateway.connections[0].ppk;
    assert_eq!((ppk.initiator_id(), ppk.required), (Some(&b"branch1"[..]), true));
    assert!(gateway.ppk(b"branch1").is_some() && gateway.ppk(b"branch2").is_none());
    assert_eq!(
        (gateway.ppks.len(), gateway.secrets.len()),
        (1, 1),
        "one name can identify both a PPK and a peer"
    );
    assert_eq!(compile(&source(SITE), 1).unwrap().connections[0].ppk, Ppk::default());

    let both = format!("{secret}\npsk = {{ file = \"branch1.psk\" }}");
    for (ppk, secret, expected) in [
        (
            exact.replace("branch1", "other"),
            secret,
            "no post-quantum pre-shared key matches connection \"branch\"",
        ),
        ("ppk = { requird = true }".to_owned(), secret, "unknown key requird in connections.branch.ppk"),
        ("ppk = \"branch1\"".to_owned(), secret, "expected a table"),
        (
            exact.to_owned(),
            &both,
            "a post-quantum key needs its own section, because its ids name keys, not peers",
        ),
        (
            "ppk = { required = true }\nstart = \"always\"".to_owned(),
            secret,
            "its PPK id is not an exact identity, so no PPK can be selected",
        ),
    ] {
        let messages = diagnose(&with(&ppk, secret));
        assert!(messages.iter().any(|messages| messages.contains(expected)), "{expected}: {messages:#?}");
    }
}

#[test]
fn initiated_connection_requires_exact_peer() {
    let initiating =
        SITE.replace("[connections.branch.children", "start = \"always\"\n[connections.branch.children");
    assert_eq!(diagnose(&initiating), Vec::<String>::new());
    let connection = &compile(&source(&initiating), 1).unwrap().connections[0];
    assert_eq!(connection.start, Start::Always);
    assert_eq!(connection.initiation_target().unwrap().1, Some(Identity::parse("branch1")));
    let with_pool = initiating.replace("version = 1", "version = 1\n[pools.a]\naddresses = \"10.9.0.0/16\"");
    for (text, why) in [
        (initiating.replace("address = \"198.51.100.40\", ", ""), "it has no remote.address to initiate to"),
        (
            initiating.replace("id = \"branch1\"", "id = \"branch*\""),
            "its remote id is not an exact identity, so no pre-shared key can be selected",
        ),
        (with_pool.replace("start =", "pool = \"a\"\nstart ="), "it has a pool, so only clients initiate it"),
    ] {
        let messages = diagnose(&text);
        assert_eq!(messages.len(), 1, "{messages:?}");
        assert!(
            messages[0].ends_with(&format!("connection \"branch\" cannot be initiated: {why}")),
            "{messages:?}"
        );
    }
}

#[test]
fn all_errors_are_reported_with_location() {
    let text = r#"version = 2
[pools.staff]
addresses = ["10.99.0.0/16", "10.99.3.0/24", "10.0.0.1/8"]
dsn = ["10.10.0.53"]
[pools.guest]
addresses = "10.99.128.0/24"
[connections.branch]
local  = { auth = "psk" }
remote = { id = "branch1", auth = "pks", adress = "198.51.100.40" }
ike    = ["aes256gcm16-ecp384", "aes192-sha256-modp2048"]
pool   = "stuff"
unique = "sometimes"
dpd    = 30
rekey  = "4 fortnights"
[connections.branch.children.lan]
local_ts  = ["10.10.0.0/16"]
remote_ts = ["10.20.0.0/33"]
rekey     = { after = "10s", bytes = "lots" }
[connections.lonely]
local = { id = "gw*", auth = "psk", cert = "x" }
remote = { id = "absent", auth = "psk" }
[connections.dynamic]
local = { id = "gw", auth = "psk" }
remote = { id = "branch1", auth = "psk" }
[connections.dynamic.children.net]
local_ts = []
esp = []
[secrets.branch1]
ids = ["branch1"]
psk = { file = "gone.psk" }
[secrets.again]
ids = ["branch1", ""]
psk = { file = "short.psk" }
[secrets.nothing]
ids = ["x"]
psk = { file = "empty.psk" }
[conections.x]
"#;
    assert_eq!(
        diagnose(text),
        [
            "1:11 value: unsupported format version",
            "3:30 conflict: 10.99.3.0/24 overlaps pool \"staff\"",
            "3:46 value: 10.0.0.1/8 has host bits set",
            "4:1 unknown-key: unknown key dsn in pools.staff",
            "6:13 conflict: 10.99.128.0/24 overlaps pool \"staff\"",
            "8:1 missing: connections.branch.local has no id",
            "9:35 value: \"pks\" is not a valid value for auth",
            "9:42 unknown-key: unknown key adress in connections.branch.remote",
            "10:11 value: \"aes256gcm16-ecp384\" has no pseudo-random function",
            "10:33 value: aes192 requires cluster version 2",
            "11:10 reference: [pools.stuff] is not defined",
            "12:10 value: \"sometimes\" is not a valid value for unique",
            "13:10 value: a duration needs a unit",
            "14:10 value: \"4 fortnights\" is not a duration",
            "17:14 value: 10.20.0.0/33 is not a network",
            "18:23 value: rekey.after is too small",
            "18:38 value: \"lots\" is not a size",
            "19:14 missing: connections.lonely has no children",
            "19:14 reference: no secret matches the peers of connection \"lonely\"",
            "20:16 value: \"gw*\" is a pattern; the local identity must be exact",
            "20:37 conflict: cert requires auth = \"cert\"",
            "25:31 missing: connections.dynamic.children.net has no local_ts",
            "25:31 missing: connections.dynamic.children.net has no remote_ts, and its connection has no pool",
            "27:1 value: esp is empty, so no proposal can match",
            "30:16 file: the file \"gone.psk\" was not supplied",
            "32:8 conflict: \"branch1\" already has a secret in [secrets.branch1]",
            "32:19 value: \"\" is not a valid identity",
            "33:16 secret: the secret is short: it can be guessed offline from a recorded IKE_AUTH",
            "36:16 secret: the secret is empty",
            "37:2 unknown-key: unknown key conections at the top level",
        ]
    );
}

//= test IN-2
#[test]
fn legacy_profile_is_opt_in_and_warns() {
    let text = SITE
        .replace(
            "[connections.branch.children",
            "ike = [\"modern\", \"legacy\"]\n[connections.branch.children",
        )
        .replace("remote_ts =", "esp = [\"legacy\", \"aes128gcm16\"]\nremote_ts =");
    let warning = "this allows SHA-1 or a 1024-bit group: recorded traffic may be decrypted later";
    assert_eq!(diagnose(&text), [format!("6:18 weak: {warning}"), format!("9:8 weak: {warning}")]);
    let connection = &compile(&source(&text), 1).unwrap().connections[0];
    assert!(connection.accepts_legacy());
    assert_eq!(connection.ike, [modern_ike(), ipsec::policy::suites::legacy_ike()].concat());
    assert!(!compile(&source(SITE), 1).unwrap().connections[0].accepts_legacy());
}

#[test]
fn syntax_error_is_reported_once() {
    let text = SITE
        .replace("ids = [\"branch1\"]", "ids = [\"branch1\"")
        .replace("auth = \"psk\" }\n[conn", "auth = \"eap-peap\" }\n[conn");
    let messages = diagnose(&text);
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(messages[0].contains("not-built") && messages[1].starts_with("11:1 syntax"), "{messages:?}");
}

#[test]
fn malformed_input_does_not_panic() {
    for text in [
        "",
        "=",
        "version",
        "version = 1\n[connections]\nx = 1",
        "[pools]\na = []",
        "secrets = 7",
        "connections.a.children.b = 1",
        "[connections.\"a b\"]",
    ] {
        assert!(compile(&source(text), 1).is_err(), "{text:?}");
    }
    for cut in 0..SITE.len() {
        let _ = examine(&source(&SITE[..cut]), 1);
    }
}
