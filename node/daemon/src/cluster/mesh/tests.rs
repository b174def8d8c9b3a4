//! Tests meshes on the loopback device, with preset sessions.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crypto::Secret;
use ipsec::types::Millis;
use node_datapath::PortKind;
use node_datapath::relay::frame::{Header, RelayPayload};
use node_datapath::relay::{Frames, RelayLink};
use node_io::RecvBatch;
use raft::state::NodeId;
use raft::transport::PathState;

use super::*;

#[test]
fn detour_applies_only_to_unreachable_peers() {
    let [heard, unheard, by] = [1, 2, 3].map(NodeId);
    let detour = Detour { unreachable: [unheard].into(), via: Some(by) };
    assert_eq!([heard, unheard, by].map(|to| detour.next_hop(to)), [heard, by, by]);
    let no_detour = Detour { via: None, ..detour };
    assert_eq!(no_detour.next_hop(unheard), unheard);
}

/// The addresses and sessions of all test nodes.
#[derive(Default)]
struct TestLinks {
    addresses: Mutex<HashMap<NodeId, Vec<SocketAddr>>>,
    /// The last report of each node about its peer's paths.
    paths: Mutex<HashMap<NodeId, Vec<PathState>>>,
    /// Keyed by the dialling node and the accepting node.
    sessions: Mutex<HashMap<(NodeId, NodeId), (u64, Secret)>>,
}

struct TestKeys {
    me: NodeId,
    links: Arc<TestLinks>,
}

impl TestLinks {
    fn connect(&self, from: NodeId, to: NodeId, id: u64) {
        self.sessions.lock().unwrap().insert((from, to), (id, Secret::from([id as u8; 32])));
    }
}

impl KeySource for TestKeys {
    fn peers(&self) -> Vec<(NodeId, Vec<SocketAddr>)> {
        let addresses = self.links.addresses.lock().unwrap().clone();
        addresses.into_iter().filter(|(node, _)| *node != self.me).collect()
    }

    fn on_paths(&self, _: NodeId, paths: &[(SocketAddr, PathState)]) {
        self.links.paths.lock().unwrap().insert(self.me, paths.iter().map(|(_, state)| *state).collect());
    }

    fn outgoing(&self, node: NodeId) -> Option<Session> {
        let sessions = self.links.sessions.lock().unwrap();
        let (id, secret) = sessions.get(&(self.me, node))?.clone();
        Some(Session { id, node, secret })
    }

    fn incoming_ids(&self) -> Vec<u64> {
        let sessions = self.links.sessions.lock().unwrap();
        sessions.iter().filter(|((_, to), _)| *to == self.me).map(|(_, (id, _))| *id).collect()
    }

    fn incoming(&self, id: u64) -> Option<Session> {
        let sessions = self.links.sessions.lock().unwrap();
        let (&(node, _), (_, secret)) =
            sessions.iter().find(|((_, to), (known, _))| *to == self.me && *known == id)?;
        Some(Session { id, node, secret: secret.clone() })
    }
}

/// Echoes heartbeats, and records the acknowledgements that it receives.
#[derive(Clone, Default)]
struct Echo(Arc<Mutex<Vec<Ack>>>);

/// The sender and content of an acknowledgement.
type Ack = (NodeId, Vec<u8>);

impl HeartbeatHandler for Echo {
    fn start_round(&mut self, _: Millis, _: &[NodeId]) {}

    fn probe(&mut self, to: NodeId, _: bool, _: Millis) -> Vec<u8> {
        to.0.to_be_bytes().to_vec()
    }

    fn on_probe(&mut self, _: NodeId, _: usize, probe: &[u8], _: Millis) -> Option<Vec<u8>> {
        Some(probe.to_vec())
    }

    fn on_response(&mut self, from: NodeId, answer: &[u8], _: Millis) {
        self.0.lock().unwrap().push((from, answer.to_vec()));
    }

    /// Only `A` names the worker in its offers.
    fn takes_padded_probes(&self, to: NodeId) -> bool {
        to == B
    }

