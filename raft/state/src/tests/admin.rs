//! Tests of the API tokens and the audit trail.

use super::backup::new_cluster;
use super::*;
use crate::golden;
use crate::limits::{API_TOKENS_MAX, AUDIT_RECORD_LEN_MAX, AUDIT_RECORDS_MAX};

fn world() -> World {
    let mut world = World::new();
    world.apply_ok(start_supporting(3, RUN_A, A, RUN_B));
    world.apply_ok(Command::SetClusterVersion(3));
    world
}

fn create_token(name: &str, created_at: u64) -> Command {
    let (name, role, hash) = (name.to_owned(), ApiRole::Admin.into(), vec![7; 32]);
    Command::CreateApiToken(ApiToken { name, role, hash, created_at, expires_at: created_at + 10 })
}

fn drain(at: u64) -> AuditRecord {
    AuditRecord {
        at,
        id: 9,
        node: "edge-1".into(),
        caller: "token:desk".into(),
        by_operator: true,
        address: Some("192.0.2.7".into()),
        call: "drain".into(),
        arguments: vec![AuditArgument { name: "node".into(), value: "edge-9".into() }],
        outcome: Some("not-found".into()),
        error: Some("there is no node edge-9".into()),
    }
}

#[test]
fn golden_commands_need_version_3_and_change_the_digest() {
    let (mut world, mut digest) = (world(), RunningDigest::default());
    for command in [create_token("desk", 1), Command::Audit(drain(2)), Command::RevokeApiToken("desk".into())]
    {
        let bytes = golden::same(&format!("command-{}.v3.bin", command.kind()), &command.encode());
        assert_eq!(Command::decode(&bytes).as_ref(), Ok(&command));
        let too_low = Refusal::VersionTooLow { needs: 3, current: 2 };
        assert_eq!(World::upgraded().apply_err(command.clone()), too_low);
        let before = digest.follow(&world.state);
        world.apply_ok(command);
        assert_ne!(digest.follow(&world.state), before);
    }
}

#[test]
fn golden_snapshot_has_both_but_a_new_cluster_has_only_the_trail() {
    let mut world = world();
    world.apply_ok(create_token("desk", 1));
    world.apply_ok(Command::Audit(drain(2)));
    let snapshot = golden::same("snapshot-admin.v3.bin", &encoded_snapshot(&world.state));
    let state = State::decode_snapshot(&mut &snapshot[..]).unwrap();
    assert_eq!(state.api_tokens()[0].name, "desk");
    let backup =
        golden::same("backup-audit.v3.bin", Backup::of(&state, Millis(3)).unwrap().encode().as_bytes());
    let create = new_cluster(A, "a");
    for new in
        [State::from_backup(&Backup::decode(&backup).unwrap(), &create), state.successor(&create, 99, 1)]
    {
        let new = new.unwrap();
        assert!(new.audit().iter().eq([&drain(2)]) && new.api_tokens().is_empty());
    }
}

#[test]
fn tokens_are_unique_and_bounded_until_they_expire() {
    let mut world = world();
    for number in 0..API_TOKENS_MAX {
        world.apply_ok(create_token(&number.to_string(), 1));
    }
    assert_eq!(world.apply_err(create_token("0", 10)), Refusal::NameTaken);
    assert_eq!(world.apply_err(create_token("more", 10)), Refusal::TooManyTokens);
    world.apply_ok(create_token("0", 11));
    assert_eq!(world.apply_err(Command::RevokeApiToken("1".into())), Refusal::TokenUnknown);
}

#[test]
fn only_a_compromise_revokes_all_tokens() {
    let mut world = world();
    world.apply_ok(create_token("desk", 1));
    for (rotate, left) in [(Rotate::Begin, 1), (Rotate::Compromised(None), 0)] {
        world.apply_ok(Command::Rotate(rotate));
        assert_eq!(world.state.api_tokens().len(), left);
    }
}

#[test]
fn outcome_is_final_and_operators_displace_only_operators() {
    let mut trail = AuditTrail::default();
    let done = AuditRecord { by_operator: false, ..drain(0) };
    let started = AuditRecord { outcome: None, ..done.clone() };
    let later = (1..=AUDIT_RECORDS_MAX as u64 + 1).map(drain);
    for record in [started.clone(), done.clone(), started].into_iter().chain(later) {
        trail.record(record).unwrap();
    }
    assert!(trail.iter().take(2).eq([&done, &drain(2)]));
    assert_eq!(trail.iter().count(), AUDIT_RECORDS_MAX + 1);
    let long = AuditRecord { call: "x".repeat(AUDIT_RECORD_LEN_MAX), ..drain(1) };
    assert_eq!(trail.record(long), Err(Refusal::TooLarge));
}

#[test]
fn wrong_clock_removes_only_the_api_token_whose_place_is_needed_from_version_5() {
    for (version, left) in [(4, 3), (5, API_TOKENS_MAX)] {
        let mut world = super::users::at_version(version);
        for number in 1..API_TOKENS_MAX {
            world.apply_ok(create_token(&number.to_string(), if number == 7 { 1 } else { 2 }));
        }
        for name in ["last-place", "9", "one-too-many"] {
            world.apply_ok(create_token(name, 9_000_000));
        }
        assert_eq!(world.state.api_tokens().len(), left);
        assert!(world.state.api_tokens().iter().all(|token| token.name != "7"));
    }
}
