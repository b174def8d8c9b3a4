//! The handles that the supervisor passes to every segment actor.

use raft::Cluster;

use super::migration::MigrationStore;
use super::view::AddressReservations;
use crate::cluster::rpc::Rpc;
use crate::cluster::time::ClusterClock;
use crate::config::active::CurrentGateway;
use crate::datapath::DatapathHandle;
use crate::failover::monitor::PeerMonitor;
use crate::failover::replay_checkpoint::ReplayCheckpoints;
use crate::observe::Observe;
use crate::radius::RadiusClient;

/// The handles that all segment actors of a node share.
#[derive(Clone)]
pub struct NodeContext {
    pub cluster: Cluster,
    pub gateway: CurrentGateway,
    pub worker: DatapathHandle,
    pub observe: Observe,
    pub reservations: AddressReservations,
    pub checkpoints: ReplayCheckpoints,
    pub migration_store: MigrationStore,
    pub rpc: Rpc,
    pub monitor: PeerMonitor,
    pub cluster_clock: ClusterClock,
    pub radius: RadiusClient,
}

impl std::fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeContext(node {:?})", self.cluster.node())
    }
}
