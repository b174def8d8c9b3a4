//! Forwarding in the kernel: the node at which each kind of packet arrives, when the client sends all to node 0.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use ipsec::policy::Selector;
use ipsec::types::{Segment, Spi};
use node_config::networks::{network, selector};
use node_io::clock::thread_time;
use node_io::offload::Sum;
use node_io::packet::{FRAME_LEN_MAX, Frames, PacketSocket};
use node_io::{InnerBatch, Inside};
use node_steering::Mode;
use node_steering::forward::{Forwarder, Ingress, Mac, Neighbours, PerSide, Probe, Tunnel};
use socket2::{Domain, Socket, Type};

use crate::nodes::{CLIENT, NODES, Node, SERVICE, TUN, TestEnv, run};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than any test.
const NO_EXPIRY: Duration = Duration::from_secs(600);
const PAYLOAD: &[u8] = b"forwarded or not";
const UDP: u8 = 17;
const ESP: u8 = 50;
const CLIENT_MAC: Mac = [2, 0, 0, 0, 0, 0x50];

/// Three nodes that know each other. Node `n` owns the segments whose number modulo 3 is `n`.
struct Fixture {
    forwarders: Vec<Forwarder>,
    /// Each node's sockets for UDP port 4500 and for protocol 50, on both service addresses.
    sockets: Vec<Vec<Socket>>,
    nodes: Vec<Node>,
    env: TestEnv,
}

impl Fixture {
    fn build(expiry: Duration) -> Option<Fixture> {
        let (env, nodes) = TestEnv::with_nodes(NODES, Mode::Announce)?;
        let forwarders = nodes.iter().map(|node| {
            node.call(move |inner| {
                let networks = ["10.96.0.0/12", "fd00:99::/32"].map(|text| network(text).unwrap());
                inner.runtime.block_on(inner.routes.set(&networks)).unwrap();
                let _context = inner.runtime.enter();
                let mut forwarder = Forwarder::open(TUN, expiry).unwrap();
                forwarder.install(inner.steering.forwarding_ports().get()).unwrap();
                forwarder
            })
        });
        let sockets = nodes.iter().map(|node| node.call(|_| service_sockets())).collect();
        let mut fixture = Fixture { forwarders: forwarders.collect(), sockets, nodes, env };
        for at in 0..NODES {
            fixture.set_owners(at, |segment| usize::from(segment.0) % NODES);
            fixture.forwarders[at].refresh().unwrap();
        }
        Some(fixture)
    }

    fn mac(&self, at: usize) -> Mac {
        self.forwarders[at].ports()[Ingress::Outside].as_ref().unwrap().mac
    }

    fn set_owners(&mut self, at: usize, owner: impl Fn(Segment) -> usize) {
        let members = (0..NODES).filter(|other| *other != at).map(|other| self.mac(other)).collect();
        let foreign = Segment::all().filter(|segment| owner(*segment) != at);
        let owners: BTreeMap<_, _> = foreign.map(|segment| (segment, self.mac(owner(segment)))).collect();
        self.forwarders[at]
            .set_neighbours(Neighbours { members, owners: PerSide([owners.clone(), owners]) })
            .unwrap();
    }

