//! The part of the daemon that needs no kernel: its shared handles, and the steps from an open log to the exit.
//!
//! ```text
//!   new ─> member_context ─> start_member ─> until_exit ─> shut_down
//! ```
//!
//! `Daemon` adds devices, sockets, steering and signals. The simulation and the unit tests supply fake ones instead.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use node_api::error::UserError;
use node_config::NodeConfig;
use node_config::active::CurrentGateway;
use node_config::crl_cache::CrlCache;
use node_datapath::{DatapathHandle, Reports};
use node_observe::{HealthCode, Observe};
use node_steering::filter_handle::FilterHandle;
use raft::join::JoinServer;
use raft::state::NewMember;
use raft::store::StoreError;
use raft::transport::Links;
use raft::{Cluster, Fatal, Options};
use tokio::sync::watch;

use super::failover::{self, PeerLinks};
use super::{member, restore};
use crate::cluster::applied;
use crate::cluster::member_watch::MemberWatch;
use crate::cluster::mesh::MeshPort;
use crate::cluster::replication::ReplicationMonitor;
use crate::cluster::rpc::Rpc;
use crate::cluster::settings::ClusterSettings;
use crate::cluster::time::ClusterClock;
use crate::failover::checks;
use crate::failover::hang::HangState;
use crate::failover::monitor::PeerMonitor;
use crate::failover::replay_checkpoint::ReplayCheckpoints;
use crate::history::{self, History};
use crate::radius::RadiusClient;
use crate::runtime::actor;
use crate::segment::mailboxes::Mailboxes;
use crate::segment::{NodeContext, dispatch};
use crate::tasks;

/// Time allowed for Raft to shut down.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Node {
    pub config: NodeConfig,
    pub observe: Observe,
    pub worker: DatapathHandle,
    pub rpc: Rpc,
    pub peer_monitor: PeerMonitor,
    pub replication: ReplicationMonitor,
    pub settings: ClusterSettings,
    pub clock: ClusterClock,
    pub mailboxes: Mailboxes,
    pub gateway: CurrentGateway,
    /// Once set, the exit of an actor is no longer a failure.
    pub stop: watch::Sender<bool>,
    pub(crate) peer_links: Arc<dyn PeerLinks>,
    pub(crate) history: History,
    pub(super) snat: crate::snat::SourceNat,
    pub(super) radius: RadiusClient,
    pub(super) hangs: HangState,
    pub(super) filter: FilterHandle,
    pub(crate) member: MemberWatch,
    /// The network of a gateway's checks, until the member takes it.
    pub(super) network: Mutex<Option<Box<dyn checks::Network>>>,
    /// Whether a gateway's host cannot carry traffic.
    pub(super) impaired: std::sync::OnceLock<watch::Receiver<bool>>,
    /// Set while the checks keep this node out of service.
    pub(super) evacuated: watch::Sender<bool>,
    pub(super) forwarding: node_steering::forward::Keepalive,
    /// Set when this node has left its cluster.
    left_cluster: watch::Sender<bool>,
    /// Why the member's actors could not start.
    start_failure: watch::Sender<Option<UserError>>,
}

/// The reason why a process ends.
#[derive(Clone, Debug)]
pub enum ExitReason {
    /// A signal requested the stop.
    Stopped,
    /// SIGHUP requested it. The process then ends by that signal, after which systemd starts it again.
    HungUp,
    /// The node left its cluster, and restarts without its state.
    LeftCluster,
    /// The cluster had a discontinuity that invalidates all in-memory state.
    Restarting,
    LogStopped(Fatal),
    /// The cluster continues with another history, so the data directory is no longer usable.
    Replaced(StoreError),
    StartFailed(UserError),
}

