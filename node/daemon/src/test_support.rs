//! Test fixture: a running one-node cluster with a fake datapath.

pub(crate) mod commands;
#[path = "../../datapath/src/tests/records.rs"]
pub(crate) mod records;
#[path = "../../../raft/tests/it/common/standalone.rs"]
mod standalone;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use ipsec::types::Segment;
use node_config::active::CurrentGateway;
use node_config::{NodeConfig, Timing};
use node_datapath::{self as datapath, Worker};
use node_io::Offload;
use node_io::clock::{Clock, SystemClock};
use node_io::fake::FakeInside;
use node_observe::Observe;
use node_steering::filter_handle::FilterHandle;
use raft::state::{Command, Configure, NodeId};
use raft::transport::TlsLinks;
use raft::{Cluster, Opened};
use tokio::sync::watch;

use crate::cluster::mesh;
use crate::cluster::rpc::tests::TestNetwork;
use crate::daemon::node::Node;
use crate::segment::NodeContext;
use crate::segment::mailboxes::Mailboxes;

const NODE_TOML: &str = include_str!("../../dist/node.toml");

/// Node 1, whose datapath has no sockets.
pub(crate) struct TestMember {
    pub context: NodeContext,
    pub mailboxes: Mailboxes,
    pub network: TestNetwork,
    stop: watch::Sender<bool>,
    _dir: Option<tempfile::TempDir>,
}

impl TestMember {
    /// Starts a member in a new directory, and waits until it serves all segments.
    pub async fn serving() -> TestMember {
        let dir = tempfile::tempdir().unwrap();
        let mut member = TestMember::start(dir.path()).await;
        member._dir = Some(dir);
        member.until_serving().await;
        member
    }

    /// Starts a member in a directory that must outlive it.
    pub async fn start(dir: &std::path::Path) -> TestMember {
        let network = TestNetwork::default();
        let config = NodeConfig {
            data_dir: dir.join("data"),
            control_socket: dir.join("control.sock"),
            timing: Timing::CI,
            ..NodeConfig::parse("node.toml", NODE_TOML, dir).0.unwrap()
        };
        let (inside, _hand) = FakeInside::new(Offload::default());
        let worker = Worker { ports: Vec::new(), inside: Box::new(inside), shared_mac: Default::default() };
        let (worker, reports, _threads) = datapath::start(vec![worker]).unwrap();
        let loopback = "127.0.0.1:0".parse().unwrap();
        let links = Arc::new(TlsLinks::bind(loopback, &raft::timing::CI).await.unwrap());
        let (gateway, filter) = (CurrentGateway::default(), FilterHandle::new().0);
        let node =
            Node::new(config, gateway, Observe::new(), worker, filter, links, network.connect(NodeId(1)));
        node.dispatch(reports);
        let options = standalone::options(&node.config.data_dir, raft::timing::CI);
        let cluster = match Cluster::open(options).await.unwrap() {
            Opened::Uninitialized(empty) => {
                empty.init("lab", node.member_info(), node.clock.utc()).await.unwrap()
            }
            Opened::Member(cluster) => cluster,
        };
        let context = node.member_context(cluster);
        node.start_member(context.clone(), Ok(mesh::MeshPort::open(loopback, 1).unwrap())).await.unwrap();
        TestMember {
            context,
            mailboxes: node.mailboxes.clone(),
            network,
            stop: node.stop.clone(),
            _dir: None,
        }
    }

    pub async fn until_serving(&self) {
        until(|| self.mailboxes.served() == Segment::COUNT).await;
    }

    /// Shuts down like a daemon, so that no actor treats the exit of another as a failure and exits the process.
    pub async fn end(&self) {
        self.stop.send_replace(true);
        self.rpc.leave();
        self.cluster.shutdown().await;
    }
}

impl std::ops::Deref for TestMember {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.context
    }
}

/// Otherwise an actor dropped with the test's runtime counts as a failure, which exits the process and all other tests.
impl Drop for TestMember {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

/// Asserts that `message` encodes as the golden file of this name, and that the file decodes to it.
pub(crate) fn assert_golden<M: prost::Message + Default + PartialEq + Debug>(name: &str, message: M) {
    let old = crate::golden::same(name, &message.encode_to_vec());
    assert_eq!(M::decode(&old[..]), Ok(message), "{name}");
}

pub(crate) async fn until(mut holds: impl FnMut() -> bool) {
    for _ in 0..12_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("timed out waiting for the condition");
}

/// Commits a configuration without connections.
pub(crate) async fn configure(context: &NodeContext) {
    let configure = Configure {
        expected_revision: 0,
        toml: "version = 1\n".into(),
        files: Default::default(),
        comment: String::new(),
        at: SystemClock.utc(),
        by: "edge-1".into(),
    };
    context.cluster.propose(Command::Configure(configure)).await.unwrap();
    until(|| context.gateway.pending().is_some()).await;
}

/// Enforces the pending configuration, as steering does once its networks are routed.
pub(crate) fn enforce(context: &NodeContext) {
    context.gateway.enforce(context.gateway.pending().unwrap());
}
