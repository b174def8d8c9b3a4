//! Tests the installation of inherited SAs on demand and in the background.

use std::net::IpAddr;

use super::*;
use crate::InheritedSas;

/// IKE SAs in the segment. The client's has the highest SPI, so the background installs it last.
const COUNT: u64 = 100;
const CLIENT_IKE: Spi = Spi(IKE.0 + COUNT - 1);

/// IKE SAs with one Child SA each, on all of which the first packet counts as received.
#[derive(Debug)]
struct Inherited {
    requesting: Vec<Spi>,
}

impl InheritedSas for Inherited {
    fn ike_of_child(&self, child: ChildSpi) -> Option<Spi> {
        (child == OURS).then_some(CLIENT_IKE)
    }

    fn ike_of_address(&self, address: IpAddr) -> Option<Spi> {
        (address == IpAddr::from([10, 9, 0, 7])).then_some(CLIENT_IKE)
    }

    fn requesting(&self) -> Vec<Spi> {
        self.requesting.clone()
    }

    fn first_from(&self, spi: Spi) -> Option<Spi> {
        (spi <= CLIENT_IKE).then_some(spi.max(IKE))
    }

    fn commands(&self, ike: Spi) -> Vec<WorkerCommand> {
        let mut child = child(block(100));
        if ike != CLIENT_IKE {
            child.spi_in = ChildSpi(0x0701_0000 + (ike.0 - IKE.0) as u32);
            child.remote_ts = vec![net(&format!("10.9.1.{}", ike.0 - IKE.0), 32)];
        }
        let install = Install { ike, replay: Replay::After(EspSeq(1)), ..install(child, path()) };
        vec![WorkerCommand::Install(Box::new(install))]
    }
}

/// Returns a worker that has inherited the segment within the current millisecond.
fn inheriting(requesting: Vec<Spi>) -> TestWorker {
    let mut env = TestWorker::new();
    env.execute(vec![
        WorkerCommand::Serve { segment: SEGMENT, epoch: EPOCH },
        WorkerCommand::Inherit { segment: SEGMENT, sas: Arc::new(Inherited { requesting }) },
    ]);
    env
}

fn installed(env: &TestWorker) -> usize {
    env.event_loop.core.table.len()
}

/// Runs the worker until it has no backlog, and returns the milliseconds that this takes.
fn finish(env: &mut TestWorker) -> usize {
    let has_backlog = |_: &u64| {
        env.clock.advance(1);
        env.run_once() == Next::Wait(Some(1))
    };
    (0..COUNT).take_while(has_backlog).count() + 1
}

//= test CL-14
#[test]
fn inbound_packet_installs_only_its_sa_and_is_accepted_once() {
    let mut env = inheriting(Vec::new());
    assert_eq!(installed(&env), 0);
    let packets = [100, 101].map(|len| env.client_seals(&upstream(len)));
    packets.iter().for_each(|packet| env.nat_t.deliver(peer(), packet));
    env.run_once();
    assert_eq!((env.inside.take(), installed(&env)), (vec![upstream(101)], 1));

    assert_eq!((finish(&mut env), installed(&env)), (13, COUNT as usize));
    env.receive_outer(&packets[1]);
    assert_eq!((env.inside.take().len(), env.dropped(DropReason::Replay)), (0, 2));
}

#[test]
fn outbound_packet_installs_only_its_sa() {
    let mut env = inheriting(vec![IKE]);
    assert_eq!(installed(&env), 1, "an SA that no lookup finds is installed at once");
    env.receive_inner(&downstream(100));
    assert_eq!((env.client_opens(), installed(&env)), (vec![downstream(100)], 2));
}

#[test]
fn outbound_packet_finds_a_site_to_site_sa_by_its_route() {
    let mut env = inheriting(Vec::new());
    let site = ChildRecord { remote_ts: vec![net("10.9.1.5", 32)], ..child(block(100)) };
    env.enter(Spi(IKE.0 + 5), vec![site]);
    let mut packet = downstream(100);
    packet[16..20].copy_from_slice(&[10, 9, 1, 5]);
    env.receive_inner(&packet);
    assert_eq!((env.event_loop.core.stats.packets_out, installed(&env)), (1, 1));
}

#[test]
fn child_sa_removed_before_its_turn_stays_removed() {
    let mut env = inheriting(Vec::new());
    env.execute(vec![WorkerCommand::Remove { child: OURS }]);
    env.inside.deliver(&downstream(100));
    finish(&mut env);
    assert!(env.event_loop.core.table.find(OURS).is_none() && env.client_opens().is_empty());
    assert_eq!(installed(&env), COUNT as usize - 1);
}

//= test CL-13
#[test]
fn planned_move_includes_sas_of_the_backlog() {
    let mut env = inheriting(Vec::new());
    let next = Owner { node: None, epoch: Epoch(EPOCH.0 + 1) };
    let children = env.close(next).children;
    assert_eq!(children.iter().filter(|child| child.window.edge == EspSeq(1)).count(), COUNT as usize);
    assert_eq!((finish(&mut env), installed(&env)), (1, 0));
}

#[test]
fn advanced_window_is_listed_once_until_it_is_read() {
    let mut env = TestWorker::serving(100);
    let take = |env: &TestWorker| -> Vec<_> {
        env.counters.edges.take().into_iter().map(|(child, _, stats)| (child, stats.take_edge())).collect()
    };
    assert_eq!(take(&env), []);
    for edge in [2, 4] {
        for _ in 0..2 {
            env.receive_upstream(100);
        }
        assert_eq!((take(&env), take(&env)), (vec![(OURS, EspSeq(edge))], vec![]));
    }
}
