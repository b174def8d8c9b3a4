//! Managed users: precedence over `[secrets]`, changes during a login, admission, and fixed addresses.

use std::net::IpAddr;

use crypto::mschapv2::PasswordHash;
use ipsec::admission::{self, Deletion, Denial};
use ipsec::client::ClientCommand;
use ipsec::policy::{Auth, Identity, ManagedUser, Unique, UserName};
use ipsec::record::{CloseReason, Phase};
use ipsec::types::Millis;

use crate::ca::Key;
use crate::certificates::Corp;
use crate::common::lab::{AUTH_FAILED, Lab};
use crate::eap::{ANNA, PASSWORD, log_in, policy, try_log_in};

const OWN_PASSWORD: &str = "grüner Tee";

/// Returns a gateway at which Anna is a managed user, and also has another password in `[secrets]`.
fn lab_with(corp: &Corp, addresses: &[&str]) -> Lab {
    let mut lab = Lab::with(policy(corp));
    lab.users.push(ManagedUser {
        addresses: addresses.iter().map(|text| ip(text)).collect(),
        ..ManagedUser::new(UserName::parse(ANNA).unwrap(), PasswordHash::of(OWN_PASSWORD), Millis(1))
    });
    lab
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn managed_user_takes_precedence_over_secrets() {
    let corp = Corp::new(Key::P256);
    let mut lab = lab_with(&corp, &[]);
    assert_eq!(try_log_in(&mut lab, &corp, ANNA, PASSWORD).ended(), AUTH_FAILED);
    assert!(try_log_in(&mut lab, &corp, "CORP\\ANNA@example.org", OWN_PASSWORD).is_up());
    assert_eq!(lab.only().peer_id, Identity::parse(ANNA));
    assert_eq!(lab.only().managed_user(), UserName::parse(ANNA).ok());
}

/// The password is checked in the fourth request. The owner changes too, so the user must be part of the handover.
#[test]
fn removal_or_new_password_ends_a_login_in_progress() {
    let corp = Corp::new(Key::P256);
    let changes: [fn(&mut Vec<ManagedUser>); 3] =
        [|_| {}, Vec::clear, |users| users[0].password = PasswordHash::of("another")];
    for (case, change) in changes.into_iter().enumerate() {
        for answered in 3..=5 {
            let mut lab = lab_with(&corp, &[]);
            let (mut client, mut request) = log_in(&mut lab, &corp, ANNA, OWN_PASSWORD);
            lab.steps(&mut client, &mut request, answered);
            change(&mut lab.users);
            lab.take_over_with(|endpoint, ctx| Some(endpoint.export(ctx)));
            lab.settle(&mut client, request);
            let expected = if case == 0 { (1, None) } else { (0, AUTH_FAILED) };
            assert_eq!((lab.records.len(), client.ended()), expected, "case {case} after {answered}");
        }
    }
}

#[test]
fn admission_does_not_depend_on_secrets_even_after_a_rekey() {
    let corp = Corp::new(Key::P256);
    let mut lab = lab_with(&corp, &[]);
    let mut client = try_log_in(&mut lab, &corp, ANNA, OWN_PASSWORD);
    lab.run(&mut client, ClientCommand::RekeyIke);
    let (mut gateway, record) = (lab.gateway.clone(), lab.only());
    gateway.users.clear();
    assert_eq!(admission::deletion(&gateway, &record, Millis(0)), None);
    assert!(!admission::uses_replaced_secret(&lab.gateway, &gateway, &record));
    gateway.connections[0].remote_auth = Auth::Psk;
    assert_eq!(admission::deletion(&gateway, &record, Millis(0)), Some(Deletion::Ike(Denial::Method)));
}

#[test]
fn disabled_user_is_refused_and_does_not_fall_back_to_secrets() {
    let corp = Corp::new(Key::P256);
    let mut lab = lab_with(&corp, &[]);
    lab.users[0].disabled = true;
    for password in [OWN_PASSWORD, PASSWORD] {
        assert_eq!(try_log_in(&mut lab, &corp, ANNA, password).ended(), AUTH_FAILED);
    }
    assert_eq!(lab.refusals()[0], "the user is disabled");
}

#[test]
fn expiry_closes_the_sa_after_a_rekey_and_a_takeover() {
    let corp = Corp::new(Key::P256);
    let mut lab = lab_with(&corp, &[]);
    lab.users[0].expires_at = Some(lab.engine(|_, ctx| ctx.utc.after(10_000)));
    let mut client = try_log_in(&mut lab, &corp, ANNA, OWN_PASSWORD);
    lab.run(&mut client, ClientCommand::RekeyIke);
    lab.take_over();
    assert!(lab.sleep(9_999).is_empty());
    lab.pass(&mut client, 1);
    assert_eq!(lab.downs(), [CloseReason::UserExpired]);
    assert_eq!(try_log_in(&mut lab, &corp, ANNA, OWN_PASSWORD).ended(), AUTH_FAILED);
    assert_eq!(lab.refusals(), ["the user has expired"]);
}

#[test]
fn newest_login_takes_the_fixed_address() {
    let corp = Corp::new(Key::P256);
    for unique in [Unique::Never, Unique::Keep, Unique::Replace] {
        let mut lab = lab_with(&corp, &["10.99.0.200"]);
        lab.gateway.connections[0].unique = unique;
        try_log_in(&mut lab, &corp, ANNA, OWN_PASSWORD);
        let first = lab.only();
        assert_eq!(first.inner_addresses[0], ip("10.99.0.200"));
        let second = try_log_in(&mut lab, &corp, ANNA, OWN_PASSWORD);
        assert_eq!(second.addresses()[0], ip("10.99.0.200"));
        assert_ne!(lab.only().spi, first.spi);
        let superseded = Phase::Closing { why: CloseReason::Superseded };
        let old = lab.records.get(&first.spi);
        assert!(old.is_none_or(|old| old.phase == superseded && old.inner_addresses.is_empty()));
    }
}

#[test]
fn fixed_address_outside_the_pools_is_replaced_by_an_ordinary_lease() {
    let corp = Corp::new(Key::P256);
    for unusable in ["10.98.0.7", "10.99.0.255"] {
        let mut lab = lab_with(&corp, &[unusable]);
        assert_eq!(try_log_in(&mut lab, &corp, ANNA, OWN_PASSWORD).addresses()[0], ip("10.99.0.1"));
    }
}
