//! Tests a worker with fake sockets and a fake TUN device, one loop iteration at a time.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crypto::rng::SeededRng;
use ipsec::datagram::Datagram;
use ipsec::esp::{Arrival, DropReason, Event, Flow, Install, Origin, Replay, Table};
use ipsec::record::{Block, ChildKeys, ChildPhase, ChildRecord, Path};
use ipsec::types::{ChildSpi, Epoch, EspSeq, Millis, Segment, Spi};
use node_io::clock::{Clock, ManualClock};
use node_io::fake::{FakeInside, FakeOutside, InsideHandle, OutsideHandle};
use node_io::{Offload, Poller, Route, VirtioNetHdr};
use tokio::sync::{mpsc, oneshot};

use self::records::{OURS, PEERS, address, child, net, path, peer};
use super::counters::Counters;
use super::directory::{Directory, Entry};
use super::handle::{REPORTS_MAX, SharedMacSides, Worker};
use super::message::{ClosedSegment, WorkerCommand, WorkerReport};
use super::ports::{Port, PortKind};
use super::relay::frame::{HOPS_MAX, Header, RelayPayload};
use super::relay::{Inlet, Owner, RelayDrop, inlet};
use super::worker::{EventLoop, Next, Queues, Sources};
use crate::lease::{Lease, LeaseSnapshot, Segments};

mod backlog;
mod early;
mod floods;
mod lapses;
mod moves;
pub(crate) mod records;
mod related;
mod relay;
mod sizing;
mod traffic;
mod transit;
mod traps;
mod workers;

const SEGMENT: Segment = Segment(7);
const EPOCH: Epoch = Epoch(3);
/// The address of the socket for port 4500, as behind a 1:1 NAT.
const BOUND: [u8; 4] = [10, 1, 0, 11];
const IKE: Spi = Spi(0x0700_0000_0000_0001);
const INNER: Header =
    Header { payload: RelayPayload::Inner, hops: HOPS_MAX, tos: 0, segment: SEGMENT, epoch: EPOCH };

/// A worker with its fake I/O, clock and client.
struct TestWorker {
    event_loop: EventLoop<ManualClock>,
    clock: ManualClock,
    commands: mpsc::Sender<Vec<WorkerCommand>>,
    reports: mpsc::Receiver<WorkerReport>,
    counters: Arc<Counters>,
    lease: Lease,
    ike: OutsideHandle,
    nat_t: OutsideHandle,
    esp: OutsideHandle,
    inside: InsideHandle,
    inlet: Inlet,
    directory: Directory,
    client: Table,
}

pub(crate) fn block(last: u64) -> Block {
    Block { epoch: EPOCH, first: EspSeq(1), last: EspSeq(last) }
}

fn install(child: ChildRecord, path: Path) -> Install {
    Install::new(IKE, child, path)
}

fn install_command(block: Block) -> WorkerCommand {
    WorkerCommand::Install(Box::new(install(child(block), path())))
}

/// Returns the client's end of the tunnel.
fn client(ours: ChildRecord) -> Table {
    let keys = ours.keys.clone();
    let mirrored = ChildRecord {
        spi_in: PEERS,
        spi_out: OURS,
        keys: ChildKeys {
            encr_in: keys.encr_out,
            integ_in: keys.integ_out,
            encr_out: keys.encr_in,
            integ_out: keys.integ_in,
        },
        local_ts: ours.remote_ts.clone(),
        remote_ts: ours.local_ts.clone(),
        ..ours
    };
    let mut table = Table::new();
    table.serve(SEGMENT, EPOCH).unwrap();
    let back = Path { local: path().peer, peer: path().local, ..path() };
    table.install(install(mirrored, back), &mut SeededRng::new(2)).unwrap();
    table
}

impl TestWorker {
    fn new() -> TestWorker {
        let [worker] = TestWorker::of_one_node();
        worker
    }

