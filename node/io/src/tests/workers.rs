//! The kernel's steering of packets to the sockets and TUN queues of several workers.

use super::*;

const WORKERS: usize = 3;

/// Returns an IKE header with these SPIs and the Initiator flag.
fn ike(spi_i: u8, spi_r: u8) -> Vec<u8> {
    [&[spi_i; 8][..], &[spi_r; 8], &[0, 0x20, 34, 8], &[0; 8]].concat()
}

in_namespace! { datagrams_reach_the_worker_of_their_segment {
    for (local, marked) in [("127.0.0.1", true), ("127.0.0.1", false), ("::1", true), ("::1", false)] {
        let local = SocketAddr::new(local.parse().unwrap(), 4_500);
        let steering = Steering::by_segment(local.is_ipv6(), marked, WORKERS);
        let mut sockets = UdpSocket::open_group(local, WORKERS, &steering).unwrap();
        let error = UdpSocket::open_group(local, WORKERS, &steering).unwrap_err();
        assert_eq!(error.source.kind(), io::ErrorKind::AddrInUse, "a second process must not join the group");
        let client = Plain::bind((local.ip(), 0)).unwrap();
        let marker: &[u8] = if marked { &[0; 4] } else { &[] };
        for octet in 1..=u8::MAX {
            let segment_of = |message: &[u8]| ipsec::ike::segment_of(client.local_addr().unwrap(), message).unwrap();
            let ike = [ike(octet, 0), ike(1, octet)].map(|message| (segment_of(&message), [marker, &message].concat()));
            let esp = marked.then(|| (Segment(octet), vec![octet; 40]));
            for (segment, datagram) in ike.into_iter().chain(esp) {
                client.send_to(&datagram, local).unwrap();
                assert_eq!(octets(receive(&mut sockets[worker_of(segment, WORKERS)], 1)), [datagram]);
            }
        }
    }
}}

in_namespace! { packets_of_other_workers_are_not_counted_as_drops {
    let local: IpAddr = "127.0.0.1".parse().unwrap();
    let mut socket = open_esp(local).unwrap();
    socket.set_filter(&KeptSegments::of([Segment(7)].into_iter()), false).unwrap();
    let mut batch = SendBatch::new();
    for segment in [6, 6, 7] {
        assert!(batch.push(Route { peer: SocketAddr::new(local, 0), tos: 0 }, &[segment; 40]));
    }
    socket.send(&mut batch);
    assert_eq!((octets(receive(&mut socket, 1)), socket.drops().total()), (vec![vec![7; 40]], 0));
}}

in_namespace! { a_flow_returns_on_the_queue_that_wrote_it {
    let mut queues = TunDevice::open_queues(&TunOptions::new("pontoon0", 1_400), WORKERS).unwrap();
    let socket = Plain::bind("0.0.0.0:80").unwrap();
    for deleted in [false, true] {
        if deleted {
            ip("link delete pontoon0");
            queues.iter_mut().rev().for_each(|queue| _ = queue.receive(&mut InnerBatch::new()).unwrap());
            ip("link set pontoon0 up");
        }
        ip("address add 10.0.0.2/24 dev pontoon0");
        for queue in &mut queues {
            write(queue, VirtioNetHdr::default(), &Packet { ports: (1_000, 80), ..Packet::udp(b"request") }.emit());
            socket.send_to(b"reply", "10.0.0.1:1000").unwrap();
            assert!(read(queue, 1)[0].1[0].ends_with(b"reply"));
        }
    }
}}

in_namespace! { a_device_with_several_queues_is_exclusive {
    let options = TunOptions::new("pontoon0", 1_400);
    let _queues = TunDevice::open_queues(&options, WORKERS).unwrap();
    assert!(TunDevice::open_queues(&options, WORKERS).unwrap_err().help.contains("another name"));
    let shown = Command::new("ip").args(["-d", "link", "show", "pontoon0"]).output().unwrap().stdout;
    let shown = String::from_utf8(shown).unwrap();
    assert!(["mtu 1400", "UP", "numqueues 3", " user "].iter().all(|text| shown.contains(text)), "{shown}");
}}

#[test]
fn unknown_sessions_reach_only_the_last_socket_of_the_cluster_port() {
    use crate::{Outside, RecvBatch, Steering, UdpSocket};
    let steering = |known: &[u32]| Steering::by_kind(8, 0x7f..=0x80, 1, known);
    let mut group = UdpSocket::open_group(([127, 0, 0, 1], 0).into(), 3, &steering(&[])).unwrap();
    group[2].steer(&steering(&[5, 0x0707_0707, 0x8080_8080, 0x8282_8282])).unwrap();
    let (sender, to) = (std::net::UdpSocket::bind("127.0.0.1:0").unwrap(), group[0].local().unwrap());
    for (datagram, expected) in
        [(&[7; 40][..], 0), (&[0x80; 40], 1), (&[0x82; 40], 0), (&[6; 40], 2), (&[0x81; 40], 2), (&[7; 9], 2)]
    {
        sender.send_to(datagram, to).unwrap();
        let mut has_received = |at: &usize| group[*at].receive(&mut RecvBatch::new()).unwrap() > 0;
        let receiver = (0..3).cycle().take(3_000).find(&mut has_received);
        assert_eq!(receiver, Some(expected), "{datagram:?}");
    }
}