    fn on_frame(&mut self, _: NodeId, _: Millis) {}

    fn on_timer(&mut self, _: Millis) -> Option<Millis> {
        None
    }
}

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(5);

fn two_meshes() -> (Arc<TestLinks>, [(Mesh, Echo); 2]) {
    two_meshes_with(2, |_, port| port.local())
}

/// Starts `A` and `B`. `advertise` may change a node's port, and returns the addresses that the other node uses.
fn two_meshes_with(
    workers: usize,
    advertise: impl Fn(NodeId, &mut MeshPort) -> Vec<SocketAddr>,
) -> (Arc<TestLinks>, [(Mesh, Echo); 2]) {
    let links = Arc::new(TestLinks::default());
    let ports = [A, B].map(|node| {
        let mut port = MeshPort::open("127.0.0.1:0".parse().unwrap(), workers).unwrap();
        links.addresses.lock().unwrap().insert(node, advertise(node, &mut port));
        (node, port)
    });
    links.connect(A, B, 11);
    links.connect(B, A, 12);
    let meshes = ports.map(|(me, port)| {
        let echo = Echo::default();
        let keys = Arc::new(TestKeys { me, links: links.clone() });
        (Mesh::start(port, keys, Box::new(echo.clone()), 5).unwrap(), echo)
    });
    (links, meshes)
}

fn until(mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < Duration::from_secs(10), "timed out waiting for the condition");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn dropped(mesh: &Mesh, reason: MeshDrop) -> u64 {
    mesh.drops().find(|(label, _)| *label == reason.label()).unwrap().1
}

#[test]
fn heartbeats_are_acknowledged_by_their_recipient() {
    let (_wires, [(_a, heard_a), (_b, heard_b)]) = two_meshes();
    for (echo, other) in [(heard_a, B), (heard_b, A)] {
        until(|| echo.0.lock().unwrap().len() >= 3);
        let answers = echo.0.lock().unwrap();
        assert!(
            answers.iter().all(|answer| *answer == (other, other.0.to_be_bytes().to_vec())),
            "{answers:?}"
        );
    }
}

#[test]
fn frames_are_dispatched_by_kind() {
    let (_wires, [(a, _), (b, _)]) = two_meshes();
    let taken = Arc::new(Mutex::new(Vec::new()));
    let sink = taken.clone();
    b.set_sink(Kind::Checkpoints, move |frames: &[Frame], arena: &mut [u8]| {
        sink.lock()
            .unwrap()
            .extend(frames.iter().map(|frame| (frame.from, arena[frame.text.clone()].to_vec())));
    });
    until(|| a.send(B, Kind::Checkpoints, b"edge 7"));
    until(|| !taken.lock().unwrap().is_empty());
    assert_eq!(taken.lock().unwrap()[0], (A, b"edge 7".to_vec()));
    assert!(!a.send(NodeId(99), Kind::Checkpoints, b"unknown node"));
    assert!(a.send(B, Kind::Packet, b"no sink"));
    until(|| dropped(&b, MeshDrop::Unwanted) == 1);
}

#[test]
fn many_frames_sealed_by_another_thread_arrive() {
    let (_wires, [(a, _), (b, _)]) = two_meshes();
    let count = Arc::new(AtomicU64::new(0));
    let counter = count.clone();
    b.set_sink(Kind::Packet, move |frames: &[Frame], _: &mut [u8]| {
        counter.fetch_add(frames.len() as u64, Ordering::Relaxed);
    });
    until(|| a.path(B).is_some());
    let (path, mut outside) = (a.path(B).unwrap(), a.outside().unwrap().remove(0));
    let mut batch = node_io::SendBatch::new();
    let mut sealing = path.session.batch(60);
    for _ in 0..60 {
        let slot = batch.slot(1_000).unwrap();
        sealing.seal(Kind::Packet, &mut slot[..1_000]).unwrap();
        batch.commit(node_io::Route { peer: path.address, tos: 0 }, 1_000);
    }
    assert_eq!(outside.send(&mut batch), 60);
    until(|| count.load(Ordering::Relaxed) == 60);
}