    /// Returns a frame from the client to node 0.
    fn frame(&self, to: &str, protocol: u8, body: &[u8]) -> Vec<u8> {
        let to: IpAddr = to.parse().unwrap();
        let octets = |ip: IpAddr| match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let addresses = [octets(CLIENT[usize::from(to.is_ipv6())].parse().unwrap()), octets(to)].concat();
        let mut body = body.to_vec();
        let len = body.len() as u8;
        if protocol == UDP {
            let sum = Sum::default().octets(&addresses).octets(&[0, UDP, 0, len]).octets(&body).checksum();
            body[6..8].copy_from_slice(&sum);
        }
        let header = if to.is_ipv4() {
            let mut header =
                [&[0x45, 0, 0, 20 + len, 0, 1, 0, 0, 64, protocol, 0, 0], &addresses[..]].concat();
            let sum = Sum::default().octets(&header).checksum();
            header[10..12].copy_from_slice(&sum);
            [&[0x08, 0x00], &header[..]].concat()
        } else {
            [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, len, protocol, 64], &addresses[..]].concat()
        };
        let mut frame = [&self.mac(0)[..], &CLIENT_MAC, &header, &body].concat();
        frame.resize(frame.len().max(60), 0);
        frame
    }

    fn send(&self, frame: Vec<u8>) {
        let shown = run(&format!("ip -n {} -o link show eth0", self.env.client.name()));
        let index = shown.split(':').next().unwrap().parse().unwrap();
        self.env.at_client(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
            let _context = runtime.enter();
            PacketSocket::open(0, Frames::TestEthertype).unwrap().send_on(index, &frame).unwrap();
        });
    }

    /// Sends a frame, and returns the one node whose sockets or TUN receive it.
    fn arrival(&self, to: &str, protocol: u8, body: &[u8]) -> usize {
        self.send(self.frame(to, protocol, body));
        self.receiver()
    }

    fn receiver(&self) -> usize {
        let mut arrived = Vec::new();
        self.env.wait_until(TIMEOUT, || {
            arrived.extend((0..NODES).flat_map(|at| vec![at; self.received(at)]));
            !arrived.is_empty()
        });
        assert_eq!(arrived.len(), 1, "{arrived:?}");
        arrived[0]
    }

    fn received(&self, at: usize) -> usize {
        let outer =
            self.sockets[at].iter().filter(|socket| (&**socket).read(&mut [0; 4_096]).is_ok()).count();
        let inner = self.nodes[at].call(|inner| {
            let mut batch = InnerBatch::new();
            inner.tun.receive(&mut batch).unwrap();
            (0..batch.len()).filter(|index| batch.packet(*index).ends_with(PAYLOAD)).count()
        });
        outer + inner
    }

    fn inner_arrival(&self, to: &str) -> usize {
        self.arrival(to, UDP, &udp(9, PAYLOAD))
    }

    fn set_sas(&mut self, sas: &[(u8, &[&str])]) {
        let remote = |texts: &[&str]| texts.iter().map(|text| selector(text).unwrap()).collect::<Vec<_>>();
        let sas = sas.iter().map(|(segment, texts)| (Spi(u64::from(*segment) << 56 | 1), remote(texts)));
        self.forwarders[0].set_tunnels(sas.map(tunnel).collect()).unwrap();
    }

    fn set_sender(&mut self, spi: u64, address: Option<&str>) {
        let sender = address.map(|it| it.parse().unwrap());
        self.forwarders[0]
            .set_tunnels(vec![Tunnel { spi: Spi(spi), sender, destinations: Vec::new() }])
            .unwrap();
    }

    fn nft(&self, command: &str) -> String {
        run(&format!("ip netns exec {} nft {command}", self.env.nodes[0].name()))
    }
}

fn tunnel((spi, remote): (Spi, Vec<Selector>)) -> Tunnel {
    Tunnel { spi, sender: None, destinations: remote.into_iter().map(Into::into).collect() }
}

fn service_sockets() -> Vec<Socket> {
    let mut sockets = Vec::new();
    for ip in SERVICE.map(|ip| ip.parse::<IpAddr>().unwrap()) {
        for (kind, protocol, port) in [(Type::DGRAM, UDP, 4_500), (Type::RAW, ESP, 0)] {
            let local = SocketAddr::new(ip, port);
            let socket =
                Socket::new(Domain::for_address(local), kind, Some(i32::from(protocol).into())).unwrap();
            socket.bind(&local.into()).unwrap();
            socket.set_nonblocking(true).unwrap();
            sockets.push(socket);
        }
    }
    sockets
}

fn udp(port: u16, payload: &[u8]) -> Vec<u8> {
    [&port.to_be_bytes()[..], &port.to_be_bytes(), &[0, 8 + payload.len() as u8, 0, 0], payload].concat()
}

