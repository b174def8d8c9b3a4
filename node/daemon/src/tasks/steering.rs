//! The steering task: holds the service addresses while this node owns them, and runs the tasks that share the routes.
//!
//! ```text
//!   segment 0 is served here, and the lease is valid  ──>  hold: announce, and respond to ARP/ND
//!   it is not, or the lease has lapsed                ──>  release: stop responding
//! ```
//!
//! In `announce` mode, one node holds the service addresses and responds to pings on them: the owner of segment 0. The
//! addresses thus follow an assignment with an epoch, like every segment. The other nodes also have them on their TUN
//! device, as the source of replies to clients, but do not announce them.
//!
//! Routes and addresses are handled concurrently, because probing the link for another holder is slow.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ipsec::types::Segment;
use node_config::active::CurrentGateway;
use node_datapath::DatapathHandle;
use node_io::clock::{Clock, SystemClock};
use node_observe::{HealthCode, Observe};
use node_steering::{Entitled, Probe, RouteManager, Steering, SteeringError};
use tokio::sync::{Mutex, watch};

use crate::cluster::drain;
use crate::cluster::member_watch::MemberWatch;
use crate::cluster::rpc::Rpc;
use crate::cluster::settings::ClusterSettings;
use crate::failover::liveness::PeerState;
use crate::failover::monitor::PeerMonitor;
use crate::segment::mailboxes::Mailboxes;
use crate::snat::SourceNat;
use crate::tasks::dynamic_routes;
use crate::tasks::health::{firewall, sources};
use crate::tasks::hook;
use crate::tasks::hook_runner::HookRunner;
use crate::tasks::host::HostMonitor;
use crate::tasks::routes::{self, Routed};
use crate::tasks::tunnel_routes;

/// The shortest interval for checking the lease, which is due when it would expire. Changes of segment 0 are signalled immediately.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest, and that of a node with a lease and without segment 0, which has nothing to release when the lease ends.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// Retry delay after an error.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval for rereading the host's settings, which an administrator may fix at run time.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The handles that the steering task uses.
#[derive(Debug)]
pub struct SteeringContext {
    pub member: MemberWatch,
    pub monitor: PeerMonitor,
    pub rpc: Rpc,
    pub worker: DatapathHandle,
    pub gateway: CurrentGateway,
    pub mailboxes: Mailboxes,
    pub observe: Observe,
    pub settings: ClusterSettings,
    pub snat: SourceNat,
    pub advertise: Vec<SocketAddr>,
    /// Set while steering works and the host is not impaired; readiness depends on it.
    pub is_up: Arc<AtomicBool>,
}

pub async fn run(
    steering: Steering,
    routes: RouteManager,
    mut host: HostMonitor,
    hooks: Option<HookRunner>,
    context: SteeringContext,
    mut stop: watch::Receiver<bool>,
) {
    let worker = context.worker.clone();
    let entitled = Arc::new(move || worker.holds_lease());
    let firewall_check = steering.firewall_check();
    let routed = watch::Sender::new(Routed::default());
    let mut task = AddressTask {
        steering,
        context: &context,
        entitled,
        impaired: host.impaired(),
        routed: routed.subscribe(),
        host_checked_at: None,
        had_sender: false,
        has_hooks: hooks.is_some(),
        is_holder: watch::Sender::new(false),
    };
    let hooks = hook::run(hooks, task.is_holder.subscribe(), &context.observe);
    let tunnel_routes = tunnel_routes::run(routes.tunnel_routes(), &context);
    let tun = routes.tun().to_owned();
    let routes = Mutex::new(routes);
    tokio::select! {
        never = routes::run(&routes, &routed, &context) => match never {},
        never = dynamic_routes::run(tun, routed.subscribe(), &context) => match never {},
        never = host.run(&routes, &context.worker, &context.observe) => match never {},
        never = firewall::watch(firewall_check, &routes, &context) => match never {},
        never = sources::watch(&routes, &context) => match never {},
        never = tunnel_routes => match never {},
        never = hooks => match never {},
        never = task.run() => match never {},
        _ = stop.changed() => {}
    }
    routes.into_inner().close().await;
    task.steering.down().await;
}

/// Returns false if this node must not answer ARP and ND: it owns no segment and its settings differ from the cluster's, so
/// it could direct the neighbours to a MAC address that the owners do not receive.
pub fn may_answer(member: &MemberWatch, settings: &ClusterSettings) -> bool {
    let Some(cluster) = member.get() else { return true };
    !settings.unfit(&cluster.state()).contains(&cluster.node()) || drain::owned(&cluster, cluster.node()) > 0
}

struct AddressTask<'a> {
    steering: Steering,
    context: &'a SteeringContext,
    entitled: Entitled,
    impaired: watch::Receiver<bool>,
    routed: watch::Receiver<Routed>,
    host_checked_at: Option<Instant>,
    /// Whether another node was sending reception probes at that check.
    had_sender: bool,
    /// A provider's network answers ARP for the addresses that it moves, which is no conflict.
    has_hooks: bool,
    is_holder: watch::Sender<bool>,
}

