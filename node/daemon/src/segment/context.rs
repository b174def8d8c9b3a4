//! The handles that the supervisor passes to every segment actor.

use std::sync::Arc;

use ipsec::ike::Quotas;
use ipsec::throttle::Throttle;
use ipsec::types::Segment;
use node_config::active::CurrentGateway;
use node_datapath::DatapathHandle;
use node_io::worker_of;
use node_observe::Observe;
use node_observe::usage::WorkerCounters;
use raft::Cluster;

use super::migration::MigrationStore;
use super::view::AddressReservations;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::failover::hang::HangState;
use crate::failover::monitor::PeerMonitor;
use crate::failover::replay_checkpoint::ReplayCheckpoints;
use crate::history::History;
use crate::radius::RadiusClient;
use crate::snat::SourceNat;

/// The handles that all segment actors of a node share.
#[derive(Clone)]
pub struct NodeContext {
    pub cluster: Cluster,
    pub gateway: CurrentGateway,
    pub worker: DatapathHandle,
    pub observe: Observe,
    pub reservations: AddressReservations,
    pub throttle: Arc<Throttle>,
    pub quotas: Quotas,
    pub checkpoints: ReplayCheckpoints,
    pub migration_store: MigrationStore,
    pub rpc: Rpc,
    pub monitor: PeerMonitor,
    pub hangs: HangState,
    pub cluster_clock: ClusterClock,
    pub radius: RadiusClient,
    pub history: History,
    pub snat: SourceNat,
}

impl NodeContext {
    /// Returns the traffic counters of the worker that serves `segment`.
    pub(super) fn worker_counters(&self, segment: Segment) -> WorkerCounters {
        self.observe.metrics().usage().worker_counters(worker_of(segment, self.worker.worker_count()))
    }
}

impl std::fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeContext(node {:?})", self.cluster.node())
    }
}
