//! Mode `external`: no node answers ARP or ND for the address; a router selects the node as its next hop.

use std::net::{SocketAddr, UdpSocket};

use node_steering::Mode;

use crate::nodes::{CLIENT, Capture, NODES, SERVICE, TestEnv};

#[test]
fn every_node_accepts_routed_packets_and_none_claims_the_address() {
    let Some((env, nodes)) = TestEnv::with_nodes(NODES, Mode::External) else { return };
    let capture = Capture::start(env.client.name());
    for (service, client) in SERVICE.into_iter().zip(CLIENT) {
        assert!(!env.reaches(service), "{service} on the link");
        let local = SocketAddr::new(service.parse().unwrap(), 4500);
        let sender = env.listen(client);
        for (at, node) in nodes.iter().enumerate() {
            let socket = node.call(move |_| UdpSocket::bind(local).unwrap());
            socket.set_read_timeout(sender.read_timeout().unwrap()).unwrap();
            let via = env.node_address(at, local.is_ipv6());
            env.client.ip(&format!("route replace {service} via {via}")).unwrap();
            sender.send_to(b"sprayed", local).unwrap();
            let mut octets = [0; 10];
            let (len, from) = socket.recv_from(&mut octets).unwrap();
            // The reply comes from the service address, whichever node sends it.
            socket.send_to(&octets[..len], from).unwrap();
            assert_eq!(sender.recv_from(&mut octets).unwrap(), (7, local), "node {at}");
        }
    }
    for (ip, mac) in capture.claims() {
        assert!(!SERVICE.contains(&ip.as_str()), "{mac} claims {ip}");
    }
}
