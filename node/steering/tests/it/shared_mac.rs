//! Mode `shared-mac`: all nodes answer with one MAC address and receive every frame, and exactly one accepts each
//! packet.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use ipsec::policy::Selector;
use ipsec::policy::snat::{Block, Run, Snat};
use ipsec::types::{Segment, Spi};
use node_io::{InnerBatch, Inside, KeptSegments, Outside, RecvBatch, open_esp};
use node_steering::Mode;
use node_steering::snat::Translator;

use crate::nodes::{CLIENT, Capture, NODES, Node, SERVICE, TestEnv, config, network, run};

const SHARED: [&str; 2] = ["01:00:5e:40:02:01", "33:33:40:00:00:01"];

/// Returns the segments of node `at`, assigned round-robin.
fn owned(at: usize) -> impl Iterator<Item = Segment> {
    Segment::all().filter(move |segment| usize::from(segment.0) % NODES == at)
}

/// Starts all nodes, each answering for the shared address and owning its segments.
fn start_shared_nodes() -> Option<(TestEnv, Vec<Node>)> {
    let (env, nodes) = TestEnv::with_nodes(NODES, Mode::SharedMac)?;
    for (at, node) in nodes.iter().enumerate() {
        node.share();
        set_owned(node, owned(at).collect());
    }
    Some((env, nodes))
}

fn set_owned(node: &Node, segments: BTreeSet<Segment>) {
    node.call(move |inner| inner.filter.as_mut().unwrap().set_owned(segments).unwrap());
}

#[test]
fn nodes_share_one_mac_and_only_one_answers_ping() {
    let Some((env, nodes)) = start_shared_nodes() else { return };
    let capture = Capture::start(env.client.name());
    for (ip, mac) in SERVICE.into_iter().zip(SHARED) {
        env.wait_until(Duration::from_secs(5), || env.reaches(ip));
        assert_eq!(env.cache(ip).as_deref(), Some(mac), "{ip}");
        assert_eq!(env.duplicates(ip), 0, "{ip}");
    }
    // A takeover sends no announcement; only the kernel filters change.
    set_owned(&nodes[0], BTreeSet::new());
    for ip in SERVICE {
        assert!(!env.reaches(ip), "{ip}: segment 0 has no owner");
    }
    set_owned(&nodes[1], owned(0).chain(owned(1)).collect());
    env.flush_neighbours();
    for ip in SERVICE {
        assert!(env.reaches(ip), "{ip} at the new owner");
        assert_eq!(env.duplicates(ip), 0, "{ip}");
    }
    for (ip, mac) in capture.claims() {
        let own = nodes.iter().any(|node| node.mac == mac);
        assert!(
            !SERVICE.contains(&ip.as_str()) || own,
            "frame from {mac} about {ip}: the source must be a node's unicast MAC"
        );
    }
    // An administrator can list the filter, and it disappears with its owner.
    let tables = |at: usize| run(&format!("ip netns exec {} nft list ruleset", env.nodes[at].name()));
    assert!(tables(2).contains("table inet pontoon") && tables(2).contains("meta pkttype set host"));
    let saved = tables(2);
    env.nodes[2].load_ruleset(&saved).unwrap();
    assert_eq!(tables(2), saved);
    nodes[2].call(|inner| inner.filter = None);
    assert!(!tables(2).contains("pontoon"));
    env.nodes[2].load_ruleset(&saved).unwrap();
    assert!(!tables(2).contains("pontoon"), "a saved copy does not remain");
}

/// Each datagram reaches one node: the owner of its segment.
#[test]
fn udp_sockets_receive_only_owned_segments() {
    let Some((env, nodes)) = start_shared_nodes() else { return };
    for (service, client) in SERVICE.into_iter().zip(CLIENT) {
        env.wait_until(Duration::from_secs(5), || env.reaches(service));
        let service: IpAddr = service.parse().unwrap();
        let sender = env.listen(client);
        let from = sender.local_addr().unwrap();
        let (mut expected, mut sent) = (vec![Vec::new(); NODES], Vec::new());
        for number in 0..=255u8 {
            for (port, datagram, segment) in [
                (4500, esp(number), Segment(number)),
                (4500, [&[0; 4][..], &ike([number; 8], [7; 8], 0)].concat(), Segment(number)),
                (500, ike([1; 8], [number.max(1); 8], 8), Segment(number.max(1))),
                // The first octet of an SPI may be zero.
                (500, ike([1; 8], [0, 0, 0, 0, 0, 0, 0, 9], 8), Segment(0)),
                (
                    500,
                    ike([number; 8], [0; 8], 8),
                    Segment::of_initiator(from, Spi(u64::from_be_bytes([number; 8]))),
                ),
            ] {
                expected[usize::from(segment.0) % NODES].push(datagram.clone());
                sent.push((SocketAddr::new(service, port), datagram));
            }
        }
        let receivers: Vec<_> =
            nodes.iter().enumerate().map(|(at, node)| receiver(node, at, service)).collect();
        for (to, datagram) in &sent {
            sender.send_to(datagram, to).unwrap();
        }
        // Too short to classify.
        sender.send_to(&[0xff], SocketAddr::new(service, 4500)).unwrap();
        for ((node, receiver), mut expected) in nodes.iter().zip(receivers).zip(expected) {
            let mut got = node.call(move |_| receiver());
            got.sort();
            expected.sort();
            assert_eq!(got.len(), expected.len(), "{service}");
            assert_eq!(got, expected, "{service}");
        }
    }
}

