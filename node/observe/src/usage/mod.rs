//! The use of each connection and each pool, and its export with a bounded number of labels.
//!
//! SAs and leases are counted from the changes to the replicated state (`raft_state::SaCounter`). Traffic and set-ups
//! are counted by the node that handles them and are never handed over, so a segment that moves changes no counter.

mod counters;
mod export;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipsec::esp::GroupCounters;
use ipsec::policy::Gateway;
use parking_lot::Mutex;
use raft_state::{LeaseCounter, NodeId, PoolCount, SaCount, SaCounter, State};

use self::counters::Counters;
use crate::proto::ConnectionTotals;

/// The number of connections, and of pools, that have a label of their own: the first ones in the configuration.
pub const LABELLED_MAX: usize = 1_000;

/// The label of the sum of all further connections or pools. It is not a valid name.
pub const OVERFLOW_LABEL: &str = "(other)";

/// A node's counts for each connection and pool. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct UsageMeter {
    levels: Arc<Mutex<Levels>>,
    /// Locked separately, because workers need it to install a Child SA.
    counters: Arc<Mutex<Counters>>,
}

/// The counts that derive from the replicated state.
#[derive(Debug, Default)]
struct Levels {
    gateway: Arc<Gateway>,
    owned: SaCounter,
    cluster: SaCounter,
    leases: LeaseCounter,
}

/// The source of one worker's counters.
#[derive(Clone, Debug)]
pub struct WorkerCounters {
    meter: UsageMeter,
    worker: usize,
}

impl UsageMeter {
    /// Takes in the changes to the active configuration and to the state of the node `me` since the last call.
    pub fn follow(&self, gateway: &Arc<Gateway>, state: &State, me: NodeId) {
        let mut levels = self.levels.lock();
        if gateway.revision > levels.gateway.revision {
            levels.gateway = gateway.clone();
            let labelled = gateway.connections.iter().take(LABELLED_MAX).map(|it| it.name.clone()).collect();
            self.counters.lock().relabel(labelled, gateway);
        }
        self.counters.lock().drop_removed();
        let is_owned = |segment| state.segment(segment).owner.is_some_and(|owner| owner.node == me);
        levels.owned.follow(state.sas(), is_owned);
        levels.cluster.follow(state.sas(), |_| true);
        levels.leases.follow(gateway, state.leases());
        levels.leases.follow_fixed(state.users(), state.leases());
    }

    /// Counts an IKE SA that this node has established.
    pub fn count_setup(&self, connection: &str) {
        self.counters.lock().count_setup(connection);
    }

    pub fn worker_counters(&self, worker: usize) -> WorkerCounters {
        WorkerCounters { meter: self.clone(), worker }
    }

    /// Returns what this node has counted since its start, by connection.
    pub fn totals(&self) -> BTreeMap<String, ConnectionTotals> {
        self.counters.lock().totals()
    }

    /// Returns the SAs in the whole cluster for each connection of `gateway`.
    pub fn cluster_sas(&self, gateway: &Gateway) -> Vec<SaCount> {
        let levels = self.levels.lock();
        gateway.connections.iter().map(|connection| levels.cluster.get(&connection.name)).collect()
    }

    pub fn pools(&self) -> Vec<PoolCount> {
        self.levels.lock().leases.pools().to_vec()
    }

    /// Returns whether `address` is in a pool that had few free addresses at the last `follow`.
    pub fn has_few_free_addresses(&self, address: IpAddr) -> bool {
        self.levels.lock().leases.pool_of(address).is_some_and(PoolCount::has_few_free)
    }
}

impl WorkerCounters {
    /// Returns the worker's counters for the packets of `connection`.
    pub fn of(&self, connection: &str) -> Arc<GroupCounters> {
        self.meter.counters.lock().group_counters(connection, self.worker)
    }
}
