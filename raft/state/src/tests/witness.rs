//! Tests the rules for witnesses.

use super::*;

fn joining(name: &str) -> AddMember {
    let add = add_with(name, OPEN);
    AddMember { member: NewMember { max_version: 2, ..add.member }, ..add }
}

/// Returns a cluster of version 2 with the gateway `A` and a running witness, and no assigned segments.
fn with_witness() -> (World, NodeId) {
    let mut world = World { index: 1, ..World::default() };
    world.apply_ok(create());
    world.apply_ok(token(OPEN, Suffrage::Voter, u32::MAX, u64::MAX));
    world.apply_ok(start_supporting(2, NONE, A, RUN_A));
    let add = Command::AddWitness(joining("w"));
    assert_eq!(world.apply_err(add.clone()), Refusal::VersionTooLow { needs: 2, current: 1 });
    world.apply_ok(Command::SetClusterVersion(2));
    let Effect::Joined(witness) = world.apply_ok(add) else { panic!("expected Joined") };
    world.apply_ok(start_supporting(2, NONE, witness, RUN_B));
    (world, witness)
}

#[test]
fn witness_is_neither_owner_nor_standby() {
    let (mut world, witness) = with_witness();
    assert_eq!(world.apply_err(assign(vec![(SEG, Epoch(0))], witness, RUN_B)), Refusal::Witness);
    world.apply_ok(assign(vec![(SEG, Epoch(0))], A, RUN_A));
    let set = SetStandby { segments: vec![(SEG, Epoch(1))], standby: Some(witness) };
    assert_eq!(world.apply_err(Command::SetStandby(set)), Refusal::Witness);
}

#[test]
fn last_gateway_stays_beside_witness() {
    let (mut world, witness) = with_witness();
    let successor = AddMember { key: key("new"), replaces: Some(A), ..joining("a") };
    for command in [
        Command::RemoveMember { node: A },
        Command::SetSuffrage { node: A, suffrage: Suffrage::Learner },
        Command::AddWitness(successor),
    ] {
        assert_eq!(world.apply_err(command), Refusal::LastGateway);
    }
    world.apply_ok(Command::AddMember(joining("b")));
    world.apply_ok(Command::RemoveMember { node: A });
    world.apply_ok(Command::RemoveMember { node: witness });
}

#[test]
fn role_survives_repeated_join_and_snapshot() {
    let (mut world, witness) = with_witness();
    assert_eq!(world.apply_ok(Command::AddMember(joining("w"))), Effect::Joined(witness));
    assert_eq!(world.apply_ok(Command::AddWitness(joining("a"))), Effect::Joined(A));
    let restored = through_snapshot(&world.state);
    assert_eq!([A, witness].map(|node| restored.members().is_witness(node)), [false, true]);
}
