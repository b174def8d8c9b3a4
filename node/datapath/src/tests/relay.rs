//! Relaying between two workers: a packet that arrives at the wrong node has the same effect as at its owner.

use std::sync::Mutex;

use node_io::{Drops, RecvBatch};
use raft_state::NodeId;

use super::*;
use crate::relay::frame::{HOPS_MAX, Header, INNER_LEN, RelayPayload};
use crate::relay::{Frames, Owner, RelayDrop, RelayLink};

pub(super) const OTHER: NodeId = NodeId(2);
const GONE: NodeId = NodeId(9);

/// The frames that a `FakeLink` has sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Sent(Arc<Mutex<Vec<Box<[u8]>>>>);

impl Sent {
    pub fn take(&self) -> Vec<Box<[u8]>> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

/// A link that has a session only with `OTHER`.
#[derive(Debug, Default)]
struct FakeLink {
    queued: Vec<Box<[u8]>>,
    sent: Sent,
}

impl RelayLink for FakeLink {
    fn queue(&mut self, to: NodeId, header: &Header, packet: &[u8]) -> bool {
        self.queued.extend((to == OTHER).then(|| header.frame(packet)));
        to == OTHER
    }

    fn is_full(&self) -> bool {
        self.queued.len() == 16
    }

    fn flush(&mut self) {
        self.sent.0.lock().unwrap().append(&mut self.queued);
    }

    fn discard(&mut self) -> usize {
        self.queued.drain(..).count()
    }

    fn receive(&mut self, _: &mut RecvBatch, _: &mut Frames) -> std::io::Result<bool> {
        Ok(false)
    }

    fn fds(&self) -> Vec<std::os::fd::BorrowedFd<'_>> {
        Vec::new()
    }

    fn drops(&self) -> Drops {
        Drops::default()
    }
}

impl TestWorker {
    /// Gives the worker a link to `OTHER`.
    pub(super) fn link(&mut self) -> Sent {
        let link = Box::<FakeLink>::default();
        let sent = link.sent.clone();
        self.execute(vec![WorkerCommand::Link(link)]);
        sent
    }
}

/// Creates a node that serves nothing and has `OTHER` as every segment's owner. Also returns what it relays.
pub(super) fn wrong_node() -> (TestWorker, Sent) {
    let mut env = TestWorker::new();
    env.execute(vec![WorkerCommand::Owners(
        Segment::all().map(|segment| (segment, owned_by(OTHER))).collect(),
    )]);
    env.enter(IKE, vec![child(block(1))]);
    let sent = env.link();
    (env, sent)
}

pub(super) fn owned_by(node: NodeId) -> Option<Owner> {
    Some(Owner { node: Some(node), epoch: EPOCH })
}

/// Delivers the frames that one node sent to another, and returns their headers.
pub(super) fn deliver_frames(socket: &Sent, to: &mut TestWorker) -> Vec<Header> {
    let headers = socket.take().into_iter().map(|frame| {
        to.inlet.push(&frame);
        Header::parse(&frame).unwrap()
    });
    let headers = headers.collect();
    to.inlet.flush();
    to.run_once();
    headers
}

//= test CL-18
//= test CL-19
//= test CL-44
#[test]
fn owner_decrypts_and_answers_relayed_packets() {
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(1_000);
    let (first, second) = (owner.client_seals(&upstream(100)), owner.client_seals(&upstream(200)));
    wrong.nat_t.deliver(Route { tos: 0xb8, ..peer() }, &first);
    // Raw ESP is relayed too.
    wrong.esp.deliver(Route { peer: address("198.51.100.9:0"), tos: 0 }, &second);
    wrong.run_once();
    assert!(wrong.inside.take().is_empty(), "nothing is opened here");
    let headers = deliver_frames(&socket, &mut owner);
    assert_eq!(
        headers.iter().map(|header| (header.segment, header.epoch)).collect::<Vec<_>>(),
        [(SEGMENT, EPOCH); 2]
    );
    assert_eq!(owner.inside.take(), [upstream(100), upstream(200)]);
    // The client's address is learned from the frame, not from the relaying node.
    assert!(!owner.events().iter().any(|event| matches!(event, Event::PeerMoved { .. })));
    let moved = owner.client_seals(&upstream(1));
    wrong.nat_t.deliver(Route { peer: address("198.51.100.9:61000"), tos: 0 }, &moved);
    wrong.run_once();
    deliver_frames(&socket, &mut owner);
    owner.receive_inner(&downstream(300));
    let answers = owner.nat_t.take();
    assert_eq!((answers.len(), answers[0].0.peer), (1, address("198.51.100.9:61000")));
    assert_eq!(wrong.counters.relayed.load(std::sync::atomic::Ordering::Relaxed), 3);
}

