//! Tests of the session transitions that changes cause.

use ipsec::record::CloseReason;

use super::*;

fn transitions(world: &mut World, spi: Spi, steps: Vec<Step>) -> Vec<String> {
    let (before, change) = (world.state.sas().clone(), world.change(spi, steps));
    let outcome = world.apply(Command::Sa(change.clone()));
    assert!(outcome.result.is_ok(), "{outcome:?}");
    let number = |spi: Spi| spi.0 & 0xff;
    let describe = |transition| match transition {
        Transition::Started(sa) => format!("{} started with {:?}", number(sa.spi), sa.inner),
        Transition::Rekeyed { old, new } => format!("{} became {}", number(old.0), number(new.spi)),
        Transition::Moved(sa) => format!("{} moved to {}", number(sa.spi), sa.outer.ip()),
        Transition::Ended(sa, why) => format!("{} ended with {:?}: {why:?}", number(sa.spi), sa.inner),
        Transition::Assigned { .. } => unreachable!(),
    };
    world.state.transitions(&before, &change).into_iter().map(describe).collect()
}

fn establish(spi: Spi) -> Step {
    Step::Establish(Box::new(record(spi, "alice", &["10.99.0.1"])))
}

#[test]
fn session_survives_rekey_and_move_and_ends_once() {
    let (mut world, first, second) = (World::new(), spi(SEG, 1), spi(SEG, 2));
    let path = Path { peer: "203.0.113.9:4500".parse().unwrap(), ..record(first, "alice", &[]).path };
    let why = CloseReason::Terminated;
    for (spi, steps, expected) in [
        (first, vec![establish(first)], &["1 started with [10.99.0.1]"][..]),
        (first, vec![Step::AddIke(Box::new(record(second, "alice", &[])))], &[]),
        (first, vec![Step::Inherit { by: second }], &["1 became 2"]),
        (first, vec![Step::Remove { why: CloseReason::Rekeyed }], &[]),
        (second, vec![Step::Moved(path)], &["2 moved to 203.0.113.9"]),
        (second, vec![Step::SetPhase(Phase::Closing { why })], &["2 ended with [10.99.0.1]: Terminated"]),
        (second, vec![Step::Remove { why }], &[]),
    ] {
        assert_eq!(transitions(&mut world, spi, steps), expected);
    }
}

#[test]
fn superseded_session_ends_with_its_address() {
    for silently in [true, false] {
        let (mut world, old, new) = (World::new(), spi(SEG, 1), spi(Segment(9), 2));
        transitions(&mut world, old, vec![establish(old)]);
        assert_eq!(
            transitions(&mut world, new, vec![Step::Supersede { spi: old, silently }, establish(new)]),
            ["1 ended with [10.99.0.1]: Superseded", "2 started with [10.99.0.1]"]
        );
    }
}
