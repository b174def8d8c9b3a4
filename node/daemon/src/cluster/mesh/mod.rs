//! Sealed datagrams between nodes, on the UDP port of `advertise`, for traffic that must not wait for TCP or be
//! retransmitted.
//!
//! ```text
//!   mesh thread   every probe_ms ── heartbeat ──> each peer        worker, actors ── seal, Mesh::send ──> peer
//!                 socket ─> open ─┬─ heartbeat ──> acknowledged immediately
//!                                 ├─ ack ────────> heartbeat handler
//!                                 └─ others ─────> the sink of their kind, in batches
//! ```
//!
//! The keys come from the links (`KeySource`): A seals datagrams to B with the session of the TLS connection that A
//! dialled. A datagram thus authenticates its sender, and becomes invalid when that connection closes. Datagrams that
//! cannot be opened or are replayed are dropped and counted.
//!
//! The mesh has a dedicated thread, because a heartbeat delayed by a flush or a packet batch causes a false suspicion.
//!
//! | file | contents |
//! |---|---|
//! | `frame` | frame layout, sealing, opening and replay protection |
//! | `peers` | the peers, with their addresses and sessions |
//! | `paths` | the choice among a peer's addresses |
//! | `thread` | the event loop |
//! | `heartbeat` | the interface to the failure detection |
//! | `unknown` | the socket that takes floods |
//! | `bundle` | the format of relayed packets: splitting, sealing and reassembly |
//! | `offer` | which workers may send bundles to a peer |
//! | `relay` | sending and receiving the workers' relayed packets |
//! | `resend` | acknowledgements for relayed IKE messages |

pub(crate) mod bundle;
mod frame;
mod heartbeat;
mod offer;
mod padded;
mod paths;
mod peers;
mod relay;
mod resend;
mod thread;
mod unknown;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

use arc_swap::ArcSwap;
pub use frame::{HEADROOM, Kind, OVERHEAD, Outgoing, Sealing, TAILROOM};
pub use heartbeat::HeartbeatHandler;
use node_io::{OpenError, Outside, Poller, UdpHandle, UdpSocket, Waker};
pub use padded::LARGE_ROUNDS;
use peers::Peer;
pub use peers::{KeySource, PeerPath, Session};
use raft::state::NodeId;
use relay::BundleSockets;
use thread::Endpoint;
pub use thread::{Frame, MeshLoop, Sink};
use unknown::UnknownSessions;

ipsec::labelled! {
    /// The reason why a mesh datagram was dropped.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[repr(usize)]
    pub enum MeshDrop {
        /// Too short, or of an unknown kind.
        Malformed = "mesh_malformed",
        /// Sealed with an unknown session: from another cluster or a closed connection.
        Session = "mesh_session",
        Integrity = "mesh_integrity",
        /// Received before, or too old.
        Replayed = "mesh_replayed",
        /// No sink is registered for its kind.
        Unwanted = "mesh_unwanted",
        /// There is no session to the node, or its sequence numbers are exhausted.
        NoPath = "mesh_no_way",
        /// A part of a relayed packet is missing, because a datagram was lost or reordered.
        Incomplete = "mesh_incomplete",
    }
    pub fn label;
}

/// A handle to this node's mesh. The thread exits when the last clone is dropped.
#[derive(Clone)]
pub struct Mesh(Arc<MeshHandle>);

struct MeshHandle {
    shared: Arc<MeshState>,
    waker: Waker,
    tracker: resend::Tracker,
    keys: Arc<dyn KeySource>,
    /// For each local address, the sockets of each worker. Taken by the workers' links.
    bundle_sockets: Mutex<Vec<Vec<BundleSockets>>>,
}

/// The state shared between the thread and the handles.
#[derive(Default)]
struct MeshState {
    peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    sinks: [Mutex<Option<Box<Sink>>>; Kind::SLOTS],
    dropped: [AtomicU64; MeshDrop::ALL.len()],
    /// One for each local address.
    senders: Vec<Arc<dyn MeshSender>>,
    detour: ArcSwap<Detour>,
    stop: AtomicBool,
}

