//! One name is one user: no spelling that gets a user's rights escapes that user's state, `unique` or the throttle.

use std::cell::Cell;
use std::sync::Arc;

use crypto::mschapv2::PasswordHash;
use ipsec::policy::access::{Group, Peer, Rules};
use ipsec::policy::{IdPattern, ManagedUser, Matching, Unique, UserName};
use ipsec::record::Phase;
use ipsec::types::Millis;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use crate::ca::Key;
use crate::certificates::Corp;
use crate::common::lab::{AUTH_FAILED, Lab};
use crate::eap::{PASSWORD, log_in, policy, try_log_in};

const MATCHINGS: [Matching; 3] = [Matching::Text, Matching::First, Matching::Best];

/// Returns a gateway whose `[secrets]` admits every name, and that has a group for `name` alone.
fn lab_for(corp: &Corp, name: &str, matching: Matching) -> Lab {
    let (mut gateway, any) = (policy(corp), IdPattern("*".into()));
    let group = Group { name: "own".into(), ids: vec![IdPattern(name.into())] };
    gateway.access = Arc::new(Rules::new(vec![group], Vec::new(), matching));
    (gateway.matching, gateway.users[0].ids) = (matching, vec![any.clone()]);
    let connection = &mut gateway.connections[0];
    (connection.remote_id, connection.unique, connection.criteria.matching) =
        (any.into(), Unique::Replace, matching);
    Lab::with(gateway)
}

fn managed(name: &str) -> ManagedUser {
    ManagedUser::new(UserName::parse(name).unwrap(), PasswordHash::of(PASSWORD), Millis(1))
}

/// Counts the established IKE SAs that are in the user's group.
fn members(lab: &Lab) -> usize {
    let established = lab.records.values().filter(|record| record.phase == Phase::Established);
    let peers = established.map(|record| {
        let user = record.managed_user().map(|_| &lab.users[0]);
        Peer::of(record, user, &lab.gateway.connections[0], &lab.gateway)
    });
    peers.filter(|peer| lab.gateway.access.permit(peer).groups() == ["own"]).count()
}

/// Generates a name, and a text that differs from it in letter case, similar letters, prefixes or a suffix.
fn spellings() -> impl Strategy<Value = (&'static str, String)> {
    let names = select(vec!["kai", "kai@example.org", "jürgen", "νίκος", "kai s"]);
    let prefix = prop_oneof![6 => select(vec!["@", "CORP\\"]), 1 => select(vec!["\\", " ", "#", "fqdn:", "host/", "CN="])];
    let suffix = prop_oneof![9 => Just(""), 1 => select(vec![" ", "\0", ".", "@", "\u{200b}"])];
    (names, prop::collection::vec(prefix, 0..3), any::<[Index; 16]>(), suffix).prop_map(
        |(name, prefixes, choices, suffix)| {
            let letters = name.chars().zip(choices).map(|(letter, choice)| {
                let similar = match letter {
                    'k' => '\u{212a}',
                    's' => 'ſ',
                    'ς' => 'σ',
                    other => other,
                };
                *choice.get(&[letter, letter, letter.to_uppercase().next().unwrap(), similar])
            });
            (name, prefixes.concat() + &letters.collect::<String>() + suffix)
        },
    )
}

#[test]
fn spelling_with_the_rights_of_a_user_has_the_state_of_that_user() {
    let (corp, with_rights) = (Corp::new(Key::P256), Cell::new(0));
    let check = |((name, spelling), matching, is_managed): ((&str, String), Matching, bool)| {
        let attempt = |user: Option<ManagedUser>| {
            let mut lab = lab_for(&corp, name, matching);
            lab.users.extend(user);
            try_log_in(&mut lab, &corp, &spelling, PASSWORD);
            lab
        };
        for shut_out in [
            ManagedUser { disabled: true, ..managed(name) },
            ManagedUser { expires_at: Some(Millis(2)), ..managed(name) },
            ManagedUser { password: PasswordHash::of("another"), ..managed(name) },
        ] {
            prop_assert_eq!(members(&attempt(Some(shut_out))), 0);
        }
        let mut lab = attempt(is_managed.then(|| managed(name)));
        if members(&lab) == 0 {
            return Ok(());
        }
        with_rights.set(with_rights.get() + 1);
        let first = lab.only();
        prop_assert_eq!(first.managed_user().is_some(), is_managed);
        prop_assert!(try_log_in(&mut lab, &corp, name, PASSWORD).is_up());
        prop_assert_eq!(members(&lab), 1, "unique");
        prop_assert_eq!(&lab.only().peer_id, &first.peer_id, "the name in the history");
        for _ in 0..10 {
            try_log_in(&mut lab, &corp, name, "wrong");
        }
        prop_assert!(!try_log_in(&mut lab, &corp, &spelling, PASSWORD).is_up(), "the throttle");
        Ok(())
    };
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(100) };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    runner.run(&(spellings(), select(MATCHINGS.to_vec()), any::<bool>()), check).unwrap();
    assert!(with_rights.get() >= 20, "only {} spellings had the user's rights", with_rights.get());
}

#[test]
fn disabled_user_is_refused_with_a_leading_at_sign() {
    let corp = Corp::new(Key::P256);
    for matching in MATCHINGS {
        let mut lab = lab_for(&corp, "kai", matching);
        lab.users.push(ManagedUser { disabled: true, ..managed("kai") });
        assert_eq!(try_log_in(&mut lab, &corp, "@kai", PASSWORD).ended(), AUTH_FAILED);
        assert_eq!(lab.refusals(), ["the user is disabled"]);
    }
}

/// The password is checked in the fourth request.
#[test]
fn new_user_ends_a_login_in_progress_with_the_password_of_secrets() {
    let corp = Corp::new(Key::P256);
    let mut lab = lab_for(&corp, "kai", Matching::First);
    let (mut client, mut request) = log_in(&mut lab, &corp, "kai", PASSWORD);
    lab.steps(&mut client, &mut request, 4);
    lab.users.push(ManagedUser { disabled: true, ..managed("kai") });
    lab.settle(&mut client, request);
    assert_eq!(client.ended(), AUTH_FAILED);
}
