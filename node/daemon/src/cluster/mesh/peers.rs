//! The mesh's peers, each with its addresses and its session for sealing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use arc_swap::ArcSwapOption;
use crypto::Secret;
use raft::state::NodeId;
use raft::state::addresses::PATHS_MAX;
use raft::transport::PathState;

use super::frame::Outgoing;
use super::offer::{Acceptances, Workers};

/// A key for one direction between two nodes, derived from their TLS connection.
#[derive(Clone, Debug)]
pub struct Session {
    /// The public identifier, sent in each frame.
    pub id: u64,
    /// The peer.
    pub node: NodeId,
    pub secret: Secret,
}

/// The source of addresses and sessions: the replicated membership and the links.
pub trait KeySource: Send + Sync {
    /// Returns the other members and their addresses.
    fn peers(&self) -> Vec<(NodeId, Vec<SocketAddr>)>;

    /// Returns whether `peers` may have changed since the last call of this method.
    fn take_peers_changed(&self) -> bool {
        true
    }

    /// Receives the state of all paths to a member, whenever one changes. It runs on the mesh thread and must be fast.
    fn on_paths(&self, _: NodeId, _: &[(SocketAddr, PathState)]) {}

    /// Returns the session of the connection that this node dialled, for sealing.
    fn outgoing(&self, node: NodeId) -> Option<Session>;

    /// Returns the session of a connection that this node accepted, for opening.
    fn incoming(&self, id: u64) -> Option<Session>;

    /// Returns the IDs for which `incoming` has a session, in an order that changes only with them.
    fn incoming_ids(&self) -> Vec<u64>;
}

/// The current address and session for sending to a node.
#[derive(Clone, Debug)]
pub struct PeerPath {
    pub address: SocketAddr,
    /// The index of the local address to send from.
    pub source: usize,
    pub session: Arc<Outgoing>,
    bundle_len: usize,
    bundling: Workers,
}

impl PeerPath {
    /// Returns the size of a bundle's datagrams, or `None` if the bundles of this worker may not reach the node.
    pub fn bundle_len(&self, worker: u8) -> Option<usize> {
        Some(self.bundle_len).filter(|len| *len > 0 && self.bundling >> worker & 1 == 1)
    }

    /// Returns the path to another address of the same node.
    pub(super) fn redirected(self, address: SocketAddr, source: usize) -> PeerPath {
        PeerPath { address, source, ..self }
    }
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub addresses: Vec<SocketAddr>,
    /// For each address, the index of the local address to send from.
    sources: [AtomicUsize; PATHS_MAX],
    /// The index of the address for everything but heartbeats.
    current: AtomicUsize,
    session: ArcSwapOption<Outgoing>,
    bundle_len: AtomicUsize,
    pub accepted: Acceptances,
}

impl Peer {
    /// Creates a peer that keeps the session, and so the sequence numbers, of `before`.
    pub fn new(addresses: Vec<SocketAddr>, before: Option<&Peer>) -> Peer {
        let session = ArcSwapOption::new(before.and_then(|peer| peer.session.load_full()));
        Peer { addresses, session, ..Peer::default() }
    }

    /// Sets the local address for each of the peer's. `choose` receives that address and its position.
    pub fn choose_sources(&self, choose: impl Fn(SocketAddr, usize) -> usize) {
        for (position, (address, source)) in self.addresses.iter().zip(&self.sources).enumerate() {
            source.store(choose(*address, position), Relaxed);
        }
    }

    /// Makes the address at `index` the current one. Returns whether it is another one, whose MTU and firewalls may
    /// differ, so that bundles need a new offer.
    pub fn switch_to(&self, index: usize) -> bool {
        let switched = self.current.swap(index, Relaxed) != index;
        if switched {
            self.accepted.clear();
        }
        switched
    }

    /// Adopts the session of a new connection. Without one, the current session is kept: the peer drops what it cannot
    /// open.
    pub fn update_session(&self, session: Option<Session>) {
        let known = self.session.load().as_ref().map(|session| session.id);
        if let Some(session) = session.filter(|session| Some(session.id) != known) {
            // The peer may have restarted as an older release.
            self.accepted.clear();
            self.session.store(Some(Arc::new(Outgoing::new(session.id, &session.secret))));
        }
    }

    /// Allows these workers to send bundles, and sets the size of the datagrams to `len` octets.
    pub fn allow_bundles(&self, workers: Workers, len: usize) {
        self.bundle_len.store(len, Relaxed);
        self.accepted.add(workers);
    }

    /// Returns the current path, once there is a session.
    pub fn path(&self) -> Option<PeerPath> {
        self.path_at(self.current.load(Relaxed))
    }

    pub fn path_at(&self, index: usize) -> Option<PeerPath> {
        let (address, source) = (*self.addresses.get(index)?, self.sources.get(index)?.load(Relaxed));
        let session = self.session.load_full()?;
        let (bundle_len, bundling) = (self.bundle_len.load(Relaxed), self.accepted.workers());
        Some(PeerPath { address, source, session, bundle_len, bundling })
    }
}
