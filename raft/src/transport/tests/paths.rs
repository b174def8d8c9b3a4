//! Tests of members with several addresses, and of members whose address changes.

use tokio::net::TcpSocket;
use tokio::sync::watch;

use super::super::{Lane, LinkError, MemberMap, PathState};
use super::relay::{Relay, RelayMode};
use super::*;
use crate::state::addresses;

const SECOND: NodeId = NodeId(2);

/// Replaces the links of node 1 with ones that know node 2 at `addresses`.
async fn redial(two: &TestCluster, addresses: &[SocketAddr]) -> (TlsLinks, watch::Sender<MemberMap>) {
    two.disconnect(1);
    let mut members = (**two.first().membership().borrow()).clone();
    members.get_mut(&SECOND).unwrap().address = addresses::join(addresses);
    let membership = watch::Sender::new(Arc::new(members));
    let links = TlsLinks::bind(loopback(), &timing::CI).await.unwrap();
    attach(&links, two.first(), &two.nodes[0].credentials, membership.subscribe());
    (links, membership)
}

/// Gives `node` further links at a new address, which they announce.
async fn move_to_new_address(node: &TestNode) -> TlsLinks {
    let links = TlsLinks::bind(loopback(), &timing::CI).await.unwrap();
    links.announce();
    attach(&links, &node.cluster, &node.credentials, node.cluster.membership());
    links
}

fn state(links: &TlsLinks, node: NodeId) -> Option<LinkState> {
    links.peers().borrow().get(&node).map(|link| link.state)
}

/// Returns a socket that is bound but does not listen, and its address, which refuses connections.
fn refusing() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(loopback()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_reached_on_second_path_and_refused_only_on_both() {
    let two = TestCluster::start(2).await;
    let (_socket, closed) = refusing();
    let (links, _membership) = redial(&two, &[closed, two.links(2).address()]).await;
    let mut seen = links.peers();
    let settled = seen.wait_for(|peers| peers.get(&SECOND).is_some_and(|it| it.state != LinkState::Down));
    assert_eq!(settled.await.unwrap()[&SECOND].state, LinkState::Up);
    two.disconnect(2);
    eventually("a refusal on both paths", || state(&links, SECOND) == Some(LinkState::Refused)).await;
    links.detach();
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_leave_a_reported_path() {
    let two = TestCluster::start(2).await;
    two.links(2).on_rpc(Arc::new(|_, payload| Box::pin(async move { payload })));
    let relay = Relay::start(two.links(2).address()).await;
    let (links, _membership) = redial(&two, &[relay.address, two.links(2).address()]).await;
    let echo = || links.rpc(SECOND, vec![7], TIMEOUT);
    eventually("the RPC lane", || links.link(SECOND, &Peer::default(), Lane::Rpc).is_some()).await;
    assert_eq!(echo().await, Ok(vec![7]));

    relay.set(RelayMode::Stalled);
    let report = async {
        tokio::task::yield_now().await;
        links.set_paths(SECOND, &[(relay.address, PathState::Suspect)]);
    };
    let (in_flight, ()) = tokio::join!(echo(), report);
    assert_eq!(in_flight, Err(LinkError::Failed("the path has failed".into())));
    assert_eq!(echo().await, Ok(vec![7]), "the next request waits for the new connection");
    links.detach();
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_dialled_at_announced_address_while_it_is_connected() {
    let two = TestCluster::start(2).await;
    two.disconnect(2);
    eventually("a refusal", || two.state(1, 2) == Some(LinkState::Refused)).await;
    let dialled = || two.links(1).peers().borrow()[&SECOND].address.clone();
    let moved = move_to_new_address(&two.nodes[1]).await;
    eventually("a link to the new address", || two.state(1, 2) == Some(LinkState::Up)).await;
    assert_eq!(dialled(), moved.address().to_string());
    moved.detach();
    eventually("the recorded address", || dialled() == two.links(2).address().to_string()).await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_process_with_the_same_identity_is_refused() {
    let two = TestCluster::start(2).await;
    two.connected(&two.ids()).await;
    let clone = move_to_new_address(&two.nodes[1]).await;
    let why = || clone.peers().borrow().get(&NodeId(1)).and_then(|link| link.why.clone());
    eventually("a refusal", || why().is_some_and(|why| why.contains("node 2 still answers at"))).await;
    assert_eq!(two.links(1).peers().borrow()[&SECOND].address, two.links(2).address().to_string());
    clone.detach();
    two.stop().await;
}
