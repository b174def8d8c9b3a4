//! Wires up a member's failover components: mesh datagrams, lease renewal, failure detection, takeover and elections.
//! Started once the incarnation is committed.
//!
//! ```text
//!   links ── sessions ──> mesh ── heartbeats, acks ──> heartbeat ──┬── lease ──> datapath workers
//!     │                                                            └── monitor ──┬── takeover  (as leader)
//!     └── closed, refused ───────────────────────────────────────────────────────┴── election  (as follower)
//! ```

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use ipsec::types::Incarnation;
use node_io::clock::{Clock, SystemClock};
use node_observe::Observe;
use raft::state::{NodeId, State, addresses};
use raft::transport::{PathState, Peers, TlsLinks};
use raft::{Cluster, WeakCluster, transport};
use tokio::sync::watch;

use crate::cluster::mesh::{Detour, KeySource, Mesh, MeshPort, Session};
use crate::daemon::node::Node;
use crate::failover::checks::{self, CheckContext};
use crate::failover::fencing::FenceTable;
use crate::failover::hang::HangDetector;
use crate::failover::heartbeat::{Heartbeat, HeartbeatParts};
use crate::failover::judgement::{Symptoms, echo};
use crate::failover::lease_length::CEILING_MS;
use crate::failover::liveness::PeerState;
use crate::failover::monitor::PeerMonitor;
use crate::failover::replay_checkpoint::mirrored;
use crate::failover::takeover::Takeovers;
use crate::failover::{election, leadership, takeover, witness};
use crate::segment::NodeContext;
use crate::tasks::health::faults;

/// Interval between metric updates.
const METRICS_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between updates of the detour through the leader, while it is in use and otherwise.
const DETOUR_INTERVAL: Duration = Duration::from_millis(20);
const DETOUR_IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// The connections to the other nodes: their states and session keys.
pub trait PeerLinks: Send + Sync {
    fn peers(&self) -> watch::Receiver<Peers>;

    /// Returns the session for sealing datagrams to `node`.
    fn session_to(&self, node: NodeId) -> Option<Arc<transport::Session>>;

    /// Returns the session with this ID, for opening datagrams.
    fn session(&self, id: u64) -> Option<Arc<transport::Session>>;

    /// Returns the IDs of these sessions, for the kernel's steering. A substitute network needs none.
    fn session_ids(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Sets the state of all paths to `node`, so that connections leave those that have failed.
    fn set_paths(&self, node: NodeId, paths: &[(SocketAddr, PathState)]);
}

impl PeerLinks for TlsLinks {
    fn peers(&self) -> watch::Receiver<Peers> {
        TlsLinks::peers(self)
    }

    fn session_to(&self, node: NodeId) -> Option<Arc<transport::Session>> {
        TlsLinks::session_to(self, node)
    }

    fn session(&self, id: u64) -> Option<Arc<transport::Session>> {
        TlsLinks::session(self, id)
    }

    fn session_ids(&self) -> Vec<u64> {
        TlsLinks::session_ids(self)
    }

