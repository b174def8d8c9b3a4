//! Tests that changes to a record's window have the same results with and without a copy of the record.

use ipsec::record::{Outstanding, Purpose};
use proptest::prelude::*;

use super::*;
use crate::limits::RELEASED_MAX;

const SPI: Spi = Spi((7 << 56) | 1);

/// Returns a state of the latest cluster version with one IKE SA.
fn world() -> World {
    let mut world = World::new();
    world.apply_ok(start_supporting(LATEST_VERSION, RUN_A, A, RUN_B));
    world.apply_ok(assign(vec![(SEG, Epoch(1))], A, RUN_B));
    world.establish(SPI, child_spi(SEG, 1), "anna", &["10.99.0.1"]);
    world.apply_ok(Command::SetClusterVersion(LATEST_VERSION));
    world
}

/// Applies `change` as releases without windows do.
fn apply_whole(state: &mut State, change: &Change) -> Result<(), Refusal> {
    state.applied += 1;
    state.change_records(change).map(drop)
}

fn request(message_id: MessageId, purpose: Purpose) -> Step {
    Step::Requested(Box::new(Outstanding { message_id, octets: vec![message_id.0 as u8; 57], purpose }))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    /// `deferred` is read only now and then, so that windows and renewals accumulate.
    #[test]
    fn deferred_windows_equal_whole_records(picks in proptest::collection::vec((0..24_u8, 0..12_u8), 1..60)) {
        let (mut whole, mut deferred, mut running) = (world(), world().state, RunningDigest::default());
        for (action, variant) in picks {
            let (record, index) = (whole.state.record(SPI).unwrap().clone(), deferred.applied() + 1);
            let id = |id: u32| MessageId(id + u32::from(variant == 0));
            let step = match action {
                0..6 => request(id(record.next_request.0), Purpose::Liveness),
                6 => request(id(record.next_request.0), Purpose::Redirect),
                7..13 => Step::Concluded { message_id: id(record.next_request.0.saturating_sub(1)) },
                13..16 => Step::Responded { message_id: id(record.expected.0), octets: vec![variant; 57] },
                _ => {
                    let renewal = assign(vec![(SEG, whole.state.segment(SEG).epoch)], A, RUN_B);
                    prop_assert_eq!(deferred.apply(index, &renewal), whole.state.apply(index, &renewal));
                    continue;
                }
            };
            let mut change = whole.change(SPI, vec![step]);
            change.revision.0 -= u64::from(variant == 1);
            let expected = apply_whole(&mut whole.state, &change);
            prop_assert_eq!(deferred.apply(index, &Command::SaBatch(vec![change])).of_change(0), expected);
            if variant > 9 {
                prop_assert_eq!(running.follow(&deferred), RunningDigest::default().follow(&whole.state));
            }
        }
        let restored = through_snapshot(&whole.state);
        prop_assert_eq!(running.follow(&deferred), RunningDigest::default().follow(&restored));
        prop_assert_eq!((deferred.digest(), deferred.check()), (whole.state.digest(), Ok(())));
    }
}

#[test]
fn check_and_digest_share_the_record_and_change_the_digest() {
    let mut world = world();
    let (mut running, record) = (RunningDigest::default(), world.state.record(SPI).unwrap().clone());
    let mut change = world.change(SPI, Vec::new());
    let mut digests = std::collections::BTreeSet::from([running.follow(&world.state)]);
    for step in [
        request(record.next_request, Purpose::Liveness),
        Step::Concluded { message_id: record.next_request },
        Step::Responded { message_id: record.expected, octets: vec![1] },
    ] {
        change.steps = vec![step];
        let outcome = world.state.apply(world.state.applied() + 1, &Command::SaBatch(vec![change.clone()]));
        assert_eq!(outcome.touched, [Touched::Request(SPI)]);
        assert!(digests.insert(running.follow(&world.state)));
        assert!(Arc::ptr_eq(&world.state.sas.records.stored(SPI).unwrap().parts().0, &record));
        change.revision = change.revision.next();
    }
}

#[test]
fn running_digest_follows_an_upgrade() {
    let (mut state, mut running) = (world().state, RunningDigest::default());
    for version in [3, 4] {
        state.cluster.as_mut().unwrap().version = version;
        assert_eq!(running.follow(&state), RunningDigest::default().follow(&state), "version {version}");
    }
}

#[test]
fn check_evicts_from_a_full_table_of_released_leases() {
    let mut world = world();
    let (peer, status) = (Identity::parse("ben"), LeaseStatus::Released(1));
    for number in 0..RELEASED_MAX as u32 {
        let address = IpAddr::from(number.to_be_bytes());
        world.state.leases.restore(Lease { address, peer: peer.clone(), status }).unwrap();
    }
    let message_id = world.state.record(SPI).unwrap().next_request;
    let change = world.change(SPI, vec![request(message_id, Purpose::Liveness)]);
    let mut whole = world.state.clone();
    apply_whole(&mut whole, &change).unwrap();
    world.state.apply(whole.applied(), &Command::SaBatch(vec![change]));
    let first = IpAddr::from([0; 4]);
    assert_eq!((world.state.lease(first), whole.lease(first)), (None, None));
}
