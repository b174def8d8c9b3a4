//! Test fixture: a cluster over TLS on loopback, with real sockets, certificates and logs.

mod cluster;
mod failures;
mod golden;
mod halves;
mod load;
mod paths;
mod relay;
mod unauthenticated;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crypto::Secret;
use ipsec::types::Millis;

use super::{Attachment, LinkRefusal, LinkState, Links, TlsLinks};
use crate::cluster::{Cluster, Opened, Options};
use crate::metrics::Timings;
use crate::pki::{Credentials, NodeKey};
use crate::state::{
    Ca, ClusterId, Command, CreateCluster, NewMember, NodeId, RotateCookieSecret, supported_version,
};
use crate::store::credentials::StoredCredentials;
use crate::store::identity::{DataDir, Identity, Phase};
use crate::store::{self, DiskLog, Engine, Peer};
use crate::types::Role;
use crate::{pki, timing};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TIMEOUT: Duration = Duration::from_secs(30);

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
        let nodes = TestCluster { nodes, ca };
        nodes.first().propose(create(&nodes)).await.unwrap();
        nodes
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

    /// Waits until all of `ids` agree on a leader among them, and returns it.
    async fn leader_among(&self, ids: &[u64]) -> u64 {
        let mut found = None;
        eventually("a leader", || {
            let leaders: BTreeSet<_> = ids.iter().map(|&id| self.node(id).status().leader).collect();
            found = leaders.first().copied().flatten().map(|leader| leader.0);
            leaders.len() == 1
                && found.is_some_and(|id| ids.contains(&id) && self.node(id).status().role == Role::Leader)
        })
        .await;
        found.unwrap()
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
        links.set_credentials(credentials).unwrap();
        let Identity { cluster: cluster_id, node, .. } = *cluster.identity();
        let (membership, weak) = (cluster.membership(), cluster.handler());
        links.attach(Attachment { id: cluster_id, node, membership, cluster: weak });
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
        links.set_credentials(&credentials).unwrap();
        let options = Options {
            data_dir: dir.path().to_owned(),
            storage_key_file: None,
            mark_dir: None,
            engine: Engine::Wal,
            timing: timing::CI,
            links: Arc::new(links.clone()),
        };
        let Opened::Member(cluster) = Cluster::open(options).await.unwrap() else { panic!("a member") };
        TestNode { cluster, links, credentials, _dir: dir }
    }
}

/// Creates a member's empty log. Here all nodes start together, instead of one founding and the others joining.
fn create_log(dir: &std::path::Path, id: u64, me: &Peer, credentials: &Credentials) {
    let data_dir = DataDir::acquire(dir, None).unwrap();
    let mut identity = Identity {
        cluster: CLUSTER,
        cluster_name: "three".into(),
        node: NodeId(id),
        me: me.clone(),
        phase: Phase::Founding,
    };
    let keyring = Arc::new(data_dir.bind(&identity).unwrap());
    let stored = StoredCredentials::new(credentials.clone());
    store::credentials::save(&data_dir, &keyring, &stored).unwrap();
    drop(DiskLog::open(&data_dir, &identity, keyring, Arc::new(Timings::default()), Engine::Wal).unwrap());
    identity.phase = Phase::Member;
    data_dir.bind(&identity).unwrap();
}

fn credentials(ca: &Ca, cluster: ClusterId, id: u64) -> Credentials {
    let key = NodeKey::generate().unwrap();
    let certificate = pki::issue(cluster, ca, NodeId(id), &key.public()).unwrap();
    Credentials { ca_certificate: ca.certificate.clone(), certificate, key: key.to_pkcs8() }
}

fn peer(id: u64, address: SocketAddr) -> Peer {
    Peer { name: format!("n{id}"), address: address.to_string() }
}

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

fn create(sites: &TestCluster) -> Command {
    let founder_member = NewMember {
        name: "n1".into(),
        address: sites.links(1).address().to_string(),
        software: "test".into(),
        max_version: supported_version(),
    };
    Command::CreateCluster(CreateCluster {
        name: "three".into(),
        id: CLUSTER,
        founder: NodeId(1),
        founder_member,
        founder_key: sites.nodes[0].credentials.subject().unwrap().key,
        ca: sites.ca.clone(),
        at: Millis(1),
    })
}

/// Returns a command that succeeds only if `version` is the current cookie version.
fn rotate(version: u32) -> Command {
    let secret = Secret::from([version as u8; 32]);
    Command::RotateCookieSecret(RotateCookieSecret { expected_version: version, secret, at: Millis(1) })
}

async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < TIMEOUT, "{what}: not within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(test);
}