pub(super) const INNER: Header = Header {
    payload: RelayPayload::Inner,
    hops: 2,
    tos: 0,
    segment: ipsec::types::Segment(7),
    epoch: ipsec::types::Epoch(1),
};

pub(super) const IKE_MESSAGE: [u8; 28] = [1; 28];

pub(super) fn outer(carries: PortKind) -> Header {
    let (peer, local) = ("192.0.2.7:500".parse().unwrap(), "192.0.2.1".parse().unwrap());
    Header { payload: RelayPayload::Outer { carries, peer, local }, ..INNER }
}

fn received_frames(link: &mut dyn RelayLink, frames: &mut Frames) -> Vec<Box<[u8]>> {
    link.receive(&mut RecvBatch::new(), frames).unwrap();
    frames.ranges.iter().map(|range| frames.octets[range.clone()].into()).collect()
}

#[test]
fn bundles_reach_the_matching_worker_without_the_mesh_thread() {
    let (_wires, [(a, _), (b, _)]) = two_meshes();
    let (mut from, mut to) = (a.links(2).unwrap(), b.links(2).unwrap());
    until(|| a.path(B).is_some_and(|path| [0, 1].map(|it| path.bundle_len(it)) == [Some(9_000 - 28); 2]));
    for (worker, (from, to)) in from.iter_mut().zip(&mut to).enumerate() {
        let packets: Vec<_> = (0..40).map(|number| vec![worker as u8 + number; 1_400]).collect();
        packets.iter().for_each(|packet| assert!(from.queue(B, &INNER, packet)));
        from.flush();
        let expected: Vec<_> = packets.iter().map(|packet| INNER.frame(packet)).collect();
        let mut frames = Frames::default();
        until(|| received_frames(&mut **to, &mut frames) == expected);
    }
    assert!(!from[0].queue(NodeId(99), &INNER, b"no session"));
    assert_eq!([MeshDrop::Malformed, MeshDrop::Unwanted].map(|reason| dropped(&b, reason)), [0, 0]);
}

#[test]
fn lost_ike_message_is_resent_and_arrives_without_envelope() {
    let (_wires, [(a, acks), (b, _)]) = two_meshes();
    let (sink, resent) = std::sync::mpsc::channel();
    b.set_sink(Kind::Packet, move |frames: &[Frame], arena: &mut [u8]| {
        frames.iter().for_each(|frame| _ = sink.send(Box::from(&arena[frame.text.clone()])));
    });
    let (mut from, mut to) = (a.links(2).unwrap().remove(0), b.links(2).unwrap().remove(0));
    a.set_resends_ike(true);
    let rounds = acks.0.lock().unwrap().len();
    until(|| {
        acks.0.lock().unwrap().len() > rounds + 10 && a.path(B).is_some_and(|it| it.bundle_len(0).is_some())
    });
    let (header, mut frames) = (outer(PortKind::Ike), Frames::default());

    assert!(from.queue(B, &header, &IKE_MESSAGE));
    assert_eq!(from.discard(), 1);
    assert_eq!(resent.recv_timeout(Duration::from_secs(10)), Ok(header.frame(&IKE_MESSAGE)));

    assert!(from.queue(B, &header, &IKE_MESSAGE));
    from.flush();
    until(|| received_frames(&mut *to, &mut frames) == [header.frame(&IKE_MESSAGE)]);
}

#[test]
fn offer_of_an_older_release_covers_all_workers() {
    let (_wires, [_a, (b, _)]) = two_meshes();
    until(|| b.path(A).is_some_and(|path| path.bundle_len(1).is_some()));
}