fn esp(segment: u8) -> Vec<u8> {
    [&[segment, 0, 1, 0, 0, 0, 0, 1], PAYLOAD].concat()
}

#[test]
fn esp_in_udp_from_no_peer_stays_for_the_hosts_nat() {
    let Some(mut fixture) = Fixture::build(NO_EXPIRY) else { return };
    for (service, client) in SERVICE.into_iter().zip(CLIENT) {
        let steps = [
            (1, Some("192.0.2.200"), 0),
            (1, Some(client), 1),
            (2, Some(client), 1),
            (1, None, 1),
            (2, None, 0),
        ];
        for (spi, sender, node) in steps {
            fixture.set_sender(spi, sender);
            assert_eq!(
                fixture.arrival(service, UDP, &udp(4_500, &esp(1))),
                node,
                "{service} {spi} {sender:?}"
            );
        }
    }
}

#[test]
fn esp_follows_its_segment_and_all_else_stays() {
    let Some(mut fixture) = Fixture::build(NO_EXPIRY) else { return };
    (1..).zip(CLIENT).for_each(|(spi, client)| fixture.set_sender(spi, Some(client)));
    for ip in SERVICE {
        for segment in [0, 1, 2, 254, 255] {
            let owner = usize::from(segment) % NODES;
            assert_eq!(fixture.arrival(ip, ESP, &esp(segment)), owner, "{ip} {segment}");
            assert_eq!(fixture.arrival(ip, UDP, &udp(4_500, &esp(segment))), owner, "{ip} {segment}");
        }
    }
    assert_eq!(fixture.forwarders[0].take_count(Ingress::Outside).unwrap().packets, 12);

    // Node 1 does not serve what it now gets, but takes a frame from a member up the stack.
    fixture.set_owners(0, |_| 1);
    for ip in SERVICE {
        assert_eq!(fixture.arrival(ip, ESP, &esp(2)), 1, "forwarded only once");
        let ike = udp(4_500, &[&[0; 4], PAYLOAD].concat());
        assert_eq!(fixture.arrival(ip, UDP, &ike), 0, "IKE");
        assert_eq!(fixture.arrival(ip, UDP, &udp(4_500, &[0xff])), 0, "a keepalive in a padded frame");

        fixture.nodes[0].hold();
        let to = SocketAddr::new(ip.parse().unwrap(), 4_500);
        fixture.env.listen(CLIENT[usize::from(to.is_ipv6())]).send_to(&[1; 3_000], to).unwrap();
        assert_eq!(fixture.receiver(), 0, "fragments");
    }
    let mut tagged = fixture.frame(SERVICE[0], ESP, &esp(1));
    tagged.splice(12..12, [0x81, 0x00, 0, 7]);
    fixture.send(tagged);
    fixture.send(fixture.frame(&fixture.env.node_address(0, false), ESP, &esp(1)));
    assert_eq!(fixture.arrival(SERVICE[0], ESP, &esp(1)), 1);
    let count = fixture.forwarders[0].take_count(Ingress::Outside).unwrap();
    assert_eq!(count.packets, 3, "neither another VLAN's frame nor ESP to another address");
}

