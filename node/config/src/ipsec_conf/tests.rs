//! Tests the reading of `ipsec.conf` and `ipsec.secrets` by the `gateway.toml` and the diagnostics that result.

use std::fs;

use super::*;
use crate::gateway_toml::tests::certificates::ca::{Ca, Key};

const SECRETS: &str = ": PSK \"a key of sufficient length\"\n";
const SITE: &str = "conn site
    left=192.0.2.1
    leftsubnet=10.10.0.0/24
    right=198.51.100.7
    rightsubnet=10.20.0.0/16
    authby=secret
    auto=add
";

struct Read {
    loaded: Loaded,
    toml: toml::Table,
}

/// Reads the first of `files` on a gateway with the address 192.0.2.1.
fn read_files(files: &[(&str, &str)]) -> Read {
    let dir = tempfile::tempdir().unwrap();
    crate::testing::write(dir.path(), files);
    let (path, text) = (dir.path().join(files[0].0), files[0].1);
    assert!(is_ipsec_conf(&path, text));
    let loaded = load_on(&path, text, Dialect::V2, &[], &[IpAddr::from([192, 0, 2, 1])]);
    Read { toml: loaded.source.toml.parse().unwrap(), loaded }
}

fn read(conf: &str, secrets: &str) -> Read {
    read_files(&[("ipsec.conf", conf), ("ipsec.secrets", secrets)])
}

impl Read {
    /// Requires that there is no error, and these values at dotted paths. `-` stands for an absent key.
    #[track_caller]
    fn has(&self, prefix: &str, expected: &[(&str, &str)]) {
        assert!(self.loaded.gateway.is_some(), "{:?}", self.errors());
        let root = toml::Value::Table(self.toml.clone());
        for (path, expected) in expected {
            let found = prefix.split('.').chain(path.split('.')).try_fold(&root, |table, key| table.get(key));
            let found = found.map_or("-".to_owned(), |value| value.to_string().replace('"', ""));
            assert_eq!(found, *expected, "{path} in {}", self.loaded.source.toml);
        }
    }

    fn listed(&self, errors: bool) -> Vec<String> {
        let report = &self.loaded.report;
        let all = report.diagnostics.iter().filter(|it| it.is_error() == errors);
        all.map(|it| format!("{}: {}", report.position(it).0, it.text)).collect()
    }

    fn errors(&self) -> Vec<String> {
        self.listed(true)
    }
}

#[test]
fn defaults_are_those_of_the_starter() {
    read(SITE, SECRETS).has(
        "connections.site",
        &[
            ("local.id", "192.0.2.1"),
            ("local.auth", "psk"),
            ("remote.id", "198.51.100.7"),
            ("remote.address", "198.51.100.7"),
            ("unique", "replace"),
            ("reauth", "171m"),
            ("rekey", "0s"),
            ("children.site.rekey.after", "51m"),
            ("children.site.start", "-"),
        ],
    );
}

#[test]
fn settings_are_translated() {
    for (added, path, expected) in [
        ("auto=start", "children.site.start", "always"),
        ("auto=route", "children.site.start", "trap"),
        ("reauth=no\n ikelifetime=8h\n rekeymargin=30m", "rekey", "450m"),
        ("rekey=no", "children.site.rekey.after", "0s"),
        ("keylife=5m", "children.site.rekey.after", "5m"),
        ("lifebytes=3000000\n marginbytes=1000000", "children.site.rekey.bytes", "2000000B"),
        ("dpdaction=clear\n dpddelay=10", "dpd", "10s"),
        ("ike=aes256gcm16-prfsha384-ecp384!", "ike", "[aes256gcm16-prfsha384-ecp384]"),
        ("esp=aes128gcm16", "children.site.esp", "[aes128gcm16, modern]"),
        ("right=%any", "remote.id", "*"),
        ("right=%defaultroute", "remote.address", "-"),
        ("right=vpn.example.net", "remote.id", "vpn.example.net"),
        ("right=%vpn.example.net", "remote.address", "[vpn.example.net, 0.0.0.0/0, ::/0]"),
        ("rightid=%any", "remote.id", "*"),
        ("rightid=@#0a0b # a key ID", "remote.id", "@#0a0b"),
        ("rightid = \"C=DE, \\\nCN=a#b\"", "remote.id", "C=DE, CN=a#b"),
        ("rightid=x\n rightid=", "remote.id", "198.51.100.7"),
        ("leftprotoport=17/1701", "children.site.local_ts", "[10.10.0.0/24[17/1701]]"),
        (
            "leftsubnet=10.1.0.0/16[tcp/%any], 10.2.0.9/16",
            "children.site.local_ts",
            "[10.1.0.0/16[tcp], 10.2.0.0/16]",
        ),
    ] {
        read(&format!("{SITE} {added}\n"), SECRETS).has("connections.site", &[(path, expected)]);
    }
}

