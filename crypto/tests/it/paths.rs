//! Tests the rules for CAs, policies and names, and what the lenient rules admit in addition.

use crypto::certificate::ChainError::{Constraints, IssuerUsage, Malformed, Policy, Validity};
use crypto::certificate::Tolerated;

use super::builder::*;
use super::*;

fn relaxed(cas: &[Certificate], rules: PathRules) -> Verifier {
    Verifier::new(cas, rules, RevocationPolicy::Relaxed)
}

/// Verifies a path below a root. Each subject issues the next one.
fn verify_line(subjects: &[Subject]) -> Outcome {
    let all = [&[ca("root", 1)], subjects].concat();
    let chain: Vec<Certificate> = all.windows(2).rev().map(|pair| pair[1].by(&pair[0])).collect();
    relaxed(&[all[0].root()], PathRules::Rfc5280).verify(&chain)
}

fn requiring_policy() -> Subject {
    ca("issuing", 2).with(POLICY_CONSTRAINTS, sequence([der(0x80, &[0])]))
}

#[test]
fn unfit_configured_ca_admits_only_pinned_peers_or_under_lenient_rules() {
    let (root, issuing) = (ca("root", 1), || ca("issuing", 2));
    for (unfit, why) in [
        (issuing().until(YESTERDAY), Validity),
        (issuing().not_yet_valid(), Validity),
        (issuing().with(BASIC, sequence([])), IssuerUsage),
        (Subject { extensions: [].into(), ..issuing() }, IssuerUsage),
        (issuing().with(KEY_USAGE, ONLY_CRL_SIGN), IssuerUsage),
        (issuing().with(KEY_USAGE, NULL), IssuerUsage),
        (requiring_policy(), Policy),
    ] {
        let (both, chain) = ([root.root(), unfit.by(&root)], [peer(9).by(&unfit), unfit.by(&root)]);
        assert!(relaxed(&both[..1], PathRules::Rfc5280).verify(&chain).is_err(), "{unfit:?}");
        for cas in [&both[..], &both[1..]] {
            assert_eq!(relaxed(cas, PathRules::Rfc5280).verify(&chain[..1]), Err(why), "{unfit:?}");
            assert_eq!(Tolerated::among(cas, NOW as i64).len(), usize::from(why != Policy));

            let (lenient, mut pinning) = (relaxed(cas, PathRules::Lenient), relaxed(cas, PathRules::Rfc5280));
            pinning.store =
                pinning.store.with_rules(PeerRules { pinned: chain[..1].to_vec(), ..PeerRules::default() });
            for verifier in [&lenient, &pinning] {
                assert_eq!(verifier.verify(&chain), Ok(()), "{unfit:?}");
                assert!(verifier.put(&crl(&[9]).by(&unfit), cas));
                assert_eq!(verifier.verify(&chain), Err(ChainError::Revoked));
            }
            assert!(lenient.revocations.tolerated()[0].to_string().contains("CN=peer 9"));
        }
    }
}

#[test]
fn renewed_ca_counts_beside_its_expired_certificate() {
    let (root, upper, lower) = (ca("root", 1), ca("upper", 2), ca("lower", 3));
    let (expired, renewed) =
        (upper.clone().until(YESTERDAY).by(&root), upper.clone().until(NEXT_YEAR).by(&root));
    let (cas, chain) = ([root.root(), lower.by(&upper), expired, renewed], [peer(9).by(&lower)]);
    assert_eq!(relaxed(&cas[..3], PathRules::Rfc5280).verify(&chain), Err(Validity));
    assert_eq!(Tolerated::among(&cas, NOW as i64), []);
    for (rules, ending) in [(PathRules::Rfc5280, &cas[3]), (PathRules::Lenient, &chain[0])] {
        assert_eq!(relaxed(&cas, rules).store.verify(&chain, CLIENT, NOW).unwrap().until, ending.valid.1);
    }
}

#[test]
fn root_may_be_old_but_must_not_deny_being_a_ca() {
    for (root, expected) in [
        (Subject { extensions: [].into(), ..ca("root", 1) }, Ok(())),
        (ca("root", 1).until(YESTERDAY), Ok(())),
        (peer(1), Err(IssuerUsage)),
    ] {
        assert_eq!(relaxed(&[root.root()], PathRules::Rfc5280).verify(&[peer(9).by(&root)]), expected);
    }
    let own_authority = [peer(1).root()];
    assert_eq!(relaxed(&own_authority, PathRules::Rfc5280).verify(&own_authority), Ok(()));
}

#[test]
fn policy_extensions_and_key_usage_are_processed() {
    let (upper, lower) = (|| requiring_policy().policies(&[1]), || ca("lower", 3));
    let no_mapping = upper().critical(POLICY_CONSTRAINTS, sequence([der(0x80, &[0]), der(0x81, &[0])]));
    for (cas, policy, expected) in [
        (vec![upper()], 1, Ok(())),
        (vec![upper()], 2, Err(Policy)),
        (vec![upper().mapping(&[[1, 2]])], 2, Ok(())),
        (vec![upper().mapping(&[[1, 2]])], 1, Err(Policy)),
        (vec![upper().mapping(&[[1, ANY]])], 1, Err(Policy)),
        (vec![no_mapping, lower().policies(&[1]).mapping(&[[1, 2]])], 2, Err(Policy)),
        (vec![upper().critical(INHIBIT_ANY, [2, 1, 1]), lower().policies(&[ANY])], 1, Ok(())),
        (vec![upper().critical(INHIBIT_ANY, [2, 1, 0]), lower().policies(&[ANY])], 1, Err(Policy)),
        (vec![upper().with(POLICY_CONSTRAINTS, NULL)], 1, Err(Malformed)),
    ] {
        assert_eq!(verify_line(&[&cas[..], &[peer(9).policies(&[policy])]].concat()), expected, "{cas:?}");
    }
    assert_eq!(verify_line(&[peer(9).with(KEY_USAGE, NULL)]), Err(Malformed));
}

/// The policy tree of RFC 5280 would have 60^7 leaves.
#[test]
fn mapping_all_policies_to_each_other_takes_bounded_work() {
    let all = Vec::from_iter(1..=60);
    let pairs = Vec::from_iter(all.iter().flat_map(|from| all.iter().map(|to| [*from, *to])));
    let level =
        |key| Subject { name: format!("ca {key}"), key, ..requiring_policy() }.policies(&all).mapping(&pairs);
    assert_eq!(verify_line(&Vec::from_iter((2..8).map(level).chain([peer(9).policies(&all)]))), Ok(()));
}

#[test]
fn issuer_name_may_differ_in_case_spacing_and_string_type() {
    let verifier = relaxed(&[ca("the root", 1).root()], PathRules::Rfc5280);
    assert_eq!(verifier.verify(&[peer(9).by(&ca(" THE  ROOT", 1))]), Ok(()));
    assert_eq!(verifier.verify(&[peer(9).by(&ca("theroot", 1))]), Err(ChainError::UnknownIssuer));
}

#[test]
fn self_issued_ca_does_not_count_towards_the_path_length() {
    for (name, expected) in [("issuing", Ok(())), ("other", Err(Constraints))] {
        assert_eq!(verify_line(&[ca("issuing", 2).path_len(0), ca(name, 3), peer(9)]), expected);
    }
}
