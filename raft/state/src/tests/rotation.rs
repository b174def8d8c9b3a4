//! Tests of the phases of a key rotation.

use super::*;
use crate::limits::{REAUTH_BATCH, REAUTH_DELAY_MS, REAUTH_SPACING_MS};

/// Returns a cluster of two at version 3, and its second member. `A` owns all segments.
fn two_members() -> (World, NodeId) {
    let (mut world, b) = World::with_b();
    assert_eq!(
        world.apply_err(Command::Rotate(Rotate::Begin)),
        Refusal::VersionTooLow { needs: 3, current: 1 }
    );
    world.apply_ok(start_supporting(3, RUN_A, A, RUN_C));
    world.apply_ok(start_supporting(3, RUN_B, b, Incarnation(0xb2)));
    world.apply_ok(Command::SetClusterVersion(3));
    world.apply_ok(assign(Segment::all().map(|segment| (segment, Epoch(1))).collect(), A, RUN_C));
    world.apply_ok(rotate(0, 1));
    (world, b)
}

fn confirm(world: &World, node: NodeId) -> Command {
    let round = world.state.rotation().round;
    Command::Rotate(Rotate::Confirm { round, node, next_key: Some(key(&format!("{node} {round}"))) })
}

fn issue(world: &World) -> Command {
    let round = world.state.rotation().round;
    let ca = Ca { certificate: vec![round as u8], key: secret(9) };
    Command::Rotate(Rotate::Issue { round, ca, cookie_secret: Secret::from([round as u8; 32]) })
}

/// Completes phases until `phase` begins.
fn advance_to(world: &mut World, phase: RotationPhase) {
    while world.state.rotation().phase != phase {
        let node = world.state.unconfirmed_members().next().map(|member| member.id);
        world.apply_ok(node.map_or_else(|| issue(world), |node| confirm(world, node)));
        assert_eq!(through_snapshot(&world.state).rotation(), world.state.rotation());
    }
}

#[test]
fn secrets_are_issued_only_after_all_members_have_confirmed() {
    let (mut world, b) = two_members();
    let before = world.state.clone();
    world.apply_ok(Command::Rotate(Rotate::Begin));
    assert_eq!(world.apply_ok(Command::Rotate(Rotate::Begin)), Effect::Unchanged);
    assert_eq!(world.apply_err(add("c")), Refusal::TokenUnknown);
    assert_eq!(world.apply_err(token(OPEN, Suffrage::Voter, 1, u64::MAX)), Refusal::Rotating);
    let early = confirm(&world, A);
    world.apply_ok(early.clone());
    assert_eq!(world.apply_err(issue(&world)), Refusal::RotationChanged);
    world.apply_ok(Command::RemoveMember { node: b });
    assert_eq!(world.apply_err(early), Refusal::RotationChanged);
    assert_eq!(world.apply_err(issue(&world)), Refusal::RotationChanged, "A still accepts the removed key");

    advance_to(&mut world, RotationPhase::Idle);
    let state = &world.state;
    assert_ne!(state.cluster().unwrap().ca, before.cluster().unwrap().ca);
    assert_ne!(state.members().get(A).unwrap().key, before.members().get(A).unwrap().key);
    assert_ne!(state.cookies().secret(1), before.cookies().secret(1));
    assert_eq!(state.rotation().other_ca, None);
    world.apply_ok(token(OPEN, Suffrage::Voter, 1, u64::MAX));
}

#[test]
fn compromise_discards_the_ca_of_a_rotation_in_progress() {
    use RotationPhase::{Pin, Reauthenticate, Retire, Switch, Trust};
    for (phase, generation) in [(Pin, 1), (Trust, 1), (Switch, 2), (Retire, 2)] {
        let (mut world, b) = two_members();
        world.apply_ok(Command::Rotate(Rotate::Begin));
        advance_to(&mut world, phase);
        let exposed =
            [Some(world.state.cluster().unwrap().ca.clone()), world.state.rotation().other_ca.clone()];
        world.apply_ok(Command::Rotate(Rotate::Compromised(Some(b))));
        advance_to(&mut world, Reauthenticate);
        assert!(!exposed.contains(&Some(world.state.cluster().unwrap().ca.clone())), "{phase:?}");
        assert_eq!((world.state.rotation().generation, world.state.members().len()), (generation, 1));
    }
}

#[test]
fn reauthentications_are_evenly_spaced_across_entries() {
    let (mut world, _) = two_members();
    let count = REAUTH_BATCH as u64 + 2;
    for n in 1..=count {
        let spi = spi(if n < count { SEG } else { Segment(255) }, n);
        let command = world.sa(spi, vec![Step::Establish(Box::new(record(spi, &format!("u{n}"), &[])))]);
        world.index += 1;
        world.state.apply(world.index, &command).result.unwrap();
    }
    world.twin = world.state.clone();
    world.apply_ok(Command::Rotate(Rotate::Compromised(None)));
    advance_to(&mut world, RotationPhase::Reauthenticate);
    for is_active in [true, false] {
        world.apply_ok(Command::Rotate(Rotate::Reauthenticate(Millis(0))));
        assert_eq!(through_snapshot(&world.state).rotation().is_active(), is_active);
    }
    let due = world.state.records().map(|record| record.auth_lifetime.unwrap().renew_at.unwrap().0);
    assert!(due.eq((1..=count).map(|n| REAUTH_DELAY_MS + n * REAUTH_SPACING_MS)));
}

#[test]
fn golden_rotation() {
    let (mut world, b) = two_members();
    world.log.clear();
    world.apply_ok(Command::Rotate(Rotate::Begin));
    advance_to(&mut world, RotationPhase::Switch);
    world.apply_ok(Command::Rotate(Rotate::Compromised(None)));
    world.apply_ok(confirm(&world, b));
    let record = prost::Message::encode_to_vec(&world.state.rotation().record().unwrap());
    crate::golden::same("rotation-record.v3.bin", &record);
    world.apply_ok(Command::Rotate(Rotate::Compromised(Some(b))));
    advance_to(&mut world, RotationPhase::Reauthenticate);
    world.apply_ok(Command::Rotate(Rotate::Reauthenticate(Millis(77))));
    crate::golden::same("rotation-log.v3.bin", &world.log);
}