#[test]
fn forceencaps_becomes_encap() {
    let dir = tempfile::tempdir().unwrap();
    crate::testing::write(dir.path(), &[("ipsec.secrets", SECRETS)]);
    for (word, is_set, warns) in
        [("yes", true, false), ("no", false, false), ("true", false, true), ("0", false, true)]
    {
        let text = format!("{SITE} forceencaps={word}\n");
        let loaded = load_on(&dir.path().join("ipsec.conf"), &text, Dialect::V5, &[], &[]);
        assert_eq!(loaded.source.toml.contains("encap = true"), is_set, "{}", loaded.source.toml);
        let found = crate::testing::found(&loaded.report);
        assert!(loaded.gateway.is_some(), "{word}: {found:?}");
        assert_eq!(found.iter().any(|it| it.ends_with("forceencaps is ignored")), warns, "{word}: {found:?}");
    }
}

#[test]
fn left_selects_the_service_address() {
    let dir = tempfile::tempdir().unwrap();
    crate::testing::write(dir.path(), &[("ipsec.conf", SITE), ("ipsec.secrets", SECRETS)]);
    let own = [IpAddr::from([192, 0, 2, 1])];
    let loaded = load_on(&dir.path().join("ipsec.conf"), SITE, Dialect::V3, &own, &[]);
    assert_eq!(loaded.gateway.unwrap().connections[0].criteria.local_addresses, own);
}

#[test]
fn inside_service_address_marks_our_side_but_selects_no_address() {
    let mirrored = SITE.replace("left", "LEFT").replace("right", "left").replace("LEFT", "right");
    let dir = tempfile::tempdir().unwrap();
    crate::testing::write(dir.path(), &[("ipsec.conf", mirrored.as_str()), ("ipsec.secrets", SECRETS)]);
    let (inside, outside) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([203, 0, 113, 1]));
    let loaded =
        load(&dir.path().join("ipsec.conf"), &mirrored, Dialect::V3, vec![outside, inside], &[outside]);
    let gateway = loaded.gateway.unwrap();
    assert!(gateway.connections[0].criteria.local_addresses.is_empty());
    assert_eq!(gateway.connections[0].remote_address.hosts().next(), Some(IpAddr::from([198, 51, 100, 7])));
}

#[test]
fn right_is_the_gateway_if_it_has_our_address() {
    let mirrored = SITE.replace("left", "LEFT").replace("right", "left").replace("LEFT", "right");
    assert_eq!(read(&mirrored, SECRETS).toml, read(SITE, SECRETS).toml);
    let unknown = read(&SITE.replace("192.0.2.1", "192.0.2.2"), SECRETS);
    assert!(unknown.listed(false).contains(&"2: this side is assumed to be the gateway".to_owned()));
    let uncertified = read(&mirrored.replace("authby=secret", "leftauth=psk\n rightid=%any"), SECRETS);
    assert!(uncertified.loaded.report.render(false).contains("rightcert=gw.pem"));
}