    /// Creates the workers of one node, each with a lease.
    fn of_one_node<const N: usize>() -> [TestWorker; N] {
        let channel = |_| inlet::channel(Poller::new().unwrap().waker(), Arc::default(), Arc::default());
        let (queues, mut outlets): (Vec<_>, Vec<_>) = (0..N).map(channel).unzip();
        let (inlet, directory) = (Inlet::new(queues), Directory::default());
        std::array::from_fn(|index| {
            let mut worker = TestWorker::with(index, inlet.clone(), outlets.remove(0), directory.clone());
            worker.hold_lease(Millis(u64::MAX));
            worker
        })
    }

    /// Enters an IKE SA with these Child SAs in the directory.
    fn enter(&self, ike: Spi, children: Vec<ChildRecord>) {
        let children = children.iter().map(|child| (child, Default::default())).collect();
        self.directory.update([Entry {
            spi: ike,
            site: std::num::NonZeroU64::new(ike.0).filter(|_| ike != IKE),
            children,
        }]);
    }

    fn with(index: usize, inlet: Inlet, outlet: inlet::Outlet, directory: Directory) -> TestWorker {
        let (ike, ike_handle) = FakeOutside::new();
        let (nat_t, nat_t_handle) = FakeOutside::new();
        let (esp, esp_handle) = FakeOutside::new();
        let (inside, inside_handle) = FakeInside::new(Offload { tso: true, uso: true });
        let ports = vec![
            Port::new(address("192.0.2.1:500"), PortKind::Ike, Box::new(ike)),
            Port::new(address("192.0.2.1:4500"), PortKind::NatT, Box::new(nat_t)).bound_to(BOUND.into()),
            Port::new(address("192.0.2.1:0"), PortKind::Esp, Box::new(esp)),
        ];
        let (commands, queue) = mpsc::channel(16);
        let (report, reports) = mpsc::channel(REPORTS_MAX);
        let woken = Arc::new(AtomicBool::new(false));
        let lease = Lease::default();
        let queues = Queues {
            commands: queue,
            reports: report,
            woken,
            lease: lease.clone(),
            directory: directory.clone(),
            index,
            inlet: inlet.clone(),
        };
        let (clock, counters) = (ManualClock::default(), Arc::new(Counters::default()));
        clock.advance(1_000);
        let worker = Worker { ports, inside: Box::new(inside), shared_mac: SharedMacSides::default() };
        let event_loop = EventLoop::new(worker, clock.clone(), counters.clone(), queues, outlet).unwrap();
        TestWorker {
            event_loop,
            clock,
            commands,
            reports,
            counters,
            lease,
            ike: ike_handle,
            nat_t: nat_t_handle,
            esp: esp_handle,
            inside: inside_handle,
            inlet,
            directory,
            client: client(child(block(100_000))),
        }
    }

    /// Creates a worker with a lease, all segments, and a Child SA with sequence numbers up to `last`.
    fn serving(last: u64) -> TestWorker {
        TestWorker::serving_all(install_command(block(last)))
    }

    /// Creates a worker that serves all segments and has executed `command`.
    fn serving_all(command: WorkerCommand) -> TestWorker {
        let mut env = TestWorker::new();
        let mut commands: Vec<_> =
            Segment::all().map(|segment| WorkerCommand::Serve { segment, epoch: EPOCH }).collect();
        commands.push(command);
        env.execute(commands);
        env
    }

    /// Starts a new lease, which discards all packets queued so far.
    fn hold_lease(&mut self, until: Millis) {
        assert!(self.lease.extend(until, self.clock.now(), Segments::MaybeLost), "a new lease starts");
        self.run_once();
    }

    fn execute(&mut self, commands: Vec<WorkerCommand>) {
        self.commands.try_send(commands).unwrap();
        self.run_once();
    }

    fn run_once(&mut self) -> Next {
        self.event_loop.run_once(Sources::All).unwrap()
    }

    /// Processes a datagram from the client on port 4500.
    fn receive_outer(&mut self, datagram: &[u8]) {
        self.nat_t.deliver(peer(), datagram);
        self.run_once();
    }

    /// Processes the client's next ESP packet.
    fn receive_upstream(&mut self, payload: usize) {
        let packet = self.client_seals(&upstream(payload));
        self.receive_outer(&packet);
    }

    /// Processes a packet from the TUN device.
    fn receive_inner(&mut self, packet: &[u8]) {
        self.inside.deliver(packet);
        self.run_once();
    }

