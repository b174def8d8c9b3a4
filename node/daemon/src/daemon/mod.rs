//! `pontoon run`: acquires the kernel resources, opens the Raft log, and runs as a cluster member until it is stopped
//! or an essential component fails.
//!
//! ```text
//!   TUN, sockets ─> worker ─> links ─> steering ─> data directory ─┬─ Uninitialized: waits for `init`
//!                                                                  └─ Cluster ─> member::start
//! ```
//!
//! Steps that can fail for external reasons (no TUN, port in use, disk) come first, so that such errors are reported
//! immediately and before any state changes.

pub mod confinement;
mod crash_detection;
pub mod failover;
pub mod fault_injection;
mod member;
pub mod node;
pub mod prepare;
pub mod restore;
mod startup;
pub(crate) mod witness;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use node_api::error::{StartError, UserError};
use node_config::NodeConfig;
use node_config::active::CurrentGateway;
use node_config::crl_cache::CrlCache;
use node_control as control;
use node_control::Http;
use node_datapath::{DatapathHandle, Reports};
use node_io::{LinkWatch, hangup};
use node_observe::{Event, Observe, systemd};
use node_steering::filter_handle::{FilterHandle, FilterRequest};
use node_steering::{RouteManager, SavedGuard, Steering};
use raft::state::Draining;
use raft::transport::TlsLinks;
use raft::{Cluster, Opened, Uninitialized};
pub(crate) use startup::open_error;
pub use startup::steering_config;
use startup::{fatal_error, open_port, steering_error};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, mpsc, watch};

use self::confinement::Confinement;
use self::node::{ExitReason, Node, raft_options};
use crate::api_certificate::{self, ApiCertificates};
use crate::audit::Auditor;
use crate::cluster::rpc::Rpc;
use crate::cluster::{drain, mesh};
use crate::radius::dynamic;
use crate::revocation;
use crate::runtime::{self, RaftRuntime};
use crate::snat::SnatContext;
use crate::tasks::health::HealthContext;
use crate::tasks::steering::SteeringContext;
use crate::tasks::{self, filter_sync, forwarding, health, hook_runner, host, pmtu, watchdog};

/// Time that a shutdown waits for other nodes to take over the segments.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// Time that it waits for the removal of the routes and addresses. Closing the TUN device removes any that remain.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A `Node` on a real host. It dereferences to the node, whose handles the commands use.
pub struct Daemon {
    node: Arc<Node>,
    pub links: TlsLinks,
    pub fingerprint_key: Secret,
    pub(crate) api_certificates: ApiCertificates,
    pub(crate) unrecorded: revocation::unrecorded::Remembered,
    /// When the recent traces of this node's tunnels began.
    pub(crate) recent_traces: parking_lot::Mutex<Vec<std::time::Instant>>,
    /// The destinations that the kernel routes into the TUN, on a gateway.
    pub tunnel_routes: std::sync::OnceLock<watch::Receiver<node_datapath::transit::TunnelRoutes>>,
    pub(crate) audit: Auditor,
    steering_up: Arc<AtomicBool>,
    /// Has a receiver while the steering task runs.
    steering_task: watch::Sender<()>,
    /// Set when the handover of a stop begins, so that routers remove the node while it still relays.
    stopping: AtomicBool,
    pub(crate) raft: RaftRuntime,
    /// The mesh socket, until the member takes it at start-up.
    port: Mutex<Option<mesh::MeshPort>>,
    pub(crate) membership: Mutex<Option<Uninitialized>>,
}

