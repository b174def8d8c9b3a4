//! Tests of SA changes that span several records.

use ipsec::record::{CloseReason, Mobility, Outstanding, Purpose, Refusal as R, Reply};

use super::*;

const ALICE: Spi = Spi(0x0700_0000_0000_0001);
const BOB: Spi = Spi(0x0700_0000_0000_0002);

fn refused(world: &mut World, command: Command) -> R {
    match world.apply_err(command) {
        Refusal::Record(refusal) => refusal,
        other => panic!("refused for {other}"),
    }
}

fn add_child(spi_in: ChildSpi) -> Step {
    Step::AddChild(Box::new(a_child(spi_in)))
}

fn establish(record: IkeRecord) -> Step {
    Step::Establish(Box::new(record))
}

/// Returns a world with SAs for Alice and Bob, each with a Child SA and an address.
fn alice_and_bob() -> World {
    let mut world = World::new();
    world.establish(ALICE, child_spi(SEG, 1), "alice", &["10.99.0.1"]);
    world.establish(BOB, child_spi(SEG, 2), "bob", &["10.99.0.2"]);
    world
}

#[test]
fn queries_find_established_sas() {
    let mut world = alice_and_bob();
    world.establish(spi(Segment(8), 1), child_spi(Segment(8), 1), "carol", &[]);
    let state = &world.state;
    let all: Vec<Spi> = state.records().map(|record| record.spi).collect();
    assert_eq!(all, [ALICE, BOB, spi(Segment(8), 1)]);
    let of = |segment| state.records_of(segment).map(|record| record.spi).collect::<Vec<_>>();
    assert_eq!(of(SEG), [ALICE, BOB]);
    assert_eq!(of(Segment(8)), [spi(Segment(8), 1)]);
    assert_eq!(of(Segment(255)), []);
    let bob = Identity::parse("Bob");
    let of_peer = state.records_of_peer(&bob).map(|record| record.spi);
    assert_eq!(of_peer.collect::<Vec<_>>(), [BOB]);
    let (record, child) = state.find_child(child_spi(SEG, 2)).expect("found");
    assert_eq!((record.spi, child.spi_in), (BOB, child_spi(SEG, 2)));
    assert!(state.find_child(child_spi(SEG, 3)).is_none());
    assert_eq!((state.sas().len(), state.sas().children_len()), (3, 3));
    assert_eq!(state.lease(ip("10.99.0.2")).and_then(Lease::holder), Some(BOB));
}

#[test]
fn cloned_state_is_unaffected_by_apply() {
    let mut world = alice_and_bob();
    let held = world.state.clone();
    let outcome = world.apply(world.sa(ALICE, vec![Step::Remove { why: CloseReason::Terminated }]));
    assert_eq!(outcome.touched, [Touched::Ike(ALICE)]);
    assert!(world.state.record(ALICE).is_none() && held.record(ALICE).is_some());
    assert!(world.state.find_child(child_spi(SEG, 1)).is_none());
}

//= test CL-20
#[test]
fn tombstone_prevents_spi_reuse() {
    let mut world = alice_and_bob();
    world.apply_ok(world.sa(ALICE, vec![Step::Remove { why: CloseReason::Terminated }]));
    let again = world.sa(ALICE, vec![establish(record(ALICE, "alice", &[]))]);
    assert_eq!(refused(&mut world, again.clone()), R::SpiTaken);
    // The same holds on a node restored from a snapshot (I5).
    for state in [&mut world.state, &mut world.twin] {
        *state = through_snapshot(state);
    }
    assert_eq!(refused(&mut world, again), R::SpiTaken);
    world.apply_ok(world.sa(spi(SEG, 9), vec![establish(record(spi(SEG, 9), "alice", &[]))]));
}

#[test]
fn only_first_change_to_a_revision_applies() {
    let mut world = alice_and_bob();
    let answer = |octet| Step::Responded { message_id: MessageId(2), octets: vec![octet] };
    let first = world.sa(ALICE, vec![answer(1)]);
    let second = world.sa(ALICE, vec![answer(2)]);
    world.apply_ok(first.clone());
    assert_eq!(refused(&mut world, second), R::Stale);
    assert_eq!(refused(&mut world, first), R::Stale);
    assert_eq!(world.state.record(ALICE).unwrap().last_reply.as_ref().unwrap().octets, [1]);
}