impl AddressTask<'_> {
    async fn run(&mut self) -> ! {
        loop {
            let wait = self.step().await;
            tokio::select! {
                () = if wait == IDLE_INTERVAL { raft::timing::next_tick(wait) } else { tokio::time::sleep(wait) } => {}
                () = self.context.mailboxes.address_moved() => {}
                () = self.steering.devices_changed() => {}
                Ok(()) = self.impaired.changed() => {}
            }
        }
    }

    /// Reconciles the addresses once. Returns the delay until the next step.
    async fn step(&mut self) -> Duration {
        let done = self.reconcile().await;
        let observe = &self.context.observe;
        let wait = match &done {
            Ok(()) => {
                if !self.routed.borrow().has_failed {
                    observe.clear(HealthCode::Steering);
                }
                if (self.entitled)() && !self.serves_segment_0() {
                    IDLE_INTERVAL
                } else {
                    let left_ms = self.context.worker.lease().until().since(SystemClock.now());
                    Duration::from_millis(left_ms).clamp(POLL_INTERVAL, IDLE_INTERVAL)
                }
            }
            Err(error) => {
                observe.raise(HealthCode::Steering, error.to_string());
                RETRY_DELAY
            }
        };
        self.context.is_up.store(done.is_ok() && !*self.impaired.borrow(), Ordering::Relaxed);
        let holds = self.steering.announce_stats().is_some();
        self.context.mailboxes.set_holds_addresses(holds);
        self.is_holder.send_if_modified(|held| std::mem::replace(held, holds) != holds);
        self.check_host();
        let conflicts = if self.has_hooks { Vec::new() } else { self.steering.address_conflicts() };
        self.context
            .observe
            .check(HealthCode::AddressConflict, !conflicts.is_empty(), || conflicts.join("; "));
        wait
    }

    async fn reconcile(&mut self) -> Result<(), SteeringError> {
        self.steering.refresh(self.entitled.clone()).await?;
        let should_hold = self.serves_segment_0() && (self.entitled)();
        match (should_hold, self.steering.announce_stats().is_some()) {
            (true, false) => {
                // In a cluster, a probe could find the previous holder and would delay the failover.
                let probe = if self.is_alone() && !self.has_hooks { Probe::Send } else { Probe::Skip };
                let held = self.steering.hold(probe, self.entitled.clone()).await;
                // A new member may have taken the segment during the probe; its response is then no conflict.
                if self.serves_segment_0() {
                    held?;
                }
            }
            (false, true) => self.steering.release(),
            _ => {}
        }
        // All members respond for shared addresses, whether or not they own segments.
        if !may_answer(&self.context.member, &self.context.settings) {
            self.steering.unshare();
        } else if self.steering.shared_stats().is_none() && (self.entitled)() {
            self.steering.share(self.entitled.clone()).await?;
        }
        Ok(())
    }

    fn serves_segment_0(&self) -> bool {
        self.context.mailboxes.holds(Segment(0))
    }

    /// Returns whether this gateway and another live one that has finished joining have the cluster's service addresses and
    /// steering modes.
    fn has_matching_peer(&self) -> bool {
        let Some(cluster) = self.context.member.get() else { return false };
        let state = cluster.state();
        let unfit = self.context.settings.unfit(&state);
        let mut started = state.members().gateways().filter(|it| it.incarnation.0 != 0).map(|it| it.id);
        let is_live_peer = |id| self.context.monitor.state(id) == Some(PeerState::Alive);
        !unfit.contains(&cluster.node()) && started.any(|id| is_live_peer(id) && !unfit.contains(&id))
    }

    fn is_alone(&self) -> bool {
        self.context.member.get().is_none_or(|cluster| cluster.state().members().gateways().count() < 2)
    }

    /// Checks host settings that are harmless on a single node but break a cluster, where standbys would also respond
    /// for the address.
    fn check_host(&mut self) {
        if self.host_checked_at.is_some_and(|last| last.elapsed() < HOST_CHECK_INTERVAL) {
            return;
        }
        self.host_checked_at = Some(Instant::now());
        // Reception can be checked only if another gateway is sending. A witness sends nothing, but keeps the lease valid.
        // The first probe of a node that has just joined has until the next check to arrive.
        let has_sender = self.has_matching_peer() && (self.entitled)();
        let problems = if !std::mem::replace(&mut self.had_sender, has_sender) || !has_sender {
            Vec::new()
        } else {
            self.steering.reception_failures()
        };
        self.context
            .observe
            .check(HealthCode::SteeringReception, !problems.is_empty(), || problems.join("; "));
        let advice = if self.is_alone() { Vec::new() } else { self.steering.advice() };
        self.context.observe.check(HealthCode::SteeringSettings, !advice.is_empty(), || {
            let texts = advice.iter().map(|advice| format!("{advice} ({})", advice.fix));
            texts.collect::<Vec<_>>().join("; ")
        });
    }
}