impl std::ops::Deref for Daemon {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

/// Runs the daemon until a signal stops it. An error determines the exit status.
pub fn run(config: NodeConfig, observe: Observe, confinement: &Confinement) -> Result<(), UserError> {
    confinement.log();
    fault_injection::warn();
    let exit_helper = crash_detection::start_helper();
    let raft = runtime::build("raft", Some(runtime::RAFT_THREADS))?;
    let control = runtime::build(runtime::CONTROL, None)?;
    let ended = control.block_on(run_daemon(config.clone(), observe, RaftRuntime::of(&raft)));
    if !matches!(ended, Ok(ExitReason::LeftCluster | ExitReason::Restarting)) {
        // The tasks remove their files, such as the control socket, when they are dropped.
        runtime::shut_down([control, raft]);
    }
    match ended? {
        ExitReason::Stopped => Ok(()),
        ExitReason::HungUp => {
            drop(exit_helper);
            node_observe::stderr::flush();
            hangup::end_process();
            Err(UserError::failed("stopped by SIGHUP"))
        }
        ExitReason::LeftCluster | ExitReason::Restarting => {
            watchdog::allow_restart();
            drop(exit_helper);
            Err(confinement.reexec())
        }
        ExitReason::LogStopped(why) => Err(fatal_error(&config, why)),
        ExitReason::Replaced(why) => Err(open_error(&config, why.into())),
        ExitReason::StartFailed(error) => Err(error),
    }
}

async fn run_daemon(
    config: NodeConfig,
    observe: Observe,
    raft: RaftRuntime,
) -> Result<ExitReason, UserError> {
    // First, because each of the following steps can fail for as long as the network is incomplete.
    if !config.is_witness()
        && let Err(error) = SavedGuard::restore_if_missing(&config.data_dir).await
    {
        tracing::warn!(%error, "cannot install the saved guard");
    }
    let crash_detection::Resources { worker, reports, forwarder, links, port } =
        crash_detection::open_in_order(&config, &raft).await.map_err(|error| error.user_error())?;
    let rpc = Rpc::new(Arc::new(links.clone()));
    links.on_rpc(rpc.handler());
    let steering = match steering_config(&config) {
        Some(wanted) => Some(Steering::up(wanted).await.map_err(steering_error)?),
        None => None,
    };
    // These settings are harmless on a single node. In a cluster, `steering-settings` warns of them.
    for advice in steering.iter().flat_map(|(steering, _)| steering.advice()) {
        tracing::info!(setting = %advice.key, found = advice.found, fix = %advice.fix, "{}", advice.why);
    }
    std::fs::create_dir_all(&config.data_dir).map_err(|error| {
        StartError::file(&config.data_dir, "create the data directory", error).user_error()
    })?;
    let log = raft::store::LogOptions { engine: config.engine, reserve_len: startup::log_reserve_len()? };
    let opened = raft
        .run(Cluster::open_on(raft_options(&config, Arc::new(links.clone())), Arc::new(log)))
        .await
        .map_err(|error| open_error(&config, error))?;

    let (filter_handle, filter_requests) = FilterHandle::new();
    let gateway = CurrentGateway::new(config.clone(), CrlCache::open(&config.data_dir));
    let daemon = Arc::new(Daemon {
        audit: Auditor::new(&config.data_dir),
        api_certificates: Default::default(),
        recent_traces: Default::default(),
        tunnel_routes: Default::default(),
        unrecorded: Default::default(),
        node: Node::new(
            config,
            gateway,
            observe.clone(),
            worker,
            filter_handle,
            Arc::new(links.clone()),
            rpc,
        ),
        links,
        port: Mutex::new(Some(port)),
        fingerprint_key: Secret::from(OsRng.vec(32)),
        steering_up: Arc::default(),
        steering_task: watch::Sender::default(),
        stopping: AtomicBool::default(),
        raft,
        membership: Mutex::new(None),
    });
    daemon.links.on_join(Arc::new(daemon.node.join_server()));
    let member = match opened {
        Opened::Uninitialized(uninitialized) => {
            tracing::info!("not a member of a cluster yet: waiting for `pontoon init` or `pontoon join`");
            if !daemon.config.is_witness()
                && let Err(error) = RouteManager::purge().await
            {
                tracing::warn!(%error, "cannot remove the routes and the guard of an earlier membership");
            }
            SavedGuard::remove(&daemon.config.data_dir);
            daemon.remove_leftovers();
            daemon.audit.backlog.clear().await;
            // Store this before the control socket accepts `init` or `join`.
            *daemon.membership.lock().await = Some(uninitialized);
            None
        }
        Opened::Member(cluster) => Some(cluster),
    };
    let mut started = Ok(());
    if let Some((forwarder, (steering, mut routes))) = forwarder.zip(steering) {
        routes.persist_in(&daemon.config.data_dir);
        let context = forwarding::ForwardingContext {
            gateway: daemon.gateway.clone(),
            member: daemon.member.clone(),
            rpc: daemon.rpc.clone(),
            worker: daemon.worker.clone(),
            observe,
            monitor: daemon.peer_monitor.clone(),
            ports: steering.forwarding_ports(),
            keepalive: daemon.forwarding.clone(),
        };
        daemon.spawn("forwarding", forwarding::run(forwarder, context, daemon.stop.subscribe()));
        started = daemon.spawn_gateway_services(steering, routes, filter_requests, reports);
    } else {
        daemon.accept_configurations();
    }
    if started.is_ok() {
        started = daemon.spawn_services(member.is_some()).await;
    }
    // Actors are running, so every exit must pass through `until_stopped`, which stops them.
    let mut ended = std::pin::pin!(daemon.until_stopped());
    if let Err(error) = started {
        daemon.fail_start(error);
    } else if let Some(cluster) = member {
        // Without a quorum this blocks, but the node must still answer queries and handle signals.
        tokio::select! {
            // `ended` reports a failure.
            _ = daemon.activate_member(cluster) => {}
            ended = &mut ended => return ended,
        }
    }
    ended.await
}

impl Daemon {
    pub fn service_addresses(&self) -> Vec<IpAddr> {
        let links = self.config.interfaces.iter().flat_map(|it| [&it.outside, &it.inside]);
        links.flat_map(|link| link.addresses.iter().map(|address| address.ip)).collect()
    }

