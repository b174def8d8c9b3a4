//! Flows between two tunnels: both directions cross the kernel of one node.

use std::net::IpAddr;

use ipsec::policy::Routing;

use super::relay::{OTHER, Sent, deliver_frames, owned_by};
use super::*;
use crate::transit::TunnelRoutes;

/// Sites in a lower and in a higher segment than that of the client.
const LOW: Spi = Spi(0x0300_0000_0000_0001);
const HIGH: Spi = Spi(0x0900_0000_0000_0001);
const CLIENT: [u8; 4] = [10, 9, 0, 7];

fn site(remote: &str, prefix: u8, local: &str, local_prefix: u8) -> Vec<ChildRecord> {
    let (local_ts, remote_ts) = (vec![net(local, local_prefix)], vec![net(remote, prefix)]);
    vec![ChildRecord { local_ts, remote_ts, ..child(block(1)) }]
}

/// Returns the client's owner, whose kernel routes 10.1.0.0/16 and the pool into the TUN. Another node has the sites.
fn clients_owner() -> (TestWorker, Sent) {
    let mut env = TestWorker::serving(1_000);
    let range = |second| (IpAddr::from([10, second, 0, 0]), IpAddr::from([10, second, 255, 255]));
    let segments = [LOW.segment(), HIGH.segment()];
    let mut commands = Vec::from(segments.map(|segment| WorkerCommand::Unserve { segment }));
    commands.push(WorkerCommand::Owners(segments.map(|segment| (segment, owned_by(OTHER))).into()));
    commands.push(WorkerCommand::TunnelRoutes(TunnelRoutes([range(1), range(9)].into())));
    env.execute(commands);
    env.enter(IKE, vec![child(block(1))]);
    let sent = env.link();
    (env, sent)
}

#[test]
fn both_directions_choose_the_same_segment() {
    let env = TestWorker::new();
    let other_client = Spi(0x0800_0000_0000_0001);
    env.enter(IKE, site("10.9.0.7", 32, "0.0.0.0", 0));
    env.enter(LOW, site("10.3.0.0", 16, "0.0.0.0", 0));
    env.enter(HIGH, site("10.4.0.0", 16, "0.0.0.0", 0));
    let children = site("10.9.0.8", 32, "0.0.0.0", 0);
    let children = vec![(&children[0], Routing::default())];
    env.directory.update([Entry { spi: other_client, site: None, children }]);
    let (client, low, high) = ((IKE, CLIENT), (LOW, [10, 3, 0, 1]), (HIGH, [10, 4, 0, 1]));
    for (one, other, expected) in [
        (client, high, HIGH),
        (client, low, LOW),
        (high, low, LOW),
        (client, (other_client, [10, 9, 0, 8]), IKE),
    ] {
        for ((spi, source), (_, destination)) in [(one, other), (other, one)] {
            let packet = udp(source, destination, 10, true);
            let flow = Flow::of(&packet).unwrap();
            let found = env.directory.read().tracking_segment(&packet, &flow, spi.segment());
            assert_eq!(found, expected.segment(), "{source:?} to {destination:?}");
        }
    }
}

#[test]
fn source_that_needs_translation_goes_to_the_destinations_owner_unless_its_route_is_the_default() {
    let env = TestWorker::new();
    let packet = udp([10, 3, 0, 1], [10, 4, 0, 1], 10, true);
    for (network, prefix, expected) in [("10.4.0.0", 16, HIGH), ("0.0.0.0", 0, LOW)] {
        env.enter(HIGH, site(network, prefix, "172.31.0.1", 32));
        let found =
            env.directory.read().tracking_segment(&packet, &Flow::of(&packet).unwrap(), LOW.segment());
        assert_eq!(found, expected.segment(), "{network}");
    }
}

#[test]
fn decrypted_packet_is_written_to_the_tun_of_the_sites_owner() {
    let ((mut first, sent), mut second) = (clients_owner(), TestWorker::serving(1_000));
    first.enter(HIGH, site("10.1.0.0", 16, "0.0.0.0", 0));
    let packet = first.client_seals(&upstream(100));
    first.receive_outer(&packet);
    assert!(first.inside.take().is_empty());
    let headers = deliver_frames(&sent, &mut second);
    assert_eq!(headers, [Header { payload: RelayPayload::Decrypted, segment: HIGH.segment(), ..INNER }]);
    assert_eq!(second.inside.take(), [upstream(100)]);

    // A more specific route of the host keeps the packet out of the tunnel, and so on this node.
    let pool = (CLIENT.into(), CLIENT.into());
    first.execute(vec![WorkerCommand::TunnelRoutes(TunnelRoutes([pool].into()))]);
    let packet = first.client_seals(&upstream(100));
    first.receive_outer(&packet);
    assert_eq!((first.inside.take(), sent.take().len()), (vec![upstream(100)], 0));
}

#[test]
fn error_about_an_oversized_packet_is_written_to_the_tun_of_the_sites_owner() {
    let ((mut first, sent), mut second) = (clients_owner(), TestWorker::serving(1_000));
    first.enter(HIGH, site("10.1.0.0", 16, "0.0.0.0", 0));
    first.receive_inner(&downstream(1_472));
    assert!(first.inside.take().is_empty());
    deliver_frames(&sent, &mut second);
    let errors = second.inside.take();
    assert_eq!((errors.len(), &errors[0][20..22]), (1, &[3, 4][..]), "fragmentation needed");
}

#[test]
fn packet_whose_replies_take_another_nodes_tunnel_is_reported() {
    let (mut env, _) = clients_owner();
    let report = |env: &mut TestWorker| {
        env.clock.advance(1_000);
        let packet = env.client_seals(&upstream(100));
        env.receive_outer(&packet);
        assert_eq!(env.inside.take().len(), 1);
        env.counters.asymmetric.take().map(|(source, _)| source)
    };
    assert_eq!(report(&mut env), None);
    let preferred = ChildRecord { established_at: Millis(u64::MAX), ..child(block(1)) };
    env.enter(HIGH, vec![preferred]);
    assert_eq!(report(&mut env), Some(CLIENT.into()));
}

#[test]
fn rekeyed_ike_sa_keeps_its_route_between_slices() {
    let env = TestWorker::new();
    let moved = site("10.3.0.0", 16, "0.0.0.0", 0);
    env.enter(LOW, moved.clone());
    let mut large = site("10.4.0.0", 16, "0.0.0.0", 0);
    let host =
        |at: u16| ipsec::policy::Selector::host([10, 4, (at / 100) as u8, 2 * (at % 100) as u8].into());
    large[0].remote_ts = (0..2_000).map(host).collect();
    let entries = [(LOW, &moved[..0]), (IKE, &large[..]), (HIGH, &moved[..])].map(|(spi, children)| Entry {
        spi,
        site: std::num::NonZeroU64::new(1),
        children: children.iter().map(|child| (child, Routing::default())).collect(),
    });
    let routed = || Vec::from_iter(env.directory.read().routed([10, 3, 0, 1].into()));
    env.directory.update(entries.into_iter().inspect(|_| assert!(routed().contains(&LOW))));
    assert!(routed().contains(&HIGH) && !routed().contains(&LOW));
}
