//! Test fixture: a running one-node cluster with a fake datapath.

#[path = "../../datapath/src/tests/records.rs"]
pub(crate) mod records;
#[path = "../../../raft/tests/it/common/standalone.rs"]
mod standalone;

use std::sync::Arc;
use std::time::Duration;

use node_config::Timing;
use node_config::active::CurrentGateway;
use node_datapath::{self as datapath, Worker};
use node_io::Offload;
use node_io::clock::{Clock, SystemClock};
use node_io::fake::FakeInside;
use node_observe::Observe;
use node_steering::filter_handle::FilterHandle;
use raft::state::{Command, Configure, NewMember};
use raft::transport::TlsLinks;
use raft::{Cluster, Opened};
use tokio::sync::watch;

use crate::cluster::mesh;
use crate::cluster::rpc::{NoTransport, Rpc};
use crate::cluster::time::ClusterClock;
use crate::daemon::failover::FailoverConfig;
use crate::daemon::member;
use crate::failover::monitor::PeerMonitor;
use crate::failover::replay_checkpoint::ReplayCheckpoints;
use crate::segment::NodeContext;
use crate::segment::migration::MigrationStore;
use crate::segment::supervisor::Mailboxes;
use crate::segment::view::AddressReservations;

pub(crate) async fn member(dir: &std::path::Path) -> (NodeContext, Mailboxes, watch::Sender<bool>) {
    member_with(dir, Rpc::new(Arc::new(NoTransport))).await
}

/// Starts a member whose datapath has no sockets. The directory must outlive it.
pub(crate) async fn member_with(
    dir: &std::path::Path,
    rpc: Rpc,
) -> (NodeContext, Mailboxes, watch::Sender<bool>) {
    let options = standalone::options(dir, raft::timing::CI);
    let me = NewMember {
        name: "edge-1".into(),
        address: "192.0.2.1:7400".into(),
        software: "0.1.0".into(),
        max_version: raft::state::supported_version(),
    };
    let cluster: Cluster = match Cluster::open(options).await.unwrap() {
        Opened::Uninitialized(uninitialized) => {
            uninitialized.init("lab", me.clone(), SystemClock.utc()).await.unwrap()
        }
        Opened::Member(cluster) => cluster,
    };
    let (inside, _hand) = FakeInside::new(Offload::default());
    let worker = Worker { ports: Vec::new(), inside: Box::new(inside), shared_mac: Default::default() };
    let (worker, reports, _threads) = datapath::start(vec![worker]).unwrap();
    tokio::spawn(async move {
        let mut reports = reports;
        while reports.recv().await.is_some() {}
    });
    let context = NodeContext {
        cluster,
        gateway: CurrentGateway::default(),
        worker,
        observe: Observe::new(),
        reservations: AddressReservations::default(),
        checkpoints: ReplayCheckpoints::open(dir),
        migration_store: MigrationStore::default(),
        rpc,
        monitor: PeerMonitor::new(Timing::CI.suspect_ms, Timing::CI.probe_ms),
        cluster_clock: ClusterClock::default(),
        radius: crate::radius::RadiusClient::new(Observe::new()),
        history: Default::default(),
    };
    let mailboxes = Mailboxes::default();
    let stop = watch::Sender::new(false);
    let wires = FailoverConfig {
        port: mesh::MeshPort::open("127.0.0.1:0".parse().unwrap(), 1).unwrap(),
        links: Arc::new(TlsLinks::bind("127.0.0.1:0".parse().unwrap(), &raft::timing::CI).await.unwrap()),
        timing: Timing::CI,
        balance_by_load: true,
        witness: false,
    };
    member::start(context.clone(), me, mailboxes.clone(), FilterHandle::new().0, wires, stop.subscribe())
        .await
        .unwrap();
    (context, mailboxes, stop)
}

/// Shuts down like a daemon, so that no actor treats the exit of another as a failure and exits the process.
pub(crate) async fn end(context: &NodeContext, stop: &watch::Sender<bool>) {
    stop.send_replace(true);
    context.rpc.leave();
    context.cluster.shutdown().await;
}

pub(crate) async fn until(mut holds: impl FnMut() -> bool) {
    for _ in 0..2_000 {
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
