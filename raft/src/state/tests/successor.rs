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
    let mut bytes = Vec::new();
    world.state.encode_snapshot(&mut bytes).unwrap();
    world.twin = State::decode_snapshot(&mut bytes.as_slice()).unwrap();

    let state = &world.twin;
    let members: Vec<_> = state.members().iter().map(|it| (it.id, it.suffrage, it.draining)).collect();
    assert_eq!(members, [(b, Suffrage::Voter, Draining::No)]);
    assert_eq!(state.cluster().unwrap().version, LATEST_VERSION);
    assert_ne!(state.cluster().unwrap().ca, old.cluster().unwrap().ca);
    assert!(state.tokens().iter().next().is_none() && state.history().eq(old.history()));
    assert!(state.stale().has_ike(ike) && state.stale().has_child(child));
    assert!(state.segments().iter().all(|(_, grant)| !grant.state.is_served()));

    let start = ProcessStart {
        incarnation: RUN_C,
        address: "198.18.0.12:7400".into(),
        software: "0.1.0".into(),
        max_version: LATEST_VERSION,
        at: Millis(11),
    };
    world.apply_ok(Command::Incarnate { node: b, expected: NONE, start });
    world.apply_ok(assign(vec![(SEG, Epoch(1))], b, RUN_C));
    assert!(world.state.stale().has_child(child) && !world.state.stale().has_process(RUN_C));
}