#[test]
fn relay_preserves_ecn_congestion_mark() {
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(1_000);
    let mut inner = upstream(100);
    // ECT(0), with its checksum.
    inner[1] = 2;
    inner[10..12].fill(0);
    let sum = ipsec::esp::checksum::of(&inner[..20]);
    inner[10..12].copy_from_slice(&sum.to_be_bytes());
    let packet = owner.client_seals(&inner);
    wrong.nat_t.deliver(Route { tos: 3, ..peer() }, &packet);
    wrong.run_once();
    deliver_frames(&socket, &mut owner);
    assert_eq!(owner.inside.take()[0][1], 3, "congestion experienced");
}

#[test]
fn relayed_ike_keeps_client_addresses() {
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(1_000);
    // Initiator flag set, and no responder SPI yet.
    let message = ike_message(0, 8);
    wrong.ike.deliver(Route { peer: address("198.51.100.9:500"), tos: 0 }, &message);
    wrong.nat_t.deliver(peer(), &[&[0; 4], &ike_message(9, 1)[..]].concat());
    wrong.run_once();
    assert!(wrong.reported().is_empty());
    let headers = deliver_frames(&socket, &mut owner);
    // The segment of an initial request is a hash of its source.
    let spi_i = Spi(0x1111_1111_1111_1111);
    assert_eq!(headers[0].segment, Segment::of_initiator(address("198.51.100.9:500"), spi_i));
    assert_eq!(headers[1].segment, Segment(0x11));
    let Some(WorkerReport::Ike(datagrams)) = owner.reported().pop() else { panic!("no IKE message") };
    assert_eq!(
        datagrams,
        [
            Datagram::new(path().local, path().peer, ike_message(9, 1)),
            Datagram::new(address("192.0.2.1:500"), address("198.51.100.9:500"), message),
        ]
    );
}

#[test]
fn inner_packet_is_relayed_to_owner_and_sent_to_client() {
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(1_000);
    wrong.inside.deliver(&downstream(100));
    wrong.inside.deliver(&udp([10, 1, 2, 3], [10, 9, 0, 8], 10, true));
    wrong.run_once();
    assert_eq!(wrong.dropped(DropReason::NoPolicy), 1, "no SA covers the address");
    deliver_frames(&socket, &mut owner);
    assert_eq!(owner.client_opens(), [downstream(100)]);
    wrong.enter(IKE, Vec::new());
    wrong.receive_inner(&downstream(100));
    assert_eq!((socket.take().len(), wrong.dropped(DropReason::NoPolicy)), (0, 2), "the SA is gone");
}

#[test]
fn esp_of_any_node_enters_no_tunnel() {
    let (other_node, client) = ([10, 1, 0, 12], [10, 9, 0, 7]);
    let esp = |from, to| {
        let mut packet = udp(from, to, 40, true);
        packet[20..24].copy_from_slice(&[0x11, 0x94, 0x11, 0x94]);
        packet
    };
    let (mut wrong, socket) = wrong_node();
    wrong.receive_inner(&esp(BOUND, client));
    assert_eq!((socket.take().len(), wrong.dropped(DropReason::Nested)), (0, 1));

    let mut owner = TestWorker::serving(1_000);
    owner.execute(vec![WorkerCommand::Senders(vec![(other_node.into(), GONE)])]);
    for node in [BOUND, other_node] {
        let nested = owner.client_seals(&esp(client, node));
        owner.receive_outer(&nested);
        owner.receive_inner(&esp(node, client));
    }
    assert_eq!(owner.dropped(DropReason::Nested), 4);
}

