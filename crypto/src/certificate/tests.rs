//! Tests certificate parsing and path validation.

use rcgen::{
    BasicConstraints, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints,
    date_time_ymd,
};

use super::*;

#[allow(dead_code, reason = "each crate uses a part of it")]
#[path = "../../../testbed/net/src/ca.rs"]
pub(crate) mod ca;

use ca::{Ca, Issued, Key};

/// 2026-06-01.
pub(crate) const NOW: u64 = 1_780_272_000;
pub(crate) const CLIENT: &[&[usize]] = &[&[1, 3, 6, 1, 5, 5, 7, 3, 2]];

pub(crate) fn read(pem: &str) -> Certificate {
    Certificate::from_pem(pem.as_bytes()).unwrap().remove(0)
}

fn trusting(roots: &[&Ca]) -> TrustStore {
    let mut trust_store = TrustStore::default();
    for root in roots {
        assert_eq!(trust_store.add(root.certificate.as_bytes()).unwrap().len(), 1);
    }
    trust_store
}

#[test]
fn certificate_names_are_parsed() {
    let root = Ca::root("root");
    let names = ["gw.example.org", "alice@example.org", "192.0.2.1", "2001:db8::1"];
    let certificate = read(&root.issue("alice", &names, Key::P256).certificate);
    assert_eq!(name_text(&certificate.subject).unwrap(), "O=Example, CN=alice");
    assert_eq!(
        certificate.names,
        [
            AlternativeName::Dns("gw.example.org".into()),
            AlternativeName::Email("alice@example.org".into()),
            AlternativeName::Ip(vec![192, 0, 2, 1]),
            AlternativeName::Ip([&[0x20, 1, 0xd, 0xb8][..], &[0; 11], &[1]].concat()),
        ]
    );
    assert!(!certificate.is_ca && !certificate.is_self_issued());
    let root = read(&root.certificate);
    assert!(root.is_ca && root.is_self_issued());
    assert!(same_name(&certificate.issuer, &root.subject));
}

#[test]
fn name_text_escapes_special_characters() {
    let root = Ca::root("root");
    let subject = |name: &str| read(&root.issue(name, &[], Key::P256).certificate).subject;
    assert_eq!(name_text(&subject("x, O=Corp")).unwrap(), "O=Example, CN=x\\, O\\=Corp");
    assert_eq!(name_text(&subject("a\nb")).unwrap(), "O=Example, CN=a\\0ab");
    assert!(same_name(&subject("Alice"), &subject("aLICE")));
    assert!(!same_name(&subject("alice"), &subject("bob")));
    assert!(name_text(b"no name").is_none() && !same_name(b"", b""));
}

#[test]
fn verify_accepts_only_valid_paths() {
    let (root, other) = (Ca::root("root"), Ca::root("other"));
    let middle = root.intermediate("middle", |_| {});
    let narrow = root.intermediate("narrow", |params| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.org".into())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
    });
    let last = root.intermediate("last", |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    let behind_last = last.intermediate("behind last", |_| {});
    let purpose = |purpose: ExtendedKeyUsagePurpose| {
        root.issue_with("x", &[], Key::P256, |params| params.extended_key_usages = vec![purpose])
    };
    let usage = |usage| root.issue_with("x", &[], Key::P256, |params| params.key_usages = vec![usage]);
    let dated = |from: i32, until: i32| {
        root.issue_with("x", &[], Key::P256, |params| {
            params.not_before = date_time_ymd(from, 1, 1);
            params.not_after = date_time_ymd(until, 1, 1);
        })
    };
    let leaf = root.issue("leaf", &[], Key::P256);
    for (what, issued, intermediates, result) in [
        ("issued by the root", leaf.clone(), vec![], Ok(())),
        ("with RSA", root.issue("x", &[], Key::Rsa), vec![], Ok(())),
        ("with Ed25519", root.issue("x", &[], Key::Ed25519), vec![], Ok(())),
        ("via an intermediate", middle.issue("x", &[], Key::P256), vec![&middle], Ok(())),
        ("intermediate missing", middle.issue("x", &[], Key::P256), vec![], Err(ChainError::UnknownIssuer)),
        ("untrusted CA", other.issue("x", &[], Key::P256), vec![&other], Err(ChainError::UnknownIssuer)),
        ("permitted name", narrow.issue("x", &["a.example.org"], Key::P256), vec![&narrow], Ok(())),
        (
            "name outside the constraints",
            narrow.issue("x", &["a.example.com"], Key::P256),
            vec![&narrow],
            Err(ChainError::Constraints),
        ),
        (
            "path length exceeded",
            behind_last.issue("x", &[], Key::P256),
            vec![&behind_last, &last],
            Err(ChainError::Constraints),
        ),
        ("for clients", purpose(ExtendedKeyUsagePurpose::ClientAuth), vec![], Ok(())),
        ("for mail", purpose(ExtendedKeyUsagePurpose::EmailProtection), vec![], Err(ChainError::Purpose)),
        ("signing key", usage(KeyUsagePurpose::DigitalSignature), vec![], Ok(())),
        ("encryption-only key", usage(KeyUsagePurpose::KeyEncipherment), vec![], Err(ChainError::Purpose)),
        ("expired", dated(2020, 2026), vec![], Err(ChainError::Validity)),
        ("not yet valid", dated(2027, 2030), vec![], Err(ChainError::Validity)),
    ] {
        let chain: Vec<Certificate> = std::iter::once(&issued.certificate)
            .chain(intermediates.iter().map(|authority| &authority.certificate))
            .map(|pem| read(pem))
            .collect();
        assert_eq!(trusting(&[&root]).verify(&chain, CLIENT, NOW).map(drop), result, "{what}");
    }
    assert_eq!(trusting(&[&root]).verify(&[], CLIENT, NOW), Err(ChainError::Malformed));
    assert_eq!(trusting(&[]).verify(&[read(&leaf.certificate)], CLIENT, NOW), Err(ChainError::UnknownIssuer));
}