#[test]
fn child_spis_are_unique_in_the_cluster() {
    let mut world = alice_and_bob();
    let fresh = spi(SEG, 9);
    let with = |children: &[u32]| {
        let mut record = record(fresh, "carol", &[]);
        record.children = children.iter().map(|&n| a_child(child_spi(SEG, n))).collect();
        establish(record)
    };
    let add_ike_with = |child| {
        let mut record = record(fresh, "alice", &[]);
        record.children = vec![a_child(child_spi(SEG, child))];
        Step::AddIke(Box::new(record))
    };
    let other_segment = ChildSpi(child_spi(Segment(8), 3).0);
    for (spi, steps, refusal) in [
        (ALICE, vec![add_child(child_spi(SEG, 2))], R::SpiTaken),
        (ALICE, vec![add_child(child_spi(SEG, 1))], R::SpiTaken),
        (ALICE, vec![add_child(other_segment)], R::SpiTaken),
        (fresh, vec![with(&[3, 3])], R::SpiTaken),
        (fresh, vec![with(&[1])], R::SpiTaken),
        (ALICE, vec![establish(record(ALICE, "alice", &[]))], R::SpiTaken),
        // Its sequence numbers would restart.
        (
            ALICE,
            vec![
                Step::RemoveChild { spi_in: child_spi(SEG, 1), why: CloseReason::Rekeyed },
                add_child(child_spi(SEG, 1)),
            ],
            R::SpiTaken,
        ),
        (fresh, vec![establish(record(spi(SEG, 10), "carol", &[]))], R::SpiTaken),
        (ALICE, vec![add_child(child_spi(SEG, 3)), add_ike_with(3)], R::SpiTaken),
        (fresh, vec![add_child(child_spi(SEG, 3))], R::NotFound),
    ] {
        let command = world.sa(spi, steps);
        assert_eq!(refused(&mut world, command.clone()), refusal, "{command:?}");
    }
    world.apply_ok(world.sa(fresh, vec![with(&[3, 4])]));
}

#[test]
fn invalid_record_is_refused_without_panic() {
    let mut world = World::new();
    let reply = Some(Reply { message_id: MessageId(2), octets: vec![1] });
    let outstanding = Outstanding { message_id: MessageId(0), octets: vec![1], purpose: Purpose::Liveness };
    let valid = record(ALICE, "alice", &[]);
    let too_many: Vec<IpAddr> = (1..=9).map(|n| IpAddr::from([10, 99, 0, n])).collect();
    for (record, refusal) in [
        (IkeRecord { last_reply: reply, ..valid.clone() }, R::OutOfOrder),
        (IkeRecord { outstanding: Some(Box::new(outstanding)), ..valid.clone() }, R::OutOfOrder),
        (IkeRecord { inner_addresses: too_many, ..valid.clone() }, R::LimitReached),
        (IkeRecord { inner_addresses: vec![ip("10.99.0.1"); 2], ..valid.clone() }, R::AddressTaken),
    ] {
        let command = world.sa(ALICE, vec![establish(record)]);
        assert_eq!(refused(&mut world, command), refusal);
    }
}

//= test IK-63
#[test]
fn an_ike_rekey_hands_over_children_and_leases() {
    let mut world = alice_and_bob();
    let new_ike = spi(SEG, 5);
    let guard = world.guard(SEG);
    world.apply_ok(reserve(guard, ALICE, child_spi(SEG, 1), 100));
    let before = world.state.find_child(child_spi(SEG, 1)).unwrap().1.clone();

    let steps = vec![Step::AddIke(Box::new(record(new_ike, "alice", &[]))), Step::Inherit { by: new_ike }];
    let outcome = world.apply(world.sa(ALICE, steps));
    assert_eq!(outcome.touched, [Touched::Ike(ALICE), Touched::Ike(new_ike)]);
    let (record, child) = world.state.find_child(child_spi(SEG, 1)).expect("the Child SA survives");
    assert_eq!((record.spi, child), (new_ike, &before), "same block, same numbers");
    assert_eq!(record.inner_addresses, [ip("10.99.0.1")]);
    assert_eq!(world.state.lease(ip("10.99.0.1")).and_then(Lease::holder), Some(new_ike));
    let old = world.state.record(ALICE).expect("the old IKE SA awaits its Delete");
    assert_eq!(old.phase, Phase::Replaced { successor: new_ike });
    assert!(old.children.is_empty() && old.inner_addresses.is_empty());

    // Deleting the old IKE SA leaves the Child SA and the lease in place.
    world.apply_ok(world.sa(ALICE, vec![Step::Remove { why: CloseReason::Rekeyed }]));
    assert_eq!(world.state.lease(ip("10.99.0.1")).and_then(Lease::holder), Some(new_ike));
    assert!(world.state.find_child(child_spi(SEG, 1)).is_some());
}

#[test]
fn inherit_refuses_invalid_successor() {
    let mut world = alice_and_bob();
    let elsewhere = spi(Segment(8), 1);
    world.apply_ok(world.sa(elsewhere, vec![establish(record(elsewhere, "alice", &[]))]));
    for by in [elsewhere, BOB, ALICE, spi(SEG, 99)] {
        let command = world.sa(ALICE, vec![Step::Inherit { by }]);
        refused(&mut world, command);
    }
}

