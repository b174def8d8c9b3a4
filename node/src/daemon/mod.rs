//! `pontoon run`: opens what the kernel must give, then the log, and lives as a member of a cluster until it is told
//! to stop or something that it cannot do without is gone.
//!
//! ```text
//!   TUN, sockets ─> worker ─> links ─> steering ─> data directory ─┬─ Vacant: waits for `init`
//!                                                                  └─ Cluster ─> member::start
//! ```
//!
//! What can fail for a reason outside of us (no TUN, port in use, disk) comes first, so that it is said at once and
//! nothing has happened yet.

pub mod commands;
pub mod failover;
pub mod fault_injection;
pub mod member;
pub mod restore;
mod startup;
pub mod tasks;

use startup::{fatal_fault, listen, open_port, options, packet_side, steering_fault};
pub(crate) use startup::{open_fault, steering_config};

use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crypto::Secret;
use crypto::rng::{OsRng, Rng};
use raft::state::{Draining, NewMember};
use raft::transport::TlsLinks;
use raft::{Cluster, Opened, Vacant};
use tokio::sync::{Mutex, mpsc, watch};

use self::commands::membership;
use self::failover::Wires;
use self::tasks::{carrier, filter_sync, health, host, pmtu, watchdog};
use crate::cluster::member_watch::MemberWatch;
use crate::cluster::replication::ReplicationMonitor;
use crate::cluster::rpc::Asks;
use crate::cluster::time::Calendar;
use crate::cluster::{drain, mesh};
use crate::config::NodeConfig;
use crate::config::active::CurrentGateway;
use crate::config::crl_cache::Shelf;
use crate::control::Http;
use crate::daemon::tasks::health::HealthContext;
use crate::daemon::tasks::steering::SteeringContext;
use crate::datapath::{Handle, Reports};
use crate::error::{Fault, StartError};
use crate::failover::monitor::Lookout;
use crate::failover::replay_checkpoint::Marks;
use crate::io::LinkWatch;
use crate::observe::{Event, HealthCode, Observe, systemd};
use crate::radius::{Servers, dynamic};
use crate::runtime::{self, RaftRuntime, actor};
use crate::segment::migration::Luggage;
use crate::segment::supervisor::Routes;
use crate::segment::view::Promised;
use crate::segment::{Shared, dispatch};
use crate::steering::filter_handle::{Opener, Wish};
use crate::steering::{Steering, Ways};
use crate::{control, crl};

/// How long a stop waits until others have taken over.
const DRAIN_WITHIN: Duration = Duration::from_secs(15);

/// How long a stop may take before it is cut short.
const STOP_WITHIN: Duration = Duration::from_secs(5);

pub struct Daemon {
    pub config: NodeConfig,
    pub observe: Observe,
    pub worker: Handle,
    pub links: TlsLinks,
    pub asks: Asks,
    pub lookout: Lookout,
    pub replication: ReplicationMonitor,
    pub calendar: Calendar,
    pub routes: Routes,
    pub gateway: CurrentGateway,
    pub fingerprint_key: Secret,
    opener: Opener,
    steering_up: Arc<AtomicBool>,
    pub(crate) raft: RaftRuntime,
    /// Until this node is a member, which uses it.
    port: Mutex<Option<mesh::Port>>,
    pub(crate) membership: Mutex<Option<Vacant>>,
    member: MemberWatch,
    stop: watch::Sender<bool>,
    /// This node is out of its cluster.
    vacated: watch::Sender<bool>,
    /// Why the member's actors could not start.
    start_failure: watch::Sender<Option<Fault>>,
}

/// Why a daemon that nothing is wrong with ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// A signal asked for it.
    Stopped,
    /// It has left its cluster, and nothing of that is left.
    Vacated,
    /// The cluster has had a discontinuity, which nothing in memory may outlive.
    Restarting,
}

/// Runs until a signal asks it to stop. An error is what the process exits with.
pub fn run(config: NodeConfig, observe: Observe) -> Result<(), Fault> {
    fault_injection::warn();
    let raft = runtime::build("raft", Some(runtime::RAFT_THREADS))?;
    let control = runtime::build("control", None)?;
    match control.block_on(live(config, observe, RaftRuntime::of(&raft)))? {
        Ended::Stopped => Ok(()),
        Ended::Vacated | Ended::Restarting => Err(begin_anew()),
    }
}