    fn install(&mut self, install: Install) {
        self.execute(vec![WorkerCommand::Install(Box::new(install))]);
    }

    fn set_owner(&mut self, owner: Option<Owner>) {
        self.execute(vec![WorkerCommand::Owners(vec![(SEGMENT, owner)])]);
    }

    fn close(&mut self, next: Owner) -> ClosedSegment {
        let (closed, mut reply) = oneshot::channel();
        self.execute(vec![WorkerCommand::Close { segment: SEGMENT, next, closed }]);
        reply.try_recv().expect("the worker returns the segment's state")
    }

    fn relay_dropped(&self, reason: RelayDrop) -> u64 {
        self.counters.relay_dropped(reason)
    }

    fn dropped(&self, reason: DropReason) -> u64 {
        self.counters.dropped(reason)
    }

    fn reported(&mut self) -> Vec<WorkerReport> {
        std::iter::from_fn(|| self.reports.try_recv().ok()).collect()
    }

    fn events(&mut self) -> Vec<Event> {
        let events = |report| match report {
            WorkerReport::Events(events) => events,
            _ => vec![],
        };
        self.reported().into_iter().flat_map(events).collect()
    }

    fn client_seals(&mut self, inner: &[u8]) -> Vec<u8> {
        let index = self.client.select(&Flow::of(inner).unwrap()).unwrap();
        let mut sealer = self.client.sealer(index, Millis(0)).unwrap();
        let mut packet = vec![0; sealer.sealed_len(inner.len())];
        sealer.seal(inner, &mut packet).unwrap();
        packet
    }

    /// Returns the inner packets of everything that was sent to the client.
    fn client_opens(&mut self) -> Vec<Vec<u8>> {
        let mut inner = Vec::new();
        for (_, mut packet) in self.nat_t.take() {
            let arrival = Arrival { range: 0..packet.len(), peer: path().local, tos: 0 };
            let origin = Origin { local: path().peer, udp: true };
            self.client.open(Millis(0), origin, &mut packet, &[arrival], &mut |arena, range| {
                inner.push(arena[range].to_vec());
            });
        }
        inner
    }
}

/// Builds a valid IPv4 UDP packet, which may be fragmented unless `dont_fragment` is set.
fn udp(source: [u8; 4], destination: [u8; 4], payload: usize, dont_fragment: bool) -> Vec<u8> {
    let total = (28 + payload) as u16;
    let flags = if dont_fragment { 0x40 } else { 0 };
    let mut packet = vec![0x45, 0, (total >> 8) as u8, total as u8, 0, 1, flags, 0, 63, 17, 0, 0];
    packet.extend(source);
    packet.extend(destination);
    let sum = ipsec::esp::checksum::of(&packet);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    packet.extend([0x10, 0, 0, 53]);
    packet.extend((payload as u16 + 8).to_be_bytes());
    packet.extend([0, 0]);
    packet.extend((0..payload).map(|at| at as u8));
    packet
}

fn upstream(payload: usize) -> Vec<u8> {
    udp([10, 9, 0, 7], [10, 1, 2, 3], payload, true)
}

fn downstream(payload: usize) -> Vec<u8> {
    udp([10, 1, 2, 3], [10, 9, 0, 7], payload, true)
}

/// Builds an IKE header followed by filler.
fn ike_message(spi_r: u64, tag: u8) -> Vec<u8> {
    let mut message = vec![0x11; 8];
    message.extend(spi_r.to_be_bytes());
    message.extend([tag; 24]);
    message
}

#[test]
fn packets_pass_both_ways() {
    let mut env = TestWorker::serving(1_000);
    let packet = env.client_seals(&upstream(100));
    env.nat_t.deliver(peer(), &packet);
    env.inside.deliver(&downstream(200));
    env.run_once();
    assert_eq!(env.inside.take(), [upstream(100)]);
    assert_eq!(env.client_opens(), [downstream(200)]);
    assert!(env.esp.take().is_empty() && env.ike.take().is_empty());
    assert!(env.events().contains(&Event::FirstInbound { ike: IKE, child: OURS }));
    let packets = |counter: &std::sync::atomic::AtomicU64| counter.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!((packets(&env.counters.packets_in), packets(&env.counters.octets_in)), (1, 128));
    assert_eq!((packets(&env.counters.packets_out), packets(&env.counters.octets_out)), (1, 228));
}

