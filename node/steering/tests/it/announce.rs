//! Mode `announce`: which node answers, and what other hosts learn.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::time::Duration;

use node_steering::Mode;

use crate::nodes::{CLIENT, Capture, NODES, SERVICE, TestEnv};

#[test]
fn one_node_answers_and_the_address_follows_it() {
    let Some((env, nodes)) = TestEnv::with_nodes(NODES, Mode::Announce) else { return };
    let capture = Capture::start(env.client.name());
    for ip in SERVICE {
        assert!(!env.reaches(ip), "{ip} while no node holds it");
    }
    for holder in [0, 1, 2, 1] {
        for node in &nodes {
            node.release();
        }
        nodes[holder].hold();
        for ip in SERVICE {
            // The client's cache names the previous holder, so only the announcement can redirect it.
            env.wait_until(Duration::from_secs(5), || {
                env.reaches(ip) && env.cache(ip).as_ref() == Some(&nodes[holder].mac)
            });
        }
        env.flush_neighbours();
        for ip in SERVICE {
            assert!(env.reaches(ip), "{ip} after address resolution");
            assert_eq!(env.cache(ip).as_ref(), Some(&nodes[holder].mac), "{ip}");
        }
    }
    // A node first claims the address only when it becomes the holder.
    let claims = capture.claims();
    assert!(claims.iter().any(|(ip, _)| ip == SERVICE[0]) && claims.iter().any(|(ip, _)| ip == SERVICE[1]));
    let of_service = claims.iter().filter(|(ip, _)| SERVICE.contains(&ip.as_str()));
    let order: Vec<&String> = of_service.map(|(_, mac)| mac).collect();
    let first_of = |node: usize| order.iter().position(|mac| **mac == nodes[node].mac).unwrap();
    assert!(first_of(0) < first_of(1) && first_of(1) < first_of(2), "{claims:?}");
}

/// Owners reply to clients directly from the service address. The client must not learn their MAC address for it.
//= test CL-19
#[test]
fn non_holder_sends_from_service_address_without_claiming_it() {
    let Some((env, nodes)) = TestEnv::with_nodes(NODES, Mode::Announce) else { return };
    nodes[0].hold();
    for ip in SERVICE {
        env.wait_until(Duration::from_secs(5), || env.reaches(ip));
    }
    let capture = Capture::start(env.client.name());
    for (service, client) in SERVICE.into_iter().zip(CLIENT) {
        let listener = env.listen(client);
        for node in &nodes[1..] {
            // With an empty cache the node must resolve the client, which could reveal the source address.
            node.flush_neighbours();
            let to = listener.local_addr().unwrap();
            let from = SocketAddr::new(service.parse().unwrap(), 4500);
            node.call(move |_| UdpSocket::bind(from).unwrap().send_to(b"from owner", to).unwrap());
            let mut octets = [0; 10];
            let (_, from) = listener.recv_from(&mut octets).unwrap();
            assert_eq!(from.to_string(), SocketAddr::new(service.parse().unwrap(), 4500).to_string());
        }
        assert_eq!(env.cache(service).as_ref(), Some(&nodes[0].mac), "{service}");
    }
    for (ip, mac) in capture.claims() {
        assert!(!SERVICE.contains(&ip.as_str()) || mac == nodes[0].mac, "{mac} claims {ip}");
    }
}

/// A process that lost the address while paused does not answer the requests that queued meanwhile.
#[test]
fn deposed_holder_ignores_queued_requests() {
    let Some((env, nodes)) = TestEnv::with_nodes(2, Mode::Announce) else { return };
    nodes[0].hold();
    nodes[1].hold();
    for ip in SERVICE {
        env.wait_until(Duration::from_secs(5), || env.reaches(ip));
    }
    // As after a pause, node 0's tasks still run but it is no longer entitled to the address.
    nodes[0].entitled.store(false, Ordering::Relaxed);
    let capture = Capture::start(env.client.name());
    for _ in 0..5 {
        env.flush_neighbours();
        for ip in SERVICE {
            env.wait_until(Duration::from_secs(5), || env.reaches(ip));
        }
    }
    for (ip, mac) in capture.claims() {
        assert!(!SERVICE.contains(&ip.as_str()) || mac == nodes[1].mac, "{mac} claims {ip}");
    }
}