/// Becomes a process without a past: the same program with the same arguments and process id, in the place of this one.
/// Device, sockets and the directory's lock close with it. Returns only what went wrong.
fn begin_anew() -> Fault {
    let mut arguments = std::env::args_os();
    // An upgrade may have put another file in the place of ours, or none.
    let program = std::env::current_exe().ok().filter(|program| program.exists());
    let mut command = std::process::Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    Fault::failed("cannot restart the process").why(command.args(arguments).exec())
}

async fn live(config: NodeConfig, observe: Observe, raft: RaftRuntime) -> Result<Ended, Fault> {
    let (worker, reports) = packet_side(&config).await.map_err(|error| error.fault())?;
    let (links, port) = listen(&config, &raft).await.map_err(|error| error.fault())?;
    let asks = Asks::new(Arc::new(links.clone()));
    links.on_ask(asks.handler());
    let (steering, ways) = Steering::up(steering_config(&config)).await.map_err(steering_fault)?;
    for advice in steering.advice() {
        tracing::warn!(setting = %advice.key, found = advice.found, fix = %advice.fix, "{}", advice.why);
    }
    std::fs::create_dir_all(&config.data_dir)
        .map_err(|error| StartError::file(&config.data_dir, "make the data directory", error).fault())?;
    let opened = raft
        .run(Cluster::open(options(&config, &links)))
        .await
        .map_err(|error| open_fault(&config, error))?;

    let (opener, wished) = Opener::new();
    let daemon = Arc::new(Daemon {
        observe: observe.clone(),
        worker,
        links,
        asks,
        lookout: Lookout::new(config.timing.suspect_ms, config.timing.probe_ms),
        replication: ReplicationMonitor::default(),
        calendar: Calendar::default(),
        port: Mutex::new(Some(port)),
        routes: Routes::default(),
        gateway: CurrentGateway::at(config.clone(), Shelf::open(&config.data_dir)),
        fingerprint_key: Secret::from(OsRng.vec(32)),
        opener,
        steering_up: Arc::default(),
        raft,
        membership: Mutex::new(None),
        member: MemberWatch::default(),
        stop: watch::Sender::new(false),
        vacated: watch::Sender::new(false),
        start_failure: watch::Sender::new(None),
        config,
    });
    daemon.links.on_join(Arc::new(membership::door(&daemon)));
    let member = match opened {
        Opened::Vacant(vacant) => {
            tracing::info!("not a member of a cluster yet: waiting for `pontoon init` or `pontoon join`");
            clear_remains(&daemon.config).await;
            // Before anybody can ask for it.
            *daemon.membership.lock().await = Some(vacant);
            None
        }
        Opened::Member(cluster) => Some(cluster),
    };
    daemon.spawn_servants(steering, ways, wished, reports).await?;
    let mut ended = std::pin::pin!(daemon.until_stopped());
    if let Some(cluster) = member {
        // Where there is no majority this waits for one, and the node is asked and stopped all the same.
        tokio::select! {
            // `ended` reports a failure.
            _ = daemon.enter(cluster) => {}
            ended = &mut ended => return ended,
        }
    }
    ended.await
}

impl Daemon {
    pub fn cluster(&self) -> Option<Cluster> {
        self.member.get()
    }

    pub fn service_addresses(&self) -> Vec<IpAddr> {
        let links = [&self.config.outside, &self.config.inside];
        links.iter().flat_map(|link| link.addresses.iter().map(|address| address.ip)).collect()
    }

    pub fn steering_up(&self) -> bool {
        self.steering_up.load(Ordering::Relaxed)
    }

    /// Makes the cluster `name`, unless this node is a member of it already. True: it was made now.
    pub async fn found(&self, name: &str) -> Result<(Cluster, bool), Fault> {
        let mut membership = self.membership.lock().await;
        if let Some(cluster) = self.cluster() {
            let current = cluster.identity().cluster_name.clone();
            if current == name {
                return Ok((cluster, false));
            }
            return Err(Fault::failed(format!("this node is a member of the cluster {current} already"))
                .attempt("pontoon status"));
        }
        let vacant = membership
            .take()
            .ok_or_else(|| Fault::failed("an earlier init did not end well").attempt("restart the daemon"))?;
        let (new, me, at) = (name.to_owned(), self.me(), self.calendar.utc());
        let cluster = self
            .raft
            .run(async move { vacant.init(&new, me, at).await })
            .await
            .map_err(|error| open_fault(&self.config, error))?;
        self.observe.emit(Event::Initialized { cluster: name.to_owned() });
        self.enter(cluster.clone()).await?;
        Ok((cluster, true))
    }

