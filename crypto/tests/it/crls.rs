//! Tests the signers, scopes, dates and serial numbers of CRLs.

use super::builder::*;
use super::*;

const REVOKED: Outcome = Err(ChainError::Revoked);
const UNKNOWN: Outcome = Err(ChainError::RevocationUnknown);
const BOTH_RULES: [PathRules; 2] = [PathRules::Rfc5280, PathRules::Lenient];
const URL: &str = "http://pki.example.org/1.crl";

/// Returns a strict verifier for `ca("root", 1)` that has received these CRLs in order.
fn with_crls(rules: PathRules, crls: &[Crl]) -> Verifier {
    let root = ca("root", 1);
    let verifier = Verifier::new(&[root.root()], rules, RevocationPolicy::Strict);
    crls.iter().for_each(|crl| _ = verifier.put(&crl.by(&root), &[root.root()]));
    verifier
}

fn outcome(verifier: &Verifier, subject: Subject) -> Outcome {
    verifier.verify(&[subject.by(&ca("root", 1))])
}

/// The peer never sends the signer's certificate.
#[test]
fn other_key_revokes_only_with_a_path_to_the_same_anchor() {
    let (root, partner, old, new) = (ca("root", 1), ca("partner", 2), ca("issuing", 3), || ca("issuing", 4));
    let namesake = || Subject { name: "issuing".into(), ..peer(4) };
    for (what, signer, expected) in [
        ("from the root", new().by(&root), REVOKED),
        ("from the old key", new().by(&old), REVOKED),
        ("only for CRLs", namesake().with(KEY_USAGE, ONLY_CRL_SIGN).by(&root), REVOKED),
        ("expired since", new().until(YESTERDAY).by(&root), REVOKED),
        ("from another anchor", new().by(&partner), Ok(())),
        ("self-signed", new().root(), Ok(())),
        ("forged", new().by(&ca("root", 2)), Ok(())),
        ("revoked", Subject { serial: vec![66], ..new() }.by(&root), Ok(())),
        ("a peer of that name", namesake().by(&root), Ok(())),
    ] {
        let (cas, chain) =
            ([root.root(), partner.root(), signer, old.by(&root)], [peer(9).by(&old), old.by(&root)]);
        for (rules, configured) in BOTH_RULES.into_iter().flat_map(|it| [(it, 2), (it, 3), (it, 4)]) {
            let verifier = Verifier::new(&cas[..configured], rules, RevocationPolicy::Strict);
            assert!(verifier.put(&crl(&[66]).by(&root), &cas) && verifier.put(&crl(&[]).by(&old), &cas));
            let path = verifier.store.verify(&chain, CLIENT, NOW).unwrap();
            assert!(verifier.put(&crl(&[9]).by(&new()), &cas));
            assert_eq!(verifier.verify(&chain), expected, "{what}, {configured} configured");
            assert_eq!(verifier.store.revalidate(&path, NOW), expected, "{what}, {configured} configured");
        }
    }
}

#[test]
fn new_key_closes_a_tunnel_on_a_node_that_never_saw_the_old_key() {
    let (root, old, new) = (ca("root", 1), ca("issuing", 3), ca("issuing", 4));
    let cas = [root.root(), new.by(&root)];
    let issuer = RevocationList::issuers_of(&crl(&[]).by(&old)).unwrap().pop();
    for ca_name in [None, issuer] {
        let [first, next] = [crl(&[]), crl(&[9])].map(|crl| {
            let verifier = Verifier::new(&cas, PathRules::Rfc5280, RevocationPolicy::Relaxed);
            assert!(verifier.put(&crl.by(&new), &cas));
            let known_cas = Arc::new(cas.to_vec());
            verifier.store.with_rules(PeerRules {
                known_cas,
                ca_name: ca_name.clone(),
                ..PeerRules::default()
            })
        });
        let path = first.verify(&[peer(9).by(&old), old.by(&root)], CLIENT, NOW).unwrap();
        assert_eq!([first, next].map(|it| it.revalidate(&path, NOW)), [Ok(()), REVOKED]);
    }
}

#[test]
fn new_key_revokes_without_peer_rules() {
    let (root, old, new) = (ca("root", 1), ca("issuing", 3), ca("issuing", 4));
    let (cas, revocations) = ([root.root(), old.by(&root), new.by(&root)], Revocations::default());
    let mut store = TrustStore::with_revocations(revocations.clone()).with_policy(RevocationPolicy::Relaxed);
    store.add(pem("CERTIFICATE", cas.iter().map(Certificate::as_der)).as_bytes()).unwrap();
    let verifier = Verifier { store, revocations };
    assert!(verifier.put(&crl(&[9]).by(&new), &cas));
    assert_eq!([8, 9].map(|it| verifier.verify(&[peer(it).by(&old)])), [Ok(()), REVOKED]);
}

#[test]
fn root_changes_its_key_with_link_certificates() {
    let (old, new) = (ca("root", 1), ca("root", 2));
    for cas in [
        vec![old.root(), new.by(&old)],
        vec![new.root(), old.by(&new)],
        vec![old.root(), new.root(), old.by(&new)],
        vec![old.root(), new.root(), new.by(&old)],
        vec![old.by(&new), new.by(&old), old.root(), new.root()],
    ] {
        let verifier = Verifier::strict(&cas);
        assert!(verifier.put(&crl(&[9]).by(&new), &cas));
        assert_eq!([8, 9].map(|it| outcome(&verifier, peer(it))), [Ok(()), REVOKED]);
    }
}

