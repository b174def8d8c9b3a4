//! Tests for certificates, keys and CAs: valid combinations, and the diagnostics for invalid ones.

use crypto::Secret;
use ipsec::policy::{Auth, IdKind};

use super::super::*;
use crate::Report;

#[allow(dead_code, reason = "each crate uses a part of it")]
#[path = "../../../../../testbed/net/src/ca.rs"]
pub mod ca;

use ca::{Ca, Key};

/// 2026-06-01.
const NOW_S: i64 = 1_780_272_000;

/// The certificate-related part of the example in docs/reference/configuration.md.
const STAFF: &str = r#"version = 1
[pools.staff]
addresses = "10.99.0.0/16"
[authorities.corp]
file = "corp-ca.pem"
[connections.staff]
local  = { id = "gw.example.org", auth = "cert", cert = "gw.pem", key = "gw.key" }
remote = { id = "*", auth = "cert" }
pool   = "staff"
[connections.staff.children.net]
local_ts = ["10.10.0.0/24"]
"#;

pub fn source(toml: &str, files: &[(&str, &str)]) -> GatewaySource {
    let files = files.iter().map(|(name, text)| ((*name).to_owned(), Secret::from_slice(text.as_bytes())));
    GatewaySource { toml: toml.to_owned(), files: files.collect() }
}

/// Returns a source with the gateway's certificate and every other file that the tests of the EAP methods name.
pub fn with_all_files(toml: &str) -> GatewaySource {
    let root = Ca::root("corp");
    let own = root.issue("gateway", &["gw.example.org"], Key::P256);
    let files = [
        ("corp-ca.pem", &*root.certificate),
        ("gw.pem", &own.certificate),
        ("gw.key", &own.key),
        ("branch1.psk", "a pre-shared key of some length"),
        ("alice.pw", "wonderland\n"),
        ("empty.pw", "\n"),
        ("long.pw", &"x".repeat(257)),
        ("corp.secret", "a secret of some length\n"),
        ("short.secret", "testing123"),
    ];
    source(toml, &files)
}

pub fn diagnose(source: &GatewaySource) -> Vec<String> {
    let (model, notes) = Table::parse(&source.toml);
    let (_, diagnostics) =
        validate(source, &model, notes, Context { now_s: Some(NOW_S), ..Context::default() });
    crate::testing::found(&Report::new("gateway.toml", source.toml.as_str(), diagnostics))
}

/// Checks for each case that replacing its first text in `toml` with the second gives the third as a diagnostic.
#[track_caller]
pub fn assert_edits_report(toml: &str, cases: &[(&str, &str, &str)]) {
    for &(from, to, expected) in cases {
        assert!(toml.contains(from), "{from}");
        let messages = diagnose(&with_all_files(&toml.replace(from, to)));
        assert!(messages.contains(&expected.to_owned()), "{expected}: {messages:?}");
    }
}

#[test]
fn certificate_authentication_compiles() {
    let staff = with_all_files(STAFF);
    assert_eq!(diagnose(&staff), Vec::<String>::new());
    let connection = compile(&staff, 1).unwrap().connections.remove(0);
    let (Auth::Certificate(credential), Auth::Certificate(authorities)) =
        (connection.local_auth, connection.remote_auth)
    else {
        panic!("expected certificates on both sides")
    };
    assert_eq!((credential.chain.len(), authorities.certificates().len()), (1, 1));

    // The full subject is also a valid identity.
    let by_subject = with_all_files(&STAFF.replace("gw.example.org", "O=Example, CN=gateway"));
    let connection = compile(&by_subject, 1).unwrap().connections.remove(0);
    assert_eq!(connection.local_id.kind, IdKind::Dn);
}

