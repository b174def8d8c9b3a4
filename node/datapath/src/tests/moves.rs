//! Segment migration between two workers: every packet arrives exactly once, whichever node received it.

use super::relay::{OTHER, Sent, deliver_frames, owned_by};
use super::*;
use crate::held::Forwarded;

const NEXT: Epoch = Epoch(EPOCH.0 + 1);

/// The current owner, the next owner, and the relay socket from the first to the second.
struct Migration {
    owner: TestWorker,
    next: TestWorker,
    relayed: Sent,
    shared_mac: bool,
}

impl Migration {
    fn new(shared_mac: bool) -> Migration {
        let (mut owner, mut next) = (TestWorker::serving(1_000), TestWorker::new());
        let relayed = owner.link();
        next.set_owner(owned_by(OTHER));
        for env in [&mut owner, &mut next] {
            env.enter(IKE, vec![child(block(1))]);
            env.event_loop.core.shared_mac = SharedMacSides { outside: shared_mac, inside: shared_mac };
        }
        Migration { owner, next, relayed, shared_mac }
    }

    fn open(&mut self) {
        let (watched, mut watching) = oneshot::channel();
        self.owner.execute(vec![WorkerCommand::Watch { segment: SEGMENT, key: [9; 32], watched }]);
        watching.try_recv().expect("the owner records forwarded packets");
        let (opened, mut reply) = oneshot::channel();
        self.next.execute(vec![WorkerCommand::Open { segment: SEGMENT, epoch: NEXT, opened }]);
        reply.try_recv().expect("the next owner holds arriving packets");
    }

    fn close(&mut self) -> ClosedSegment {
        self.owner.close(Owner { node: Some(OTHER), epoch: NEXT })
    }

    fn take_over(&mut self, closed: &ClosedSegment) {
        let block = Block { epoch: NEXT, first: EspSeq(1_001), last: EspSeq(2_000) };
        let [carried] = &closed.children[..] else { panic!("expected one Child SA") };
        let install =
            Install { replay: Replay::Exact(carried.window.clone()), ..install(child(block), path()) };
        install.stats.resume(carried, Millis(1_000));
        let forwarded = closed.forwarded.clone();
        self.next.execute(vec![
            WorkerCommand::Serve { segment: SEGMENT, epoch: NEXT },
            WorkerCommand::Install(Box::new(install)),
            WorkerCommand::Release { segment: SEGMENT, forwarded },
        ]);
    }

    /// Delivers a client's packet to the current owner and, with a shared MAC, also to the next.
    fn client_sends(&mut self, packet: &[u8]) {
        self.owner.nat_t.deliver(peer(), packet);
        if self.shared_mac {
            self.next.nat_t.deliver(peer(), packet);
        }
        self.run_both();
    }

    fn inside_sends(&mut self, packet: &[u8]) {
        self.owner.inside.deliver(packet);
        if self.shared_mac {
            self.next.inside.deliver(packet);
        }
        self.run_both();
    }

    fn run_both(&mut self) {
        self.owner.run_once();
        self.next.run_once();
        deliver_frames(&self.relayed, &mut self.next);
    }
}

//= test CL-13
#[test]
fn migration_neither_loses_nor_duplicates_packets() {
    for shared_mac in [false, true] {
        let mut migration = Migration::new(shared_mac);
        let sealed: Vec<Vec<u8>> = (0..5).map(|n| migration.owner.client_seals(&upstream(100 + n))).collect();
        migration.client_sends(&sealed[0]);
        migration.open();
        migration.client_sends(&sealed[1]);
        migration.inside_sends(&downstream(1));
        let closed = migration.close();
        // The standby changes during the migration, while the log still names the owner that closed the segment.
        migration.owner.set_owner(Some(Owner { node: None, epoch: EPOCH }));
        migration.client_sends(&sealed[2]);
        migration.inside_sends(&downstream(2));
        migration.client_sends(&sealed[1]);
        assert!(migration.next.inside.take().is_empty(), "held until the new owner is committed");
        migration.take_over(&closed);
        migration.next.nat_t.deliver(peer(), &sealed[3]);
        migration.next.inside.deliver(&downstream(3));
        migration.next.run_once();
        assert_eq!(migration.owner.inside.take(), [upstream(100), upstream(101)]);
        assert_eq!(migration.next.inside.take(), [upstream(102), upstream(103)], "shared MAC: {shared_mac}");
        assert_eq!(migration.owner.client_opens(), [downstream(1)]);
        assert_eq!(migration.next.client_opens(), [downstream(2), downstream(3)], "shared MAC: {shared_mac}");
        assert!(migration.next.dropped(DropReason::Replay) >= 1, "the replay window was migrated");
        assert_eq!(migration.next.relay_dropped(RelayDrop::Held), 0);
    }
}

