//! Tests of which SAs a discontinuity marks as stale, and for how long.

use ipsec::record::{CloseReason, Outstanding, Purpose};

use super::*;

const ALICE: Spi = Spi(0x0700_0000_0000_0001);
const BOB: Spi = Spi(0x0700_0000_0000_0002);

/// Returns a world in era 5, with Alice connected since before the discontinuity.
fn after_discontinuity() -> World {
    let mut world = World::new();
    world.establish(ALICE, child_spi(SEG, 1), "alice", &["10.99.0.1"]);
    let digest = world.state.digest();
    assert!(!world.state.enter_era(0) && world.state.stale().is_empty());
    assert!(world.state.enter_era(5));
    assert_eq!(world.state.digest(), digest, "a node that ignores eras has the same state");
    world
}

fn restart(world: &mut World) {
    world.apply_ok(world.start(A, RUN_C));
    world.apply_ok(assign(vec![(SEG, Epoch(1))], A, RUN_C));
}

#[test]
fn inherited_child_stays_stale_until_it_is_removed() {
    let mut world = after_discontinuity();
    restart(&mut world);
    let (old, new) = (child_spi(SEG, 1), child_spi(SEG, 2));
    let rekey = vec![Step::AddIke(Box::new(record(BOB, "alice", &[]))), Step::Inherit { by: BOB }];
    world.apply_ok(world.sa(ALICE, rekey));
    world.apply_ok(world.sa(BOB, vec![Step::AddChild(Box::new(a_child(new)))]));
    let stale = world.state.stale();
    assert!(stale.has_ike(ALICE) && stale.has_child(old) && stale.has_process(RUN_A));
    assert!(!stale.has_ike(BOB) && !stale.has_child(new) && !stale.has_process(RUN_C));

    world.apply_ok(world.sa(ALICE, vec![Step::Remove { why: CloseReason::Rekeyed }]));
    assert_eq!(world.state.stale().len(), 1);
    world.apply_ok(world.sa(BOB, vec![Step::RemoveChild { spi_in: old, why: CloseReason::Rekeyed }]));
    assert!(world.state.stale().is_empty());
}

#[test]
fn sa_created_by_stale_process_is_stale() {
    let mut world = after_discontinuity();
    world.establish(BOB, child_spi(SEG, 2), "bob", &[]);
    assert!(world.state.stale().has_ike(BOB) && world.state.stale().has_child(child_spi(SEG, 2)));
}

fn request(world: &mut World, spi: Spi) {
    let message_id = world.state.record(spi).expect("the SA exists").next_request;
    let request = Outstanding { message_id, octets: vec![7], purpose: Purpose::Liveness };
    world.apply_ok(world.sa(spi, vec![Step::Requested(Box::new(request))]));
}

#[test]
fn request_counts_only_from_a_new_process_and_until_the_next_discontinuity() {
    let mut world = after_discontinuity();
    request(&mut world, ALICE);
    assert!(!world.state.stale().has_requested(ALICE));

    let mut world = after_discontinuity();
    restart(&mut world);
    request(&mut world, ALICE);
    assert!(world.state.stale().has_requested(ALICE));
    world.state.enter_era(6);
    assert!(!world.state.stale().has_requested(ALICE));
}

#[test]
fn snapshot_keeps_the_table_outside_the_digest() {
    let mut world = after_discontinuity();
    restart(&mut world);
    world.establish(BOB, child_spi(SEG, 2), "bob", &[]);
    request(&mut world, ALICE);
    let read = through_snapshot(&world.state);
    assert_eq!(read.stale(), world.state.stale());
    assert_eq!((read.stale().era(), read.stale().len()), (5, 2));
    assert_eq!(world.state.snapshot().last(), world.twin.snapshot().last(), "the same count and digest");
}