#[test]
fn relay_uses_longest_prefix_across_cluster() {
    let (mut wrong, socket) = wrong_node();
    let site = Spi(0x0800_0000_0000_0009);
    let wide = ChildRecord {
        spi_in: ChildSpi(0x0800_0101),
        remote_ts: vec![net("10.9.0.0", 16)],
        ..child(block(100))
    };
    wrong.enter(site, vec![wide.clone()]);
    wrong.execute(vec![
        WorkerCommand::Serve { segment: site.segment(), epoch: EPOCH },
        WorkerCommand::Install(Box::new(Install { ike: site, ..install(wide, path()) })),
    ]);
    wrong.inside.deliver(&downstream(100));
    wrong.inside.deliver(&udp([10, 1, 2, 3], [10, 9, 0, 8], 10, true));
    wrong.run_once();
    let relayed = socket.take();
    assert_eq!((relayed.len(), &relayed[0][INNER_LEN..]), (1, &downstream(100)[..]));
    assert_eq!(wrong.nat_t.take().len(), 1, "the rest of the network is served here");
}

#[test]
fn frame_is_relayed_once_more_after_owner_change() {
    let (mut wrong, first) = wrong_node();
    let (mut former, second) = wrong_node();
    let (mut lost, third) = wrong_node();
    let packet = wrong.client_seals(&upstream(100));
    wrong.receive_outer(&packet);
    let hops: Vec<u8> = deliver_frames(&first, &mut former).iter().map(|header| header.hops).collect();
    assert_eq!(hops, [HOPS_MAX]);
    let hops: Vec<u8> = deliver_frames(&second, &mut lost).iter().map(|header| header.hops).collect();
    assert_eq!(hops, [HOPS_MAX - 1]);
    assert!(third.take().is_empty());
    assert_eq!((former.relay_dropped(RelayDrop::Hops), lost.relay_dropped(RelayDrop::Hops)), (0, 1));
    let (mut wrong, socket) = wrong_node();
    let forged = Header { payload: RelayPayload::Inner, hops: 255, tos: 0, segment: SEGMENT, epoch: EPOCH };
    wrong.inlet.push(&forged.frame(&[0; 20]));
    wrong.inlet.flush();
    wrong.run_once();
    assert_eq!(Header::parse(&socket.take()[0]).unwrap().hops, HOPS_MAX - 1);
}

/// A node whose log is behind neither opens nor relays the frame.
#[test]
fn frame_with_newer_epoch_is_dropped() {
    let newer = Epoch(EPOCH.0 + 1);
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(1_000);
    let packet = owner.client_seals(&upstream(100));
    wrong.set_owner(Some(Owner { node: Some(OTHER), epoch: newer }));
    wrong.receive_outer(&packet);
    let frames = socket.clone();
    deliver_frames(&frames, &mut owner);
    assert!(owner.inside.take().is_empty());
    assert_eq!(owner.relay_dropped(RelayDrop::Ahead), 1);
    // The receiver does not serve the segment and knows only an older epoch.
    let (mut behind, socket) = wrong_node();
    wrong.receive_outer(&packet);
    deliver_frames(&frames, &mut behind);
    assert_eq!((socket.take().len(), behind.relay_dropped(RelayDrop::Ahead)), (0, 1));
    // A frame with an older epoch is accepted: the sender is behind but chose the right node.
    owner.execute(vec![WorkerCommand::Serve { segment: SEGMENT, epoch: Epoch(newer.0 + 1) }]);
    wrong.receive_outer(&packet);
    deliver_frames(&frames, &mut owner);
    assert_eq!(owner.inside.take(), [upstream(100)]);
}

#[test]
fn relay_drops_packet_without_owner_session_or_lease() {
    let (mut wrong, socket) = wrong_node();
    let packet = wrong.client_seals(&upstream(100));
    let deliver = |env: &mut TestWorker| {
        env.receive_outer(&packet);
        env.dropped(DropReason::NotOwner)
    };
    wrong.set_owner(None);
    assert_eq!(deliver(&mut wrong), 1, "unowned");
    wrong.set_owner(Some(Owner { node: None, epoch: EPOCH }));
    assert_eq!(deliver(&mut wrong), 2, "assigned here but not yet served");
    wrong.set_owner(owned_by(GONE));
    assert_eq!((deliver(&mut wrong), wrong.relay_dropped(RelayDrop::NoSession)), (2, 1));
    for frame in [&[][..], &[9; 40]] {
        wrong.inlet.push(frame);
    }
    wrong.inlet.flush();
    wrong.run_once();
    assert_eq!(wrong.relay_dropped(RelayDrop::BadFrame), 2);
    wrong.set_owner(owned_by(OTHER));
    wrong.event_loop.core.lease = LeaseSnapshot::default();
    assert_eq!((deliver(&mut wrong), wrong.dropped(DropReason::NoLease)), (2, 1));
    assert!(socket.take().is_empty());
}