/// A node that has just joined may be given segments before its first lease, when it would discard their packets.
#[test]
fn move_target_confirms_open_only_with_lease() {
    let mut migration = Migration::new(false);
    migration.next.event_loop.core.lease = LeaseSnapshot::default();
    let (opened, mut reply) = oneshot::channel();
    migration.next.execute(vec![WorkerCommand::Open { segment: SEGMENT, epoch: NEXT, opened }]);
    assert!(reply.try_recv().is_err(), "not opened without a lease");
    migration.next.clock.advance(1_500);
    (migration.next.lease, migration.next.event_loop.core.lease) =
        LeaseSnapshot::until(Millis(u64::MAX), migration.next.clock.now());
    migration.next.run_once();
    reply.try_recv().expect("opened once the lease is valid");
    let sealed = migration.owner.client_seals(&upstream(100));
    let closed = migration.close();
    migration.client_sends(&sealed);
    migration.next.clock.advance(1_500);
    migration.next.run_once();
    migration.take_over(&closed);
    assert_eq!(migration.next.inside.take(), [upstream(100)], "the holding time starts with the lease");
}

/// The owner is behind, and reads these packets only when it receives `Close`.
#[test]
fn packets_before_open_are_processed_by_previous_owner() {
    let mut migration = Migration::new(true);
    let sealed = migration.owner.client_seals(&upstream(100));
    for env in [&migration.owner, &migration.next] {
        env.nat_t.deliver(peer(), &sealed);
        env.inside.deliver(&downstream(1));
    }
    migration.next.run_once();
    let (opened, _) = oneshot::channel();
    migration.next.execute(vec![WorkerCommand::Open { segment: SEGMENT, epoch: NEXT, opened }]);
    let closed = migration.close();
    migration.run_both();
    migration.take_over(&closed);
    assert_eq!(migration.owner.inside.take(), [upstream(100)]);
    assert_eq!(migration.owner.client_opens(), [downstream(1)]);
    assert_eq!((migration.next.inside.take(), migration.next.client_opens()), (vec![], vec![]));
}

#[test]
fn packets_waiting_for_sequence_numbers_are_migrated() {
    for shared_mac in [false, true] {
        let mut migration = Migration::new(shared_mac);
        migration.open();
        for n in 0..1_003 {
            migration.inside_sends(&downstream(n));
        }
        assert_eq!(migration.owner.client_opens().len(), 1_000, "the block is used up");
        let closed = migration.close();
        migration.run_both();
        migration.take_over(&closed);
        assert_eq!(migration.next.client_opens(), [downstream(1_000), downstream(1_001), downstream(1_002)]);
        assert_eq!(migration.owner.dropped(DropReason::Block), 0);
    }
}

#[test]
fn abandoned_migration_loses_only_held_packets() {
    let mut migration = Migration::new(false);
    migration.open();
    let sealed: Vec<Vec<u8>> = (0..3).map(|n| migration.owner.client_seals(&upstream(100 + n))).collect();
    migration.close();
    migration.client_sends(&sealed[0]);
    migration.next.execute(vec![WorkerCommand::Abandon { segment: SEGMENT }]);
    assert_eq!(migration.next.relay_dropped(RelayDrop::Held), 1);
    // The owner resumes the segment with the next epoch.
    let block = Block { epoch: NEXT, first: EspSeq(1_001), last: EspSeq(2_000) };
    migration.owner.execute(vec![
        WorkerCommand::Serve { segment: SEGMENT, epoch: NEXT },
        WorkerCommand::Owners(vec![(SEGMENT, Some(Owner { node: None, epoch: NEXT }))]),
        install_command(block),
        WorkerCommand::Release { segment: SEGMENT, forwarded: Forwarded::default() },
    ]);
    migration.client_sends(&sealed[1]);
    migration.inside_sends(&downstream(1));
    assert_eq!(migration.owner.inside.take(), [upstream(101)]);
    assert_eq!(migration.owner.client_opens(), [downstream(1)]);
}

/// Clients' packets arrive at the migration's target, which must relay them rather than hold them until the timeout.
#[test]
fn held_packets_are_relayed_to_new_owner_after_failover() {
    let mut migration = Migration::new(false);
    let relayed = migration.next.link();
    migration.open();
    let sealed: Vec<Vec<u8>> = (0..3).map(|n| migration.owner.client_seals(&upstream(100 + n))).collect();
    let arrives = |migration: &mut Migration, packet: &[u8]| {
        migration.next.receive_outer(packet);
        relayed.take().len()
    };
    assert_eq!(arrives(&mut migration, &sealed[0]), 0, "held");
    // A change of standby does not affect the migration.
    migration.next.set_owner(owned_by(OTHER));
    assert_eq!(arrives(&mut migration, &sealed[1]), 0, "held");
    migration.next.set_owner(Some(Owner { node: Some(OTHER), epoch: NEXT }));
    assert_eq!(arrives(&mut migration, &sealed[2]), 3);
    assert_eq!(migration.next.relay_dropped(RelayDrop::Held), 0);
}
