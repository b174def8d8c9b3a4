//! Tests CRL validation, CRL scope and the policy for uncovered certificates.

mod deltas;

use rcgen::{
    CertificateRevocationListParams, CrlDistributionPoint, CrlIssuingDistributionPoint, KeyIdMethod,
    SerialNumber, date_time_ymd,
};

use super::*;
use crate::certificate::tests::ca::{Ca, Issued, Key};
use crate::certificate::tests::{CLIENT, NOW, read};
use crate::certificate::{ChainError, RevocationPolicy, TrustStore};

const DAY: u64 = 86_400;
/// The validity period of a current CRL.
const TODAY: (u64, u64) = (NOW - DAY, NOW + DAY);
const REVOKED: Result<(), ChainError> = Err(ChainError::Revoked);
const UNKNOWN: Result<(), ChainError> = Err(ChainError::RevocationUnknown);

fn certificate(issued: &Issued) -> Certificate {
    read(&issued.certificate)
}

fn list(ca: &Ca, serials: &[u64], valid: (u64, u64)) -> Arc<RevocationList> {
    let own = [read(&ca.certificate)];
    Arc::new(RevocationList::parse_all(&ca.revoke(serials, valid), &own).unwrap().remove(0))
}

/// Builds a trust store with these roots and CRLs.
fn trusting(roots: &[&Ca], lists: &[Arc<RevocationList>], policy: RevocationPolicy) -> TrustStore {
    let revocations = Revocations::default();
    for list in lists {
        revocations.expect(list.issuer());
        assert!(revocations.put(list.clone()));
    }
    let mut trust_store = TrustStore::with_revocations(revocations).with_policy(policy);
    roots.iter().for_each(|root| assert!(trust_store.add(root.certificate.as_bytes()).is_ok()));
    trust_store
}

//= test RV-1
#[test]
fn crl_applies_only_to_its_own_ca() {
    let (corp, partner) = (Ca::root("corp"), Ca::root("partner"));
    let leaves = [corp.issue_numbered("good", &[], 6), corp.issue_numbered("bad", &[], 7)]
        .into_iter()
        .chain([partner.issue_numbered("a partner", &[], 7)]);
    let leaves: Vec<Certificate> = leaves.map(|issued| certificate(&issued)).collect();
    let (now, expired) = (list(&corp, &[5, 7], TODAY), list(&corp, &[7], (NOW - 2 * DAY, NOW - DAY)));
    for (policy, lists, expected) in [
        (RevocationPolicy::Relaxed, vec![], [Ok(()), Ok(()), Ok(())]),
        (RevocationPolicy::Relaxed, vec![now.clone()], [Ok(()), REVOKED, Ok(())]),
        (RevocationPolicy::IfUri, vec![now.clone()], [Ok(()), REVOKED, Ok(())]),
        (RevocationPolicy::Strict, vec![now], [Ok(()), REVOKED, UNKNOWN]),
        // An expired CRL still revokes.
        (RevocationPolicy::Relaxed, vec![expired.clone()], [Ok(()), REVOKED, Ok(())]),
        (RevocationPolicy::IfUri, vec![expired.clone()], [UNKNOWN, REVOKED, Ok(())]),
        (RevocationPolicy::Strict, vec![expired], [UNKNOWN, REVOKED, UNKNOWN]),
        (RevocationPolicy::Strict, vec![], [UNKNOWN, UNKNOWN, UNKNOWN]),
    ] {
        let trust_store = trusting(&[&corp, &partner], &lists, policy);
        let found: Vec<_> = leaves
            .iter()
            .map(|it| trust_store.verify(std::slice::from_ref(it), CLIENT, NOW).map(drop))
            .collect();
        assert_eq!(found, expected, "{policy:?} with {lists:?}");
    }
}

/// The intermediate CA's CRL is not configured, but the certificate has a distribution point.
#[test]
fn if_uri_requires_crl_named_in_certificate() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", |_| {});
    let issued = middle.issue_with("x", &[], Key::P256, |params| {
        let uris = vec!["http://pki.example.org/middle.crl".into()];
        params.crl_distribution_points = vec![rcgen::CrlDistributionPoint { uris }];
    });
    let chain = [certificate(&issued), read(&middle.certificate)];
    for (policy, expected) in [(RevocationPolicy::IfUri, UNKNOWN), (RevocationPolicy::Relaxed, Ok(()))] {
        let trust_store = trusting(&[&root], &[list(&root, &[], TODAY)], policy);
        assert_eq!(trust_store.verify(&chain, CLIENT, NOW).map(drop), expected);
    }
}

