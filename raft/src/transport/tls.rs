//! `TlsLinks`: this node's connections to all other members, over mutual TLS 1.3.
//!
//! ```text
//!   bind ─> set_credentials ─┬─> accepts members and joining nodes
//!           attach ──────────┴─> follows the membership: one connection per lane to each other member
//!   detach ─> closes everything
//! ```
//!
//! Each node dials every other node on four lanes, so each pair has eight connections. A node sends requests on the
//! connections that it dialled and responds on those that it accepted. All are established in advance.
//!
//! A member is dialled at the addresses that it announces in its `Hello` for as long as that connection lasts, and
//! otherwise at those in the membership. A node with new addresses can thus be reached, and can vote, before the log
//! records them.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::{Mutex, MutexGuard};
use rustls::{AlertDescription, CertificateError, ConnectionCommon, SideData};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::configs::{KEYS_CHANGED, TlsConfigs};
use super::counters::{LinkCounters, LinkRefusal};
use super::lanes::Lanes;
use super::message::Body;
use super::notice::FormerIdentity;
use super::paths::{PathState, PathTable};
use super::peers::{LinkState, PeerTable, Peers};
use super::session::{KEY_LEN, Session, Sessions};
use super::wire::{Liveness, Wire};
use super::{
    Attachment, BoxFuture, Handler, JoinHandler, Lane, Link, LinkError, Links, MemberMap, accept, dial,
    listener,
};
use crate::pki::{Credentials, PkiError, Subject, Trust};
use crate::state::{NodeId, addresses};
use crate::store::Peer;
use crate::timing::Timing;

/// The ALPN identifiers (RFC 7301) for members and for joining nodes.
pub const ALPN_MEMBER: &[u8] = b"pontoon/1";
pub const ALPN_JOIN: &[u8] = b"pontoon-join/1";

/// The version of the protocol that follows the greeting.
pub const VERSION: u32 = 1;

/// The exporter label for datagram keys (RFC 8446, 7.5).
pub(super) const EXPORTER_LABEL: &[u8] = b"EXPORTER-pontoon-datagrams";

/// A handler that maps the sender and payload of an RPC to its response. The payloads are opaque to this crate.
pub type PeerRpcHandler = Arc<dyn Fn(NodeId, Vec<u8>) -> BoxFuture<'static, Vec<u8>> + Send + Sync>;

/// Returns how much longer than usual a member may take to respond, because it or this node is known to pause.
pub type StallAllowance = Arc<dyn Fn(NodeId) -> Duration + Send + Sync>;

/// A handle to this node's links. Clones share the same connections.
#[derive(Clone)]
pub struct TlsLinks {
    shared: Arc<LinksContext>,
}

/// The timeouts of the links, derived from Raft's timing.
#[derive(Clone, Copy, Debug)]
pub struct LinkTiming {
    pub connect: Duration,
    /// The time after which a connection attempt is joined by one on the next path.
    pub next_path: Duration,
    pub handshake: Duration,
    /// For the urgent lane, whose closure signals that a member is gone.
    pub urgent: Liveness,
    /// For the other lanes, where a response may be queued behind a long frame.
    pub bulk: Liveness,
    /// The idle time after which an inbound connection is closed. A live dialling side pings more often.
    pub idle_timeout: Duration,
    /// The time for which one burst of a long transfer may occupy the link.
    pub burst: Duration,
}

impl LinkTiming {
    fn new(timing: &Timing) -> LinkTiming {
        LinkTiming {
            connect: 2 * timing.election_max,
            next_path: timing.heartbeat,
            handshake: 8 * timing.election_max,
            urgent: Liveness { ping_interval: timing.idle_check(), dead_after: 4 * timing.election_max },
            bulk: Liveness { ping_interval: timing.proposal / 5, dead_after: timing.proposal },
            idle_timeout: 2 * timing.proposal,
            burst: timing.heartbeat,
        }
    }

    pub fn liveness(&self, lane: Lane) -> Liveness {
        if lane == Lane::Urgent { self.urgent } else { self.bulk }
    }
}