#[test]
fn raw_esp_sockets_receive_only_owned_segments() {
    let Some((env, nodes)) = start_shared_nodes() else { return };
    for (service, client) in SERVICE.into_iter().zip(CLIENT) {
        env.wait_until(Duration::from_secs(5), || env.reaches(service));
        let (service, client): (IpAddr, IpAddr) = (service.parse().unwrap(), client.parse().unwrap());
        let sockets: Vec<_> = nodes
            .iter()
            .enumerate()
            .map(|(at, node)| {
                node.call(move |_| {
                    let mut socket = open_esp(service).unwrap();
                    socket.set_filter(&KeptSegments::of(owned(at)), false).unwrap();
                    socket
                })
            })
            .collect();
        env.at_client(move || {
            let mut socket = open_esp(client).unwrap();
            let mut batch = node_io::SendBatch::new();
            let route = node_io::Route { peer: SocketAddr::new(service, 0), tos: 0 };
            (0..=255).for_each(|number| assert!(batch.push(route, &esp(number))));
            assert_eq!(socket.send(&mut batch), 256);
        });
        for (at, mut socket) in sockets.into_iter().enumerate() {
            let mut got = receive(&mut socket);
            got.sort();
            assert_eq!(got, owned(at).map(|segment| esp(segment.0)).collect::<Vec<_>>(), "{service}");
        }
    }
}