    fn set_paths(&self, node: NodeId, paths: &[(SocketAddr, PathState)]) {
        TlsLinks::set_paths(self, node, paths);
    }
}

/// Starts all failover components. The node then acknowledges heartbeats, and may write while others acknowledge its
/// own.
pub async fn start(
    node: &Node,
    ctx: &NodeContext,
    incarnation: Incarnation,
    port: MeshPort,
) -> io::Result<()> {
    let (links, timing, is_witness) = (node.peer_links.clone(), node.config.timing, node.config.is_witness());
    let peer_monitor = ctx.monitor.clone();
    let (cluster, worker, rpc) = (ctx.cluster.clone(), ctx.worker.clone(), ctx.rpc.clone());
    let me = cluster.node();
    let inherited_lease_ms = if cluster.state().has_adaptive_timing() { CEILING_MS } else { 0 };
    let fences = Arc::new(FenceTable::new(me, incarnation, SystemClock.now(), inherited_lease_ms));
    let lease = worker.lease().clone();
    let (to_wake, forwarding) = (worker.clone(), node.forwarding.clone());
    let parts = HeartbeatParts {
        me,
        incarnation,
        timing,
        lease,
        fences: fences.clone(),
        monitor: peer_monitor.clone(),
        hangs: HangDetector::start(timing, worker.clone(), ctx.hangs.clone(), ctx.observe.clone()),
        on_lease_regained: Box::new(move || to_wake.wake_all()),
        on_leased_round: Box::new(move || forwarding.refresh()),
    };
    let keys = Arc::new(ClusterKeys {
        cluster: cluster.downgrade(),
        links: links.clone(),
        seen: Mutex::default(),
        monitor: peer_monitor.clone(),
    });
    let heartbeat = Box::new(Heartbeat::new(cluster.downgrade(), parts));
    let mesh = Mesh::start(port, keys, heartbeat, timing.probe_ms)?;
    node.spawn("failover-metrics", export_metrics(ctx.observe.clone(), mesh.clone(), peer_monitor.clone()));
    if is_witness {
        witness::start(cluster.clone(), rpc.clone(), peer_monitor.clone(), &node.stop.subscribe());
    } else {
        mesh.connect_workers(&worker).await?;
    }

    cluster.follow_probes(Box::new(peer_monitor.clone()));
    let probes = peer_monitor.clone();
    rpc.allow_stalls(Arc::new(move |node| raft::Probes::lease_growth(&probes, node).unwrap_or_default()));
    takeover::register_handler(&rpc, cluster.clone(), fences.clone());
    let takeovers = Takeovers {
        cluster: cluster.clone(),
        monitor: peer_monitor.clone(),
        fences,
        rpc,
        cluster_clock: ctx.cluster_clock.clone(),
        settings: node.settings.clone(),
        standbys: Arc::default(),
    };
    node.spawn("takeover", takeovers.run());
    node.spawn("leadership", leadership::run(cluster.clone(), peer_monitor.clone()));
    node.spawn("fault-health", faults::watch(cluster.clone(), peer_monitor.clone(), ctx.observe.clone()));
    node.spawn("election", election::run(cluster, ctx.rpc.clone(), peer_monitor.clone()));
    node.spawn("links-watch", peer_monitor.clone().follow_links(links.peers()));
    node.spawn("detour", maintain_relay(mesh.clone(), ctx.cluster.clone(), peer_monitor.clone()));
    node.spawn("sessions", refresh_sessions(mesh.clone(), links));
    if !is_witness {
        let checkpoints = mirrored::send(
            ctx.checkpoints.clone(),
            ctx.cluster.clone(),
            worker,
            mesh.clone(),
            ctx.monitor.clone(),
        );
        node.spawn("checkpoint-sync", checkpoints);
    }
    Ok(())
}

/// Starts what needs no majority: the probes over TCP, and the network checks of a gateway.
pub fn start_checks(node: &Node, ctx: &NodeContext) {
    let round = Duration::from_millis(node.config.timing.probe_ms);
    node.spawn("echo", echo::run(ctx.cluster.clone(), ctx.monitor.clone(), round));
    election::starting::register_handler(&ctx.rpc, ctx.monitor.clone());
    let network = node.network.lock().unwrap_or_else(PoisonError::into_inner).take();
    let Some((network, impaired)) = network.zip(node.impaired.get().cloned()) else {
        return;
    };
    let NodeContext { cluster, rpc, monitor, observe, .. } = ctx.clone();
    let (data_dir, lease_ms) = (node.config.data_dir.clone(), node.config.timing.lease_ms);
    let context = CheckContext {
        cluster,
        rpc,
        monitor,
        observe,
        data_dir,
        lease_ms,
        impaired,
        evacuated: node.evacuated.clone(),
    };
    node.spawn("checks", checks::start(context, network));
}

/// Makes the mesh adopt a session as soon as its connection is established.
async fn refresh_sessions(mesh: Mesh, links: Arc<dyn PeerLinks>) {
    let mut peers = links.peers();
    while peers.changed().await.is_ok() {
        mesh.refresh();
    }
}

/// Routes packets for an owner through the leader if that owner is silent, or if probes to it are lost. The leader leaves
/// segments only with the nodes that it reaches. The detour uses one of a packet's two hops, so a migration in such a
/// network may lose packets.
///
/// It also enables the resending of relayed IKE messages when the cluster version allows it.
async fn maintain_relay(mesh: Mesh, cluster: Cluster, peer_monitor: PeerMonitor) {
    let mut changes = peer_monitor.subscribe();
    loop {
        let (me, state, leader) = (cluster.node(), cluster.state(), cluster.status().leader);
        let judgement = peer_monitor.judgement();
        let is_reached = |node: NodeId| {
            peer_monitor.state(node) == Some(PeerState::Alive)
                && ![&judgement.peers, &judgement.lasting]
                    .iter()
                    .filter_map(|it| it.get(&node))
                    .any(|it| it.any(Symptoms::RELAY))
        };
        let others = state.members().iter().map(|member| member.id).filter(|node| *node != me);
        let detour = Detour {
            unreachable: others.filter(|node| !is_reached(*node)).collect(),
            via: leader.filter(|leader| is_reached(*leader) && !state.members().is_witness(*leader)),
        };
        let interval = if detour.unreachable.is_empty() { DETOUR_IDLE_INTERVAL } else { DETOUR_INTERVAL };
        mesh.set_detour(detour);
        mesh.set_resends_ike(state.has_adaptive_timing());
        drop(state);
        let _ = tokio::time::timeout(interval, changes.changed()).await;
    }
}

/// Exports the mesh's drop counters, the false suspicions and the lease as metrics.
async fn export_metrics(observe: Observe, mesh: Mesh, peer_monitor: PeerMonitor) {
    let mut ticker = crate::runtime::aligned_ticker(METRICS_INTERVAL);
    let (mut dropped, mut suspected) = (BTreeMap::new(), 0);
    loop {
        ticker.tick().await;
        let metrics = observe.metrics();
        for (reason, now) in mesh.drops() {
            let before = dropped.insert(reason, now).unwrap_or(0);
            if now > before {
                metrics.esp_dropped(reason, now - before);
            }
        }
        let now = peer_monitor.false_suspicions();
        metrics.false_suspicions.inc_by(now - std::mem::replace(&mut suspected, now));
        let own = peer_monitor.own_status();
        let seconds = |ms: u64| ms as f64 / 1e3;
        metrics.lease_lapses.inc_by(own.lapses - metrics.lease_lapses.get());
        metrics.lease.set(seconds(own.lease.lease_ms));
        metrics.longest_pause.set(seconds(own.lease.pause_ms));
        metrics.majority_round_trip.set(seconds(own.lease.distance_ms));
        metrics.longest_round_trip.set(raft::Probes::longest_round_trip(&peer_monitor).as_secs_f64());
    }
}

/// Supplies the mesh with members from the applied state and sessions from the links, and passes on the state of its
/// paths.
struct ClusterKeys {
    cluster: WeakCluster,
    links: Arc<dyn PeerLinks>,
    /// The state at the last `take_peers_changed`.
    seen: Mutex<Weak<State>>,
    monitor: PeerMonitor,
}

impl KeySource for ClusterKeys {
    fn peers(&self) -> Vec<(NodeId, Vec<SocketAddr>)> {
        let Some(cluster) = self.cluster.upgrade() else { return Vec::new() };
        let (me, state) = (cluster.node(), cluster.state());
        let others = state.members().iter().filter(|member| member.id != me);
        others.map(|member| (member.id, addresses::parse(&member.address))).collect()
    }

    fn take_peers_changed(&self) -> bool {
        let Some(cluster) = self.cluster.upgrade() else { return true };
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut *seen, Arc::downgrade(&cluster.state()));
        !before.ptr_eq(&seen)
    }

    fn on_paths(&self, node: NodeId, paths: &[(SocketAddr, PathState)]) {
        self.links.set_paths(node, paths);
        self.monitor.reachability().set_paths(node, paths);
    }

    fn outgoing(&self, node: NodeId) -> Option<Session> {
        let session = self.links.session_to(node)?;
        Some(Session { id: session.id, node, secret: session.key.clone() })
    }

    fn incoming_ids(&self) -> Vec<u64> {
        self.links.session_ids()
    }

    fn incoming(&self, id: u64) -> Option<Session> {
        let session = self.links.session(id)?;
        Some(Session { id, node: session.node, secret: session.key.clone() })
    }
}