#[test]
fn shared_mac_relays_only_aggregates() {
    let (mut wrong, socket) = wrong_node();
    let (one, two) = (wrong.client_seals(&upstream(100)), wrong.client_seals(&upstream(100)));
    wrong.event_loop.core.shared_mac = SharedMacSides { outside: true, inside: true };
    wrong.nat_t.deliver(peer(), &one);
    wrong.inside.deliver(&downstream(100));
    wrong.run_once();
    assert_eq!((socket.take().len(), wrong.relay_dropped(RelayDrop::SeenByAll)), (0, 2));
    wrong.nat_t.deliver_aggregate(peer(), &[&one[..], &two].concat(), one.len());
    wrong.run_once();
    assert_eq!(socket.take().len(), 2);
}

#[test]
fn shared_mac_relays_packets_of_segments_that_are_not_admitted() {
    let (mut wrong, socket) = wrong_node();
    wrong.event_loop.core.shared_mac = SharedMacSides { outside: true, inside: true };
    wrong.directory.set_admitted(|_| false, wrong.clock.now());
    wrong.run_once();
    // This copy waits through a pause. Its owner has forwarded the original.
    wrong.inside.deliver(&downstream(99));
    wrong.clock.advance(1_000);
    wrong.run_once();
    assert_eq!((socket.take().len(), wrong.relay_dropped(RelayDrop::SeenByAll)), (0, 1));

    let packet = wrong.client_seals(&upstream(100));
    wrong.nat_t.deliver(peer(), &packet);
    wrong.inside.deliver(&downstream(100));
    wrong.run_once();
    assert_eq!((socket.take().len(), wrong.relay_dropped(RelayDrop::SeenByAll)), (2, 1));
}

#[test]
fn worker_prefers_the_lowest_priority_value_and_only_for_its_routes() {
    let mut env = TestWorker::serving(1_000);
    let (spi_in, everything) = (ChildSpi(OURS.0 + 1), vec![net("0.0.0.0", 0)]);
    let routed =
        ChildRecord { spi_in, spi_out: ChildSpi(PEERS.0 + 1), remote_ts: everything, ..child(block(100)) };
    let mut spi_for = |priority, destination| {
        let routing = ipsec::policy::Routing {
            routes: Some(vec![net("10.9.0.7", 32).as_network().unwrap()]),
            priority,
        };
        env.install(Install { routing, ..install(routed.clone(), path()) });
        let flow = Flow::of(&udp([10, 1, 2, 3], destination, 10, true)).unwrap();
        let table = &mut env.event_loop.core.table;
        table.select(&flow).ok().map(|index| table.sealer(index, Millis(0)).unwrap().child().spi_in())
    };
    assert_eq!(spi_for(99, [10, 9, 0, 7]), Some(spi_in));
    assert_eq!(spi_for(101, [10, 9, 0, 7]), Some(OURS));
    assert_eq!(spi_for(99, [10, 9, 0, 8]), None);
}

/// An ICMP path MTU update is applied by the SA's owner.
//= test CL-38
#[test]
fn path_mtu_is_relayed_to_owner() {
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(1_000);
    wrong.execute(vec![WorkerCommand::PathMtu { ike: IKE, octets: 700 }]);
    deliver_frames(&socket, &mut owner);
    owner.receive_inner(&downstream(1_000));
    assert_eq!((owner.dropped(DropReason::TooBig), owner.nat_t.take().len()), (1, 0));
    assert_eq!(owner.inside.take().len(), 1, "the sender receives an ICMP error");
}

#[test]
fn burst_is_relayed_without_loss_at_batch_boundaries() {
    let (mut wrong, socket) = wrong_node();
    let mut owner = TestWorker::serving(10_000);
    let packets: Vec<_> = (0..400).map(|_| owner.client_seals(&upstream(1_300))).collect();
    for burst in packets.chunks(20) {
        for packet in burst {
            wrong.nat_t.deliver(peer(), packet);
        }
        wrong.run_once();
    }
    while !matches!(deliver_frames(&socket, &mut owner).len(), 0) {}
    while owner.run_once() == Next::Wait(Some(0)) {}
    assert_eq!(owner.inside.take().len(), 400);
}
