//! Tests the kinds of files that guides, installers and firewalls produce, and that no setting is dropped silently.

use crypto::mschapv2::PasswordHash;
use ipsec::policy::Identity;

use super::meaning::Outcome::{Refused, Warns, Writes};
use super::meaning::{CERTS, check, site};
use super::*;

/// Returns the messages about ignored settings, for `site(lines)` without its pool, and the rendered report.
fn ignored(lines: &str, daemon: &str) -> (Vec<String>, String) {
    let dir = tempfile::tempdir().unwrap();
    write_credentials(dir.path());
    let text = site(lines).replace("pools.p.addrs = 10.99.0.0/24\n", "");
    let report = loaded_in(dir.path(), &[("swanctl.conf", &text), ("strongswan.conf", daemon)]).report;
    assert!(!report.has_errors(), "{}", report.render(false));
    let names = report.diagnostics.iter().filter_map(|it| it.text.strip_suffix(" is ignored"));
    (names.map(str::to_owned).collect(), report.render(false))
}

#[test]
fn setting_without_effect_is_named() {
    let heir =
        format!("remote.eap_id = %any\n}}\nconnections.b : connections.a {{\n{CERTS}remote.auth = eap-tls");
    for (lines, expected) in [
        ("remote.revocation = strict", "revocation in \"a\""),
        ("local.certs = gw.pem", "certs in \"a\""),
        (heir.as_str(), "eap_id in \"a\""),
        ("children.n.copy_df = no\nchildren.m.copy_df = yes", "copy_df in \"a\""),
        ("}\npools.spare {\naddrs = 10.98.0.0/24", "addrs in \"spare\""),
        ("}\nauthorities.corp {\ncacert = corp.pem", "cacert in \"corp\""),
        ("}\nsecrets.private-gw {\nfile = gw.key", "file in \"private-gw\""),
        ("}\nmisplaced {\nversion = 2", "the setting \"misplaced.version\""),
    ] {
        assert_eq!(ignored(lines, "").0, [expected], "{lines}");
    }
}

#[test]
fn setting_that_needs_no_key_is_not_named() {
    let lines = "version = 2\nremote_addrs = %any\nchildless = allow\nreauth_time = 0\nlocal.round = 1\n\
                 local.id = %any\nchildren.n {\nlocal_ts = dynamic\ncopy_df = yes\nstart_action = none\n\
                 dpd_action = clear\nrekey_time = 1h\nrekey_bytes = 1g\n}";
    let daemon = "charon {\nload_modular = yes\nport = 500\ninitiator_only = no\n\
                  plugins.attr.load = yes\nplugins.bypass-lan.load = no\n}";
    assert_eq!(ignored(lines, daemon).0, [""; 0]);
    assert_eq!(ignored(&format!("{CERTS}}}\nsecrets.private {{\nfile = gw.key"), "").0, [""; 0]);
}

#[test]
fn other_settings_of_strongswan_conf_are_named_without_their_values() {
    let daemon = "charon.plugins {\nsql.database = mysql://vpn:hunter2@db\nrevocation.load = no\neap-radius {\n\
                  accounting = no\nfilter_id = yes\nservers.a {\naddress = 10.1.0.5\nauth_port = 1812\n\
                  preference = 1\nsecret = a shared secret of servers\n}\n}\n}";
    let (names, shown) = ignored(&format!("{CERTS}remote.auth = eap-radius"), daemon);
    let expected = ["sql.database", "revocation.load", "eap-radius.filter_id"];
    assert_eq!(names, expected.map(|key| format!("charon.plugins.{key} in strongswan.conf")));
    assert!(!shown.contains("hunter2"), "{shown}");
}