/// A detour for relayed packets: peers that this node does not hear are reached through another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Detour {
    pub unreachable: BTreeSet<NodeId>,
    pub via: Option<NodeId>,
}

impl Detour {
    /// Returns the next hop for `to`. An intermediate node relays the packet, since it does not serve the segment.
    fn next_hop(&self, to: NodeId) -> NodeId {
        self.via.filter(|_| self.unreachable.contains(&to)).unwrap_or(to)
    }
}

/// The mesh's sockets, opened before the rest of the node starts, and the spawner of its event loop.
pub struct MeshPort {
    /// The three lists are indexed by local address.
    endpoints: Vec<Endpoint>,
    senders: Vec<Arc<dyn MeshSender>>,
    bundle_sockets: Vec<Vec<BundleSockets>>,
    spawn: Spawner,
}

/// Starts the mesh's event loop, on a thread or in the simulator.
pub type Spawner = Box<dyn FnOnce(MeshLoop, Poller) -> io::Result<()> + Send + Sync>;

/// Sends from the mesh's address and port, on any thread.
pub trait MeshSender: Send + Sync {
    /// Sends one datagram without blocking.
    fn send(&self, to: SocketAddr, frame: &[u8]) -> io::Result<()>;

    /// Returns a handle to the same socket for sending batches.
    fn sender(&self) -> io::Result<Box<dyn Outside>>;
}

impl MeshSender for UdpHandle {
    fn send(&self, to: SocketAddr, frame: &[u8]) -> io::Result<()> {
        UdpHandle::send(self, to, frame)
    }

    fn sender(&self) -> io::Result<Box<dyn Outside>> {
        Ok(Box::new(UdpHandle::sender(self)?))
    }
}

impl MeshPort {
    /// Opens the UDP sockets of the mesh thread and of `workers` workers, with a spawner that starts a dedicated thread.
    pub fn open(advertise: SocketAddr, workers: usize) -> Result<MeshPort, OpenError> {
        let spawn: Spawner = Box::new(|rounds, poller| {
            let thread = std::thread::Builder::new().name("mesh".into());
            thread.spawn(move || rounds.run(&poller)).map(drop)
        });
        let mut port =
            MeshPort { endpoints: Vec::new(), senders: Vec::new(), bundle_sockets: Vec::new(), spawn };
        port.add(advertise, workers)?;
        Ok(port)
    }

    /// Opens the same sockets on the address of a further path.
    pub fn add(&mut self, advertise: SocketAddr, workers: usize) -> Result<(), OpenError> {
        let mut receivers = UdpSocket::open_group(advertise, 2 + workers, &unknown::steering(workers, &[]))?;
        let unknown = receivers.pop().map(|socket| UnknownSessions::new(socket, workers));
        let socket = receivers.remove(0);
        let with_sender =
            |receiver| Ok(BundleSockets { receiver, sender: UdpSocket::open_sender(advertise.ip())? });
        let bundle_sockets: Vec<_> =
            receivers.into_iter().map(with_sender).collect::<Result<_, OpenError>>()?;
        let failed = |source| OpenError { operation: "use the socket".into(), source, help: "" };
        let offers = bundle_sockets.iter().map(|sockets| sockets.sender.handle()?.sender());
        let offers = offers.collect::<io::Result<_>>().map_err(failed)?;
        let (local, sender) = (socket.local().map_err(failed)?, socket.handle().map_err(failed)?);
        self.endpoints.push(Endpoint::new(local, Box::new(socket), offers, unknown));
        self.senders.push(Arc::new(sender));
        self.bundle_sockets.push(bundle_sockets);
        Ok(())
    }

    /// Creates a port on a substitute network, such as the simulator's.
    pub fn from_parts(
        local: SocketAddr,
        socket: Box<dyn Outside>,
        sender: Arc<dyn MeshSender>,
        spawn: Spawner,
    ) -> MeshPort {
        let endpoints = vec![Endpoint::new(local, socket, Vec::new(), None)];
        MeshPort { endpoints, senders: vec![sender], bundle_sockets: Vec::new(), spawn }
    }

