//! Early packets on a Child SA that this gateway requested: the peer sends immediately, before the commit completes.

use super::*;

fn expect(child: Option<ChildSpi>) -> WorkerCommand {
    WorkerCommand::Expect { ike: IKE, child }
}

/// Creates a worker that serves all segments and has no Child SA yet.
fn worker_without_child() -> TestWorker {
    let mut env = TestWorker::serving(1_000);
    env.execute(vec![WorkerCommand::Remove { child: OURS }]);
    let epoch = Epoch(EPOCH.0 + 1);
    env.execute(vec![WorkerCommand::Serve { segment: SEGMENT, epoch }]);
    env
}

#[test]
fn early_packets_are_delivered_after_install() {
    let mut env = worker_without_child();
    env.execute(vec![expect(Some(OURS))]);
    // Plain ESP is buffered too.
    let first = env.client_seals(&upstream(100));
    env.esp.deliver(Route { peer: address("198.51.100.9:0"), tos: 0 }, &first);
    env.run_once();
    env.receive_upstream(101);
    assert!(env.inside.take().is_empty());
    env.execute(vec![install_command(block(1_000)), expect(None)]);
    assert_eq!(env.inside.take(), [upstream(100), upstream(101)], "in order");
    env.receive_upstream(102);
    assert_eq!(env.inside.take(), [upstream(102)]);
    assert_eq!(env.dropped(DropReason::UnknownSpi), 0);
}

#[test]
fn unexpected_spi_is_not_buffered() {
    let mut env = worker_without_child();
    env.receive_upstream(100);
    env.execute(vec![expect(Some(ChildSpi(OURS.0 + 1)))]);
    env.receive_upstream(100);
    assert_eq!(env.dropped(DropReason::UnknownSpi), 2);
    env.execute(vec![install_command(block(1_000))]);
    assert!(env.inside.take().is_empty());
}

#[test]
fn early_packets_are_dropped_on_overflow_timeout_and_rejection() {
    let mut env = worker_without_child();
    env.execute(vec![expect(Some(OURS))]);
    for _ in 0..70 {
        env.receive_upstream(10);
    }
    assert_eq!(env.dropped(DropReason::UnknownSpi), 6);
    env.clock.advance(500);
    env.run_once();
    assert_eq!(env.dropped(DropReason::UnknownSpi), 70);
    env.receive_upstream(10);
    // The peer rejected the request, and the next one proposes another SPI.
    env.execute(vec![expect(Some(ChildSpi(OURS.0 + 1)))]);
    assert_eq!(env.dropped(DropReason::UnknownSpi), 71);
    assert!(env.event_loop.core.early.is_idle());
}

/// The next owner learns the expected SPI from the replicated record.
#[test]
fn migration_relays_early_packets() {
    let (mut next, mut env) = (worker_without_child(), worker_without_child());
    let socket = env.link();
    env.execute(vec![expect(Some(OURS))]);
    next.execute(vec![expect(Some(OURS))]);
    env.receive_upstream(100);
    let owner = Owner { node: Some(relay::OTHER), epoch: Epoch(EPOCH.0 + 1) };
    assert!(env.close(owner).children.is_empty());
    relay::deliver_frames(&socket, &mut next);
    next.execute(vec![install_command(block(1_000))]);
    assert_eq!(next.inside.take(), [upstream(100)]);
}