#[test]
fn worker_whose_flow_fails_sends_single_frames() {
    let (_wires, meshes) = two_meshes_with(2, |me, port| {
        if me == A {
            // This socket reaches no IPv4 address.
            port.endpoints[0].offers[1] = UdpSocket::open_sender("::1".parse().unwrap()).unwrap();
        }
        port.local()
    });
    until(|| meshes[0].0.path(B).is_some_and(|path| path.bundle_len(0).is_some()));
    expect_single_frames(meshes, 1);
}

#[test]
fn peer_without_bundles_gets_single_frames() {
    let (_wires, meshes) = two_meshes_with(1, |me, port| {
        port.endpoints[0].offers.retain(|_| me == A);
        port.local()
    });
    expect_single_frames(meshes, 0);
}

fn expect_single_frames([(a, acks), (b, _)]: [(Mesh, Echo); 2], worker: usize) {
    let (sink, received) = std::sync::mpsc::channel();
    b.set_sink(Kind::Packet, move |frames: &[Frame], arena: &mut [u8]| {
        frames.iter().for_each(|frame| sink.send(Box::from(&arena[frame.text.clone()])).unwrap());
    });
    // Enough rounds for an offer.
    until(|| acks.0.lock().unwrap().len() > 60);
    let mut link = a.links(worker + 1).unwrap().remove(worker);
    assert!(link.queue(B, &INNER, b"one") && link.queue(B, &INNER, b"two"));
    link.flush();
    for packet in [b"one", b"two"] {
        assert_eq!(received.recv_timeout(Duration::from_secs(10)), Ok(INNER.frame(packet)));
    }
}

#[test]
fn invalid_datagrams_are_dropped_and_counted() {
    let (links, [(a, _), (b, _)]) = two_meshes();
    let outsider = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = links.addresses.lock().unwrap()[&B][0];
    outsider.send_to(&[1; 60], address).unwrap();
    outsider.send_to(&[1; 3], address).unwrap();
    until(|| dropped(&b, MeshDrop::Session) >= 1 && dropped(&b, MeshDrop::Malformed) >= 1);

    // Replay a valid frame.
    until(|| a.path(B).is_some());
    let mut frame = vec![0; OVERHEAD];
    a.path(B).unwrap().session.batch(1).seal(Kind::Checkpoints, &mut frame).unwrap();
    outsider.send_to(&frame, address).unwrap();
    outsider.send_to(&frame, address).unwrap();
    until(|| dropped(&b, MeshDrop::Replayed) == 1);
    frame[HEADROOM + TAILROOM - 1] ^= 1;
    frame[HEADROOM - 1] ^= 0x40;
    outsider.send_to(&frame, address).unwrap();
    until(|| dropped(&b, MeshDrop::Integrity) == 1);
}

#[test]
fn new_connection_replaces_session() {
    let (links, [(a, heard), (_b, _)]) = two_meshes();
    until(|| heard.0.lock().unwrap().len() > 1);
    links.connect(A, B, 13);
    a.refresh();
    until(|| a.path(B).is_some_and(|path| path.session.id == 13));
    let before = heard.0.lock().unwrap().len();
    until(|| heard.0.lock().unwrap().len() > before + 3);
}

#[test]
fn bundles_use_the_second_path_if_the_first_is_silent() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (links, [(a, _), (b, _)]) = two_meshes_with(1, |me, port| {
        port.add("127.0.0.2:0".parse().unwrap(), 1).unwrap();
        let mut addresses = port.local();
        if me == B {
            addresses[0] = silent.local_addr().unwrap();
        }
        addresses
    });
    until(|| links.paths.lock().unwrap().get(&A) == Some(&vec![PathState::Down, PathState::Up]));
    let second = links.addresses.lock().unwrap()[&B][1];
    until(|| a.path(B).is_some_and(|path| path.address == second && path.bundle_len(0).is_some()));
    let (mut from, mut to) = (a.links(1).unwrap().remove(0), b.links(1).unwrap().remove(0));
    assert!(from.queue(B, &INNER, b"relayed"));
    from.flush();
    let mut frames = Frames::default();
    until(|| received_frames(&mut *to, &mut frames) == [INNER.frame(b"relayed")]);
}