/// Here the client acts as the protected network, routing packets for tunnels via the service address.
#[test]
fn inner_packet_enters_only_its_owners_tun() {
    let Some((env, mut nodes)) = start_shared_nodes() else { return };
    let networks = ["10.99.0.0/16", "10.98.0.0/16", "2001:db8:99::/64"];
    let host = |ip: &str| Selector::host(ip.parse().unwrap());
    let spi = |segment: u8| Spi(u64::from(segment) << 56 | 5);
    // A site, a subnet of it behind another peer, and clients with one address each, one of them inside the site.
    let reach = vec![
        (spi(0), vec![Selector::network(network("10.98.0.0/16"))]),
        (spi(1), vec![Selector::network(network("10.98.7.0/24")), host("10.98.200.1")]),
        (spi(4), vec![host("10.99.0.4"), host("2001:db8:99::4")]),
        (spi(5), vec![host("10.99.0.5"), host("2001:db8:99::5")]),
    ];
    for node in &nodes {
        let (reach, networks) = (reach.clone(), networks.map(network));
        node.call(move |inner| {
            inner.runtime.block_on(inner.routes.set(&networks)).unwrap();
            inner.filter.as_mut().unwrap().set_remote_selectors(reach.into_iter()).unwrap();
        });
    }
    for (to, via) in [("10.96.0.0/14", SERVICE[0]), ("2001:db8:99::/64", SERVICE[1])] {
        run(&format!("ip -n {} route add {to} via {via}", env.client.name()));
    }
    for ip in SERVICE {
        env.wait_until(Duration::from_secs(5), || env.reaches(ip));
    }
    // The next hop of this address is another cluster on the link.
    let client = env.client.name();
    run(&format!("ip -n {client} neigh add 192.0.2.77 lladdr 01:00:5e:40:02:4d dev eth0"));
    run(&format!("ip -n {client} route add 10.98.0.77 via 192.0.2.77"));
    check_inner(&env, &nodes, &[("10.98.0.77", None)]);
    let table = [
        ("10.98.0.9", Some(0)),
        ("10.98.7.9", Some(1)),
        ("10.98.8.0", Some(0)),
        ("10.98.200.1", Some(1)),
        ("10.99.0.4", Some(1)),
        ("2001:db8:99::4", Some(1)),
        ("2001:db8:99::5", Some(2)),
        ("10.99.0.5", Some(2)),
        ("10.99.0.6", None),
        ("2001:db8:99::6", None),
    ];
    check_inner(&env, &nodes, &table);
    // Segments 1 and 4 move, one SA is deleted, and another takes over its address.
    set_owned(&nodes[1], BTreeSet::new());
    set_owned(&nodes[2], owned(1).chain(owned(2)).collect());
    for node in &nodes {
        let reach = vec![(spi(5), vec![]), (spi(0), vec![host("10.99.0.5")])];
        node.call(move |inner| {
            inner.filter.as_mut().unwrap().set_remote_selectors(reach.into_iter()).unwrap()
        });
    }
    let table = [
        ("10.98.0.9", None),
        ("10.98.7.9", Some(2)),
        ("10.99.0.4", Some(2)),
        ("2001:db8:99::5", None),
        ("10.99.0.5", Some(0)),
    ];
    check_inner(&env, &nodes, &table);
    // Adjacent, nested and open-ended networks come and go. The kernel gets only the differences.
    let mut rng = crypto::rng::SeededRng::new(1);
    let mut draw = |below: u64| crypto::rng::Rng::u64(&mut rng) % below;
    let mut random_network = || match draw(20) {
        0 => "0.0.0.0/0".to_owned(),
        _ => [format!("10.98.{}.0/24", draw(8)), format!("10.98.{}.0/22", 4 * draw(2))][draw(2) as usize]
            .clone(),
    };
    let mut steps: Vec<_> =
        (0..250).map(|at| (spi(at % 3), vec![random_network(), random_network()])).collect();
    // These take several transactions to come and to go.
    steps.insert(
        100,
        (spi(0), (0..3_000).map(|at| format!("10.98.{}.{}/31", at / 64, at % 64 * 4)).collect()),
    );
    steps.extend(
        [(0, "10.98.0.0/22"), (1, "10.98.1.0/24"), (2, "10.98.2.0/24")]
            .map(|(at, it)| (spi(at), vec![it.to_owned()])),
    );
    for node in &nodes {
        let steps = steps.clone();
        node.call(move |inner| {
            for (spi, networks) in steps {
                let remote: Vec<_> = networks.iter().map(|it| Selector::network(network(it))).collect();
                inner.filter.as_mut().unwrap().set_remote_selectors([(spi, remote)].into_iter()).unwrap();
            }
            assert_eq!(inner.filter.as_ref().unwrap().rewrites(), 0);
        });
    }
    let table = [("10.98.0.9", Some(0)), ("10.98.2.9", Some(2)), ("10.98.3.9", Some(0)), ("10.98.4.9", None)];
    check_inner(&env, &nodes, &table);
    // Without the filter nothing is forwarded at all.
    nodes.truncate(1);
    nodes[0].call(|inner| inner.filter = None);
    check_inner(&env, &nodes, &[("10.99.0.5", None)]);
}

