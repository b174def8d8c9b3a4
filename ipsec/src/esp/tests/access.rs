//! Tests the access rules on sealed packets.

use std::sync::atomic::Ordering::Relaxed;

use super::*;
use crate::esp::samples::ipv6;
use crate::policy::Matching;
use crate::policy::access::{Peer, Permit, Rule, Rules};

/// The peer, a server with TCP 443 and UDP 53, a host in `from`, and another peer; for IPv4 and for IPv6.
const HOSTS: [[&str; 4]; 2] = [
    ["10.9.0.7", "10.1.0.5", "10.1.7.1", "10.9.0.8"],
    ["2001:db8:9::7", "2001:db8:1::5", "2001:db8:1:7::1", "2001:db8:9::8"],
];
const DENIED: Result<(), DropReason> = Err(DropReason::Access);

fn permit() -> Permit {
    let hosts = |at: usize| HOSTS.map(|hosts| Selector::host(hosts[at].parse().unwrap()));
    let service =
        |protocol, port| hosts(1).map(|it| Selector { protocol, start_port: port, end_port: port, ..it });
    let (to, from) = ([service(6, 443), service(17, 53)].concat(), hosts(2).into());
    let own = Rule { groups: vec!["Guests".into()], to, from, ..Rule::default() };
    let others =
        Rule { groups: vec!["staff".into()], to: vec![net("0.0.0.0/0"), net("::/0")], ..Rule::default() };
    let rules = Arc::new(Rules::new(Vec::new(), vec![own, others], Matching::First));
    rules.permit(&Peer { groups: vec!["GUESTS"], ..Peer::default() })
}

fn restrict(us: &mut Endpoint, child: ChildRecord, permit: Permit) {
    us.table.install(Install { permit: Some(permit), ..install(child, path()) }, &mut us.rng).unwrap();
}

fn restricted() -> (Endpoint, Endpoint) {
    let (mut us, peer) = pair(gcm());
    restrict(&mut us, child(gcm(), 5), permit());
    (us, peer)
}

fn send((us, peer): &mut (Endpoint, Endpoint), packet: &[u8]) -> Result<(), DropReason> {
    us.open(&peer.seal(packet).unwrap()).map(drop)
}

/// Opens the packets as one batch, and returns how many are delivered.
fn open_batch(us: &mut Endpoint, packets: &[Vec<u8>]) -> usize {
    let (mut end, mut delivered) = (0, 0);
    let arrival = |packet: &Vec<u8>| {
        end += packet.len();
        Arrival { range: end - packet.len()..end, peer: path().peer, tos: 0 }
    };
    let arrivals: Vec<Arrival> = packets.iter().map(arrival).collect();
    us.table.open(NOW, us.origin, &mut packets.concat(), &arrivals, &mut |_, _| delivered += 1);
    delivered + us.table.take_released().len()
}

fn ip(source: &str, destination: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    (if source.contains(':') { ipv6 } else { ipv4 })(source, destination, protocol, payload)
}

/// Returns a TCP header with this port on both sides. Its start also serves as a UDP header.
fn header(port: u16, flags: u8) -> Vec<u8> {
    [&port.to_be_bytes().repeat(2)[..], &[0; 8], &[0x50, flags], &[0; 10]].concat()
}

/// Returns a fragment that is not the last one. `offset` is in units of 8 bytes.
fn fragment(source: &str, destination: &str, protocol: u8, offset: u8, payload: &[u8]) -> Vec<u8> {
    if source.contains(':') {
        return ipv6(
            source,
            destination,
            44,
            &[&[protocol, 0, 0, offset * 8 + 1, 0, 0, 0, 1], payload].concat(),
        );
    }
    let mut packet = ipv4(source, destination, protocol, payload);
    packet[6..8].copy_from_slice(&[0x20, offset]);
    packet
}

#[test]
fn only_listed_destinations_and_answers_pass() {
    for ([own, server, admin, other], [icmp, request, reply, error]) in
        HOSTS.into_iter().zip([[1, 8, 0, 3], [58, 128, 129, 1]])
    {
        let message = |kind: u8| vec![kind, 0, 0, 0, 0, 0, 0, 0];
        let about =
            |from, to, protocol, port| [message(error), ip(from, to, protocol, &header(port, 0))].concat();
        let mut ends = restricted();
        for (to, protocol, payload, expected, why) in [
            (server, 6, header(443, 0x02), Ok(()), "an allowed port"),
            (server, 17, header(53, 0), Ok(()), "UDP with a rule"),
            (server, 6, header(22, 0x10), DENIED, "another port"),
            (server, 17, header(443, 0), DENIED, "another protocol"),
            (server, 4, header(443, 0), DENIED, "a protocol without ports"),
            (server, icmp, message(reply), DENIED, "an echo reply outside from"),
            (admin, 6, header(443, 0x02), DENIED, "SYN"),
            (admin, 6, header(443, 0x06), DENIED, "SYN with RST"),
            (admin, 6, header(443, 0x01), DENIED, "a bare FIN"),
            (admin, 6, header(443, 0x12), Ok(()), "SYN with ACK"),
            (admin, 6, header(443, 0x04), Ok(()), "RST"),
            (admin, 17, header(53, 0x10), DENIED, "UDP towards from"),
            (admin, icmp, message(request), DENIED, "an echo request"),
            (admin, icmp, message(reply), Ok(()), "an echo reply"),
            (server, icmp, about(server, own, 17, 53), Ok(()), "an error about an allowed flow"),
            (server, icmp, about(server, own, 17, 54), DENIED, "an error about another port"),
            (server, icmp, about(server, other, 17, 53), DENIED, "an error about another peer"),
            (admin, icmp, about(server, own, 17, 53), DENIED, "an error to a third host"),
            (admin, icmp, about(admin, own, 6, 22), Ok(()), "an error about TCP from from"),
            (admin, icmp, about(admin, own, 17, 22), DENIED, "an error about UDP from from"),
        ] {
            assert_eq!(send(&mut ends, &ip(own, to, protocol, &payload)), expected, "{why}, {own}");
        }
    }
}