impl Node {
    pub fn new(
        config: NodeConfig,
        gateway: CurrentGateway,
        observe: Observe,
        worker: DatapathHandle,
        filter: FilterHandle,
        peer_links: Arc<dyn PeerLinks>,
        rpc: Rpc,
    ) -> Arc<Node> {
        let member = MemberWatch::default();
        applied::register_handler(&rpc, member.clone());
        Arc::new(Node {
            peer_monitor: PeerMonitor::new(config.timing.suspect_ms, config.timing.probe_ms),
            radius: RadiusClient::new(observe.clone()),
            settings: ClusterSettings::new(&config),
            config,
            gateway,
            observe,
            worker,
            filter,
            peer_links,
            rpc,
            replication: ReplicationMonitor::default(),
            clock: ClusterClock::default(),
            mailboxes: Mailboxes::default(),
            history: History::default(),
            snat: Default::default(),
            hangs: HangState::default(),
            member,
            stop: watch::Sender::new(false),
            network: Mutex::default(),
            impaired: Default::default(),
            evacuated: watch::Sender::new(false),
            forwarding: Default::default(),
            left_cluster: watch::Sender::new(false),
            start_failure: watch::Sender::new(None),
        })
    }

    pub fn cluster(&self) -> Option<Cluster> {
        self.member.get()
    }

    /// Spawns an actor whose exit terminates the process, unless the process is already stopping.
    pub fn spawn(&self, name: &'static str, actor: impl Future<Output = ()> + Send + 'static) {
        actor::spawn_critical(name, self.stop.subscribe(), actor);
    }

    /// Passes the reports of a gateway's packet workers to the segment actors.
    pub fn dispatch(&self, reports: Reports) {
        self.spawn(
            "dispatch",
            dispatch::run(
                reports,
                self.mailboxes.clone(),
                self.member.clone(),
                self.observe.clone(),
                self.config.has_own_addresses(),
            ),
        );
    }

    /// Returns whether `watch_network` would report a fault now.
    pub fn cannot_forward(&self) -> bool {
        let is_unable = |impaired: &watch::Receiver<bool>| *impaired.borrow() || self.gateway.is_unusable();
        *self.evacuated.borrow() || self.impaired.get().is_some_and(is_unable)
    }

    /// Makes a gateway give up its segments while its host is `impaired`, or its checks of `network` fail.
    pub fn watch_network(&self, network: Box<dyn checks::Network>, impaired: watch::Receiver<bool>) {
        *self.network.lock().unwrap_or_else(PoisonError::into_inner) = Some(network);
        let impaired = self.impaired.get_or_init(|| impaired).clone();
        let (evacuated, member) = (self.evacuated.subscribe(), self.member.clone());
        self.spawn("carrier", tasks::carrier::watch(impaired, evacuated, member, self.gateway.clone()));
    }

    /// Activates each configuration at once, on a node without steering, which has no routes to install first. Even on a
    /// witness, `config diff` and the health checks read the active configuration.
    pub fn accept_configurations(&self) {
        let gateway = self.gateway.clone();
        self.spawn("configuration", async move {
            loop {
                gateway.wait_for_pending().await;
                if let Some(next) = gateway.pending() {
                    gateway.enforce(next);
                }
            }
        });
    }

    /// Removes the replay checkpoints, check results, CRLs and history of a former membership.
    pub fn remove_leftovers(&self) {
        ReplayCheckpoints::remove(&self.config.data_dir);
        checks::Memory::remove(&self.config.data_dir);
        CrlCache::remove(&self.config.data_dir);
        history::remove(&self.config.data_dir);
    }

    /// Creates the server that admits joining nodes.
    pub fn join_server(self: &Arc<Self>) -> JoinServer {
        let (node, clock) = (Arc::downgrade(self), self.clock.clone());
        JoinServer::new(self.peer_links.peers(), move || node.upgrade()?.cluster(), move || clock.utc())
    }

    /// Returns this node's membership details.
    pub fn member_info(&self) -> NewMember {
        NewMember {
            name: self.config.name.clone(),
            address: self.config.advertise.to_string(),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            max_version: raft::state::supported_version(),
        }
    }

    /// Makes the daemon erase its cluster state and restart, after the node has left. Does nothing if it was never a
    /// member.
    pub fn reset_after_leave(&self) {
        self.left_cluster.send_replace(self.cluster().is_some());
    }