#[test]
fn inner_packets_follow_the_longest_prefix_if_routed_into_the_tun() {
    let Some(mut fixture) = Fixture::build(NO_EXPIRY) else { return };
    fixture.set_sas(&[
        (1, &["10.99.0.0/16", "fd00:99::/48", "10.99.2.7/32"]),
        (2, &["10.99.0.0/24", "10.99.1.10-10.99.1.20", "fd00:99::7/128", "10.99.3.0/24", "172.16.0.0/16"]),
        (3, &["10.99.2.0/24", "fd00:99:0:2::/64"]),
        (5, &["10.99.3.0/24"]),
    ]);
    for (to, node) in [
        ("10.99.9.1", 1),
        ("10.99.0.1", 2),
        ("10.99.0.128", 2),
        ("10.99.1.9", 1),
        ("10.99.1.10", 2),
        ("10.99.1.20", 2),
        ("10.99.1.21", 1),
        // Node 0 owns this network, inside another node's.
        ("10.99.2.1", 0),
        ("10.99.2.7", 1),
        // Two segments claim this one, and none the next.
        ("10.99.3.1", 0),
        ("10.98.0.1", 0),
        ("fd00:99::6", 1),
        ("fd00:99::7", 2),
        ("fd00:99:0:2::1", 0),
    ] {
        assert_eq!(fixture.inner_arrival(to), node, "{to}");
    }
    fixture.set_sas(&[(5, &[]), (3, &[])]);
    assert_eq!(["10.99.3.1", "10.99.2.1", "fd00:99:0:2::1"].map(|to| fixture.inner_arrival(to)), [2, 1, 1]);
    let saved = fixture.nft("list ruleset");
    assert!(saved.contains("10.99.2.7"), "nft can list the table");
    fixture.env.nodes[0].load_ruleset(&saved).unwrap();
    assert_eq!(fixture.nft("list tables netdev").lines().count(), 1, "the copy does not remain");
    assert!(fixture.forwarders[0].is_intact());

    fixture.forwarders[0].take_count(Ingress::Inside).unwrap();
    let ip = |line: &str| run(&format!("ip -n {} {line}", fixture.env.nodes[0].name()));
    ip("route add 10.99.20.0/24 dev out0");
    ip("route add blackhole 10.99.21.0/24");
    ip("address add 10.99.22.1/32 dev lo");
    ip("route add fd00:99:0:20::/64 dev out0");
    ip("address add fd00:99:0:22::1/128 dev lo");
    for to in ["10.99.20.1", "10.99.21.1", "10.99.22.1", "172.16.0.1", "fd00:99:0:20::1", "fd00:99:0:22::1"] {
        fixture.send(fixture.frame(to, UDP, &udp(9, PAYLOAD)));
    }
    assert_eq!(fixture.inner_arrival("10.99.23.1"), 1);
    assert_eq!(
        fixture.forwarders[0].take_count(Ingress::Inside).unwrap().packets,
        1,
        "other routes are honoured"
    );
}

#[test]
fn forwarding_expires_without_a_refresh() {
    let Some(fixture) = Fixture::build(Duration::from_millis(500)) else { return };
    let arrival = || fixture.arrival(SERVICE[0], ESP, &esp(1));
    for _ in 0..2 {
        fixture.env.wait_until(TIMEOUT, || fixture.forwarders[0].refresh().is_ok() && arrival() == 1);
        fixture.env.wait_until(TIMEOUT, || arrival() == 0);
    }
    let keepalive = node_steering::forward::Keepalive::default();
    keepalive.on_update(&fixture.forwarders[0]);
    for (is_idle, node) in [(true, 1), (false, 0), (true, 1)] {
        keepalive.set_idle(is_idle);
        fixture.env.wait_until(TIMEOUT, || {
            keepalive.refresh();
            arrival() == node
        });
    }
}

#[test]
fn only_a_node_that_knows_the_sender_returns_its_probe() {
    let Some(mut fixture) = Fixture::build(NO_EXPIRY) else { return };
    let probe =
        |fixture: &Fixture, to: usize, nonce| Probe { side: Ingress::Inside, mac: fixture.mac(to), nonce };
    let refused = [probe(&fixture, 1, 1), probe(&fixture, 2, 2)];
    fixture.forwarders[1].set_neighbours(Neighbours::default()).unwrap();
    let ports = fixture.forwarders[2].ports().clone();
    fixture.forwarders[2].remove().unwrap();
    refused.into_iter().for_each(|probe| fixture.forwarders[0].send_probe(probe).unwrap());

    fixture.forwarders[2].install(ports).unwrap();
    fixture.set_owners(2, |_| 2);
    let returned = probe(&fixture, 2, 3);
    fixture.forwarders[0].send_probe(returned).unwrap();
    let replies = fixture.forwarders[0].replies();
    let first = fixture.nodes[0].call(move |inner| {
        let mut frame = [0; FRAME_LEN_MAX];
        let reply = async { tokio::time::timeout(TIMEOUT, replies.receive(&mut frame)).await };
        let len = inner.runtime.block_on(reply).unwrap().unwrap();
        Probe::parse_reply(&frame[..len])
    });
    assert_eq!(first, Some(returned));
}

