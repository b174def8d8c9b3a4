//! Test fixture: a running one-node cluster with a fake datapath.

pub(crate) mod commands;
#[path = "../../datapath/src/tests/records.rs"]
pub(crate) mod records;
#[path = "../../../raft/tests/it/common/standalone.rs"]
mod standalone;

use std::sync::Arc;
use std::time::Duration;

use node_config::active::CurrentGateway;
use node_config::{NodeConfig, Timing};
use node_datapath::{self as datapath, Worker};
use node_io::Offload;
use node_io::clock::{Clock, SystemClock};
use node_io::fake::FakeInside;
use node_observe::Observe;
use node_steering::filter_handle::FilterHandle;
use raft::state::{Command, Configure};
use raft::transport::TlsLinks;
use raft::{Cluster, Opened};
use tokio::sync::watch;

use crate::cluster::mesh;
use crate::cluster::rpc::{NoTransport, Rpc};
use crate::daemon::node::Node;
use crate::segment::NodeContext;
use crate::segment::supervisor::Mailboxes;

const NODE_TOML: &str = include_str!("../../dist/node.toml");

pub(crate) async fn member(dir: &std::path::Path) -> (NodeContext, Mailboxes, watch::Sender<bool>) {
    member_with(dir, Rpc::new(Arc::new(NoTransport))).await
}

/// Starts a member whose datapath has no sockets. The directory must outlive it.
pub(crate) async fn member_with(
    dir: &std::path::Path,
    rpc: Rpc,
) -> (NodeContext, Mailboxes, watch::Sender<bool>) {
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
    let node = Node::new(config, gateway, Observe::new(), worker, filter, links, rpc);
    node.dispatch(reports);
    let cluster =
        match Cluster::open(standalone::options(&node.config.data_dir, raft::timing::CI)).await.unwrap() {
            Opened::Uninitialized(empty) => {
                empty.init("lab", node.member_info(), node.clock.utc()).await.unwrap()
            }
            Opened::Member(cluster) => cluster,
        };
    let context = node.member_context(cluster);
    node.start_member(context.clone(), Ok(mesh::MeshPort::open(loopback, 1).unwrap())).await.unwrap();
    (context, node.mailboxes.clone(), node.stop.clone())
}

/// Shuts down like a daemon, so that no actor treats the exit of another as a failure and exits the process.
pub(crate) async fn end(context: &NodeContext, stop: &watch::Sender<bool>) {
    stop.send_replace(true);
    context.rpc.leave();
    context.cluster.shutdown().await;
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