/// Revoking an intermediate CA invalidates all paths through it, including those validated earlier.
#[test]
fn path_is_valid_until_a_certificate_expires_or_is_revoked() {
    let root = Ca::root("root");
    let middle = root.intermediate("middle", |params| params.serial_number = Some(SerialNumber::from(9)));
    let chain = [certificate(&middle.issue_numbered("x", &[], 6)), read(&middle.certificate)];
    let revocations = Revocations::default();
    let mut trust_store = TrustStore::with_revocations(revocations.clone());
    trust_store.add(root.certificate.as_bytes()).unwrap();
    let path = trust_store.verify(&chain, CLIENT, NOW).unwrap();
    assert_eq!(path.links.len(), 2);
    assert_eq!(trust_store.revalidate(&path, NOW), Ok(()));

    let later = u64::try_from(path.until).unwrap() + 1;
    assert_eq!(trust_store.revalidate(&path, later), Err(ChainError::Validity));
    let other_store = trusting(&[&Ca::root("root")], &[], RevocationPolicy::Relaxed);
    assert_eq!(
        other_store.revalidate(&path, NOW),
        Err(ChainError::UnknownIssuer),
        "same CA name, different key"
    );

    // The issuer matters: the root did not issue serial 6, and the intermediate did not issue serial 9.
    assert!(revocations.put(list(&root, &[6], TODAY)));
    let by_middle = RevocationList::parse_all(&middle.revoke(&[9], TODAY), &chain[1..]).unwrap().remove(0);
    assert!(revocations.put(Arc::new(by_middle)));
    assert_eq!(trust_store.revalidate(&path, NOW), Ok(()));
    assert!(revocations.put(list(&root, &[9], (NOW, NOW + DAY))));
    assert_eq!(trust_store.revalidate(&path, NOW), REVOKED);
    assert_eq!(trust_store.verify(&chain, CLIENT, NOW).map(drop), REVOKED);
}

//= test RV-3
#[test]
fn only_newer_crl_replaces_stored_one() {
    let root = Ca::root("root");
    let revocations = Revocations::default();
    let issuer = IssuerId::of(&read(&root.certificate));
    for (valid, taken) in [
        ((NOW, NOW + 5), true),
        ((NOW, NOW + 5), false),
        ((NOW - 1, NOW + 9), false),
        ((NOW + 1, NOW + 2), true),
    ] {
        assert_eq!(revocations.put(list(&root, &[], valid)), taken, "{valid:?}");
        assert_eq!(revocations.lists_of(issuer).len(), 1);
    }
}

//= test RV-2
#[test]
fn invalid_crls_are_rejected() {
    let (root, namesake, other) = (Ca::root("root"), Ca::root("root"), Ca::root("other"));
    let own = [read(&root.certificate)];
    let good = root.revoke(&[1, 2, 300], TODAY);
    let read = |octets: &[u8]| RevocationList::parse_all(octets, &own).map(|lists| lists[0].len());
    assert_eq!(read(&good), Ok(3));
    assert_eq!(read(&other.revoke(&[], TODAY)), Err(CrlError::UnknownIssuer));
    assert_eq!(read(&namesake.revoke(&[], TODAY)), Err(CrlError::Signature));
    assert_eq!(RevocationList::issuers_of(&good), Ok(vec![own[0].subject.clone()]));
    for octets in
        [&b""[..], b"no list", own[0].as_der(), &good[..good.len() - 1], &[&good[..], &[0]].concat()]
    {
        assert_eq!(read(octets), Err(CrlError::Malformed));
    }
    for at in 0..good.len() {
        for bit in [0x01, 0x80] {
            let mut changed = good.clone();
            changed[at] ^= bit;
            assert!(read(&changed).is_err(), "octet {at}");
        }
    }
}

/// A partitioned CRL covers only certificates that name its distribution point.
//= test RV-4
#[test]
fn partitioned_crl_covers_only_its_scope() {
    let root = Ca::root("root");
    let address =
        |number: u32| CrlDistributionPoint { uris: vec![format!("http://pki.example.org/{number}.crl")] };
    let part = |number: u32| {
        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 5, 31),
            next_update: date_time_ymd(2026, 6, 30),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: Some(CrlIssuingDistributionPoint {
                distribution_point: address(number),
                scope: None,
            }),
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(root.issuer()).unwrap();
        Arc::new(RevocationList::parse_all(list.der(), &[read(&root.certificate)]).unwrap().remove(0))
    };
    let on = |number: u32| {
        let issued = root.issue_with("x", &[], crate::certificate::tests::ca::Key::P256, |params| {
            params.crl_distribution_points = vec![address(number)];
        });
        certificate(&issued)
    };
    let trust_store = trusting(&[&root], &[part(1), part(2)], RevocationPolicy::Strict);
    for (number, expected) in [(1, Ok(())), (2, Ok(())), (3, UNKNOWN)] {
        assert_eq!(trust_store.verify(&[on(number)], CLIENT, NOW).map(drop), expected, "{number}");
    }
}

