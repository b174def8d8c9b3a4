//! The state that the tasks of the links share: this node's identity, and its connections to each member.
//!
//! A member is dialled at the addresses that it announces in its `Hello` for as long as that connection lasts, and
//! otherwise at those in the membership. A node with new addresses can thus be reached, and can vote, before the log
//! records them.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustls::{ConnectionCommon, SideData};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::configs::{KEYS_CHANGED, TlsConfigs};
use super::counters::{LinkCounters, LinkRefusal};
use super::lanes::Lanes;
use super::message::Body;
use super::notice::FormerIdentity;
use super::paths::PathTable;
use super::peers::{LinkState, PeerTable};
use super::session::{KEY_LEN, Session, Sessions};
use super::wire::{Liveness, Wire};
use super::{Attachment, BoxFuture, Handler, JoinHandler, Lane, MemberMap, dial};
use crate::pki::Subject;
use crate::state::{NodeId, addresses};
use crate::store::Peer;
use crate::timing::Timing;

/// The exporter label for datagram keys (RFC 8446, 7.5).
pub(super) const EXPORTER_LABEL: &[u8] = b"EXPORTER-pontoon-datagrams";

/// A handler that maps the sender and payload of an RPC to its response. The payloads are opaque to this crate.
pub type PeerRpcHandler = Arc<dyn Fn(NodeId, Vec<u8>) -> BoxFuture<'static, Vec<u8>> + Send + Sync>;

/// Returns how much longer than usual a member may take to respond, because it or this node is known to pause.
pub type StallAllowance = Arc<dyn Fn(NodeId) -> Duration + Send + Sync>;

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
pub struct MemberState {
    pub identity: Option<(Subject, Arc<TlsConfigs>)>,
    pub former: Vec<FormerIdentity>,
    pub attachment: Option<Attachment>,
    pub peers: BTreeMap<NodeId, Dialled>,
    pub accepted: HashMap<(NodeId, Lane), Accepted>,
    /// The last connection that this node dialled on each lane, and the peer that answered.
    pub outbound: HashMap<(NodeId, Lane), (Subject, Weak<Wire>)>,
    pub listening: Option<Task>,
    pub following: Option<Task>,
}

impl MemberState {
    fn is_current(&self, configs: &Arc<TlsConfigs>) -> bool {
        self.identity.as_ref().is_some_and(|(_, current)| Arc::ptr_eq(current, configs))
    }
}

/// An inbound connection.
pub struct Accepted {
    pub peer: Subject,
    /// Dropping it closes the connection.
    pub end: oneshot::Sender<()>,
    /// The addresses that the member announced, if any.
    pub addresses: Vec<SocketAddr>,
}

/// The state shared by all tasks of the links.
pub struct LinksContext {
    /// See `Links::appended_bytes`.
    pub appended_bytes: AtomicU64,
    /// Never empty.
    pub listening: Vec<SocketAddr>,
    /// The addresses that this node announces.
    pub announced: OnceLock<String>,
    pub paths: PathTable,
    pub timing: LinkTiming,
    pub peer_table: PeerTable,
    pub sessions: Sessions,
    pub counters: LinkCounters,
    pub on_rpc: OnceLock<(PeerRpcHandler, Handle)>,
    pub on_join: OnceLock<Arc<dyn JoinHandler>>,
    pub stall_allowance: OnceLock<StallAllowance>,
    member_state: Mutex<MemberState>,
}

/// The lanes to one member, and the tasks that maintain them until this value is dropped.
pub struct Dialled {
    pub lanes: Arc<Lanes>,
    _tasks: [Task; Lane::ALL.len()],
}

/// The reason with which a stopping node refuses a connection.
pub(super) const SHUTTING_DOWN: &str = "this node is shutting down";

/// Keeps the connections in line with the membership.
pub async fn follow_membership(shared: Arc<LinksContext>, mut membership: watch::Receiver<MemberMap>) {
    loop {
        let current = membership.borrow_and_update().clone();
        shared.reconcile(&current);
        if membership.changed().await.is_err() {
            return;
        }
    }
}

impl LinksContext {
    pub fn new(listening: Vec<SocketAddr>, timing: &Timing) -> LinksContext {
        LinksContext {
            appended_bytes: AtomicU64::new(0),
            listening,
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
        }
    }

    pub fn stall_allowance(&self, node: NodeId) -> Duration {
        self.stall_allowance.get().map(|allowance| allowance(node)).unwrap_or_default()
    }

    pub fn member_state(&self) -> MutexGuard<'_, MemberState> {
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

    pub fn lanes(&self, node: NodeId) -> Option<Arc<Lanes>> {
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
pub struct Task(JoinHandle<()>);

impl Task {
    pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task(crate::task::spawn(task))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