    pub fn steering_up(&self) -> bool {
        self.steering_up.load(Ordering::Relaxed)
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Creates the cluster `name`, unless this node is already a member of it. The flag is true if it was created now.
    pub async fn init_cluster(&self, name: &str) -> Result<(Cluster, bool), UserError> {
        let mut membership = self.membership.lock().await;
        if let Some(cluster) = self.cluster() {
            let current = cluster.identity().cluster_name.clone();
            if current == name {
                return Ok((cluster, false));
            }
            return Err(UserError::failed(format!("this node is already a member of the cluster {current}"))
                .hint("pontoon status"));
        }
        witness::check_may_found(&self.config)?;
        let uninitialized = membership
            .take()
            .ok_or_else(|| UserError::failed("an earlier init failed").hint("restart the daemon"))?;
        let (new, me, at) = (name.to_owned(), self.member_info(), self.clock.utc());
        let cluster = self
            .raft
            .run(async move { uninitialized.init(&new, me, at).await })
            .await
            .map_err(|error| open_error(&self.config, error))?;
        self.observe.emit(Event::Initialized { cluster: name.to_owned() });
        self.activate_member(cluster.clone()).await?;
        Ok((cluster, true))
    }

    /// Starts the member's actors and services. A failure also stops the daemon.
    pub(crate) async fn activate_member(&self, cluster: Cluster) -> Result<(), UserError> {
        let ctx = self.member_context(cluster);
        self.start_history(&ctx);
        self.answer_usage_requests();
        self.serve_console();
        // An earlier membership may have taken the socket.
        let port = self.port.lock().await.take().map_or_else(|| open_port(&self.config), Ok);
        self.start_member(ctx, port.map_err(|error| error.user_error())).await
    }

    /// Spawns the actors that a gateway runs whether or not it is a member.
    fn spawn_gateway_services(
        self: &Arc<Self>,
        mut steering: Steering,
        route_manager: RouteManager,
        filter_requests: mpsc::Receiver<FilterRequest>,
        reports: Reports,
    ) -> Result<(), UserError> {
        let (member, gateway) = (|| self.member.clone(), || self.gateway.clone());
        let (observe, cluster_clock) = (|| self.observe.clone(), || self.clock.clone());
        let (worker, mailboxes) = (|| self.worker.clone(), || self.mailboxes.clone());
        self.dispatch(reports);
        if let Some(filter) = steering.take_filter() {
            self.spawn(
                "filter-sync",
                filter_sync::run(
                    filter,
                    worker().directory().clone(),
                    member(),
                    gateway(),
                    observe(),
                    filter_requests,
                ),
            );
        }
        let (datapath, membership, settings) = (worker(), member(), self.settings.clone());
        let proxy = steering.neighbour_proxy(Arc::new(move || {
            datapath.holds_lease() && tasks::steering::may_answer(&membership, &settings)
        }));
        self.spawn("neighbour-proxy", tasks::proxy::run(proxy, member(), observe()));
        let reconciler = steering.reconciler().map_err(steering_error)?;
        let links = LinkWatch::open()
            .map_err(|error| UserError::failed("cannot monitor network devices").why(error))?;
        let host = host::HostMonitor::new(reconciler, links);
        if let Some(interfaces) = self.config.interfaces.clone() {
            let (network, follow) = tasks::check_network::HostNetwork::open(
                interfaces,
                self.config.advertise.all(),
                host.conflicts(),
            )
            .map_err(|error| UserError::failed("cannot monitor the routes").why(error))?;
            self.spawn("check-network", follow);
            self.watch_network(Box::new(network), host.impaired());
        }
        if let Some(config) = steering_config(&self.config) {
            let (rpc, monitor) = (self.rpc.clone(), self.peer_monitor.clone());
            let context =
                SnatContext { config, member: member(), rpc, worker: worker(), monitor, observe: observe() };
            self.spawn("snat", self.snat.start(context));
        }
        _ = self.tunnel_routes.set(route_manager.tunnel_routes());
        let context = SteeringContext {
            monitor: self.peer_monitor.clone(),
            snat: self.snat.clone(),
            rpc: self.rpc.clone(),
            member: member(),
            worker: worker(),
            gateway: gateway(),
            mailboxes: mailboxes(),
            observe: observe(),
            settings: self.settings.clone(),
            advertise: self.config.advertise.all().to_vec(),
            is_up: self.steering_up.clone(),
        };
        let hooks = hook_runner::HookRunner::connect(&self.config)
            .map_err(|error| UserError::failed("cannot reach the hook runner").why(error))?;
        let (running, stop) = (self.steering_task.subscribe(), self.stop.subscribe());
        self.spawn("steering", async move {
            tasks::steering::run(steering, route_manager, host, hooks, context, stop).await;
            drop(running);
        });
        self.serve_attempts();
        self.serve_connections();
        self.serve_forwarded();
        self.serve_session_timeouts();
        self.serve_captures();
        self.serve_traces();
        self.spawn("radius", dynamic::serve(self.clone(), gateway(), observe(), cluster_clock()));
        for (address, dialled) in self.config.outside_addresses().iter().zip(self.config.dialled_addresses())
        {
            self.spawn("pmtu", pmtu::watch(member(), worker(), address.ip, dialled));
        }
        if let Some(interfaces) = &self.config.interfaces {
            let (device, dialled) = (interfaces.outside.device.clone(), self.config.dialled_addresses());
            let sides = [&interfaces.outside, &interfaces.inside]
                .map(|it| it.addresses.iter().map(|it| it.ip).collect());
            self.spawn("misdialled", tasks::misdialled::watch(device, sides, dialled, observe()));
            if interfaces.outside.steering == node_config::node_toml::Steering::External {
                let (tun, data_dir) = (interfaces.tun.clone(), self.config.data_dir.clone());
                let watch = tasks::health::addresses::watch(
                    self.service_addresses(),
                    tun,
                    data_dir,
                    member(),
                    observe(),
                );
                self.spawn("addresses", watch);
            }
        }
        self.spawn("resolver", tasks::resolver::run(gateway()));
        self.spawn("configuration", tasks::config_monitor::run(member(), gateway(), observe()));
        let (rpc, unrecorded) = (self.rpc.clone(), self.unrecorded.clone());
        let crls =
            revocation::run(member(), rpc, gateway(), observe(), cluster_clock(), mailboxes(), unrecorded);
        self.spawn("crl", crls);
        Ok(())
    }

    /// Spawns the actors that every node runs whether or not it is a member.
    async fn spawn_services(self: &Arc<Self>, starts_as_member: bool) -> Result<(), UserError> {
        self.serve_events();
        self.serve_log_level();
        let daemon = self.clone();
        self.spawn("audit", async move { daemon.audit.backlog.run(daemon.member.clone()).await });
        let context = HealthContext {
            member: self.member.clone(),
            starts_as_member,
            worker: self.worker.clone(),
            tun: self.config.interfaces.as_ref().map(|it| it.tun.clone()),
            links: self.links.clone(),
            monitor: self.peer_monitor.clone(),
            rpc: self.rpc.clone(),
            gateway: self.gateway.clone(),
            replication: self.replication.clone(),
            radius: self.radius.clone(),
            settings: self.settings.clone(),
            mailboxes: self.mailboxes.clone(),
            cluster_clock: self.clock.clone(),
            observe: self.observe.clone(),
        };
        self.spawn("health", health::run(context, self.config.data_dir.clone()));
        let resign = self.hangs.clone().resign_while_withdrawn(self.member.clone(), self.rpc.clone());
        let raft = self.raft.clone();
        self.spawn("resign", async move { raft.run(resign).await });
        if let Some(timeout) = watchdog::configured_timeout() {
            let watchdog = watchdog::run(
                timeout,
                self.worker.clone(),
                self.raft.clone(),
                self.peer_monitor.clone(),
                self.hangs.clone(),
            );
            self.spawn("watchdog", watchdog);
        }

        if let Some(files) = api_certificate::files(&self.config).cloned() {
            let daemon = self.clone();
            self.spawn("api certificate", async move {
                daemon.api_certificates.watch(&files, &daemon.observe).await
            });
            self.api_certificates.first_attempt().await;
        }
        let control =
            control::Server::bind(&self.config.control_socket).map_err(|error| error.user_error())?;
        let (plain, api) = (self.config.http, self.config.api.as_ref().map(|api| api.address));
        if plain.or(api).is_some() {
            let http = Http::bind(plain, api).await.map_err(|error| error.user_error())?;
            self.spawn("http", http.serve(self.clone(), self.config.status_page));
        }
        // Last, because it reports readiness to systemd.
        self.spawn("control", control.serve(self.clone()));
        Ok(())
    }

    async fn until_stopped(&self) -> Result<ExitReason, UserError> {
        let signal = async {
            tokio::select! {
                () = stop_signal() => ExitReason::Stopped,
                () = next_signal(SignalKind::hangup()), if !hangup::is_ignored() => ExitReason::HungUp,
            }
        };
        let ended = self.until_exit(signal).await;
        if !matches!(ended, ExitReason::LeftCluster | ExitReason::Restarting) {
            // Tell systemd early, so that it does not mistake the handover for a hang.
            systemd::notify("STOPPING=1");
            self.stopping.store(true, Ordering::Relaxed);
        }
        if matches!(ended, ExitReason::Stopped | ExitReason::HungUp)
            && let Some(cluster) = self.cluster().filter(Cluster::is_started)
        {
            // A second signal skips the handover. SIGHUP does not, because a closed terminal sends it twice.
            tokio::select! {
                () = hand_over(&cluster, &self.rpc, &self.worker, &self.observe) => {}
                () = stop_signal() => tracing::warn!("stopped before the segments were handed over"),
            }
        }
        self.shut_down(&ended).await.map_err(|error| open_error(&self.config, error.into()))?;
        // The end of the runtime would fail the netlink requests of the clean-up.
        let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, self.steering_task.closed()).await;
        Ok(ended)
    }
}

impl std::fmt::Debug for Daemon {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Daemon({})", self.config.name)
    }
}