/// 100,000 entries are parsed once, so lookups during authentication stay cheap.
#[test]
#[ignore = "needs an idle machine"]
fn lookup_in_large_crl_is_fast() {
    let root = Ca::root("root");
    let serials: Vec<u64> = (1..=100_000).map(|number| number * 2).collect();
    let list = list(&root, &serials, TODAY);
    assert_eq!(list.len(), serials.len());
    let started = std::time::Instant::now();
    for number in 0..200_000u64 {
        assert_eq!(list.contains(trimmed(&number.to_be_bytes())), number > 0 && number % 2 == 0, "{number}");
    }
    assert!(started.elapsed().as_secs() < 5, "200,000 look-ups took {:?}", started.elapsed());
}

/// CRLs generated by OpenSSL: with reasons and times, for end entities only, and empty.
#[test]
fn openssl_crls_are_parsed() {
    const CA_PEM: &[u8] = include_bytes!("../../../../ipsec/fuzz/authority.pem");
    let own = Certificate::from_pem(CA_PEM).unwrap();
    let samples: [(&[u8], usize); 4] = [
        (include_bytes!("../../../../ipsec/fuzz/corpus/crl/reasons-signed"), 3),
        (include_bytes!("../../../../ipsec/fuzz/corpus/crl/scope-signed"), 3),
        (include_bytes!("../../../../ipsec/fuzz/corpus/crl/empty-signed"), 0),
        (include_bytes!("../../../../ipsec/fuzz/corpus/crl/pem"), 3),
    ];
    for (octets, entries) in samples {
        let list = RevocationList::parse_all(octets, &own).unwrap().remove(0);
        assert_eq!(list.len(), entries);
        assert_eq!(list.contains(&[7]), entries > 0);
        assert_eq!(list.contains(&[1, 0]), entries > 0, "serial number with a zero byte");
    }
}

#[test]
fn version_1_crl_revokes() {
    use crate::container::tests::file;
    let mut trust_store = TrustStore::default();
    let own = trust_store.add(&file("ca.pem")).unwrap();
    let mut octets = file("version-1.crl");
    let list = RevocationList::parse_all(&octets, own).unwrap().remove(0);
    assert!(list.is_version_1() && list.len() == 1 && list.contains(&[7]));
    *octets.last_mut().unwrap() ^= 1;
    assert_eq!(RevocationList::parse_all(&octets, own).err(), Some(CrlError::Signature));
}

#[test]
fn extensions_are_optional_but_must_be_understood() {
    let root = Ca::root("root");
    // An issuing distribution point with the URI "a" and one more field.
    let point = |field: &[u8]| {
        (28, true, [&[0x30, 7 + field.len() as u8, 0xa0, 5, 0xa0, 3, 0x86, 1, b'a'][..], field].concat())
    };
    for (what, extensions, is_accepted) in [
        ("none", vec![], true),
        ("unknown", vec![(99, false, vec![5, 0])], true),
        ("unknown and critical", vec![(99, true, vec![5, 0])], false),
        ("a broken delta indicator", vec![(27, false, vec![5, 0])], false),
        ("only users", vec![point(&[0x81, 1, 0xff])], true),
        ("only some reasons", vec![point(&[0x83, 2, 6, 0x40])], false),
        ("indirect", vec![point(&[0x84, 1, 0xff])], false),
        ("only attribute certificates", vec![point(&[0x85, 1, 0xff])], false),
        ("two scopes", vec![point(&[]), point(&[])], false),
    ] {
        let crl = root.with_extensions(&root.revoke(&[7], TODAY), &extensions);
        let found =
            RevocationList::parse_all(&crl, &[read(&root.certificate)]).map(|all| all[0].contains(&[7]));
        assert_eq!(found, if is_accepted { Ok(true) } else { Err(CrlError::Unsupported) }, "{what}");
    }
}

#[test]
fn accepted_certificate_is_reported_until_it_has_a_status() {
    const URL: &str = "ldap:///cn=root";
    let (root, revocations, now) = (Ca::root("root"), Revocations::default(), NOW as i64);
    let mut store = TrustStore::with_revocations(revocations.clone());
    store.add(root.certificate.as_bytes()).unwrap();
    let chain = [certificate(&root.issue_with("x", &[], Key::P256, |params| {
        params.crl_distribution_points = vec![CrlDistributionPoint { uris: vec![URL.into()] }];
    }))];
    store.verify(&[certificate(&root.issue("names no source", &[], Key::P256))], CLIENT, NOW).unwrap();
    assert_eq!(
        store.clone().with_policy(RevocationPolicy::IfUri).verify(&chain, CLIENT, NOW).map(drop),
        UNKNOWN
    );
    assert!(revocations.unchecked(now).is_empty());

    let accept = || {
        store.verify(&chain, CLIENT, NOW).unwrap();
        revocations.unchecked(now).iter().flat_map(|it| it.sources.clone()).collect::<Vec<String>>()
    };
    assert_eq!(accept(), [URL]);
    assert_eq!(accept(), [URL], "one record for each source");
    assert!(revocations.unchecked(now + DAY as i64).is_empty());
    assert_eq!(accept(), [URL]);
    revocations.put(list(&root, &[], TODAY));
    assert!(revocations.unchecked(now).is_empty());
}