/// The constrained CA is tested both as an intermediate and as the trust anchor.
#[test]
fn name_constraints_cannot_be_bypassed() {
    let root = Ca::root("root");
    let hosts = || vec![GeneralSubtree::DnsName("partner.org".into())];
    let network = || vec![GeneralSubtree::IpAddress("192.0.2.0/24".parse().unwrap())];
    let mail = || vec![GeneralSubtree::Rfc822Name("partner.org".into())];
    let wildcard = || vec![GeneralSubtree::DnsName("*.partner.org".into())];
    let many = || vec![GeneralSubtree::DnsName("partner.org".into()); 1_000];
    let long = format!("{}partner.org", "a.".repeat(1_000));
    for (permitted_subtrees, excluded_subtrees, name, is_principal, is_valid) in [
        (vec![], hosts(), "a.corp.org", false, true),
        (vec![], hosts(), "a.partner.org", false, false),
        (vec![], wildcard(), "a.partner.org", false, false),
        (wildcard(), vec![], "a.corp.org", false, false),
        ([wildcard(), hosts()].concat(), vec![], "a.partner.org", false, true),
        (many(), vec![], "a.partner.org", false, true),
        (many(), vec![], long.as_str(), false, false),
        (network(), vec![], "192.0.2.7", false, true),
        (network(), vec![], "192.0.3.7", false, false),
        (mail(), vec![], "anna@partner.org", false, true),
        (mail(), vec![], "anna@partner.org", true, true),
        (vec![], mail(), "anna@partner.org", true, false),
        (network(), vec![], "2001:db8::1", false, false),
        (mail(), vec![], "boss@corp.org", false, false),
        (mail(), vec![], "boss@corp.org", true, false),
        (network(), vec![], "boss@corp.org", true, true),
    ] {
        let constraints = NameConstraints { permitted_subtrees, excluded_subtrees };
        let narrow = root.intermediate("narrow", |params| params.name_constraints = Some(constraints));
        let issued = narrow.issue_with("x", &[name], Key::P256, |params| {
            if is_principal {
                let kind = UPN_OID.iter().unwrap().collect();
                params.subject_alt_names = vec![rcgen::SanType::OtherName((kind, name.into()))];
            }
        });
        let chain = [read(&issued.certificate), read(&narrow.certificate)];
        for trusted in [&root, &narrow] {
            let found = trusting(&[trusted]).verify(&chain, CLIENT, NOW).err();
            assert_eq!(found, (!is_valid).then_some(ChainError::Constraints), "{name}");
        }
    }
}

#[test]
fn credential_requires_key_of_first_certificate() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", |_| {});
    let (one, two) = (middle.issue("one", &[], Key::Ed25519), middle.issue("two", &[], Key::Ed25519));
    let chain = [&*one.certificate, &middle.certificate, &root.certificate].concat();
    let make = |chain: &str, key: &str| Credential::from_pem(chain.as_bytes(), key.as_bytes());
    let credential = make(&chain, &one.key).unwrap();
    assert_eq!(credential.chain.len(), 2, "the root is dropped");
    assert_eq!(make(&chain, &two.key).err(), Some(CredentialError::Mismatch));
    assert_eq!(make("", &one.key).err(), Some(CredentialError::Certificate));
    assert_eq!(make(&chain, &one.certificate).err(), Some(CredentialError::Key(PrivateKeyError::Absent)));
    let alone = Issued { certificate: root.certificate.clone(), key: one.key };
    assert_eq!(make(&alone.certificate, &alone.key).err(), Some(CredentialError::Mismatch));
}

/// Truncated or corrupted certificates never cause a panic and never validate.
#[test]
fn corrupted_certificates_are_rejected() {
    let root = Ca::root("root");
    let good = read(&root.issue("x", &["a.example.org"], Key::P256).certificate);
    let trusted = trusting(&[&root]);
    let der = good.as_der();
    for cut in 0..der.len() {
        assert!(Certificate::from_der(&der[..cut]).is_err(), "{cut}");
    }
    for at in 0..der.len() {
        for bit in [0x01, 0x80] {
            let mut changed = der.to_vec();
            changed[at] ^= bit;
            if let Ok(certificate) = Certificate::from_der(&changed) {
                let _ = (name_text(&certificate.subject), same_name(&certificate.subject, &good.subject));
                assert!(trusted.verify(&[certificate], CLIENT, NOW).is_err(), "octet {at}");
            }
        }
    }
}