    /// Returns the local address of each path.
    pub fn local(&self) -> Vec<SocketAddr> {
        self.endpoints.iter().map(|endpoint| endpoint.local).collect()
    }
}

impl fmt::Debug for MeshPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MeshPort({:?})", self.local())
    }
}

impl Mesh {
    /// Starts the event loop, which sends each peer a heartbeat every `probe_ms`.
    pub fn start(
        port: MeshPort,
        keys: Arc<dyn KeySource>,
        heartbeat: Box<dyn HeartbeatHandler>,
        probe_ms: u64,
    ) -> io::Result<Mesh> {
        let poller = Poller::new()?;
        let shared = Arc::new(MeshState { senders: port.senders, ..MeshState::default() });
        let (tracker, resender) = resend::pair();
        let mesh = Mesh(Arc::new(MeshHandle {
            shared: shared.clone(),
            waker: poller.waker(),
            tracker,
            keys: keys.clone(),
            bundle_sockets: Mutex::new(port.bundle_sockets),
        }));
        (port.spawn)(MeshLoop::new(port.endpoints, shared, keys, heartbeat, resender, probe_ms), poller)?;
        Ok(mesh)
    }

    /// Reloads the sessions and addresses now, instead of at the next heartbeat.
    pub fn refresh(&self) {
        self.0.waker.wake();
    }

    /// Sends one datagram without blocking. Returns false if the node is currently unreachable.
    pub fn send(&self, to: NodeId, kind: Kind, octets: &[u8]) -> bool {
        let sent = self.path(to).is_some_and(|path| {
            let mut frame = vec![0; octets.len() + OVERHEAD];
            frame[HEADROOM..][..octets.len()].copy_from_slice(octets);
            path.session.batch(1).seal(kind, &mut frame).is_ok()
                && self.0.shared.senders[path.source].send(path.address, &frame).is_ok()
        });
        if !sent {
            self.0.shared.count(MeshDrop::NoPath, 1);
        }
        sent
    }

    /// Returns the path to a node, for callers that seal batches and send them through `outside`.
    pub fn path(&self, to: NodeId) -> Option<PeerPath> {
        self.0.shared.peers.load().get(&to)?.path()
    }

    /// Returns the path for packets to a node, either direct or by the detour.
    pub fn path_or_detour(&self, to: NodeId) -> Option<PeerPath> {
        self.path(self.0.shared.detour.load().next_hop(to)).or_else(|| self.path(to))
    }

    /// Sets whether relayed IKE messages ask for an acknowledgement, which all nodes must understand.
    pub fn set_resends_ike(&self, is_enabled: bool) {
        self.0.tracker.set_enabled(is_enabled);
    }

    pub fn set_detour(&self, detour: Detour) {
        if **self.0.shared.detour.load() != detour {
            self.0.shared.detour.store(Arc::new(detour));
        }
    }

    /// Returns a handle to each socket for sending batches, indexed by `PeerPath::source`. They must not be read,
    /// because the mesh thread receives all input.
    pub fn outside(&self) -> io::Result<Vec<Box<dyn Outside>>> {
        self.0.shared.senders.iter().map(|sender| sender.sender()).collect()
    }

    /// Sets the sink for frames of one kind, replacing any previous one. It runs on the mesh thread and must be fast.
    pub fn set_sink(&self, kind: Kind, sink: impl FnMut(&[Frame], &mut [u8]) + Send + 'static) {
        *self.0.shared.sinks[kind as usize].lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Box::new(sink));
    }

    /// Returns the drop counters by reason.
    pub fn drops(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        MeshDrop::ALL.into_iter().map(|reason| (reason.label(), self.0.shared.dropped(reason)))
    }
}

impl MeshState {
    fn count(&self, reason: MeshDrop, number: u64) {
        self.dropped[reason as usize].fetch_add(number, Ordering::Relaxed);
    }

    fn dropped(&self, reason: MeshDrop) -> u64 {
        self.dropped[reason as usize].load(Ordering::Relaxed)
    }
}

impl std::ops::Drop for MeshHandle {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.waker.wake();
    }
}

impl fmt::Debug for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mesh").field("peers", &self.0.shared.peers.load()).finish_non_exhaustive()
    }
}
