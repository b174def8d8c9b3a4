//! Tests what happens to the packets that arrive while the lease has lapsed.

use super::*;

/// Returns a worker whose lease ends at 2,000 ms, with one packet queued in each direction.
fn with_queued_packets() -> TestWorker {
    let mut env = TestWorker::serving(1_000);
    (env.lease, env.event_loop.core.lease) = LeaseSnapshot::until(Millis(2_000), Millis(1_000));
    env.run_once();
    env.inside.deliver(&downstream(1));
    let packet = env.client_seals(&upstream(1));
    env.nat_t.deliver(peer(), &packet);
    env
}

/// The lease expires while the process is paused, and is renewed before the worker runs again.
//= test CL-18
#[test]
fn packets_queued_during_pause_are_discarded() {
    let mut env = with_queued_packets();
    env.clock.advance(5_000);
    env.hold_lease(Millis(6_060));
    assert!(env.nat_t.take().is_empty() && env.inside.take().is_empty());
    assert_eq!(env.dropped(DropReason::NoLease), 2);
}

#[test]
fn short_lapse_delays_packets_unless_an_owner_changes() {
    let gain = WorkerCommand::Serve { segment: Segment(0), epoch: EPOCH };
    for (commands, segments, delivered) in [
        (Vec::new(), Segments::AllKept, 1),
        (Vec::new(), Segments::MaybeLost, 0),
        (vec![gain], Segments::AllKept, 0),
    ] {
        let mut env = with_queued_packets();
        env.clock.advance(1_300);
        env.execute(commands);
        assert_eq!(env.run_once(), Next::Hold);
        assert!(env.nat_t.take().is_empty() && env.inside.take().is_empty());

        assert!(env.lease.extend(Millis(2_360), env.clock.now(), segments));
        env.run_once();
        assert_eq!((env.client_opens().len(), env.inside.take().len()), (delivered, delivered));
        assert_eq!(env.dropped(DropReason::NoLease), 2 - 2 * delivered as u64);
    }
}
