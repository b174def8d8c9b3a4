//! The lifecycle of a simulated process, which mirrors `node_daemon::daemon`.
//!
//! ```text
//!   log ─┬─ member ─────────────────────────────────┬─> joined ──> started ──> member
//!        └─ uninitialized ── bootstraps or joins ───┘      └── leave ──> log closed, directory cleared ──> restart
//! ```

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use node_config::active::CurrentGateway;
use node_daemon::cluster::rpc::Rpc;
use node_daemon::cluster::time::ClusterClock;
use node_daemon::daemon::commands::leave::LeaveContext;
use node_daemon::daemon::failover::FailoverConfig;
use node_daemon::daemon::member;
use node_daemon::daemon::tasks::stats;
use node_daemon::failover::monitor::PeerMonitor;
use node_daemon::failover::replay_checkpoint::ReplayCheckpoints;
use node_daemon::radius::RadiusClient;
use node_daemon::segment::migration::MigrationStore;
use node_daemon::segment::supervisor::Mailboxes;
use node_daemon::segment::view::AddressReservations;
use node_daemon::segment::{NodeContext, dispatch};
use node_datapath as datapath;
use node_datapath::lease::Lease;
use node_io::clock::{Clock, SystemClock};
use node_observe::Observe;
use node_steering::filter_handle::FilterHandle;
use raft::join::JoinServer;
use raft::state::NewMember;
use raft::transport::Peers;
use raft::{Cluster, Fatal, Opened, Options};
use tokio::sync::watch;

use super::disk::Disk;
use super::lobby::Lobby;
use super::profile::scaled;

/// Timeout of `pontoon leave`. `LEAVE_RETRY_DELAY` is the pause before the administrator repeats it.
const LEAVE_TIMEOUT_MS: u64 = 10_000;
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(300);

/// Timeout for closing the log, as in the daemon.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The inputs of a new process.
pub struct ProcessConfig {
    pub bootstrap: bool,
    pub options: Options,
    pub me: NewMember,
    pub disk: Disk,
    pub lobby: Lobby,
    pub rpc: Rpc,
    pub worker: datapath::DatapathHandle,
    pub wires: FailoverConfig,
    pub stop: watch::Receiver<bool>,
    pub progress: Progress,
}

/// A value that a task hands to its machine.
type Slot<T> = Arc<Mutex<Option<T>>>;

/// The start-up and exit state of a process.
#[derive(Clone, Default)]
pub struct Progress {
    leave_context: Slot<LeaveContext>,
    member: Slot<Member>,
    leaving: Arc<AtomicBool>,
    end: Slot<ExitReason>,
}

/// A started cluster member.
#[derive(Clone)]
pub struct Member {
    pub cluster: Cluster,
    pub mailboxes: Mailboxes,
    pub observe: Observe,
    pub monitor: PeerMonitor,
    pub lease: Lease,
    /// Handles join requests.
    pub join_server: JoinServer,
}

/// The reason why a process exits on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// It has left its cluster and cleared its data, and restarts uninitialized.
    Left,
    /// It has failed, and its supervisor restarts it.
    Failed,
    /// It has asked for a new process after a discontinuity.
    Restart,
    /// A survivor has replaced its cluster, so its data directory is no longer usable.
    Replaced,
}

impl Progress {
    /// Returns the node, once it has started.
    pub fn member(&self) -> Option<Member> {
        get(&self.member)
    }

    /// Returns the handles for an administrator's command, once the log is open.
    pub fn context(&self) -> Option<LeaveContext> {
        get(&self.leave_context)
    }

    pub fn end(&self) -> Option<ExitReason> {
        get(&self.end)
    }

    /// Returns a task that repeats `pontoon leave` until it succeeds, or `None` if the node is not a member or already
    /// leaving.
    pub fn leave(&self, stop: watch::Sender<bool>) -> Option<impl Future<Output = ()> + Send + use<>> {
        let context = get(&self.leave_context)?;
        if self.leaving.swap(true, Ordering::Relaxed) {
            return None;
        }
        let end = self.end.clone();
        Some(async move {
            while context.leave(Duration::from_millis(scaled(LEAVE_TIMEOUT_MS)), &[]).await.is_err() {
                tokio::time::sleep(LEAVE_RETRY_DELAY).await;
            }
            // After responding to the command, the daemon exits and clears its data.
            stop.send_replace(true);
            // Ignore a timeout: the log is no longer needed.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, context.cluster.shutdown()).await;
            context.cluster.erase().expect("clear the data directory");
            put(&end, ExitReason::Left);
        })
    }
}

