//! Tests of the state that a survivor founds.

use super::backup::new_cluster;
use super::*;

#[test]
fn successor_has_one_member_and_only_stale_sas() {
    let (mut world, b) = World::with_b();
    world.apply_ok(configure(0, "version = 1"));
    let (ike, child) = (spi(SEG, 1), child_spi(SEG, 1));
    world.establish(ike, child, "alice", &["10.99.0.1"]);
    world.apply_ok(Command::SetSuffrage { node: b, suffrage: Suffrage::Learner });
    world.apply_ok(Command::SetDraining { node: b, draining: Draining::UntilUndrain });
    let old = world.state.clone();
    world.index += 1;
    world.state = old.successor(&new_cluster(b, "b"), world.index, 5).unwrap();
    world.twin = through_snapshot(&world.state);

    let state = &world.twin;
    let members: Vec<_> = state.members().iter().map(|it| (it.id, it.suffrage, it.draining)).collect();
    assert_eq!(members, [(b, Suffrage::Voter, Draining::No)]);
    assert_eq!(state.cluster().unwrap().version, LATEST_VERSION);
    assert_ne!(state.cluster().unwrap().ca, old.cluster().unwrap().ca);
    assert!(state.tokens().iter().next().is_none() && state.history().eq(old.history()));
    assert!(state.stale().has_ike(ike) && state.stale().has_child(child));
    assert!(state.segments().iter().all(|(_, grant)| !grant.state.is_served()));

    world.apply_ok(start_supporting(LATEST_VERSION, NONE, b, RUN_C));
    world.apply_ok(assign(vec![(SEG, Epoch(1))], b, RUN_C));
    assert!(world.state.stale().has_child(child) && !world.state.stale().has_process(RUN_C));
}

#[test]
fn revocations_need_version_2_and_survive_snapshot_and_recovery() {
    let certificate = crate::IssuedCertificate {
        issuer: [7; 32],
        serial: vec![1, 2],
        name: "alice".into(),
        alternative_names: vec!["alice@example.org".into()],
        is_gateway: false,
        issued_at: 1,
        expires_at: 9,
        revoked_at: Some(5),
    };
    let record = crate::RecordCertificates { certificates: vec![certificate.clone()], at: 5 };
    let command = Command::RecordCertificates(record);
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
    let (mut world, b) = World::with_b();
    assert_eq!(world.apply_err(command.clone()), Refusal::VersionTooLow { needs: 2, current: 1 });

    let mut upgraded = world.state.successor(&new_cluster(b, "b"), world.index + 1, 5).unwrap();
    assert_eq!(upgraded.apply(world.index + 2, &command).result, Ok(Effect::Done));
    let recovered = upgraded.successor(&new_cluster(b, "b"), world.index + 3, 6).unwrap();
    assert!(through_snapshot(&recovered).certificates().iter().eq([&certificate]));
}

#[test]
fn comparison_needs_version_6_and_survives_a_snapshot_but_no_recovery() {
    let command = Command::MarkCompared([7; 32]);
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
    let (mut world, b) = World::with_b();
    assert_eq!(world.apply_err(command.clone()), Refusal::VersionTooLow { needs: 6, current: 1 });

    let mut state = world.state.clone();
    state.cluster.as_mut().unwrap().version = 6;
    let before = state.digest();
    assert_eq!(state.apply(world.index + 1, &command).result, Ok(Effect::Done));
    assert_eq!(state.apply(world.index + 2, &command).result, Ok(Effect::Unchanged));
    assert_ne!(state.digest(), before);
    state.cluster.as_mut().unwrap().version = 1;
    assert_eq!(through_snapshot(&state).compared_cas(), [[7; 32]]);
    assert!(state.successor(&new_cluster(b, "b"), world.index + 3, 6).unwrap().compared_cas().is_empty());
}