    /// What this node says of itself.
    pub(crate) fn me(&self) -> NewMember {
        NewMember {
            name: self.config.name.clone(),
            address: self.config.advertise.to_string(),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            speaks: raft::state::speaks(),
        }
    }

    /// Out of its cluster, this node clears away what it has of it and begins anew. Does nothing while it is a member
    /// of nothing.
    pub(crate) fn vacate(&self) {
        self.vacated.send_replace(self.cluster().is_some());
    }

    /// Starts the member's actors. A failure also stops Raft and the daemon: without actors this node could win an
    /// election and would then serve nothing.
    pub(crate) async fn enter(&self, cluster: Cluster) -> Result<(), Fault> {
        let started = self.start_member(cluster).await;
        self.start_failure.send_replace(started.clone().err());
        started
    }

    async fn start_member(&self, cluster: Cluster) -> Result<(), Fault> {
        let shared = Shared {
            cluster: cluster.clone(),
            gateway: self.gateway.clone(),
            worker: self.worker.clone(),
            observe: self.observe.clone(),
            promised: Promised::default(),
            marks: Marks::open(&self.config.data_dir).with_copy_in(
                &restore::mark_dir(&self.config),
                cluster.identity().cluster,
                cluster.node(),
            ),
            luggage: Luggage::default(),
            asks: self.asks.clone(),
            lookout: self.lookout.clone(),
            calendar: self.calendar.clone(),
            radius: Servers::new(self.observe.clone()),
        };
        self.asks.is(cluster.node());
        tasks::stats::answer(
            &self.asks,
            cluster.clone(),
            self.worker.clone(),
            self.gateway.clone(),
            self.lookout.clone(),
            self.routes.clone(),
        );
        self.member.set(cluster);
        self.observe.clear(HealthCode::NotMember);
        let port = match self.port.lock().await.take() {
            Some(port) => port,
            // It was a member before, and has left.
            None => open_port(&self.config).map_err(|error| error.fault())?,
        };
        let wires = Wires { port, links: Arc::new(self.links.clone()), timing: self.config.timing };
        member::start(
            shared,
            self.me(),
            self.routes.clone(),
            self.opener.clone(),
            wires,
            self.stop.subscribe(),
        )
        .await?;
        Ok(())
    }

    /// The actors that live with or without a cluster.
    async fn spawn_servants(
        self: &Arc<Self>,
        mut steering: Steering,
        ways: Ways,
        wished: mpsc::Receiver<Wish>,
        reports: Reports,
    ) -> Result<(), Fault> {
        let stop = || self.stop.subscribe();
        let (member, gateway) = (|| self.member.clone(), || self.gateway.clone());
        let (observe, calendar) = (|| self.observe.clone(), || self.calendar.clone());
        let (worker, routes) = (|| self.worker.clone(), || self.routes.clone());
        actor::spawn_vital("router", stop(), dispatch::run(reports, routes(), observe()));
        if let Some(filter) = steering.take_filter() {
            actor::spawn_vital(
                "sieve",
                stop(),
                filter_sync::keep(filter, member(), gateway(), observe(), wished),
            );
        }
        let reconciler = steering.reconciler().map_err(steering_fault)?;
        let links =
            LinkWatch::open().map_err(|error| Fault::failed("cannot watch the devices").why(error))?;
        let host = host::Monitor::new(reconciler, links);
        actor::spawn_vital("carrier", stop(), carrier::watch(host.impaired(), member(), gateway()));
        let context = SteeringContext {
            member: member(),
            worker: worker(),
            gateway: gateway(),
            routes: routes(),
            observe: observe(),
            is_up: self.steering_up.clone(),
        };
        actor::spawn_vital("steering", stop(), tasks::steering::run(steering, ways, host, context, stop()));
        self.serve_relayed();
        self.serve_limits();
        actor::spawn_vital("radius", stop(), dynamic::serve(self.clone(), gateway(), observe(), calendar()));
        for address in &self.config.outside.addresses {
            actor::spawn_vital("pmtu", stop(), pmtu::watch(member(), worker(), address.ip));
        }
        actor::spawn_vital(
            "configuration",
            stop(),
            tasks::config_monitor::run(member(), gateway(), observe()),
        );
        let crls = crl::run(member(), self.asks.clone(), gateway(), observe(), calendar(), routes());
        actor::spawn_vital("revocations", stop(), crls);
        let context = HealthContext {
            member: member(),
            worker: worker(),
            links: self.links.clone(),
            asks: self.asks.clone(),
            gateway: gateway(),
            replication: self.replication.clone(),
            routes: routes(),
            calendar: calendar(),
            observe: observe(),
        };
        actor::spawn_vital("health", stop(), health::run(context, self.config.data_dir.clone()));
        if let Some(within) = watchdog::asked_for() {
            let watchdog =
                watchdog::keep(within, self.worker.clone(), self.raft.clone(), self.lookout.clone());
            actor::spawn_vital("watchdog", stop(), watchdog);
        }

        let control = control::Server::bind(&self.config.control_socket).map_err(|error| error.fault())?;
        actor::spawn_vital("control", stop(), control.serve(self.clone()));
        if let Some(address) = self.config.http {
            let http = Http::bind(address).await.map_err(|error| error.fault())?;
            actor::spawn_vital("http", stop(), http.serve(self.observe.clone(), self.clone()));
        }
        Ok(())
    }