#[test]
fn common_constructs_keep_their_meaning() {
    let bypass = |local_ts: &str, passed: &str| {
        format!(
            "children.n.local_ts = {local_ts}\nchildren.n.remote_ts = 10.0.0.0/8\n}}\nconnections.lan.children.lan {{\n\
             mode = pass\nstart_action = trap\nlocal_ts = 10.1.0.0/24\nremote_ts = {passed}"
        )
    };
    let own_address =
        "pools = p\n}\nconnections.b : connections.a {\npools = b\n}\npools.b {\naddrs = 10.99.0.5";
    let cases = [
        (bypass("10.1.0.0/24", "10.1.0.0/24"), Warns("the policy \"lan\" is left out")),
        (bypass("10.1.0.0/24", "10.2.0.0/24"), Refused("cannot exempt traffic")),
        (bypass("0.0.0.0/0", "10.2.0.0/24"), Refused("cannot exempt traffic")),
        (own_address.to_owned(), Writes("[\"10.99.0.1-10.99.0.4\", \"10.99.0.6-10.99.0.254\"]")),
        (format!("{CERTS}remote.auth = pubkey\nremote.eap_id = bert"), Refused("eap_id")),
    ];
    check(Dialect::V2, "", &cases.map(|(lines, outcome)| (site(&lines), outcome)));
}

#[test]
fn two_cloud_tunnels_lack_only_their_routes() {
    let child = |mark: u8| {
        format!("children.n {{\nlocal_ts = 0.0.0.0/0\nremote_ts = 0.0.0.0/0\nmark_out = {mark}\n}}")
    };
    let (first, second) = (child(11), child(12));
    let lines =
        format!("{first}\n}}\nconnections.b : connections.a {{\nremote_addrs = 198.51.100.3\n{second}");
    let report = loaded(&[("swanctl.conf", &site(&lines))]).report;
    let errors = report.diagnostics.iter().filter(|it| it.is_error());
    let errors: Vec<&str> = errors.map(|it| it.text.as_str()).collect();
    assert_eq!(errors, ["the routes of this route-based tunnel are not in the file"; 2]);
    assert!(report.diagnostics.iter().filter_map(|it| it.help.as_ref()).all(|help| !help.contains("_ts")));
}

#[test]
fn tunnel_without_policies_lacks_only_its_routes() {
    let text =
        site("children.n {\nlocal_ts = 0.0.0.0/0\nremote_ts = 0.0.0.0/0\npolicies = no\nreqid = 10\n}");
    let conn = "conn a\n authby=secret\n leftid=gw\n right=198.51.100.3\n leftsubnet=0.0.0.0/0\n \
                rightsubnet=0.0.0.0/0\n installpolicy=no\n auto=add\n";
    let key = ": PSK \"an example key that is long enough\"\n";
    for read in [loaded(&[("swanctl.conf", &text)]), loaded(&[("ipsec.conf", conn), ("ipsec.secrets", key)])]
    {
        let errors = read.report.diagnostics.iter().filter(|it| it.is_error()).map(|it| it.text.as_str());
        assert_eq!(Vec::from_iter(errors), ["the routes of this route-based tunnel are not in the file"]);
    }
}

#[test]
fn nt_hash_stands_for_a_password() {
    const HASH: &str = "0xd3cf29d5377e821895f9266a27c27a08";
    let text = site(&format!("}}\nsecrets.ntlm-bert {{\nid = bert\nsecret = {HASH}"));
    let conn =
        "conn a\n authby=secret\n leftid=gw\n leftsubnet=10.1.0.0/16\n rightsubnet=10.2.0.0/16\n auto=add\n";
    let entry = format!("bert : NTLM {HASH}\n");
    for read in
        [loaded(&[("swanctl.conf", &text)]), loaded(&[("ipsec.conf", conn), ("ipsec.secrets", &entry)])]
    {
        assert!(!format!("{}{}", read.report.text, read.source.toml).contains(&HASH[2..]));
        assert!(crate::compile(&read.source.clone().with_dialect(Dialect::V2), 1).is_err());
        let expected = PasswordHash::of("an example password");
        assert_eq!(gateway(read).password(&Identity::parse("bert")), Some(&expected));
    }
    check(Dialect::V2, "", &[(text, Refused("pontoon upgrade"))]);
}