//= test CL-44
#[test]
fn raw_esp_uses_its_own_socket() {
    let mut env = TestWorker::serving(1_000);
    let packet = env.client_seals(&upstream(100));
    env.esp.deliver(Route { peer: address("198.51.100.9:0"), tos: 0 }, &packet);
    env.run_once();
    assert_eq!(
        env.inside.take(),
        [upstream(100)],
        "plain ESP is accepted although the path uses UDP encapsulation"
    );
    let plain = Path { local: address("192.0.2.1:500"), peer: address("198.51.100.9:500"), ..path() };
    env.execute(vec![WorkerCommand::Moved { ike: IKE, path: plain }]);
    env.receive_inner(&downstream(10));
    let sent = env.esp.take();
    assert_eq!((sent.len(), sent[0].0.peer.ip()), (1, plain.peer.ip()));
    assert_eq!(sent[0].1[..4], PEERS.0.to_be_bytes());
}

//= test ES-14
#[test]
fn an_aggregate_is_opened_and_a_super_packet_is_split() {
    let mut env = TestWorker::serving(1_000);
    let mut aggregate = Vec::new();
    for _ in 0..5 {
        aggregate.extend(env.client_seals(&upstream(100)));
    }
    let stride = aggregate.len() / 5;
    env.nat_t.deliver_aggregate(peer(), &aggregate, stride);

    // Three segments of 500 bytes and one of 120.
    let mut super_packet = downstream(1_620);
    let pseudo: u32 = [&super_packet[12..20], &[0, 17], &1_628u16.to_be_bytes()]
        .iter()
        .map(|part| ipsec::esp::checksum::sum(part))
        .sum();
    super_packet[26..28].copy_from_slice(&ipsec::esp::checksum::fold(pseudo).to_be_bytes());
    let header = VirtioNetHdr {
        flags: VirtioNetHdr::NEEDS_CSUM,
        gso_type: VirtioNetHdr::GSO_UDP_L4,
        hdr_len: 28,
        gso_size: 500,
        csum_start: 20,
        csum_offset: 6,
    };
    env.inside.deliver_super(header, &super_packet);
    env.run_once();
    assert_eq!(env.inside.take().len(), 5);
    let inner = env.client_opens();
    assert_eq!(inner.iter().map(Vec::len).collect::<Vec<_>>(), [528, 528, 528, 148]);
    let payload: Vec<u8> = inner.iter().flat_map(|packet| packet[28..].to_vec()).collect();
    assert_eq!(payload, super_packet[28..]);
}

//= test IK-98
//= test CL-36
#[test]
fn non_esp_marker_is_stripped_and_added() {
    let mut env = TestWorker::serving(1_000);
    let message = ike_message(9, 1);
    env.ike.deliver(peer(), &message);
    env.nat_t.deliver(peer(), &[&[0; 4], &message[..]].concat());
    env.nat_t.deliver(peer(), &[0xff]);
    env.run_once();
    let datagrams: Vec<_> = env
        .reported()
        .into_iter()
        .flat_map(|report| if let WorkerReport::Ike(batch) = report { batch } else { vec![] })
        .collect();
    let expected = |local| Datagram::new(address(local), peer().peer, message.clone());
    assert_eq!(datagrams, [expected("192.0.2.1:500"), expected("192.0.2.1:4500")]);
    assert_eq!(env.dropped(DropReason::Keepalive), 1);

    env.execute(vec![WorkerCommand::Send(
        datagrams.iter().map(|datagram| datagram.reply(vec![7; 40])).collect(),
    )]);
    assert_eq!(env.ike.take()[0].1, [7; 40]);
    assert_eq!(env.nat_t.take()[0].1, [&[0; 4][..], &[7; 40]].concat());
    let unbound = Datagram::new(address("192.0.2.250:500"), peer().peer, vec![7; 40]);
    env.execute(vec![WorkerCommand::Send(vec![unbound])]);
    assert_eq!(env.dropped(DropReason::NoSocket), 1);
}