#[test]
fn supersede_closes_older_sa() {
    for silently in [true, false] {
        let mut world = alice_and_bob();
        let newer = spi(Segment(9), 1);
        let steps =
            vec![Step::Supersede { spi: ALICE, silently }, establish(record(newer, "alice", &["10.99.0.1"]))];
        let outcome = world.apply(world.sa(newer, steps));
        assert_eq!(outcome.touched, [Touched::Ike(ALICE), Touched::Ike(newer)]);
        assert_eq!(world.state.lease(ip("10.99.0.1")).and_then(Lease::holder), Some(newer));
        assert!(world.state.find_child(child_spi(SEG, 1)).is_none());
        let old = world.state.record(ALICE).map(|record| record.phase);
        let closing = Phase::Closing { why: CloseReason::Superseded };
        assert_eq!(old, (!silently).then_some(closing));
    }
}

#[test]
fn indices_follow_the_records() {
    let mut world = World::new();
    world.establish(ALICE, child_spi(SEG, 1), "alice", &["10.99.0.5"]);
    world.establish(BOB, child_spi(SEG, 2), "bob", &["10.99.0.6"]);
    let sas = world.state.sas().clone();
    let record = sas.get(BOB).expect("established");
    assert_eq!([&record.connection, "other"].map(|name| sas.of_connection(name).count()), [2, 0]);
    assert_eq!([record.path.peer.ip(), ip("::1")].map(|ip| sas.of_peer_address(ip).count()), [2, 0]);
    assert_eq!(sas.spis_from(SEG, BOB).collect::<Vec<_>>(), [BOB]);
    assert_eq!(sas.spis_from(Segment(SEG.0 - 1), Spi(0)).count(), 0);

    world.apply_ok(world.sa(BOB, vec![Step::Remove { why: CloseReason::PeerDeleted }]));
    let after = world.state.sas();
    assert_eq!(after.of_connection(&record.connection).count(), 1);
    assert_eq!(after.child_set().removed_since(&sas.child_set()).collect::<Vec<_>>(), [child_spi(SEG, 2)]);
}

#[test]
fn requesting_lists_outstanding_child_requests() {
    let mut world = alice_and_bob();
    let listed = |world: &World, segment| world.state.sas().requesting(segment).collect::<Vec<_>>();
    let request = |purpose| {
        vec![Step::Requested(Box::new(Outstanding { message_id: MessageId(0), octets: vec![7], purpose }))]
    };
    let new_child = |n| {
        Purpose::NewChild(Box::new(ipsec::record::NewChild {
            name: "voice".into(),
            spi_in: child_spi(SEG, n),
            nonce: vec![3; 32],
            private: None,
            additional: AdditionalKe::NONE,
        }))
    };
    let carol = spi(SEG, 3);
    world.establish(carol, child_spi(SEG, 3), "carol", &[]);
    world.apply_ok(world.sa(ALICE, request(new_child(11))));
    world.apply_ok(world.sa(BOB, request(Purpose::Liveness)));
    world.apply_ok(world.sa(carol, request(new_child(13))));
    assert_eq!(listed(&world, SEG), [ALICE, carol]);
    assert_eq!(listed(&world, Segment(SEG.0 + 1)), []);

    world.apply_ok(world.sa(ALICE, vec![Step::Concluded { message_id: MessageId(0) }]));
    assert_eq!(listed(&world, SEG), [carol]);
    world.apply_ok(world.sa(carol, vec![Step::Remove { why: CloseReason::PeerSilent }]));
    assert_eq!(listed(&world, SEG), []);
}

#[test]
fn session_indices_follow_a_rekey() {
    let mut world = alice_and_bob();
    let (first, second) = (spi(SEG, 3), spi(SEG, 4));
    let session = ipsec::record::Session {
        id: first,
        epoch: Epoch(1),
        radius: "corp".into(),
        user: b"Carol".to_vec(),
        class: Vec::new(),
        groups: Default::default(),
        since: Millis(0),
        until: None,
        idle_ms: None,
        interim_ms: None,
        latest_coas: Vec::new(),
        port: None,
    };
    let found = |world: &World| {
        let (sas, spi_of) = (world.state.sas(), |record: &Arc<IkeRecord>| record.spi);
        assert_eq!(sas.of_session(second).count() + sas.of_session_user(b"carl").count(), 0);
        sas.of_session(first).chain(sas.of_session_user(b"carol")).map(spi_of).collect::<Vec<_>>()
    };
    let established = IkeRecord { session: Some(Box::new(session)), ..record(first, "carol", &[]) };
    world.apply_ok(world.sa(first, vec![establish(established)]));
    assert_eq!(found(&world), [first, first]);
    let rekey = vec![Step::AddIke(Box::new(record(second, "carol", &[]))), Step::Inherit { by: second }];
    world.apply_ok(world.sa(first, rekey));
    assert_eq!(found(&world), [second, second]);
    world.apply_ok(world.sa(second, vec![Step::Remove { why: CloseReason::PeerDeleted }]));
    assert_eq!(found(&world), []);
}

