//! What this node cannot reach of the other members: whole nodes, or single paths. It is sent with the node's
//! statistics, because a node cannot tell by itself whether the others reach it. Failover does not depend on it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use raft::state::NodeId;
use raft::transport::{LinkState, PathState, Peers};
use tokio::sync::watch;

/// The time after which a missing link or missing heartbeats are reported. A switch of paths takes less.
pub const REPORT_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Reachability {
    links: OnceLock<watch::Receiver<Peers>>,
    down: Mutex<BTreeMap<NodeId, Vec<SocketAddr>>>,
}

impl Reachability {
    pub fn follow(&self, links: watch::Receiver<Peers>) {
        self.links.get_or_init(|| links);
    }

    /// Returns the members to which this node has no link.
    pub fn unlinked(&self) -> Vec<NodeId> {
        let links = self.links.get().map(|links| links.borrow().clone()).unwrap_or_default();
        let down = links
            .iter()
            .filter(|(_, link)| link.state != LinkState::Up && link.since.elapsed() >= REPORT_AFTER);
        down.map(|(node, _)| *node).collect()
    }

    /// Replaces the states of all paths to `node`.
    pub fn set_paths(&self, node: NodeId, paths: &[(SocketAddr, PathState)]) {
        let down = paths.iter().filter(|(_, state)| *state == PathState::Down).map(|(address, _)| *address);
        let mut all = self.down.lock().unwrap_or_else(PoisonError::into_inner);
        all.insert(node, down.collect());
        all.retain(|_, down| !down.is_empty());
    }

    /// Returns the addresses at which a member did not respond while it responded at another.
    pub fn failed_paths(&self) -> Vec<SocketAddr> {
        self.down.lock().unwrap_or_else(PoisonError::into_inner).values().flatten().copied().collect()
    }
}