#[test]
fn install_takes_effect_before_following_reply() {
    let mut env = TestWorker::new();
    env.execute(vec![WorkerCommand::Serve { segment: SEGMENT, epoch: EPOCH }]);
    let packet = env.client_seals(&upstream(10));
    let reply = Datagram::new(path().local, path().peer, ike_message(9, 2));
    let commands = vec![install_command(block(10)), WorkerCommand::Send(vec![reply])];
    env.commands.try_send(commands).unwrap();
    // The client's first packet is already queued when the commands are executed.
    env.receive_outer(&packet);
    assert_eq!((env.nat_t.take().len(), env.inside.take().len()), (1, 1));
}

#[test]
fn packets_wait_for_sequence_numbers_in_order_until_timeout() {
    let mut env = TestWorker::serving(2);
    for payload in 1..=5 {
        env.inside.deliver(&downstream(payload));
    }
    assert_eq!(env.run_once(), Next::Wait(Some(10)), "the worker polls while packets wait");
    assert_eq!(env.client_opens(), [downstream(1), downstream(2)]);
    assert!(env.events().iter().any(|event| matches!(event, Event::NeedBlock { child: OURS, .. })));
    // A later packet queues behind the others.
    env.inside.deliver(&downstream(6));
    env.commands.try_send(vec![WorkerCommand::Grant { child: OURS, block: block(100) }]).unwrap();
    env.run_once();
    assert_eq!(env.client_opens(), (3..=6).map(downstream).collect::<Vec<_>>());
    assert_eq!(env.run_once(), Next::Wait(None));

    let mut env = TestWorker::serving(1);
    for payload in 1..=3 {
        env.inside.deliver(&downstream(payload));
    }
    env.run_once();
    let requests = env.events().len();
    assert_eq!(requests, 1);
    env.clock.advance(300);
    env.run_once();
    assert_eq!(env.events().len(), 1, "the block is requested again");
    env.clock.advance(900);
    env.run_once();
    assert_eq!(env.dropped(DropReason::Block), 2);
}

//= test CL-18
//= test CL-48
#[test]
fn no_packet_is_sent_without_lease() {
    let mut env = TestWorker::serving(1_000);
    (env.lease, env.event_loop.core.lease) = LeaseSnapshot::until(Millis(2_000), Millis(1_000));
    env.receive_inner(&downstream(1));
    assert_eq!(env.client_opens().len(), 1);
    env.clock.advance(1_000);
    env.inside.deliver(&downstream(2));
    let packet = env.client_seals(&upstream(1));
    env.nat_t.deliver(peer(), &packet);
    let reply = Datagram::new(path().local, path().peer, ike_message(9, 2));
    env.execute(vec![WorkerCommand::Send(vec![reply])]);
    env.run_once();
    assert!(env.nat_t.take().is_empty() && env.inside.take().is_empty());
    assert_eq!((env.dropped(DropReason::NoLease), env.dropped(DropReason::NotOwner)), (1, 0));
    // After a loss of segments, a new lease recovers none of the packets that were queued before it began.
    env.inside.deliver(&downstream(3));
    env.nat_t.deliver(peer(), &packet);
    env.hold_lease(Millis(9_000));
    env.run_once();
    assert!(env.nat_t.take().is_empty() && env.inside.take().is_empty());
    assert_eq!(env.dropped(DropReason::NoLease), 5);
    env.receive_inner(&downstream(4));
    assert_eq!(env.client_opens().len(), 1);
}

/// The new owner starts serving before the previous owner's replay checkpoint arrives.
//= test CL-14
#[test]
fn late_replay_checkpoint_is_applied() {
    let mut env = TestWorker::serving(1_000);
    let packets: Vec<_> = (0..3).map(|n| env.client_seals(&upstream(100 + n))).collect();
    env.execute(vec![WorkerCommand::RaiseEdge(ipsec::esp::Checkpoint::of_any_generation(OURS, EspSeq(2)))]);
    for packet in &packets {
        env.nat_t.deliver(peer(), packet);
    }
    env.run_once();
    assert_eq!((env.inside.take(), env.dropped(DropReason::Replay)), (vec![upstream(102)], 2));
}

