//! Tests pinned certificates, constraints, and the search for missing CRLs.

use rcgen::{CertificateParams, CrlDistributionPoint, SerialNumber};

use super::*;
use crate::certificate::tests::ca::{Ca, Key};
use crate::certificate::tests::{CLIENT, NOW, read};
use crate::certificate::{Family, RevocationList, Strength};
use crate::signature::Hash;

fn store(trusted: &[&Ca], known: &[&Ca], rules: PeerRules) -> (TrustStore, Revocations) {
    let revocations = Revocations::default();
    let mut store = TrustStore::with_revocations(revocations.clone());
    trusted.iter().for_each(|ca| assert!(store.add(ca.certificate.as_bytes()).is_ok()));
    let known_cas = Arc::new(known.iter().map(|ca| read(&ca.certificate)).collect());
    (store.with_rules(PeerRules { known_cas, ..rules }), revocations)
}

fn revoke(revocations: &Revocations, ca: &Ca, serials: &[u64], issued: u64) {
    let lists = RevocationList::parse_all(&ca.revoke(serials, (issued, NOW + 9)), &[read(&ca.certificate)]);
    assert!(revocations.put(Arc::new(lists.unwrap().remove(0))));
}

/// The root has a P-256 key and signs with SHA-256, the intermediate has P-384 and signs with SHA-384.
#[test]
fn constraints_apply_up_to_the_root() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", |_| {});
    let chain = [read(&middle.issue("x", &[], Key::Rsa).certificate)];
    let (rsa, ecdsa) =
        (|bits| Strength { family: Family::Rsa, bits }, |bits| Strength { family: Family::Ecdsa, bits });
    let signed = Scheme::RsaPkcs1(Hash::Sha256);
    for (keys, signatures, authentication, expected) in [
        (vec![rsa(2048), ecdsa(256)], vec![], vec![], Ok(())),
        (vec![rsa(2049), ecdsa(256)], vec![], vec![], Err(ChainError::WeakKey)),
        (vec![rsa(2048), ecdsa(384)], vec![], vec![], Err(ChainError::WeakKey)),
        (vec![rsa(2048)], vec![], vec![], Err(ChainError::WeakKey)),
        (vec![], vec![ecdsa(256), ecdsa(384), rsa(256)], vec![], Ok(())),
        (vec![], vec![ecdsa(384), rsa(256)], vec![], Err(ChainError::Scheme)),
        (vec![], vec![ecdsa(256), ecdsa(384)], vec![], Err(ChainError::Scheme)),
        (vec![], vec![ecdsa(256), ecdsa(384)], vec![rsa(256)], Ok(())),
        (vec![], vec![], vec![rsa(384)], Err(ChainError::Scheme)),
    ] {
        let rules = PeerRules {
            constraints: Constraints { keys, signatures, authentication },
            ..PeerRules::default()
        };
        for trusted in [&root, &middle] {
            let verify = |store: &TrustStore| store.verify_scheme(store.verify(&chain, CLIENT, NOW)?, signed);
            let (strict, _) = store(&[trusted], &[&root, &middle], rules.clone());
            assert_eq!(verify(&strict).map(drop), expected, "{rules:?}");
            let earlier = verify(&store(&[trusted], &[&root, &middle], PeerRules::default()).0).unwrap();
            assert_eq!(strict.revalidate(&earlier, NOW), expected, "{rules:?}");
            let unknown = CertificationPath { profile: None, ..earlier };
            assert_eq!(strict.revalidate(&unknown, NOW), Err(ChainError::NoProfile));
        }
    }
}

#[test]
fn only_pinned_certificates_are_accepted() {
    let (root, foreign) = (Ca::root("root"), Ca::root("foreign"));
    let issue = |ca: &Ca, serial| read(&ca.issue_numbered("x", &[], serial).certificate);
    let all =
        [issue(&root, 1), issue(&root, 2), issue(&foreign, 1), read(&foreign.certificate), issue(&root, 3)];
    let (revoked, other) = (Err(ChainError::Revoked), Err(ChainError::NotPinned));
    for (pinned_needs_ca, expected) in [
        (false, [Ok(()), revoked, Ok(()), Ok(()), other]),
        (true, [Ok(()), revoked, Err(ChainError::UnknownIssuer), Err(ChainError::Purpose), other]),
    ] {
        let rules = PeerRules { pinned: all[..4].to_vec(), pinned_needs_ca, ..PeerRules::default() };
        let (store, revocations) = store(&[&root], &[&root], rules);
        revoke(&revocations, &root, &[2], NOW);
        let verify =
            |it: &Certificate| store.revalidate(&store.verify(std::slice::from_ref(it), CLIENT, NOW)?, NOW);
        assert_eq!(all.each_ref().map(verify), expected);
    }
    let pinning =
        |at: usize| store(&[], &[], PeerRules { pinned: vec![all[at].clone()], ..PeerRules::default() }).0;
    let path = pinning(0).verify(&all[..1], CLIENT, NOW).unwrap();
    assert_eq!(pinning(1).revalidate(&path, NOW), other);
    assert_eq!(
        store(&[&root], &[], PeerRules::default()).0.revalidate(&path, NOW),
        Err(ChainError::UnknownIssuer)
    );
    assert_eq!(pinning(0).verify(&all[..1], CLIENT, u64::MAX >> 2), Err(ChainError::Validity));
}