/// Hands the segments, without packet loss, and the leadership to other nodes before a requested stop. Has no effect if
/// this is the only voter or no other node responds.
async fn hand_over(cluster: &Cluster, rpc: &Rpc, worker: &DatapathHandle, observe: &Observe) {
    let node = cluster.node();
    if cluster.status().voters.iter().all(|voter| *voter == node) {
        return;
    }
    let drained = drain::drain(cluster, rpc, node, Draining::UntilStart, DRAIN_TIMEOUT).await;
    match &drained {
        Ok(done) => tracing::info!(segments = done.segments, took = ?done.took, "segments handed over"),
        Err(fault) => tracing::warn!(why = fault.why, "stopping anyway: {}", fault.what),
    }
    if drain::transfer_leadership(cluster, rpc).await.is_some() {
        drain::until_new_leader(cluster).await;
    }
    if drained.is_ok() {
        drain::until_quiet(worker, observe.metrics()).await;
    }
}

async fn stop_signal() {
    tokio::select! {
        () = next_signal(SignalKind::terminate()) => {}
        () = next_signal(SignalKind::interrupt()) => {}
    }
}

async fn next_signal(kind: SignalKind) {
    match signal(kind) {
        Ok(mut signal) => _ = signal.recv().await,
        Err(_) => std::future::pending().await,
    }
}