//= test ES-20
#[test]
fn oversized_packets_are_fragmented_or_answered_with_icmp() {
    let mut env = TestWorker::serving(1_000);
    env.receive_inner(&downstream(1_472));
    let replies = env.inside.take();
    assert_eq!(replies.len(), 1);
    assert_eq!((replies[0][9], &replies[0][20..22]), (1, &[3, 4][..]), "fragmentation needed");
    let mtu = usize::from(u16::from_be_bytes([replies[0][26], replies[0][27]]));
    assert_eq!(env.dropped(DropReason::TooBig), 1);
    env.receive_inner(&downstream(mtu - 28));
    assert_eq!(env.client_opens().len(), 1, "a packet of the reported MTU fits");

    env.receive_inner(&udp([10, 1, 2, 3], [10, 9, 0, 7], 1_472, false));
    let parts = env.client_opens();
    assert_eq!(parts.len(), 2);
    assert_eq!(parts.iter().map(|part| part.len() - 20).sum::<usize>(), 1_480);
    assert!(env.inside.take().is_empty());
}

#[test]
fn oversized_packet_waits_for_sequence_numbers() {
    let mut env = TestWorker::serving(1);
    env.receive_inner(&udp([10, 1, 2, 3], [10, 9, 0, 7], 1_472, false));
    assert_eq!(env.client_opens().len(), 1);
    env.execute(vec![WorkerCommand::Grant { child: OURS, block: block(100) }]);
    env.run_once();
    assert_eq!(env.client_opens().iter().map(|part| part.len() - 20).sum::<usize>(), 1_480);
    assert_eq!(env.dropped(DropReason::Block), 0);
}

//= test ES-16
#[test]
fn packets_without_sa_are_dropped() {
    let mut env = TestWorker::serving(1_000);
    env.inside.deliver(&udp([10, 1, 2, 3], [10, 9, 0, 8], 10, true));
    env.inside.deliver(&udp([10, 2, 2, 3], [10, 9, 0, 7], 10, true));
    env.execute(vec![WorkerCommand::Remove { child: OURS }]);
    env.receive_inner(&downstream(10));
    assert_eq!(env.dropped(DropReason::NoPolicy), 3);
    assert!(env.nat_t.take().is_empty() && env.esp.take().is_empty() && env.ike.take().is_empty());
}

#[test]
fn worker_exits_when_command_queue_closes() {
    let mut env = TestWorker::serving(1_000);
    let (commands, _) = mpsc::channel(1);
    env.commands = commands;
    assert_eq!(env.run_once(), Next::Exit);
}

/// Runs a real worker thread on the system clock.
#[tokio::test]
async fn worker_thread_executes_commands_from_handle() {
    let (nat_t, socket) = FakeOutside::new();
    let (inside, _) = FakeInside::new(Offload::default());
    let ports = vec![Port::new(path().local, PortKind::NatT, Box::new(nat_t))];
    let worker = Worker { ports, inside: Box::new(inside), shared_mac: SharedMacSides::default() };
    let (handle, mut reports, threads) = super::start(vec![worker]).unwrap();
    let message = Datagram::new(path().local, path().peer, vec![5; 30]);
    handle.lease().extend(Millis(u64::MAX), Millis(0), Segments::MaybeLost);
    handle.send(SEGMENT, vec![WorkerCommand::Send(vec![message])]).await.unwrap();
    for _ in 0..500 {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        let sent = socket.take();
        if !sent.is_empty() {
            assert_eq!(sent[0].1, [&[0; 4][..], &[5; 30]].concat());
            let stats = handle.stats(OURS);
            assert!(Arc::ptr_eq(&stats, &handle.known_stats(OURS).unwrap()));
            handle.send(SEGMENT, vec![WorkerCommand::Remove { child: OURS }]).await.unwrap();
            assert!(handle.known_stats(OURS).is_none());
            drop(handle);
            assert!(reports.recv().await.is_none(), "the report queue closes when the worker exits");
            threads.into_iter().for_each(|thread| thread.join().unwrap());
            return;
        }
    }
    panic!("nothing was sent");
}