#[test]
fn missing_crls_are_named_only_by_valid_paths() {
    let naming = |url: &'static str| {
        move |params: &mut CertificateParams| {
            params.serial_number = Some(SerialNumber::from(9));
            let uris = vec!["ldap://pki.example.org/".into(), url.into()];
            params.crl_distribution_points = vec![CrlDistributionPoint { uris }];
        }
    };
    let (of_root, of_middle) = ("http://pki.example.org/root.crl", "http://pki.example.org/middle.crl");
    let root = Ca::root("root");
    let middle = root.intermediate("middle", naming(of_root));
    let chain = [read(&middle.issue_with("x", &[], Key::P256, naming(of_middle)).certificate)];
    let urls = |store: &TrustStore| -> Vec<String> {
        store.missing_crls(&chain, CLIENT, NOW).into_iter().flat_map(|it| it.urls).collect()
    };
    assert!(urls(&store(&[&Ca::root("middle")], &[], PeerRules::default()).0).is_empty());
    let (store, revocations) = store(&[&middle], &[&root, &middle], PeerRules::default());
    assert_eq!(urls(&store), [of_middle, of_root]);
    revoke(&revocations, &middle, &[], NOW);
    assert_eq!(urls(&store), [of_root]);
    revoke(&revocations, &root, &[9], NOW);
    assert!(urls(&store).is_empty());
    assert_eq!(
        store.verify(&chain, CLIENT, NOW),
        Err(ChainError::Revoked),
        "the trusted intermediate is revoked"
    );
}

#[test]
fn ca_name_and_policy_apply_to_new_and_to_stored_paths() {
    let with_policy = |params: &mut CertificateParams| {
        let content = vec![0x30, 6, 0x30, 4, 6, 2, 0x2a, 3];
        params.custom_extensions.push(rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 32], content));
    };
    let root = Ca::root("root");
    let (cards, other) = (root.intermediate("cards", with_policy), root.intermediate("other", |_| {}));
    let named = |ca: &Ca| PeerRules { ca_name: Some(read(&ca.certificate).subject), ..PeerRules::default() };
    let policy = |oid: &str| PeerRules { policies: vec![oid.to_owned()], ..PeerRules::default() };
    for (issuer, rules, expected) in [
        (&cards, policy("1.2.3"), Ok(())),
        (&cards, policy("1.2.4"), Err(ChainError::Purpose)),
        (&other, policy("1.2.3"), Err(ChainError::Purpose)),
        (&cards, named(&root), Ok(())),
        (&cards, named(&other), Err(ChainError::UnknownIssuer)),
    ] {
        let own = issuer.issue_with("x", &[], Key::P256, with_policy);
        let chain = [read(&own.certificate), read(&issuer.certificate)];
        let earlier = store(&[&root], &[&root], PeerRules::default()).0.verify(&chain, CLIENT, NOW).unwrap();
        let (store, _) = store(&[&root], &[&root], rules);
        assert_eq!(store.verify(&chain, CLIENT, NOW).map(drop), expected);
        assert_eq!(store.revalidate(&earlier, NOW), expected);
    }
}

#[test]
fn login_waits_for_a_configured_url_only_while_it_has_no_current_crl() {
    const URL: &str = "http://pki.example.org/middle.crl";
    let root = Ca::root("root");
    let middle = root.intermediate("middle", |_| {});
    let chain = [read(&middle.issue("x", &[], Key::P256).certificate)];
    let cas = [read(&middle.certificate), read(&root.certificate)];
    let (store, revocations) = store(&[&root, &middle], &[&root, &middle], PeerRules::default());
    revocations.set_sources(crate::certificate::RevocationSources {
        follows_crl_urls: false,
        crl_urls: [(URL.to_owned(), cas.iter().map(IssuerId::of).collect())].into(),
        ..Default::default()
    });
    let waits = |now| store.missing_crls(&chain, CLIENT, now).iter().any(|it| it.urls == [URL]);
    assert!(waits(NOW));
    let list = RevocationList::parse_all(&middle.revoke(&[], (NOW, NOW + 9)), &cas).unwrap().remove(0);
    revocations.put_from(URL, Arc::new(list));
    assert!(!waits(NOW), "the root has no CRL, but this URL does not supply one");
    assert!(waits(NOW + 9), "the CRL has expired");
}
