//! Tests for RADIUS authentication settings and their diagnostics.

use ipsec::policy::{Auth, DpdIdle};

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
fn idle_peers_are_checked_rarely_only_without_dpd_networks_and_radius() {
    let (off, set) = (DpdIdle::default(), |ms| DpdIdle { ms, is_for_nat_clients: false });
    const ROUTER: &str =
        "children.lan = { local_ts = '10.11.0.0/24', remote_ts = ['dynamic', '10.20.0.0/24'] }";
    let default = DpdIdle { ms: 300_000, is_for_nat_clients: true };
    // The second column says whether the connection has RADIUS, and with accounting.
    for (dialect, accounting, keys, expected, message) in [
        (Dialect::V6, None, "", Some(default), None),
        (Dialect::V5, None, "", Some(off), None),
        (Dialect::V6, Some(false), "", Some(off), None),
        (Dialect::V6, Some(true), "", Some(off), None),
        (Dialect::V6, None, ROUTER, Some(off), None),
        (Dialect::V6, None, "dpd = '30s'", Some(off), None),
        (Dialect::V6, Some(false), "dpd = '10s'\ndpd_idle = '20s'", Some(set(20_000)), None),
        (Dialect::V6, Some(false), "dpd_idle = '0s'", Some(set(u64::MAX)), Some("omits the checks")),
        (Dialect::V6, Some(true), "dpd_idle = '1m'", Some(off), Some("has no effect")),
        (Dialect::V6, Some(false), "dpd_idle = '20s'", None, Some("is shorter than dpd")),
        (Dialect::V5, Some(false), "dpd_idle = '1m'", None, Some("dpd_idle")),
    ] {
        let toml = match accounting {
            Some(is_on) => STAFF.replace("accounting = true", &format!("accounting = {is_on}")),
            None => super::passwords::STAFF.to_owned(),
        };
        let source = staff(&toml.replace("pool   =", &format!("{keys}\npool ="))).with_dialect(dialect);
        let what = format!("{dialect:?} {accounting:?} {keys}");
        assert_eq!(compile(&source, 1).ok().map(|it| it.connections[0].dpd_idle), expected, "{what}");
        let messages = diagnose(&source).concat();
        assert!(message.map_or(messages.is_empty(), |it| messages.contains(it)), "{what}: {messages}");
    }
}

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

#[test]
fn methods_and_names_need_dialect_3() {
    let with = |keys: &str, dialect| {
        let source = staff(&STAFF.replace("requests = true", keys)).with_dialect(dialect);
        compile(&source, 1)
            .ok()
            .map(|gateway| (gateway.radius[0].methods.len(), gateway.radius[0].names_verified))
    };
    for (keys, in_v2, in_v3) in [
        ("", Some((0, true)), Some((0, false))),
        ("names_verified = true", None, Some((0, true))),
        ("methods = [\"eap-peap\", \"eap-tls\"]", None, Some((2, false))),
        ("methods = \"eap-md5\"\nkeyless_eap = true", None, Some((1, false))),
        ("methods = \"eap-md5\"", None, None),
        ("methods = \"peap\"", None, None),
        ("methods = []", None, None),
        ("[pools.server]\nfrom_radius = true", None, Some((0, false))),
        ("[pools.server]\nfrom_radius = false", None, None),
    ] {
        assert_eq!((with(keys, Dialect::V2), with(keys, Dialect::V3)), (in_v2, in_v3), "{keys}");
    }
}

#[test]
fn radius_pools_of_strongswan_keep_their_name_servers() {
    let swanctl = "connections.a {\nlocal.auth = psk\nlocal.id = gw\nremote.auth = psk\npools = radius, names\n\
                   children.n.local_ts = 10.10.0.0/24\n}\npools.names.dns = 10.10.0.53\n\
                   secrets.ike.secret = a key of sufficient length\n";
    let starter = "conn a\n left=192.0.2.1\n leftsubnet=10.10.0.0/24\n right=%any\n rightsourceip=%radius\n \
                   rightdns=10.10.0.53\n authby=secret\n auto=add\n";
    for (name, text) in [("swanctl.conf", swanctl), ("ipsec.conf", starter)] {
        let dir = tempfile::tempdir().unwrap();
        crate::testing::write(
            dir.path(),
            &[(name, text), ("ipsec.secrets", ": PSK \"a key of sufficient length\"\n")],
        );
        let service = || (vec![std::net::IpAddr::from([192, 0, 2, 1])], Vec::new());
        let load = |dialect| GatewaySource::load_for(&dir.path().join(name), dialect, service).unwrap();
        assert!(load(Dialect::V2).gateway.is_none(), "{name}");
        let loaded = load(Dialect::V3);
        let (report, gateway) = (loaded.report.render(false), loaded.gateway);
        assert!(
            gateway.is_some_and(|it| it.pools[0].is_unbounded() && it.pools[0].dns.len() == 1),
            "{report}"
        );
        assert!(report.contains("gets no address from pool"), "{report}");
    }
}