/// `World` reads all records after each command; `unread` does not.
#[test]
fn renewed_blocks_do_not_depend_on_when_records_are_read() {
    let mut world = alice_and_bob();
    let (mut unread, before) = (world.state.clone(), world.state.clone());
    let block = |state: &State| state.record(ALICE).expect("established").children[0].block;
    for epoch in 1..20 {
        let command = assign(vec![(SEG, Epoch(epoch))], A, RUN_A);
        world.apply_ok(command.clone());
        unread.apply(world.index, &command);
    }
    assert!(unread.snapshot().eq(world.state.snapshot()));
    assert_eq!((block(&before).epoch, block(&unread).epoch), (Epoch(1), Epoch(20)));
    assert_eq!(block(&unread).first.0, block(&before).last.0 + 18 * ipsec::limits::smallest_block() + 1);
    let decoded = through_snapshot(&unread);
    assert_eq!(decoded.digest(), world.state.digest(), "cached hashes equal new ones");
}

#[test]
fn block_size_is_fixed_by_the_granting_entry() {
    use ipsec::limits::{FIRST_BLOCK, SMALLEST_BLOCK};
    for (before, after) in [(1, 0), (0, 1), (3, 2), (9, 9)] {
        let mut world = alice_and_bob();
        world.apply_ok(start_supporting(4, RUN_A, A, RUN_B));
        world.apply_ok(Command::SetClusterVersion(3));
        let mut unread = world.state.clone();
        let mut commands: Vec<Command> =
            (1..=before + after).map(|epoch| assign(vec![(SEG, Epoch(epoch))], A, RUN_B)).collect();
        commands.insert(before as usize, Command::SetClusterVersion(4));
        for command in commands {
            world.apply_ok(command.clone());
            unread.apply(world.index, &command);
        }
        let granted = |state: &State, ike| state.record(ike).expect("established").children[0].granted.0;
        let expected = u64::from(1 + before) * SMALLEST_BLOCK + u64::from(after) * FIRST_BLOCK;
        assert_eq!([granted(&unread, ALICE), granted(&world.state, ALICE)], [expected; 2]);
        world.establish(spi(SEG, 9), child_spi(SEG, 9), "carol", &[]);
        assert_eq!(granted(&world.state, spi(SEG, 9)), FIRST_BLOCK);
    }
}

#[test]
fn peer_is_found_at_both_endpoints_while_it_moves() {
    let mut world = World::new();
    world.establish(BOB, child_spi(SEG, 2), "bob", &[]);
    let mut alice = record(ALICE, "alice", &[]);
    let peer = alice.peer_id.clone();
    let old = alice.path;
    let new = Path { peer: "203.0.113.9:4501".parse().unwrap(), ..old };
    let mobility = |path| Mobility { path, unverified: None, announced: 0 };
    alice.mobility = Some(mobility(old));
    for (step, expected) in [
        (establish(alice), [1, 0]),
        (Step::SetMobility(mobility(new)), [1, 1]),
        (Step::Moved(new), [0, 1]),
        (Step::Remove { why: CloseReason::PeerDeleted }, [0, 0]),
    ] {
        world.apply_ok(world.sa(ALICE, vec![step]));
        for state in [&world.state, &through_snapshot(&world.state)] {
            assert_eq!(
                [old, new].map(|path| state.sas().of_peer_from(&peer, Some(path.peer), Spi(1 << 63)).count()),
                expected
            );
        }
    }
}

#[test]
fn only_one_of_two_changes_closes_the_same_excess_of_logins() {
    let mut world = World::new();
    let logins = [1, 2, 3, 4].map(|number| spi(SEG, number));
    logins
        .iter()
        .for_each(|&it| drop(world.apply_ok(world.sa(it, vec![establish(record(it, "alice", &[]))]))));
    world.establish(spi(SEG, 5), child_spi(SEG, 5), "bob", &[]);
    let close = |world: &World, by: Spi, spi: Spi| {
        world.sa(by, vec![Step::RequireLogins(4), Step::Supersede { spi, silently: false }])
    };
    world.apply_ok(close(&world, logins[3], logins[0]));
    let second = close(&world, logins[2], logins[1]);
    assert_eq!(refused(&mut world, second), R::Stale);
    for state in [&world.state, &through_snapshot(&world.state)] {
        assert_eq!(state.sas().logins(state.record(logins[0]).unwrap()), 3);
    }
}