#[test]
fn certificate_errors_are_reported_at_reference() {
    let root = Ca::root("corp");
    let own = root.issue("gateway", &["gw.example.org"], Key::P256);
    let other = root.issue("other", &["other.example.org"], Key::P256);
    let ca = root.certificate.as_str();
    for (ca, cert, key, expected) in [
        ("", &*own.certificate, &*own.key, "5:8 file: the file contains no readable PEM certificate"),
        (ca, "", &own.key, "7:57 file: the file contains no readable PEM certificate"),
        (ca, &own.certificate, "", "7:73 file: it contains no private key"),
        (ca, &own.certificate, &other.key, "7:73 file: the key does not match \"gw.pem\""),
        (
            ca,
            &other.certificate,
            &other.key,
            "7:57 conflict: the certificate does not contain the identity \"gw.example.org\", so \
             clients would reject it",
        ),
    ] {
        let source = source(STAFF, &[("corp-ca.pem", ca), ("gw.pem", cert), ("gw.key", key)]);
        let messages = diagnose(&source);
        assert!(messages.contains(&expected.to_owned()), "{expected}: {messages:?}");
    }
    for (from, until, problem) in [
        (2020, 2025, "expired on 2025-06-10"),
        (2020, 2026, "expires on 2026-06-10"),
        (2027, 2030, "is not valid before 2027-01-01"),
    ] {
        let own = root.issue_with("gateway", &["gw.example.org"], Key::P256, |params| {
            params.not_before = rcgen::date_time_ymd(from, 1, 1);
            params.not_after = rcgen::date_time_ymd(until, 6, 10);
        });
        let source =
            source(STAFF, &[("corp-ca.pem", ca), ("gw.pem", &own.certificate), ("gw.key", &own.key)]);
        let expected = format!("7:57 expired: the certificate of O=Example, CN=gateway {problem}");
        assert!(diagnose(&source).contains(&expected), "{expected}: {:?}", diagnose(&source));
        // The policy that a node derives must not depend on the date.
        assert!(compile(&source, 1).is_ok(), "{expected}");
    }
    let cross = root.certified_by("corp", &Ca::root("former"), |params| {
        params.not_after = rcgen::date_time_ymd(2025, 1, 1)
    });
    let other = Ca::root("other").certificate;
    for (rest, trusted, is_refused) in
        [("", &other[..], true), (&root.certificate[..], &other, false), ("", ca, false)]
    {
        let chain = [&own.certificate[..], &cross, rest].concat();
        let source = source(STAFF, &[("corp-ca.pem", trusted), ("gw.pem", &chain), ("gw.key", &own.key)]);
        assert_eq!(diagnose(&source).concat().contains("expired on"), is_refused, "a cross-certificate");
    }
    let middle = root.intermediate("middle", |_| {});
    let below = middle.issue("gateway", &["gw.example.org"], Key::P256);
    let old =
        middle.certified_by("middle", &root, |params| params.not_after = rcgen::date_time_ymd(2025, 1, 1));
    let expired =
        |name| root.intermediate(name, |it| it.not_after = rcgen::date_time_ymd(2025, 1, 1)).certificate;
    for (cas, is_refused) in [
        ([&expired("middle"), &middle.certificate], false),
        ([&middle.certificate, &expired("retired")], false),
        ([&old, &root.intermediate("middle", |_| {}).certificate], true),
    ] {
        let chain = format!("{}{}{}", below.certificate, cas[0], cas[1]);
        let source = source(STAFF, &[("corp-ca.pem", ca), ("gw.pem", &chain), ("gw.key", &below.key)]);
        assert_eq!(diagnose(&source).concat().contains("expired on"), is_refused, "a leftover");
    }
    for cas in [[&old, &middle.certificate], [&middle.certificate, &old]] {
        let chain = format!("{}{}{}", below.certificate, cas[0], cas[1]);
        let source = source(STAFF, &[("corp-ca.pem", ca), ("gw.pem", &chain), ("gw.key", &below.key)]);
        assert!(!diagnose(&source).concat().contains("expired on"), "an expired copy");
        let connection = compile(&source, 1).unwrap().connections.remove(0);
        let own = connection.credential().unwrap();
        let ends = |now_s| Vec::from_iter(own.chain_at(now_s).skip(1).map(|it| it.valid.1));
        let in_file = [own.chain[1].valid.1, own.chain[2].valid.1];
        let (first_end, last_end) = (in_file[0].min(in_file[1]), in_file[0].max(in_file[1]));
        assert_eq!(ends(first_end), in_file, "valid copies keep their order");
        assert_eq!(ends(first_end + 1), [last_end], "the expired copy is not sent");
        assert_eq!(own.needed_at(first_end).count(), 2, "nor is its expiry announced");
    }
    let cases = [
        (
            "[authorities.corp]\nfile = \"corp-ca.pem\"\n",
            "",
            "6:22 reference: no CA is configured to verify peer certificates",
        ),
        (
            "remote = { id = \"*\", auth = \"cert\" }",
            "remote = { id = \"*\", auth = \"cert\", authority = \"crop\" }",
            "8:49 reference: [authorities.crop] is not defined",
        ),
        ("cert = \"gw.pem\", ", "", "7:1 missing: connections.staff.local has no cert"),
        ("\"gw.key\"", "\"gone.key\"", "7:73 file: the file \"gone.key\" was not supplied"),
    ];
    assert_edits_report(STAFF, &cases);
}