/// A peer that TLS has authenticated, and the configurations of that handshake.
pub struct Authenticated {
    pub peer: Subject,
    pub configs: Arc<TlsConfigs>,
}

/// The state that is reset when this node stops being a member.
#[derive(Default)]
struct MemberState {
    identity: Option<(Subject, Arc<TlsConfigs>)>,
    former: Vec<FormerIdentity>,
    attachment: Option<Attachment>,
    peers: BTreeMap<NodeId, Dialled>,
    accepted: HashMap<(NodeId, Lane), Accepted>,
    /// The last connection that this node dialled on each lane, and the peer that answered.
    outbound: HashMap<(NodeId, Lane), (Subject, Weak<Wire>)>,
    listening: Option<Task>,
    following: Option<Task>,
}

impl MemberState {
    fn is_current(&self, configs: &Arc<TlsConfigs>) -> bool {
        self.identity.as_ref().is_some_and(|(_, current)| Arc::ptr_eq(current, configs))
    }
}

/// An inbound connection.
struct Accepted {
    peer: Subject,
    /// Dropping it closes the connection.
    end: oneshot::Sender<()>,
    /// The addresses that the member announced, if any.
    addresses: Vec<SocketAddr>,
}

/// The state shared by all tasks of the links.
pub struct LinksContext {
    /// See `Links::appended_bytes`.
    pub appended_bytes: AtomicU64,
    /// Never empty.
    listening: Vec<SocketAddr>,
    /// The addresses that this node announces.
    pub announced: OnceLock<String>,
    pub paths: PathTable,
    pub timing: LinkTiming,
    pub peer_table: PeerTable,
    pub sessions: Sessions,
    pub counters: LinkCounters,
    on_rpc: OnceLock<(PeerRpcHandler, Handle)>,
    on_join: OnceLock<Arc<dyn JoinHandler>>,
    stall_allowance: OnceLock<StallAllowance>,
    member_state: Mutex<MemberState>,
}

/// The lanes to one member, and the tasks that maintain them until this value is dropped.
struct Dialled {
    lanes: Arc<Lanes>,
    _tasks: [Task; Lane::ALL.len()],
}

impl TlsLinks {
    /// Listens on `advertise`. All connections are refused until this node is a member.
    pub async fn bind(advertise: SocketAddr, timing: &Timing) -> io::Result<TlsLinks> {
        TlsLinks::bind_all(advertise, &[], timing).await.map_err(|(_, error)| error)
    }

    /// Like `bind`, with the addresses of `further` paths. An error names the address that failed.
    pub async fn bind_all(
        first: SocketAddr,
        further: &[SocketAddr],
        timing: &Timing,
    ) -> Result<TlsLinks, (SocketAddr, io::Error)> {
        let listeners = listener::open_all(&[&[first], further].concat())?;
        let listening: io::Result<_> = listeners.iter().map(TcpListener::local_addr).collect();
        let shared = Arc::new(LinksContext {
            appended_bytes: AtomicU64::new(0),
            listening: listening.map_err(|error| (first, error))?,
            announced: OnceLock::new(),
            paths: PathTable::default(),
            timing: LinkTiming::new(timing),
            peer_table: PeerTable::default(),
            sessions: Sessions::default(),
            counters: LinkCounters::default(),
            on_rpc: OnceLock::new(),
            on_join: OnceLock::new(),
            stall_allowance: OnceLock::new(),
            member_state: Mutex::default(),
        });
        let listening = Task::spawn(accept::listen(shared.clone(), listeners));
        shared.member_state().listening = Some(listening);
        Ok(TlsLinks { shared })
    }

    /// Returns the first listening address.
    pub fn address(&self) -> SocketAddr {
        self.shared.listening[0]
    }

    /// Makes this node tell each member that it dials where it listens. Call it before the node becomes a member.
    pub fn announce(&self) {
        self.shared.announced.get_or_init(|| addresses::join(&self.shared.listening));
    }

    /// Sets the state of all paths to `node`. Connections on a path that has failed move to another.
    pub fn set_paths(&self, node: NodeId, paths: &[(SocketAddr, PathState)]) {
        self.shared.paths.set(node, paths);
    }