#[test]
fn table_is_rebuilt_for_a_new_device_and_ends_with_its_socket() {
    let Some(mut fixture) = Fixture::build(NO_EXPIRY) else { return };
    fixture.nft("flush ruleset");
    assert!(fixture.forwarders[0].is_intact(), "other programs cannot change the table");
    let mut ports = fixture.forwarders[0].ports().clone();
    let namespace = fixture.env.nodes[0].name();
    let shown = ["link del out0", "link add out0 type veth peer name end0", "-o link show out0"]
        .map(|line| run(&format!("ip -n {namespace} {line}")));
    for port in ports.0.iter_mut().flatten() {
        port.index = shown[2].split(':').next().unwrap().parse().unwrap();
    }
    fixture.forwarders[0].install(ports).unwrap();
    let saved = fixture.nft("list ruleset netdev");
    assert!(saved.contains("\"out0\"") && saved.contains("fwd to iif"), "{saved}");
    fixture.forwarders.clear();
    fixture.env.wait_until(TIMEOUT, || fixture.nft("list tables netdev").is_empty());
    fixture.env.nodes[0].load_ruleset(&saved).unwrap();
    assert_eq!(fixture.nft("list tables netdev"), "", "a saved copy does not remain");
}

#[test]
fn takeover_of_100_000_tunnels_is_one_transaction() {
    let Some(mut fixture) = Fixture::build(NO_EXPIRY) else { return };
    let address = |number: u32| IpAddr::from(Ipv4Addr::from(0x0a64_0000 + number));
    let sa = |number: u32| {
        let spi = Spi(u64::from(number % 256) << 56 | u64::from(number + 1));
        (spi, vec![Selector::addresses(address(number), address(number))])
    };
    let started = thread_time();
    fixture.forwarders[0].set_tunnels((0..100_000).map(sa).map(tunnel).collect()).unwrap();
    let loaded = thread_time();
    let last = address(99_998).to_string();
    assert_eq!(fixture.inner_arrival(&last), 99_998 % 256 % NODES);

    // The number of the ruleset's generation counts transactions.
    let generation = |fixture: &Fixture| fixture.nodes[0].call(|_| ruleset_generation());
    let (before, takeover) = (generation(&fixture), thread_time());
    fixture.set_owners(0, |_| 1);
    println!("CPU time: {:?} to load, {:?} for the takeover", loaded - started, thread_time() - takeover);
    assert_eq!(generation(&fixture), before + 1);
    assert_eq!(fixture.inner_arrival(&last), 1);
    fixture.forwarders[0].set_tunnels((0..1_000).map(sa).map(tunnel).collect()).unwrap();
    assert_eq!(generation(&fixture), before + 1, "unchanged SAs write nothing");
    assert_eq!(fixture.forwarders[0].sas(), (0..100_000).map(|number| sa(number).0).collect::<BTreeSet<_>>());
}

/// Sends NFT_MSG_GETGEN. The first attribute of the reply is the number.
fn ruleset_generation() -> u32 {
    let mut socket =
        Socket::new(libc::AF_NETLINK.into(), Type::RAW, Some(libc::NETLINK_NETFILTER.into())).unwrap();
    let (kind, flags) =
        ((libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETGEN) as u16, libc::NLM_F_REQUEST as u16);
    socket
        .send(&[&20u32.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 12]].concat())
        .unwrap();
    let mut reply = [0; 256];
    assert!(socket.read(&mut reply).unwrap() >= 28);
    u32::from_be_bytes(reply[24..28].try_into().unwrap())
}