    /// Takes the node ID of `cluster`, and returns the handles for `start_member`.
    pub fn member_context(&self, cluster: Cluster) -> NodeContext {
        self.rpc.set_node_id(cluster.node());
        let (checkpoints, copy_dir) =
            (ReplayCheckpoints::open(&self.config.data_dir), restore::mark_dir(&self.config));
        NodeContext {
            checkpoints: checkpoints.with_copy_in(&copy_dir, cluster.identity().cluster, cluster.node()),
            cluster,
            gateway: self.gateway.clone(),
            worker: self.worker.clone(),
            observe: self.observe.clone(),
            reservations: Default::default(),
            throttle: Default::default(),
            quotas: Default::default(),
            migration_store: Default::default(),
            rpc: self.rpc.clone(),
            monitor: self.peer_monitor.clone(),
            hangs: self.hangs.clone(),
            cluster_clock: self.clock.clone(),
            radius: self.radius.clone(),
            history: self.history.clone(),
            snat: self.snat.clone(),
        }
    }

    /// Starts the member's actors. A failure, also that of opening `port`, ends `until_exit`: without actors this node
    /// could win an election and would then serve nothing.
    pub async fn start_member(
        &self,
        ctx: NodeContext,
        port: Result<MeshPort, UserError>,
    ) -> Result<(), UserError> {
        tasks::stats::register_handler(&ctx, self.mailboxes.clone());
        crate::cluster::recovery_claim::register_handler(&ctx.rpc);
        failover::start_checks(self, &ctx);
        self.peer_monitor.follow_settings(self.settings.clone());
        self.settings.register_handler(&ctx.rpc);
        self.member.set(ctx.cluster.clone());
        self.observe.clear(HealthCode::NotMember);
        let started = async { member::start(self, ctx, port?).await }.await;
        started.inspect_err(|error| self.fail_start(error.clone()))
    }

    /// Ends `until_exit` with this error.
    pub fn fail_start(&self, error: UserError) {
        self.start_failure.send_replace(Some(error));
    }

    /// Waits until the process must end, or until `signal` requests it.
    pub async fn until_exit(&self, signal: impl Future<Output = ExitReason>) -> ExitReason {
        let fatal = async { self.member.wait().await.fatal().await };
        let replaced = async { self.member.wait().await.replaced(self.peer_links.peers()).await };
        let reverted = async { self.member.wait().await.reverted().await };
        let mut left_cluster = self.left_cluster.subscribe();
        let mut failure = self.start_failure.subscribe();
        let start_failed = async { failure.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            // A fatal error of Raft also fails a start in progress, and is the more precise reason.
            biased;
            why = fatal => match why {
                Fatal::Restart(reason) => {
                    tracing::warn!(reason, "restarting");
                    ExitReason::Restarting
                }
                why => {
                    self.observe.raise(HealthCode::LogStopped, why.to_string());
                    ExitReason::LogStopped(why)
                }
            },
            why = replaced => ExitReason::Replaced(why),
            why = reverted => ExitReason::Replaced(why),
            // The store can fail the start before Raft has stopped.
            Some(error) = start_failed => match self.cluster().and_then(|it| it.store_error()) {
                Some(cause) => ExitReason::LogStopped(Fatal::Store(cause)),
                None => ExitReason::StartFailed(error),
            },
            reason = signal => reason,
            Ok(_) = left_cluster.wait_for(|left_cluster| *left_cluster) => ExitReason::LeftCluster,
        }
    }

    /// Closes the history and the log. Erases the cluster state if the node has left.
    pub async fn shut_down(&self, reason: &ExitReason) -> Result<(), StoreError> {
        if !matches!(reason, ExitReason::LeftCluster) {
            self.history.flush().await;
        }
        self.stop.send_replace(true);
        let Some(cluster) = self.cluster() else { return Ok(()) };
        if tokio::time::timeout(STOP_TIMEOUT, cluster.shutdown()).await.is_err() {
            tracing::warn!("the Raft log did not close in time; it will be recovered at the next start");
        }
        if matches!(reason, ExitReason::LeftCluster) { cluster.erase() } else { Ok(()) }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.config.name)
    }
}

/// Returns the options with which a node opens its log.
pub fn raft_options(config: &NodeConfig, links: Arc<dyn Links>) -> Options {
    Options {
        data_dir: config.data_dir.clone(),
        storage_key_file: config.storage_key.clone(),
        mark_dir: Some(restore::mark_dir(config)),
        engine: config.engine,
        timing: config.timing.raft,
        links,
    }
}