    /// Returns the reachability of the members, updated as soon as a connection is made or lost.
    pub fn peers(&self) -> watch::Receiver<Peers> {
        self.shared.peer_table.watch()
    }

    /// Returns the session for sealing datagrams to `node`, once it has been dialled.
    pub fn session_to(&self, node: NodeId) -> Option<Arc<Session>> {
        self.shared.sessions.to(node)
    }

    /// Returns the session with the id from an inbound datagram.
    pub fn session(&self, id: u64) -> Option<Arc<Session>> {
        self.shared.sessions.from(id)
    }

    /// Returns the ids that `session` may know.
    pub fn session_ids(&self) -> Vec<u64> {
        self.shared.sessions.inbound_ids()
    }

    /// Sends an RPC to `node`. After `Unreachable`, nothing was sent; after any other error, the request may have
    /// arrived.
    pub async fn rpc(&self, node: NodeId, payload: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, LinkError> {
        let started = Instant::now();
        let unreachable = || LinkError::Unreachable(format!("no link to node {node}"));
        let lanes = self.shared.lanes(node).ok_or_else(unreachable)?;
        let wire = lanes.wire_after_switch(Lane::Rpc, self.shared.timing.connect.min(timeout)).await;
        let (wire, left) = (wire.ok_or_else(unreachable)?, timeout.saturating_sub(started.elapsed()));
        match wire.request(Body::RpcRequest(payload), left).await? {
            Body::RpcResponse(payload) => Ok(payload),
            _ => Err(LinkError::Failed("the response does not match the request".into())),
        }
    }

    /// Sets the handler for inbound RPCs. Call it once, before the node becomes a member. The handler runs on the
    /// caller's runtime, so that it cannot delay the links.
    pub fn on_rpc(&self, handler: PeerRpcHandler) {
        let set = self.shared.on_rpc.set((handler, Handle::current()));
        assert!(set.is_ok(), "the RPC handler is set only once");
    }

    /// Sets the handler for joining nodes. Call it once.
    pub fn on_join(&self, handler: Arc<dyn JoinHandler>) {
        assert!(self.shared.on_join.set(handler).is_ok(), "the join handler is set only once");
    }

    /// Keeps a silent connection open for that much longer. Only the first call has an effect.
    pub fn allow_stalls(&self, allowance: StallAllowance) {
        let _ = self.shared.stall_allowance.set(allowance);
    }

    pub fn counters(&self) -> &LinkCounters {
        &self.shared.counters
    }
}

impl Links for TlsLinks {
    fn link(&self, to: NodeId, _: &Peer, lane: Lane) -> Option<Arc<dyn Link>> {
        self.shared.lanes(to)?.open_wire(lane).map(|wire| wire as Arc<dyn Link>)
    }

    fn set_credentials(&self, credentials: &Credentials, trust: &Trust) -> Result<(), PkiError> {
        let (me, configs) = (credentials.subject()?, Arc::new(TlsConfigs::new(credentials, trust)?));
        let mut member_state = self.shared.member_state();
        let MemberState { identity, attachment, peers, accepted, outbound, .. } = &mut *member_state;
        let has_new_key = identity.replace((me, configs.clone())).is_some_and(|(before, _)| before != me);
        let Some(attachment) = attachment.as_ref() else { return Ok(()) };
        let is_admitted = |peer: &Subject| configs.authorize(attachment, peer).is_ok();
        accepted.retain(|_, inbound| is_admitted(&inbound.peer));
        self.shared.sessions.retain_inbound(|node, key| is_admitted(&Subject { node, key, ..me }));
        for (_, (peer, wire)) in outbound.extract_if(|_, (peer, _)| has_new_key || !is_admitted(peer)) {
            if let Some((dialled, wire)) = peers.get(&peer.node).zip(wire.upgrade()) {
                dialled.lanes.begin_switch();
                wire.end(KEYS_CHANGED);
            }
        }
        Ok(())
    }