#[test]
fn sections_inherit_and_share_a_connection() {
    let conf = "version 2.0
config setup
\tuniqueids=never
include conf.d/*.conf
conn %default
\tauthby=psk
\tleftid=@gw
\tleftsubnet=10.1.0.0/16
";
    let included = "conn base
  right=198.51.100.7
  leftsubnet=10.2.0.0/16
  rightsubnet=10.20.0.0/16
conn first
  also=base
  leftsubnet=10.3.0.0/16
conn second
  also=base
conn one
  also=first
  also=second
  auto=add

# A shared ancestor comes after both parents.
conn two
  auto=add
  also=second
conn other
  also=two
  right=198.51.100.8
  rightsubnet=10.21.0.0/16
conn forgotten
  right=%any
";
    let read = read_files(&[("ipsec.conf", conf), ("conf.d/a.conf", included), ("ipsec.secrets", SECRETS)]);
    read.has(
        "connections",
        &[
            ("one.unique", "never"),
            ("one.children.one.local_ts", "[10.3.0.0/16]"),
            ("one.children.two.local_ts", "[10.2.0.0/16]"),
            ("two", "-"),
            ("other.local.id", "@gw"),
            ("base", "-"),
        ],
    );
    let left_out: Vec<String> = read.listed(false).into_iter().filter(|it| it.contains("left out")).collect();
    assert_eq!(left_out, ["23: \"forgotten\" is left out"]);
}

#[test]
fn certificates_come_from_ipsec_d() {
    let (corp, other) = (Ca::root("corp"), Ca::root("other"));
    let own = corp.issue("gw", &["gw.example.org"], Key::P256);
    let subject = crypto::certificate::Certificate::from_pem(other.certificate.as_bytes()).unwrap();
    let conf = format!(
        "ca partner
    cacert=../other.pem
    crluri=http://pki.example.org/other.crl
    auto=add
conn %default
    left=192.0.2.1
    leftcert=gw.pem
    leftsubnet=0.0.0.0/0
    rightsourceip=10.99.0.0/24
    rightdns=10.10.0.53
    auto=add
conn staff
    leftid=gw.example.org
    rightauth=eap-mschapv2
    eap_identity=%identity
conn partners
    rightca=\"{}\"
",
        ipsec::policy::Identity::subject_of(&subject[0])
    );
    let files = |conf: &str, secrets: &str| {
        read_files(&[
            ("ipsec.conf", conf),
            ("ipsec.secrets", secrets),
            ("ipsec.d/certs/gw.pem", &own.certificate),
            ("ipsec.d/private/gw.key", &own.key),
            ("ipsec.d/cacerts/corp.pem", &corp.certificate),
            ("ipsec.d/other.pem", &other.certificate),
        ])
    };
    let secrets = ": ECDSA gw.key\nanna : EAP \"her long password\"\n";
    let read = files(&conf, secrets);
    read.has(
        "connections",
        &[
            ("staff.local.id", "gw.example.org"),
            ("staff.local.key", "ipsec.d/private/gw.key"),
            ("staff.remote.auth", "eap-mschapv2"),
            // The certificate does not contain the address, so its subject applies.
            ("partners.local.id", "-"),
            ("partners.remote.authority", "partner"),
        ],
    );
    read.has("authorities", &[("partner.crl", "[http://pki.example.org/other.crl]")]);
    assert_eq!(read.toml["pools"].as_table().unwrap().len(), 1);
    assert!(files(&conf, SECRETS).errors()[0].starts_with("7: no private key matches"));
    let unknown = files(&format!("{conf}    rightca=\"CN=unknown\"\n"), secrets);
    assert_eq!(unknown.errors(), ["18: no CA has the subject \"CN=unknown\""]);
}

#[test]
fn secrets_keep_their_bytes_and_owners() {
    for (line, ids, expected) in [
        (" : PSK \"0x41 is not hexadecimal\"", "[*]", &b"0x41 is not hexadecimal"[..]),
        ("192.0.2.1 %any : PSK 0x4100ff # comment", "[192.0.2.1, *]", b"A\0\xff"),
        ("\"C=DE, CN=a\" 2001:db8::1 : PSK\t0sQUJD", "[C=DE, CN=a, 2001:db8::1]", b"ABC"),
        ("\u{feff}a : PSK 'a \" : # \\n'\r", "[a]", b"a \" : # \\n"),
        ("a : XAUTH pass#word", "[a]", b"pass#word"),
    ] {
        let read = read_files(&[
            ("ipsec.conf", SITE),
            ("ipsec.secrets", "include *.inc"),
            ("a.inc", &format!("{line}\n")),
        ]);
        let (_, secret) = read.toml["secrets"].as_table().unwrap().iter().next().unwrap();
        assert_eq!(secret["ids"].to_string().replace('"', ""), ids);
        let file = secret.get("psk").or(secret.get("eap")).unwrap()["file"].as_str().unwrap();
        assert_eq!(read.loaded.source.files[file].as_bytes(), expected, "{line}");
    }
}

#[test]
fn all_errors_are_reported_in_the_words_of_the_file() {
    let conf = format!(
        "{SITE}    rigthid=x
    rightgroups=sales
    lifetime=1x
    dpdaction=Clear
    also=nowhere
    leftsubnet=10.10.0.0/33
type=transport
    leftid=C=DE
conn old
    keyexchange=ikev1
    also=old
    auto=add
"
    );
    let read = read(&conf, "anna : NTLM 0x00\n");
    let errors = read.errors();
    let lines: Vec<&str> = errors.iter().map(|error| error.split(':').next().unwrap()).collect();
    assert_eq!(lines, ["8", "9", "10", "11", "12", "13", "14", "14", "15", "17", "18", "1"], "{errors:#?}");
    let shown = read.loaded.report.render(false);
    for expected in ["did you mean rightid?", "keyexchange=ikev1 is not supported", "ipsec.secrets:1:8"] {
        assert!(shown.contains(expected), "{expected} in {shown}");
    }
    assert!(!["_ts", "_addrs", "_proposals", "{ "].iter().any(|word| shown.contains(word)), "{shown}");
    assert!(read.loaded.gateway.is_none());
}

#[test]
fn setting_without_effect_is_named() {
    let ignored = |added: &str| {
        let warnings = read(&format!("{SITE} left=%any\n {added}\n"), SECRETS).listed(false);
        warnings.iter().filter_map(|it| it.strip_suffix(" is ignored")).collect::<Vec<_>>().join(", ")
    };
    for (added, expected) in [
        ("eap_identity=bert", "9: eap_identity"),
        ("dpddelay=10", "9: dpddelay"),
        ("leftca=\"CN=corp\"", "9: leftca"),
        ("leftauth=psk\n rightauth=psk", "6: authby"),
        ("lifebytes=3000000\n rekey=no", "9: lifebytes"),
        ("keyexchange=ikev2\n dpdaction=clear\n dpddelay=10\n lifebytes=3000000\n marginbytes=9", ""),
    ] {
        assert_eq!(ignored(added), expected, "{added}");
    }
}

#[test]
fn file_of_libreswan_gets_one_error() {
    let conf = "config setup\n ikev1-policy=drop\nconn clients\n ikev2=insist\n leftcert=gateway\n \
                retransmit-timeout=60s\n ike=aes256-sha2;modp2048\n auto=add\n";
    let foreign = read_files(&[("ipsec.conf", conf)]);
    assert_eq!(foreign.errors(), ["2: this is a file of Libreswan or Openswan, which is not read"]);
    assert!(foreign.listed(false).is_empty() && !foreign.loaded.report.render(false).contains("remove"));
    assert!(foreign.loaded.report.render(false).contains("no keyword ikev1-policy"));
    let stray = read(&format!("{SITE} ikev2=insist\n esp=aes128gcm16!\n"), SECRETS);
    assert_eq!(stray.errors(), ["8: unknown ipsec.conf keyword ikev2"]);
    let old =
        |auto: &str| read(&format!("{SITE}conn old\n ike=aes256-sha1;modp1024\n auto={auto}\n"), SECRETS);
    assert_eq!(old("add").errors(), ["9: this is a file of Libreswan or Openswan, which is not read"]);
    assert_eq!(old("ignore").errors(), [""; 0]);
}

#[test]
fn messages_keep_names_that_resemble_keys() {
    let errors = read(&format!("{SITE} also=local_ts\n leftsubnet=remote_ts\n"), SECRETS).errors();
    assert_eq!(errors, ["8: section local_ts is not defined", "9: remote_ts is not a network"]);
}

#[test]
fn secrets_are_never_shown() {
    let dir = tempfile::tempdir().unwrap();
    for line in [
        "anna: EAP hunter2",
        "anna :PSK\"hunter2\"",
        "anna : psk hunter2",
        "anna : EAP \"hunter2",
        "anna : PSK 0xhunter2",
        "anna : PSK \"my \"hunter2\" key\" # hunter2",
        "anna : NTLM hunter2",
        "anna: PSK hunter2 : EAP hunter2",
        "anna : PSK\n  \"hunter2\"",
        "anna : hunter2",
        ": RSA gone.key \"hunter2",
        ": PIN %smartcard:50 hunter2",
    ] {
        let report = read(SITE, line).loaded.report;
        assert!(report.diagnostics.iter().any(|it| report.file(it).ends_with("ipsec.secrets")), "{line}");
        assert!(!format!("{}{report:?}", report.text).contains("hunter"), "{line}");

        let path = dir.path().join("ipsec.secrets");
        fs::write(&path, line).unwrap();
        let refusal = format!("{:?}", GatewaySource::load(&path).unwrap_err());
        assert!(refusal.contains("is an ipsec.secrets") && !refusal.contains("hunter"), "{refusal}");
    }
    for pasted in [": PSK \"hunter2\"", "a b : PSK hunter2=", " secret=hunter2"] {
        let report = read(&format!("{SITE}{pasted}\n"), SECRETS).loaded.report;
        assert!(report.has_errors() && !format!("{}{report:?}", report.text).contains("hunter"), "{pasted}");
    }
}

#[test]
fn other_formats_are_not_mistaken() {
    for text in
        ["version = 1\nx = '''\nconn a\n : PSK b\n'''\n", "connections {\n conn : psk {\n }\n ca {\n }\n}\n"]
    {
        let path = Path::new("ipsec.conf");
        assert!(!is_ipsec_conf(path, text) && refuse_secrets(path, text).is_ok(), "{text}");
    }
    assert!(refuse_secrets(Path::new("keys"), SECRETS).is_err());
}

#[test]
fn loops_and_empty_files_are_errors() {
    let looped = read(&format!("{SITE}include ipsec.conf\ninclude ipsec.conf\n"), SECRETS);
    assert_eq!(looped.errors(), ["8: includes are nested more than 10 deep; does a file include itself?"]);
    let chain: String = (0..100).map(|n| format!("conn c{n}\n also=c{}\n", n + 1)).collect();
    assert!(read(&format!("{chain}conn c100\n"), SECRETS).errors()[0].contains("at most 64"));
    assert!(read("config setup\n", SECRETS).errors()[0].contains("defines no connection"));
}
