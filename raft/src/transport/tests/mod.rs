//! Test fixture: a cluster over TLS on loopback, with real sockets, certificates and logs.

mod cluster;
mod failures;
mod golden;
mod halves;
mod load;
mod paths;
mod relay;
mod rotation;
mod unauthenticated;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use ipsec::types::Millis;
use tokio::sync::watch::Receiver;

use super::{
    Attachment, Lane, Link, LinkRefusal, LinkState, Links, MemberMap, Request, RequestVote, TlsLinks,
};
use crate::cluster::{Cluster, Opened, Options};
use crate::pki::{Credentials, Trust};
use crate::state::{Ca, ClusterId, Command, CreateCluster, NewMember, NodeId, supported_version};
use crate::store::credentials::StoredCredentials;
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::{self, Engine, Peer};
use crate::test_support::*;
use crate::types::Role;
use crate::{pki, standalone, timing};

/// One member.
struct TestNode {
    cluster: Cluster,
    links: TlsLinks,
    credentials: Credentials,
    _dir: tempfile::TempDir,
}

/// All members. A node's id is its position plus one.
struct TestCluster {
    nodes: Vec<TestNode>,
    ca: Ca,
}

impl TestCluster {
    /// Starts members 1 to `count`, elects a leader, and commits `CreateCluster`.
    async fn start(count: u64) -> TestCluster {
        TestCluster::start_with(count, async |_, address| address).await
    }

    /// Like `start`; `advertise` maps each node's listening address to the address that its peers dial.
    async fn start_with(
        count: u64,
        mut advertise: impl AsyncFnMut(u64, SocketAddr) -> SocketAddr,
    ) -> TestCluster {
        let ca = pki::create_ca(CLUSTER).unwrap();
        let mut bound = Vec::new();
        for id in 1..=count {
            let links = TlsLinks::bind(loopback(), &timing::CI).await.unwrap();
            bound.push((id, links));
        }
        let mut members = BTreeMap::new();
        for (id, links) in &bound {
            members.insert(NodeId(*id), peer(*id, advertise(*id, links.address()).await));
        }
        let mut nodes = Vec::new();
        for (id, links) in bound {
            let me = members[&NodeId(id)].clone();
            nodes.push(TestNode::open(id, me, links, credentials(&ca, CLUSTER, id)).await);
        }
        nodes[0].cluster.inner.raft.initialize(members).await.unwrap();
        let founder_key = nodes[0].credentials.subject().unwrap().key;
        let founder = peer(1, nodes[0].links.address());
        let create = CreateCluster { founder_key, ca: ca.clone(), ..create_cluster(founder) };
        nodes[0].cluster.propose(Command::CreateCluster(create)).await.unwrap();
        TestCluster { nodes, ca }
    }

    fn first(&self) -> &Cluster {
        &self.nodes[0].cluster
    }

    fn node(&self, id: u64) -> &Cluster {
        &self.nodes[id as usize - 1].cluster
    }

    fn links(&self, id: u64) -> &TlsLinks {
        &self.nodes[id as usize - 1].links
    }

    fn ids(&self) -> Vec<u64> {
        (1..=self.nodes.len() as u64).collect()
    }

    /// Returns the state of the link from `a` to `b`.
    fn state(&self, a: u64, b: u64) -> Option<LinkState> {
        self.links(a).peers().borrow().get(&NodeId(b)).map(|link| link.state)
    }

    async fn connected(&self, ids: &[u64]) {
        eventually("links between all", || {
            let mut pairs = ids.iter().flat_map(|a| ids.iter().map(move |b| (*a, *b)));
            pairs.all(|(a, b)| a == b || self.state(a, b) == Some(LinkState::Up))
        })
        .await;
    }

    async fn leader_among(&self, ids: &[u64]) -> u64 {
        agreed_leader(ids, |id| self.node(id).status()).await
    }

    /// Waits until all nodes have applied the same index, checking that equal indices have equal states (I10).
    async fn converged(&self) {
        eventually("equal progress", || {
            let states = self.nodes.iter().map(|site| site.cluster.state());
            let mut digests: BTreeMap<u64, BTreeSet<_>> = BTreeMap::new();
            for state in states {
                digests.entry(state.applied()).or_default().insert(state.digest());
            }
            for (applied, digests) in &digests {
                assert_eq!(digests.len(), 1, "different states at index {applied}");
            }
            digests.len() == 1
        })
        .await;
    }

    /// Closes all sockets of a node, which looks like a process exit to its peers.
    fn disconnect(&self, id: u64) {
        self.links(id).detach();
    }

    fn reconnect(&self, id: u64) {
        let TestNode { cluster, links, credentials, .. } = &self.nodes[id as usize - 1];
        attach(links, cluster, credentials, cluster.membership());
    }

    async fn stop(self) {
        for site in self.nodes {
            site.cluster.shutdown().await;
        }
    }
}

impl TestNode {
    async fn open(id: u64, me: Peer, links: TlsLinks, credentials: Credentials) -> TestNode {
        let dir = tempfile::tempdir().unwrap();
        create_log(dir.path(), id, &me, &credentials);
        links.set_credentials(&credentials, &Trust::default()).unwrap();
        let options =
            Options { links: Arc::new(links.clone()), ..standalone::options(dir.path(), timing::CI) };
        let Opened::Member(cluster) = Cluster::open(options).await.unwrap() else { panic!("a member") };
        TestNode { cluster, links, credentials, _dir: dir }
    }
}

/// Creates a member's empty log. Here all nodes start together, instead of one founding and the others joining.
fn create_log(dir: &std::path::Path, id: u64, me: &Peer, credentials: &Credentials) {
    let data_dir = DataDir::acquire(dir, None).unwrap();
    let mut identity = Identity { me: me.clone(), ..identity(id, Phase::Founding) };
    let keyring = data_dir.bind(&identity).unwrap();
    let stored = StoredCredentials::new(credentials.clone());
    store::credentials::save(&data_dir, &keyring, &stored).unwrap();
    drop(open_log(&data_dir, &identity, Engine::Wal).unwrap());
    identity.phase = Phase::Member;
    data_dir.bind(&identity).unwrap();
}

fn peer(id: u64, address: SocketAddr) -> Peer {
    Peer { name: format!("n{id}"), address: address.to_string() }
}

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Makes `links` connect and serve as the node `cluster`.
fn attach(links: &TlsLinks, cluster: &Cluster, credentials: &Credentials, membership: Receiver<MemberMap>) {
    links.set_credentials(credentials, &Trust::default()).unwrap();
    let Identity { cluster: id, node, .. } = *cluster.identity();
    links.attach(Attachment { id, node, membership, cluster: cluster.handler() });
}

/// Measures the round trip of a pre-vote that changes nothing.
async fn round_trip(link: &dyn Link) -> Duration {
    let request = RequestVote { vote: store::Vote::default(), last: None, transfer: false, marked: false };
    let started = Instant::now();
    link.call(Request::PreVote(request), Duration::from_secs(5)).await.unwrap();
    started.elapsed()
}