    async fn until_stopped(&self) -> Result<Ended, Fault> {
        let fatal = async { self.member.wait().await.fatal().await };
        let mut vacated = self.vacated.subscribe();
        let mut failure = self.start_failure.subscribe();
        let start_failed = async { failure.wait_for(Option::is_some).await.ok()?.clone() };
        let ended = tokio::select! {
            // A fatal error of Raft also fails a start in progress, and is the more precise reason.
            biased;
            why = fatal => match why {
                raft::Fatal::Restart(reason) => {
                    tracing::warn!(reason, "restarting");
                    Ok(Ended::Restarting)
                }
                why => {
                    self.observe.raise(HealthCode::LogStopped, why.to_string());
                    Err(fatal_fault(&self.config, why))
                }
            },
            Some(fault) = start_failed => Err(fault),
            () = stop_signal() => Ok(Ended::Stopped),
            Ok(_) = vacated.wait_for(|vacated| *vacated) => Ok(Ended::Vacated),
        };
        if !matches!(ended, Ok(Ended::Vacated | Ended::Restarting)) {
            // Handing over takes a while, in which nobody should take this process for one that hangs.
            systemd::notify("STOPPING=1");
        }
        if matches!(ended, Ok(Ended::Stopped))
            && let Some(cluster) = self.cluster().filter(Cluster::is_started)
        {
            // A second signal wants it at once.
            tokio::select! {
                () = farewell(&cluster, &self.asks, &self.worker) => {}
                () = stop_signal() => tracing::warn!("stopped before the segments were handed over"),
            }
        }
        self.stop.send_replace(true);
        if let Some(cluster) = self.cluster()
            && tokio::time::timeout(STOP_WITHIN, cluster.shutdown()).await.is_err()
        {
            tracing::warn!("the log did not close in time; it is read back at the next start");
        }
        if matches!(ended, Ok(Ended::Vacated))
            && let Some(cluster) = self.cluster()
        {
            cluster.forget().map_err(|error| open_fault(&self.config, error.into()))?;
        }
        ended
    }
}

impl std::fmt::Debug for Daemon {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Daemon({})", self.config.name)
    }
}

/// Before a stop that was asked for: the segments go to others, without losing a packet, and so does the leadership. A
/// node that is alone, or that nobody answers, has nobody to go to.
async fn farewell(cluster: &Cluster, asks: &Asks, worker: &Handle) {
    let node = cluster.node();
    if cluster.status().voters.iter().all(|voter| *voter == node) {
        return;
    }
    let drained = drain::drain(cluster, asks, node, Draining::UntilStart, DRAIN_WITHIN).await;
    match &drained {
        Ok(done) => tracing::info!(segments = done.segments, took = ?done.took, "handed over"),
        Err(fault) => tracing::warn!(why = fault.why, "stopping all the same: {}", fault.what),
    }
    if drain::hand_over_lead(cluster, asks).await.is_some() {
        drain::until_succeeded(cluster).await;
    }
    if drained.is_ok() {
        drain::until_quiet(worker).await;
    }
}

/// What a cluster that this node has left may have kept here: routes that swallow its networks, and replay marks.
async fn clear_remains(config: &NodeConfig) {
    if let Err(error) = Ways::purge().await {
        tracing::warn!(%error, "cannot remove the routes and the guard of an earlier membership");
    }
    Marks::remove(&config.data_dir);
    Shelf::remove(&config.data_dir);
}

async fn stop_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    let terminate = async {
        match signal(SignalKind::terminate()) {
            Ok(mut signal) => {
                signal.recv().await;
            }
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = terminate => {}
        _ = tokio::signal::ctrl_c() => {}
    }
}