#[test]
fn crls_come_from_files_and_urls() {
    let (root, other) = (Ca::root("corp"), Ca::root("other"));
    let own = root.issue("gateway", &["gw.example.org"], Key::P256);
    let now_s = NOW_S as u64;
    let with = |crl: &str, revocation: &str| {
        let toml = STAFF
            .replace("file = \"corp-ca.pem\"", &format!("file = \"corp-ca.pem\"\n{crl}"))
            .replace("auth = \"cert\" }", &format!("auth = \"cert\"{revocation} }}"));
        let files = [("corp-ca.pem", &*root.certificate), ("gw.pem", &own.certificate), ("gw.key", &own.key)];
        let mut source = source(&toml, &files);
        for (name, bytes) in [
            ("corp.crl", root.revoke(&[7], (now_s - 9, now_s + 9))),
            ("old.crl", root.revoke(&[7, 8], (now_s - 9, now_s - 1))),
            ("delta.crl", root.delta_crl((2, 1), &[8], &[], (now_s - 9, now_s + 9))),
            ("bare.crl", root.with_extensions(&root.revoke(&[7], (now_s - 9, now_s + 9)), &[])),
            ("other.crl", other.revoke(&[], (now_s - 9, now_s + 9))),
        ] {
            source.files.insert(name.to_owned(), Secret::from(bytes));
        }
        source
    };
    const URL: &str = "http://pki.example.org/corp.crl";
    for (crl, entries, urls) in [
        ("crl = \"corp.crl\"".to_owned(), 1, 0),
        (format!("crl = \"{URL}\""), 0, 1),
        (format!("crl = [\"corp.crl\", \"{URL}\", \"{URL}?2\"]"), 1, 2),
    ] {
        let source = with(&crl, ", revocation = \"ifuri\"");
        assert_eq!(diagnose(&source), Vec::<String>::new());
        let gateway = compile(&source, 1).unwrap();
        let [crl_source] = &gateway.crl_sources[..] else { panic!("expected exactly one CA with CRLs") };
        assert_eq!((crl_source.authority.as_str(), crl_source.urls.len()), ("corp", urls));
        let issuer = crypto::certificate::IssuerId::of(&crl_source.certificates[0]);
        let listed: usize = gateway.revocations.lists_of(issuer).iter().map(|list| list.len()).sum();
        assert_eq!(listed, entries, "{crl}");
    }
    for keys in
        ["crl = \"delta.crl\"", "crl = \"bare.crl\"", "crl = \"https://a/b\"", "ocsp.url = \"https://a\""]
    {
        let compiles =
            [Dialect::V2, Dialect::V3].map(|it| compile(&with(keys, "").with_dialect(it), 1).is_ok());
        assert_eq!(compiles, [false, true], "{keys}");
    }
    let no_crl = "9:50 missing: revocation cannot be checked: [authorities.corp] has no crl";
    for (crl, revocation, expected) in [
        ("crl = \"other.crl\"", "", "6:7 file: the CRL is from another CA"),
        ("crl = \"gw.key\"", "", "6:7 file: it contains no valid CRL (PEM or DER)"),
        ("crl = \"old.crl\"", "", "6:7 expired: the CRL expired on 2026-05-31"),
        (
            "crl = \"http://a:80800/b\"",
            "",
            "6:7 advice: \"80800\" is not a valid port, so the default port is used",
        ),
        ("crl = \"gone.crl\"", "", "6:7 file: the file \"gone.crl\" was not supplied"),
        ("crl = [\"corp.crl\", \"https://a/b\"]", "", "6:20 value: \"https://a/b\" cannot be fetched"),
        ("", ", revocation = \"strict\"", no_crl),
        ("", ", revocation = \"ifuri\"", no_crl),
        ("", ", revocation = \"lax\"", "9:50 value: \"lax\" is not a valid value for revocation"),
    ] {
        let messages = diagnose(&with(crl, revocation));
        assert!(messages.contains(&expected.to_owned()), "{expected}: {messages:?}");
    }
}

#[test]
fn one_authority_may_have_its_key() {
    let (ca, key) = node_pki::Authority::create("corp", 365, NOW_S as u64).unwrap();
    let with = |keys: &str, dialect| {
        let toml = STAFF.replace("[connections.staff]", &format!("{keys}\n[connections.staff]"));
        let mut source = with_all_files(&toml).with_dialect(dialect);
        source.files.extend([("corp-ca.pem".to_owned(), ca.clone()), ("ca.key".to_owned(), key.clone())]);
        source
    };
    let own = "key = \"ca.key\"";
    assert_eq!(compile(&with(own, Dialect::V2), 1).unwrap().issuing_ca.unwrap().authority, "corp");
    let second = format!("{own}\n[authorities.other]\nfile = \"corp-ca.pem\"\n{own}");
    for (keys, dialect, text) in [
        (own, Dialect::V1, "unknown-key"),
        ("key = \"gw.key\"", Dialect::V2, "does not match"),
        (second.as_str(), Dialect::V2, "only one CA"),
    ] {
        let found = diagnose(&with(keys, dialect));
        assert!(found.len() == 1 && found[0].contains(text), "{keys}: {found:?}");
    }
}