fn check_inner(env: &TestEnv, nodes: &[Node], table: &[(&'static str, Option<usize>)]) {
    for &(ip, owner) in table {
        let ip: IpAddr = ip.parse().unwrap();
        env.at_client(move || {
            let any: IpAddr = if ip.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
            UdpSocket::bind((any, 0)).unwrap().send_to(b"inner", (ip, 9)).unwrap();
        });
        let arrived = |at: usize| {
            nodes[at].call(move |inner| {
                let mut batch = InnerBatch::new();
                inner.tun.receive(&mut batch).unwrap();
                (0..batch.len()).filter(|index| destination(batch.packet(*index)) == Some(ip)).count()
            })
        };
        if let Some(owner) = owner {
            let started = Instant::now();
            while arrived(owner) == 0 {
                assert!(started.elapsed() < Duration::from_secs(5), "{ip} did not reach node {owner}");
            }
        }
        std::thread::sleep(Duration::from_millis(30));
        for at in 0..nodes.len() {
            assert_eq!(arrived(at), 0, "{ip} at node {at}");
        }
    }
}

fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet[0] >> 4 {
        4 => Some(IpAddr::from(<[u8; 4]>::try_from(&packet[16..20]).ok()?)),
        _ => Some(IpAddr::from(<[u8; 16]>::try_from(&packet[24..40]).ok()?)),
    }
}

type Packets = Vec<Vec<u8>>;

/// Opens a node's UDP sockets and returns a closure that receives from them.
fn receiver(node: &Node, at: usize, service: IpAddr) -> Box<dyn FnOnce() -> Packets + Send> {
    node.call(move |_| {
        let sockets = [(500, false), (4500, true)].map(|(port, marked)| {
            let mut socket = node_io::UdpSocket::open(SocketAddr::new(service, port)).unwrap();
            socket.set_filter(&KeptSegments::of(owned(at)), marked).unwrap();
            socket
        });
        let receive = move || sockets.into_iter().flat_map(|mut socket| receive(&mut socket)).collect();
        Box::new(receive) as Box<dyn FnOnce() -> Packets + Send>
    })
}

fn receive(socket: &mut dyn Outside) -> Packets {
    let (mut got, mut batch) = (Vec::new(), RecvBatch::new());
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(300) {
        socket.receive(&mut batch).unwrap();
        let (datagrams, arena) = batch.parts();
        got.extend(datagrams.iter().map(|datagram| arena[datagram.range()].to_vec()));
    }
    got
}

fn esp(segment: u8) -> Vec<u8> {
    let mut packet = vec![segment; 60];
    packet[..4].copy_from_slice(&[segment, 1, 2, 3]);
    packet
}

fn ike(spi_i: [u8; 8], spi_r: [u8; 8], flags: u8) -> Vec<u8> {
    [&spi_i[..], &spi_r, &[33, 0x20, 34, flags], &[0; 12]].concat()
}

/// A snooping bridge with a querier passes ARP but drops the clients' packets. Every node detects this.
#[test]
#[ignore = "slow"]
fn bridge_dropping_multicast_frames_is_detected() {
    let Some((env, nodes)) = start_shared_nodes() else { return };
    let failures = |node: &Node| node.call(|inner| inner.steering.reception_failures());
    std::thread::sleep(Duration::from_secs(6));
    assert!(nodes.iter().all(|node| failures(node).is_empty()), "default bridge settings");
    env.configure_bridge(
        "mcast_snooping 1 mcast_querier 1 mcast_query_response_interval 1 mcast_query_interval 1",
    );
    env.wait_until(Duration::from_secs(30), || nodes.iter().all(|node| failures(node).len() == 2));
    let warning = failures(&nodes[0]).remove(0);
    assert!(
        warning.contains("on out0") && warning.contains(SHARED[0]) && warning.contains("mcast_snooping 0"),
        "{warning}"
    );
    // The suggested fix works.
    env.configure_bridge("mcast_snooping 0");
    env.wait_until(Duration::from_secs(10), || nodes.iter().all(|node| failures(node).is_empty()));
}

/// Every node's kernel sees packets to closed ports, and none may reject them on behalf of the cluster.
#[test]
fn closed_ports_send_no_rejection() {
    let Some((env, _nodes)) = start_shared_nodes() else { return };
    for service in SERVICE {
        env.wait_until(Duration::from_secs(5), || env.reaches(service));
        let closed = SocketAddr::new(service.parse().unwrap(), 9_999);
        let (udp, tcp) = env.at_client(move || {
            let any = if closed.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let socket = UdpSocket::bind(any).unwrap();
            socket.connect(closed).unwrap();
            socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
            socket.send(b"anybody?").unwrap();
            let udp = socket.recv(&mut [0; 1]).unwrap_err().kind();
            (udp, TcpStream::connect_timeout(&closed, Duration::from_millis(500)).unwrap_err().kind())
        });
        assert_eq!((udp, tcp), (ErrorKind::WouldBlock, ErrorKind::TimedOut), "{service}");
    }
}

#[test]
fn drop_unicast_in_l2_multicast_is_reported() {
    let Some(env) = TestEnv::build() else { return };
    env.nodes[0].sysctl("net.ipv4.conf.out0.drop_unicast_in_l2_multicast", "1").unwrap();
    let error = Node::try_start(&env, 0, Mode::SharedMac).err().unwrap();
    assert!(error.contains("drop_unicast_in_l2_multicast = 1"), "{error}");
}

#[test]
fn served_blocks_follow_logins_and_logouts_of_neighbours() {
    let Some((_env, nodes)) = TestEnv::with_nodes(1, Mode::SharedMac) else { return };
    nodes[0].call(|_| {
        let address = SERVICE[0].parse().unwrap();
        let first_block = Block { address, first: 16_384, len: 256 };
        let runs = vec![Run { first_client: [10, 99, 0, 0].into(), clients: 8, first_block }];
        let snat = Snat { addresses: vec![address], runs, ..Snat::default() };
        let mut translator = Translator::open().unwrap();
        translator.install(&config(Mode::SharedMac), &snat).unwrap();
        for hosts in [&[1, 3][..], &[1, 2, 3], &[1, 2, 3], &[0, 1, 3, 4], &[2, 4], &[], &[5, 6, 7], &[6]] {
            let clients = hosts.iter().map(|host| IpAddr::from([10, 99, 0, *host])).collect();
            translator.set_served(&snat, &clients).unwrap();
            let sets = run("nft list sets");
            let is_listed = |host: &u8| sets.contains(&format!("255.0.{}.0/24", 64 + host));
            assert_eq!(Vec::from_iter((0..8).filter(is_listed)), hosts, "{sets}");
        }
    });
}
