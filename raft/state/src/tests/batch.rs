//! Tests of changes that share a log entry.

use ipsec::record::{CloseReason, Outstanding, Purpose, Refusal as R};

use super::*;

fn check(world: &World, spi: Spi) -> Change {
    let message_id = world.state.record(spi).unwrap().next_request;
    let request = Outstanding { message_id, octets: vec![1], purpose: Purpose::Liveness };
    world.change(spi, vec![Step::Requested(Box::new(request))])
}

#[test]
fn each_change_of_a_batch_is_fenced_and_refused_separately() {
    let mut world = World::new();
    assert_eq!(
        world.apply_err(Command::SaBatch(Vec::new())),
        Refusal::VersionTooLow { needs: 3, current: 1 }
    );
    world.apply_ok(start_supporting(3, RUN_A, A, RUN_B));
    world.apply_ok(Command::SetClusterVersion(3));
    world.apply_ok(assign(Segment::all().map(|segment| (segment, Epoch(1))).collect(), A, RUN_B));
    let [anna, ben, cleo, dana] = [1, 2, 3, 4].map(|segment| spi(Segment(segment), 1));
    for (spi, name, address) in
        [(anna, "anna", "10.99.0.1"), (ben, "ben", "10.99.0.2"), (cleo, "cleo", "10.99.0.3")]
    {
        world.establish(spi, child_spi(spi.segment(), 1), name, &[address]);
    }
    let deposed = check(&world, ben);
    world.apply_ok(assign(vec![(ben.segment(), Epoch(2))], A, RUN_B));
    // It would release one address and take another before it meets the conflict.
    let conflicting = vec![
        Step::Establish(Box::new(record(dana, "dana", &["10.98.0.1", "10.99.0.1"]))),
        Step::Supersede { spi: ben, silently: true },
    ];
    let removal = world.change(cleo, vec![Step::Remove { why: CloseReason::Terminated }]);
    let accepted = check(&world, anna);
    let changes =
        vec![deposed, accepted.clone(), accepted.clone(), world.change(dana, conflicting), removal.clone()];

    let mut without_refused = world.state.clone();
    let outcome = world.apply(Command::SaBatch(changes));
    let refused = |why: R| Err(why.into());
    let results = vec![refused(R::Deposed), Ok(()), refused(R::Stale), refused(R::AddressTaken), Ok(())];
    assert_eq!(outcome.result, Ok(Effect::Batch(results)));
    assert_eq!(outcome.touched, [Touched::Ike(cleo), Touched::Request(anna)]);
    without_refused.apply(outcome.index, &Command::SaBatch(vec![accepted.clone(), removal]));
    assert_eq!(through_snapshot(&world.state).digest(), without_refused.digest());
    assert_eq!(
        world.apply_err(Command::SaBatch(vec![accepted; limits::SA_BATCH_MAX + 1])),
        Refusal::TooLarge
    );
}