/// Opens the log, becomes a member, and starts the member's tasks, as `node_daemon::daemon` does.
pub async fn run_process(config: ProcessConfig, reports: datapath::Reports) {
    let ProcessConfig { bootstrap, options, me, disk, lobby, rpc, worker, wires, stop, progress } = config;
    let data_dir = options.data_dir.clone();
    let mark_dir = options.mark_dir.clone().expect("each machine keeps a high-water mark");
    let opened = Cluster::open_on(options, Arc::new(disk)).await.expect("the data directory is intact");
    let cluster = match opened {
        Opened::Member(cluster) => cluster,
        Opened::Uninitialized(uninitialized) if bootstrap => {
            let initialized = uninitialized.init("sim", me.clone(), SystemClock.utc()).await;
            let cluster = initialized.expect("no fault is injected during bootstrap");
            lobby.open(&cluster).await;
            cluster
        }
        Opened::Uninitialized(uninitialized) => {
            ReplayCheckpoints::remove(&data_dir);
            lobby.join(uninitialized, &me, wires.witness).await
        }
    };
    tokio::spawn(restart_on_request(cluster.clone(), progress.end.clone()));
    tokio::spawn(exit_on_notice(cluster.clone(), wires.links.peers(), progress.end.clone()));
    let (mailboxes, observe, gateway) = (Mailboxes::default(), Observe::new(), CurrentGateway::default());
    let clock = ClusterClock::default();
    let context = NodeContext {
        cluster: cluster.clone(),
        gateway: gateway.clone(),
        worker: worker.clone(),
        observe: observe.clone(),
        reservations: AddressReservations::default(),
        checkpoints: ReplayCheckpoints::open(&data_dir).with_copy_in(
            &mark_dir,
            cluster.identity().cluster,
            cluster.node(),
        ),
        migration_store: MigrationStore::default(),
        rpc: rpc.clone(),
        monitor: PeerMonitor::new(wires.timing.suspect_ms, wires.timing.probe_ms),
        cluster_clock: clock.clone(),
        radius: RadiusClient::new(observe.clone()),
        // The history has a thread and real files, so the simulation leaves it off.
        history: Default::default(),
    };
    rpc.set_node_id(cluster.node());
    let NodeContext { cluster: own, worker: datapath, gateway: active, monitor, .. } = context.clone();
    stats::register_handler(&rpc, own, datapath, active, monitor.clone(), mailboxes.clone());
    tokio::spawn(dispatch::run(reports, mailboxes.clone(), observe.clone()));
    tokio::spawn(route(gateway));
    // A node that fails to start must still be able to leave.
    let (name, peers, lease) = (me.name.clone(), wires.links.peers(), worker.lease().clone());
    put(
        &progress.leave_context,
        LeaveContext {
            name,
            cluster: cluster.clone(),
            worker,
            observe: observe.clone(),
            rpc,
            peers: peers.clone(),
            replication: Default::default(),
        },
    );
    match member::start(context, me, mailboxes.clone(), FilterHandle::new().0, wires, stop.clone()).await {
        Ok(_) => {
            let weak = cluster.downgrade();
            let join_server = JoinServer::new(peers, move || weak.upgrade(), move || clock.utc());
            put(&progress.member, Member { cluster, mailboxes, observe, monitor, lease, join_server });
        }
        // The log was closed during start-up.
        Err(_) if *stop.borrow() => {}
        Err(_) => put(&progress.end, ExitReason::Failed),
    }
}

/// Exits when Raft requests a restart. The machine detects a failed disk itself, and `leave` closes the log on purpose.
async fn restart_on_request(cluster: Cluster, end: Slot<ExitReason>) {
    if let Fatal::Restart(reason) = cluster.fatal().await {
        tracing::warn!(reason, "restarting");
        put(&end, ExitReason::Restart);
    }
}

async fn exit_on_notice(cluster: Cluster, peers: watch::Receiver<Peers>, end: Slot<ExitReason>) {
    let error = cluster.replaced(peers).await;
    tracing::warn!(%error, "exiting");
    put(&end, ExitReason::Replaced);
}

/// Stands in for steering: enforces each new configuration immediately.
async fn route(gateway: CurrentGateway) {
    loop {
        gateway.wait_for_pending().await;
        if let Some(next) = gateway.pending() {
            gateway.enforce(next);
        }
    }
}

fn put<T>(slot: &Slot<T>, value: T) {
    *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
}

fn get<T: Clone>(slot: &Slot<T>) -> Option<T> {
    slot.lock().unwrap_or_else(PoisonError::into_inner).clone()
}
