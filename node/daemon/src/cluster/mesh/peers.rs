//! The mesh's peers, each with its addresses and its session for sealing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use arc_swap::ArcSwapOption;
use crypto::Secret;
use ipsec::types::Millis;
use raft::state::NodeId;
use raft::state::addresses::PATHS_MAX;
use raft::transport::PathState;

use super::frame::Outgoing;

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
    /// The size of a bundle's datagrams, or `None` if the node does not receive bundles.
    pub bundle_len: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub addresses: Vec<SocketAddr>,
    /// For each address, the index of the local address to send from.
    sources: [AtomicUsize; PATHS_MAX],
    /// The index of the address for everything but heartbeats.
    current: AtomicUsize,
    session: ArcSwapOption<Outgoing>,
    /// As in `PeerPath`, with 0 for `None`.
    bundle_len: AtomicUsize,
    /// The time at which `bundle_len` expires.
    bundles_until: AtomicU64,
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
            self.bundle_len.store(0, Relaxed);
        }
        switched
    }

    /// Adopts the session of a new connection. Without one, the current session is kept: the peer drops what it cannot
    /// open.
    pub fn update_session(&self, session: Option<Session>) {
        let known = self.session.load().as_ref().map(|session| session.id);
        if let Some(session) = session.filter(|session| Some(session.id) != known) {
            // The peer may have restarted as an older release.
            self.bundle_len.store(0, Relaxed);
            self.session.store(Some(Arc::new(Outgoing::new(session.id, &session.secret))));
        }
    }

    /// Allows bundles with datagrams of `len` octets.
    pub fn allow_bundles(&self, len: usize, until: Millis) {
        self.bundle_len.store(len, Relaxed);
        self.bundles_until.store(until.0, Relaxed);
    }

    pub fn expire_bundles(&self, now: Millis) {
        if now.0 >= self.bundles_until.load(Relaxed) {
            self.bundle_len.store(0, Relaxed);
        }
    }

    /// Returns the current path, once there is a session.
    pub fn path(&self) -> Option<PeerPath> {
        self.path_at(self.current.load(Relaxed))
    }

    pub fn path_at(&self, index: usize) -> Option<PeerPath> {
        let (address, source) = (*self.addresses.get(index)?, self.sources.get(index)?.load(Relaxed));
        let session = self.session.load_full()?;
        let bundle_len = Some(self.bundle_len.load(Relaxed)).filter(|len| *len > 0);
        Some(PeerPath { address, source, session, bundle_len })
    }
}
