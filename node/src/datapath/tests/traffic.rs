//! Tests the traffic counters of the segments.

use super::*;
use crate::datapath::traffic::Traffic;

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
    env.inside.deliver(&downstream(200));
    env.run_once();
    let counted = Segment::all().map(|segment| (segment, env.counters.traffic.get(segment)));
    let counted: Vec<_> = counted.filter(|(_, traffic)| *traffic != Traffic::default()).collect();
    assert_eq!(counted, [(SEGMENT, Traffic { packets: 3, octets: 128 + 78 + 228 })]);
}
