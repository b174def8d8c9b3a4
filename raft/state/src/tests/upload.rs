//! Large configurations, which reach the state in parts.

use super::*;

fn large(expected_revision: u64, len: usize) -> Vec<Command> {
    let Command::Configure(configure) = configure(expected_revision, &"#".repeat(len)) else {
        panic!("a configuration")
    };
    configure.commands(2)
}

#[test]
fn parts_need_cluster_version_2() {
    let Command::Configure(whole) = configure(0, &"#".repeat(1 << 20)) else { panic!("a configuration") };
    assert_eq!(whole.clone().commands(1), [Command::Configure(whole)]);
    assert_eq!(large(0, 100), [configure(0, &"#".repeat(100))]);
    World::new().apply_err(large(0, 1 << 20).remove(0));
}

#[test]
fn upload_continues_after_a_snapshot_and_its_revision_survives_one() {
    let mut world = World::upgraded();
    let mut parts = large(0, 5 << 20);
    let last = parts.pop().unwrap();
    for part in parts {
        assert_eq!(world.apply_ok(part), Effect::Done);
    }
    assert!(world.state.configuration().is_none());
    world.twin = through_snapshot(&world.state);
    assert_eq!(world.apply_ok(last), Effect::Configured(1));
    assert!(world.state.snapshot().all(|record| record.len() < 2 * limits::PART_LEN_MAX));
    let restored = through_snapshot(&world.state);
    assert_eq!(restored.configuration(), world.state.configuration());
    assert_eq!(restored.configuration().unwrap().toml.len(), 5 << 20);
}

#[test]
fn parts_of_concurrent_uploads_are_never_mixed() {
    let mut world = World::upgraded();
    let (first, second) = (large(0, 600_000), large(0, 600_001));
    world.apply_ok(first[0].clone());
    world.apply_ok(second[0].clone());
    assert_eq!(world.apply_err(first[1].clone()), Refusal::UploadReplaced);
    assert_eq!(world.apply_err(second[2].clone()), Refusal::UploadReplaced);
    world.apply_ok(second[1].clone());
    world.apply_ok(configure(0, "small"));
    assert_eq!(world.apply_err(second[2].clone()), Refusal::UploadReplaced);
}

#[test]
fn history_is_trimmed_by_size_but_allows_a_rollback() {
    let mut state = World::upgraded().state;
    let mut apply = |commands: Vec<Command>| {
        let mut last = None;
        commands.iter().for_each(|command| last = Some(state.apply(state.applied() + 1, command).result));
        last
    };
    for revision in 1..=3 {
        assert_eq!(apply(large(revision - 1, 31 << 20)), Some(Ok(Effect::Configured(revision))));
    }
    assert_eq!(apply(large(3, limits::LARGE_LEN_MAX)), Some(Err(Refusal::TooLarge)));
    assert_eq!(state.history().map(|it| it.revision).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(state.check(), Ok(()));
}