#[test]
fn other_key_gives_a_status_only_from_the_named_url() {
    let (root, old, new) = (ca("root", 1), ca("issuing", 3), ca("issuing", 4));
    let chain = [peer(9).naming(url_point(URL)).by(&old), old.by(&root), new.by(&root)];
    let verifier = with_crls(PathRules::Rfc5280, &[crl(&[])]);
    let missing =
        || verifier.store.clone().with_policy(RevocationPolicy::Relaxed).missing_crls(&chain, CLIENT, NOW);
    assert_eq!(missing()[0].signers, chain[2..]);
    verifier.revocations.add_cas(&chain[1..]);
    let list = Arc::new(RevocationList::parse_all(&crl(&[]).by(&new), &chain).unwrap().remove(0));
    for (url, expected) in [("http://pki.example.org/2.crl", UNKNOWN), (URL, Ok(()))] {
        verifier.revocations.put_from(url, list.clone());
        assert_eq!((verifier.verify(&chain), missing().is_empty()), (expected, expected.is_ok()));
    }
}

#[test]
fn scope_and_date_limit_only_the_status_good() {
    for (crl, expected) in [
        (crl(&[9]).scoped(url_point(URL)), UNKNOWN),
        (crl(&[9]).scoped(directory_point("part")), UNKNOWN),
        (crl(&[9]).scoped(directory_point("root")), Ok(())),
        (crl(&[9]).scoped(der(0x81, &[0xff])), Ok(())),
        (crl(&[9]).dated("2606010005"), Ok(())),
        (crl(&[9]).dated("2606010006"), UNKNOWN),
    ] {
        let [current, lenient] = BOTH_RULES.map(|rules| with_crls(rules, std::slice::from_ref(&crl)));
        assert_eq!([8, 9].map(|it| outcome(&current, peer(it))), [expected, REVOKED], "{crl:?}");
        assert_eq!([8, 9].map(|it| outcome(&lenient, peer(it))), [Ok(()), REVOKED], "{crl:?}");
        assert_eq!(lenient.revocations.tolerated().is_empty(), expected.is_ok());
    }
}

#[test]
fn partitions_with_directory_names_all_apply() {
    let later = Crl { number: Some(2), ..crl(&[8]) };
    let crls = [crl(&[7]).scoped(directory_point("one")), later.scoped(directory_point("two"))];
    for verifier in BOTH_RULES.map(|rules| with_crls(rules, &crls)) {
        for (key, part, expected) in
            [(7, "one", REVOKED), (8, "two", REVOKED), (9, "ONE", Ok(())), (9, "three", UNKNOWN)]
        {
            assert_eq!(
                outcome(&verifier, peer(key).naming(directory_point(part))),
                expected,
                "{key} in {part}"
            );
        }
    }
}

#[test]
fn wrong_date_blocks_no_revocation() {
    let numberings = [[Some(1), Some(2)], [Some(2), Some(1)], [None, None]];
    for (date, [first, second]) in numberings.into_iter().flat_map(|it| [(NEXT_YEAR, it), ("2606010002", it)])
    {
        let wrong = Crl { number: first, ..crl(&[7]) }.dated(date);
        for later_date in [YESTERDAY, "2606010001"] {
            let later = Crl { number: second, ..crl(&[7, 8]) }.dated(later_date);
            let verifier = with_crls(PathRules::Rfc5280, &[wrong.clone(), later, wrong.clone()]);
            assert_eq!(
                [7, 8, 9].map(|it| outcome(&verifier, peer(it))),
                [REVOKED, REVOKED, Ok(())],
                "{wrong:?}"
            );
            let after_its_date =
                verifier.store.verify(&[peer(8).by(&ca("root", 1))], CLIENT, NOW + 400 * 86_400);
            assert_eq!(after_its_date.map(drop), REVOKED);
        }
    }
}

#[test]
fn both_crls_revoke_where_dates_and_numbers_disagree() {
    let (by_date, by_number) = (crl(&[7]).dated(YESTERDAY), Crl { number: Some(2), ..crl(&[8]) }.dated(PAST));
    for crls in [[by_date.clone(), by_number.clone()], [by_number, by_date]] {
        let verifier = with_crls(PathRules::Rfc5280, &crls);
        assert_eq!([7, 8, 9].map(|it| outcome(&verifier, peer(it))), [REVOKED, REVOKED, Ok(())]);
    }
}

#[test]
fn only_a_later_crl_ends_an_entry() {
    for (what, date, number, expected) in [
        ("a replay", NEXT_YEAR, 4, REVOKED),
        ("a release from hold", NEXT_YEAR, 6, Ok(())),
        ("a reinstalled CA, or a wrong date that has passed", PAST, 1, REVOKED),
        ("the next CRL", PAST, 6, Ok(())),
    ] {
        let crls =
            [Crl { number: Some(5), ..crl(&[7]) }.dated(date), Crl { number: Some(number), ..crl(&[]) }];
        assert_eq!(outcome(&with_crls(PathRules::Rfc5280, &crls), peer(7)), expected, "{what}");
    }
}

#[test]
fn sign_distinguishes_short_serial_numbers() {
    for (negative, of_other) in [(vec![0xff], Ok(())), (vec![0x9a; 16], REVOKED)] {
        let positive = [&[0], &negative[..]].concat();
        for pair in [[&negative, &positive], [&positive, &negative]] {
            let verifier =
                with_crls(PathRules::Rfc5280, &[Crl { serials: vec![pair[0].clone()], ..crl(&[]) }]);
            assert_eq!(
                pair.map(|it| outcome(&verifier, Subject { serial: it.clone(), ..peer(9) })),
                [REVOKED, of_other]
            );
        }
    }
}
