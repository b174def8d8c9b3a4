//! The handles that the supervisor passes to every segment actor.

use raft::Cluster;

use super::migration::Luggage;
use super::view::Promised;
use crate::cluster::rpc::Asks;
use crate::cluster::time::Calendar;
use crate::config::active::CurrentGateway;
use crate::datapath::Handle;
use crate::failover::monitor::Lookout;
use crate::failover::replay_checkpoint::Marks;
use crate::observe::Observe;
use crate::radius::Servers;

/// What all segments of a node share.
#[derive(Clone)]
pub struct Shared {
    pub cluster: Cluster,
    pub gateway: CurrentGateway,
    pub worker: Handle,
    pub observe: Observe,
    pub promised: Promised,
    pub marks: Marks,
    pub luggage: Luggage,
    pub asks: Asks,
    pub lookout: Lookout,
    pub calendar: Calendar,
    pub radius: Servers,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shared(node {:?})", self.cluster.node())
    }
}