#[test]
fn headers_that_could_redirect_a_packet_are_denied() {
    let [own, server, admin, _] = HOSTS[1];
    for (to, chain, flags, expected) in [
        (server, &[0, 60][..], 0x02, Ok(())),
        (admin, &[0, 60, 44], 0x10, Ok(())),
        (admin, &[0, 60, 44], 0x02, DENIED),
        (server, &[43], 0x02, DENIED),
        (server, &[60, 43], 0x02, DENIED),
        (server, &[44, 60], 0x02, DENIED),
        (server, &[44, 44], 0x02, DENIED),
        (server, &[51], 0x02, DENIED),
    ] {
        let headers = chain[1..].iter().chain(&[6]).flat_map(|&next| [next, 0, 0, 0, 0, 0, 0, 0]);
        let packet = ipv6(own, to, chain[0], &headers.chain(header(443, flags)).collect::<Vec<_>>());
        assert_eq!(send(&mut restricted(), &packet), expected, "{chain:?}");
    }
    let mut with_options = ipv4(HOSTS[0][0], HOSTS[0][1], 6, &[vec![1; 4], header(443, 0x02)].concat());
    with_options[0] += 1;
    assert_eq!(send(&mut restricted(), &with_options), DENIED);
    assert_eq!(send(&mut pair(gcm()), &with_options), Ok(()), "without rules");
}

#[test]
fn fragments_follow_their_first_fragment() {
    for [own, server, admin, _] in HOSTS {
        for (port, offsets, delivered) in
            [(53, [0, 3], 2), (53, [3, 0], 2), (54, [0, 3], 0), (54, [3, 0], 0), (53, [3, 6], 0)]
        {
            let (mut us, mut peer) = restricted();
            let sealed =
                offsets.map(|at| peer.seal(&fragment(own, server, 17, at, &header(port, 0))).unwrap());
            assert_eq!(open_batch(&mut us, &sealed), delivered, "{own}, port {port}, {offsets:?}");
        }
        let (mut ends, answer) = (restricted(), header(22, 0x10));
        assert_eq!(send(&mut ends, &fragment(own, admin, 6, 0, &answer[..8])), DENIED, "no flags");
        assert_eq!(send(&mut ends, &fragment(own, admin, 6, 0, &answer)), Ok(()));
        assert_eq!(send(&mut ends, &fragment(own, admin, 6, 3, &[0; 24])), Ok(()));
    }
}

#[test]
fn fragment_cannot_overwrite_the_checked_flags() {
    let malformed = Err(DropReason::Malformed);
    for (family, protocol, expected) in [(0, 6, malformed), (1, 6, malformed), (1, 17, DENIED)] {
        let ([own, _, admin, _], (mut us, mut peer)) = (HOSTS[family], restricted());
        let first = fragment(own, admin, 6, 0, &header(22, 0x10));
        assert!(us.open(&peer.seal(&first).unwrap()).is_ok());
        let overlapping = fragment(own, admin, protocol, 1, &header(22, 0x02)[8..]);
        let index = peer.table.select(&Flow::of(&first).unwrap()).unwrap();
        let mut slot = [0; 200];
        let len = peer.table.sealer(index, NOW).unwrap().seal(&overlapping, &mut slot).unwrap();
        assert_eq!(us.open(&slot[..len]).map(drop), expected, "{own}, protocol {protocol}");
    }
}

#[test]
fn each_packet_of_a_batch_gets_the_rules_of_its_own_sa() {
    let [own, server, admin, _] = HOSTS[0];
    let ((mut us, mut peer), mut second) = (restricted(), Endpoint::new(path()));
    let same_address = ChildRecord { spi_in: ChildSpi(OURS.0 + 1), ..child(gcm(), 6) };
    second.install(mirror(&same_address), path());
    restrict(&mut us, same_address, Permit::default());
    let allowed = udp(own, server, (9, 53), 8);
    let batch = [
        peer.seal(&allowed),
        second.seal(&allowed),
        peer.seal(&udp(own, server, (9, 54), 8)),
        peer.seal(&ip(own, admin, 6, &header(22, 0x10))),
        peer.seal(&ip(own, admin, 6, &header(22, 0x02))),
    ];
    assert_eq!(open_batch(&mut us, &batch.map(Result::unwrap)), 2);
    restrict(&mut us, child(gcm(), 5), Permit::default());
    assert_eq!(send(&mut (us, peer), &allowed), DENIED, "after a change");
}

#[test]
fn denials_are_counted_with_their_last_destinations() {
    let mut ends = restricted();
    for (family, port) in [(0, 1), (0, 2), (0, 3), (1, 4), (0, 5), (0, 3), (0, 3)] {
        assert_eq!(send(&mut ends, &udp(HOSTS[family][0], HOSTS[family][1], (9, port), 8)), DENIED);
    }
    let denied = &ends.0.table.find(OURS).unwrap().stats.denied;
    let shown: Vec<String> = denied.destinations().iter().map(Selector::to_string).collect();
    assert_eq!(
        shown,
        ["10.1.0.5/32[17/3]", "10.1.0.5/32[17/5]", "2001:db8:1::5/128[17/4]", "10.1.0.5/32[17/2]"]
    );
    assert_eq!(denied.packets.load(Relaxed), 7);
}
