//! Tests the traffic counters of the segments.

use super::*;
use crate::traffic::Traffic;

#[test]
fn only_authentic_packets_count_for_their_segment() {
    let mut env = TestWorker::serving(1_000);
    let (first, second) = (env.client_seals(&upstream(100)), env.client_seals(&upstream(50)));
    let mut corrupted = env.client_seals(&upstream(300));
    *corrupted.last_mut().unwrap() ^= 1;
    let mut unknown = first.clone();
    unknown[0] = SEGMENT.0 + 1;
    for packet in [&unknown, &first, &first, &corrupted, &unknown, &second] {
        env.nat_t.deliver(peer(), packet);
    }
    env.receive_inner(&downstream(200));
    let counted = Segment::all().map(|segment| (segment, env.counters.traffic.get(segment)));
    let counted: Vec<_> = counted.filter(|(_, traffic)| *traffic != Traffic::default()).collect();
    assert_eq!(counted, [(SEGMENT, Traffic { packets: 3, octets: 128 + 78 + 228 })]);
}

#[test]
fn watched_child_sa_reports_its_next_packet_once() {
    let (mut env, stats) = (TestWorker::serving(100), Arc::new(ipsec::esp::ChildStats::default()));
    let watched = Install { stats: stats.clone(), ..install(child(block(100)), path()) };
    let next_epoch = Epoch(EPOCH.0 + 1);
    let renewed = ChildRecord { block: Block { epoch: next_epoch, ..block(100) }, ..watched.child.clone() };
    env.execute(vec![
        WorkerCommand::Unserve { segment: SEGMENT },
        WorkerCommand::Serve { segment: SEGMENT, epoch: next_epoch },
        WorkerCommand::Install(Box::new(Install { child: renewed, ..watched })),
    ]);
    for (watches, is_inbound, expected) in
        [(false, true, 0), (true, true, 1), (false, false, 0), (true, false, 1)]
    {
        assert!(!(watches && stats.watch()));
        for _ in 0..2 {
            if is_inbound {
                let packet = env.client_seals(&upstream(100));
                env.nat_t.deliver(peer(), &packet);
            } else {
                env.inside.deliver(&downstream(100));
            }
        }
        env.run_once();
        assert_eq!(env.events().iter().filter(|it| **it == Event::Active { child: OURS }).count(), expected);
    }
}