    fn set_former_credentials(&self, former: &[Credentials]) -> Result<(), PkiError> {
        self.shared.member_state().former =
            former.iter().map(FormerIdentity::new).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn appended_bytes(&self) -> u64 {
        self.shared.appended_bytes.load(Ordering::Relaxed)
    }

    fn attach(&self, attachment: Attachment) {
        let membership = attachment.membership.clone();
        let mut member_state = self.shared.member_state();
        member_state.attachment = Some(attachment);
        member_state.following = Some(Task::spawn(follow_membership(self.shared.clone(), membership)));
        if member_state.listening.is_none() {
            member_state.listening = Some(Task::spawn(listen_again(self.shared.clone())));
        }
    }

    fn detach(&self) {
        let mut member_state = std::mem::take(&mut *self.shared.member_state());
        for node in std::mem::take(&mut member_state.peers).into_keys() {
            self.shared.peer_table.remove(node);
            self.shared.sessions.forget(node);
        }
    }
}

/// The reason with which a stopping node refuses a connection.
pub(super) const SHUTTING_DOWN: &str = "this node is shutting down";

/// Keeps the connections in line with the membership.
async fn follow_membership(shared: Arc<LinksContext>, mut membership: watch::Receiver<MemberMap>) {
    loop {
        let current = membership.borrow_and_update().clone();
        shared.reconcile(&current);
        if membership.changed().await.is_err() {
            return;
        }
    }
}

/// Listens again after a `detach`.
async fn listen_again(shared: Arc<LinksContext>) {
    const RETRY: Duration = Duration::from_secs(1);
    loop {
        match listener::open_all(&shared.listening) {
            Ok(listeners) => return accept::listen(shared, listeners).await,
            Err((address, error)) => tracing::error!(%address, %error, "cannot listen"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

impl LinksContext {
    pub fn stall_allowance(&self, node: NodeId) -> Duration {
        self.stall_allowance.get().map(|allowance| allowance(node)).unwrap_or_default()
    }

    fn member_state(&self) -> MutexGuard<'_, MemberState> {
        self.member_state.lock()
    }

    fn reconcile(self: &Arc<Self>, membership: &MemberMap) {
        let state = self.cluster().map(|cluster| cluster.state()).unwrap_or_default();
        let mut member_state = self.member_state();
        let Some(me) = member_state.attachment.as_ref().map(|attachment| attachment.node) else { return };
        let stays = |node: &NodeId| *node != me && membership.contains_key(node);
        // A node that is catching up replays old memberships, which may not include the leader that sends them.
        let is_future_member =
            |node: &NodeId| node.0 > state.applied() || state.members().get(*node).is_some();
        let MemberState { accepted, peers, outbound, .. } = &mut *member_state;
        let is_admitted = |node: &NodeId| stays(node) || is_future_member(node) && !peers.contains_key(node);
        accepted.retain(|(node, _), _| is_admitted(node));
        outbound.retain(|(node, _), _| stays(node));
        self.sessions.retain_inbound(|node, _| is_admitted(&node));
        for (node, _) in member_state.peers.extract_if(.., |node, _| !stays(node)) {
            tracing::info!(%node, "member removed; closing its links");
            self.peer_table.remove(node);
            self.sessions.forget(node);
            self.paths.set(node, &[]);
        }
        for (&node, peer) in membership.iter().filter(|(node, _)| stays(node)) {
            self.dial(&mut member_state, node, peer);
        }
    }

    /// Dials `node` at its announced addresses, or else at the `recorded` ones, unless it is already dialled there.
    fn dial(self: &Arc<Self>, member_state: &mut MemberState, node: NodeId, recorded: &Peer) {
        let inbound = member_state.accepted.get(&(node, Lane::Urgent));
        let announcing = inbound.filter(|inbound| !inbound.end.is_closed() && !inbound.addresses.is_empty());
        let address =
            announcing.map_or_else(|| recorded.address.clone(), |it| addresses::join(&it.addresses));
        let peer = Peer { name: recorded.name.clone(), address };
        let known = member_state.peers.get(&node).map(|dialled| &dialled.lanes.peer);
        if known == Some(&peer) {
            return;
        }
        self.peer_table.add(node, &peer.address);
        if let Some(known) = known {
            tracing::info!(%node, from = known.address, to = peer.address, "a member's address has changed");
            self.peer_table.set(node, LinkState::Down, Some("the address has changed"));
        }
        member_state.peers.insert(node, Dialled::new(self, node, &peer));
    }

    /// Follows the announcement of a dialled member, after its inbound connection has opened or closed.
    pub fn follow_announcement(self: &Arc<Self>, node: NodeId) {
        let mut member_state = self.member_state();
        let attachment = member_state.attachment.as_ref();
        let recorded = attachment.and_then(|attachment| attachment.membership.borrow().get(&node).cloned());
        if let Some(recorded) = recorded.filter(|_| member_state.peers.contains_key(&node)) {
            self.dial(&mut member_state, node, &recorded);
        }
    }

    /// Returns the addresses at which `node` is connected now, if `announced` has none of them.
    pub fn connected_elsewhere(&self, node: NodeId, announced: &[SocketAddr]) -> Option<String> {
        let lanes = self.lanes(node).filter(|lanes| lanes.open_wire(Lane::Urgent).is_some())?;
        let overlaps = addresses::parse(&lanes.peer.address).iter().any(|known| announced.contains(known));
        (!announced.is_empty() && !overlaps).then(|| lanes.peer.address.clone())
    }

    /// Returns whether another member advertises this address.
    pub fn is_member_address(&self, host: IpAddr) -> bool {
        let has_host = |dialled: &Dialled| {
            addresses::parse(&dialled.lanes.peer.address).iter().any(|it| it.ip() == host)
        };
        self.member_state().peers.values().any(has_host)
    }

    fn lanes(&self, node: NodeId) -> Option<Arc<Lanes>> {
        self.member_state().peers.get(&node).map(|dialled| dialled.lanes.clone())
    }

    /// Returns this node's subject and TLS configurations. Returns `None` while the log is still being opened, because
    /// a peer that receives an explicit refusal waits much longer before it redials.
    pub fn identity(&self) -> Option<(Subject, Arc<TlsConfigs>)> {
        let member_state = self.member_state();
        member_state.identity.clone().filter(|_| member_state.attachment.is_some())
    }

    pub fn cluster(&self) -> Option<Arc<dyn Handler>> {
        let cluster = self.member_state().attachment.as_ref().map(|attachment| attachment.cluster.clone());
        cluster?.upgrade()
    }

    /// Passes an RPC from another node to the handler and returns the response.
    pub fn handle_rpc(&self, from: NodeId, payload: Vec<u8>) -> impl Future<Output = Body> + Send + use<> {
        let answer = self.on_rpc.get().map(|(handler, runtime)| runtime.spawn(handler(from, payload)));
        async move {
            match answer {
                None => Body::Failed("no RPC handler is set yet".into()),
                Some(answer) => match answer.await {
                    Ok(payload) => Body::RpcResponse(payload),
                    Err(_) => Body::Failed("the RPC handler failed".into()),
                },
            }
        }
    }

    pub(super) fn former_identities(&self) -> Vec<FormerIdentity> {
        self.member_state().former.clone()
    }

    pub fn join_handler(&self) -> Option<Arc<dyn JoinHandler>> {
        self.on_join.get().cloned()
    }

    /// Checks whether a node with a valid certificate may connect.
    pub fn authorize(&self, it: &Authenticated) -> Result<(), (LinkRefusal, String)> {
        let attachment = self.member_state().attachment.clone();
        let stopped = || (LinkRefusal::Uninitialized, SHUTTING_DOWN.to_owned());
        it.configs.authorize(&attachment.ok_or_else(stopped)?, &it.peer)
    }

    /// Registers the session of an inbound connection. Fails if the keys have changed during its handshake.
    pub fn register_session(&self, it: &Authenticated, session: Session) -> Result<(), String> {
        let member_state = self.member_state();
        if !member_state.is_current(&it.configs) {
            return Err(KEYS_CHANGED.into());
        }
        self.sessions.add_inbound(session, it.peer.key);
        Ok(())
    }

    /// Registers an outbound connection and its session. Fails if the keys have changed during its handshake.
    pub fn register_outbound(
        &self,
        it: &Authenticated,
        lane: Lane,
        wire: &Arc<Wire>,
        session: Option<Session>,
    ) -> Result<(), String> {
        let mut member_state = self.member_state();
        if !member_state.is_current(&it.configs) {
            return Err(KEYS_CHANGED.into());
        }
        member_state.outbound.insert((it.peer.node, lane), (it.peer, Arc::downgrade(wire)));
        if let Some(session) = session {
            self.sessions.set_outbound(it.peer.node, session);
        }
        Ok(())
    }

    /// Registers an inbound connection and closes the previous one on that lane. The receiver resolves when this one
    /// must close.
    pub fn register_inbound(
        &self,
        it: &Authenticated,
        lane: Lane,
        addresses: Vec<SocketAddr>,
    ) -> Option<oneshot::Receiver<()>> {
        let (end, ended) = oneshot::channel();
        let mut member_state = self.member_state();
        if !member_state.is_current(&it.configs) {
            return None;
        }
        let node = it.peer.node;
        // The node may have been removed during its handshake, after `reconcile` closed its other connections.
        if member_state.attachment.as_ref()?.is_removed(node) {
            self.sessions.forget(node);
            return None;
        }
        member_state.accepted.insert((node, lane), Accepted { peer: it.peer, end, addresses });
        if let Some(dialled) = member_state.peers.get(&node) {
            dialled.lanes.nudge();
        }
        Some(ended)
    }

    /// Notifies Raft that entries can be sent to `node` again, which ends its backoff.
    pub fn notify_reachable(&self, node: NodeId) {
        if let Some(cluster) = self.cluster() {
            crate::task::spawn(async move { cluster.reachable_again(node).await });
        }
    }

    /// Exports from `connection` the session for datagrams from `from` to `to`.
    pub fn session<D: SideData>(
        &self,
        connection: &ConnectionCommon<D>,
        from: NodeId,
        to: NodeId,
    ) -> Result<Session, String> {
        let context = [from.0.to_be_bytes(), to.0.to_be_bytes()].concat();
        let exported = connection
            .export_keying_material([0; 8 + KEY_LEN], EXPORTER_LABEL, Some(&context))
            .map_err(|error| error.to_string())?;
        Ok(Session::new(from, &exported))
    }

    pub fn refuse(&self, reason: LinkRefusal, from: SocketAddr, why: &str) {
        if self.counters.count(reason) {
            tracing::warn!(%from, reason = reason.label(), %why, "refused a connection");
        }
    }

    pub fn refuse_member(&self, reason: LinkRefusal, node: NodeId, why: &str) {
        if self.counters.count(reason) {
            tracing::warn!(%node, reason = reason.label(), %why, "closed a member's connection");
        }
    }
}

impl Dialled {
    fn new(shared: &Arc<LinksContext>, node: NodeId, peer: &Peer) -> Dialled {
        let lanes = Arc::new(Lanes::new(node, peer));
        let _tasks = Lane::ALL.map(|lane| Task::spawn(dial::maintain(shared.clone(), lanes.clone(), lane)));
        Dialled { lanes, _tasks }
    }
}

/// A task that is aborted on drop.
struct Task(JoinHandle<()>);

impl Task {
    fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task(crate::task::spawn(task))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Describes a TLS rejection by either side. Returns `None` for a network error.
pub fn tls_reason(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    Some(match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => "the peer's certificate is not from this cluster".into(),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => "another node answers at this address".into(),
        rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError | AlertDescription::BadCertificate,
        ) => "the peer rejected this node's certificate as not from its cluster".into(),
        rustls::Error::NoCertificatesPresented => "the peer sent no certificate".into(),
        other => other.to_string(),
    })
}

impl fmt::Debug for TlsLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = self.shared.peer_table.watch();
        f.debug_struct("TlsLinks").field("peers", &*peers.borrow()).finish_non_exhaustive()
    }
}
