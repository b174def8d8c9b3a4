//! Decides what the kernel routes into the TUN, and puts a revision in force once its networks are routed (I8).
//!
//! ```text
//!   selected and skipped revision, learned prefixes, host ─> RoutePlan ─┬─> RouteManager
//!   members, IKE SAs (`peer_routes`) ───────────────────────────────────┘
//! ```
//!
//! No other task changes these routes; `host` only repairs them. Those of the previous process stay until the first plan.

use std::net::IpAddr;

use ipsec::policy::{Gateway, Network};
use node_config::active::host::Host;
use node_config::active::{Selection, conflicts};
use node_observe::HealthCode;
use node_steering::{RouteManager, RoutePlan, SteeringError};
use raft::Applied;
use raft::state::{ChildName, State, Touched};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until};

use super::health::sources;
use super::peer_routes::{Peers, serve_progress};
use super::steering::{RETRY_DELAY, SteeringContext};
use crate::runtime::notifications::next_applied;

/// The result of the last plan.
#[derive(Debug, Default)]
pub struct Routed {
    /// The learned prefixes of each child that the kernel routes.
    prefixes: Vec<(ChildName, Vec<Network>)>,
    /// The kernel has an earlier plan, and the health code `steering` says why.
    pub has_failed: bool,
}

impl Routed {
    /// Returns whether the kernel routes exactly the learned prefixes of `state`.
    pub fn has_prefixes_of(&self, state: &State) -> bool {
        self.prefixes == prefixes(state)
    }
}

pub async fn run(
    routes: &Mutex<RouteManager>,
    routed: &watch::Sender<Routed>,
    context: &SteeringContext,
) -> ! {
    let cluster = context.member.wait().await;
    let (mut applied, mut selections) = (cluster.applied(), context.gateway.watch_agreed());
    let progress = serve_progress(&context.rpc);
    let mut task = Task {
        routes,
        routed,
        context,
        selection: Selection::default(),
        peers: Peers::default(),
        members: Vec::new(),
        index: 0,
        is_outdated: false,
        retry_at: None,
    };
    selections.mark_changed();
    loop {
        let mut notifications = Vec::new();
        tokio::select! {
            biased;
            // A selection also follows each change of the host or the members.
            Ok(()) = selections.changed() => {
                task.selection = selections.borrow_and_update().clone();
                task.is_outdated = true;
                task.retry_at = None;
            }
            () = sleep_until_some(task.retry_at) => task.retry_at = None,
            notification = next_applied(&mut applied) => match notification {
                Err(RecvError::Closed) => std::future::pending().await,
                notification => notifications.push(notification.ok()),
            },
        }
        notifications.extend((0..applied.len()).map(|_| applied.try_recv().ok()));
        let state = cluster.state();
        task.pass(&state, notifications).await;
        // A peer may have been admitted by a revision that is not routed yet.
        if !task.is_outdated && task.selection.has_examined(&state) {
            progress.send_replace(task.index);
        }
    }
}

async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

struct Task<'a> {
    routes: &'a Mutex<RouteManager>,
    routed: &'a watch::Sender<Routed>,
    context: &'a SteeringContext,
    selection: Selection,
    /// For the revisions of the plan that the kernel has.
    peers: Peers,
    members: Vec<IpAddr>,
    /// The log index up to which `peers` has followed the IKE SAs.
    index: u64,
    /// An input of the plan has changed.
    is_outdated: bool,
    retry_at: Option<Instant>,
}

impl Task<'_> {
    /// Brings the routes up to date with `state`. `None` stands for lost notifications.
    async fn pass(&mut self, state: &State, notifications: Vec<Option<Applied>>) {
        let (mut peers_changed, mut prefixes_touched, mut is_complete) = (false, false, true);
        for notification in notifications {
            let Some(Applied::Command { touched, index }) = notification else {
                is_complete = false;
                continue;
            };
            self.index = self.index.max(index);
            for touched in touched.iter() {
                match touched {
                    Touched::Ike(spi) => peers_changed |= self.peers.update(state, *spi),
                    Touched::Members => peers_changed |= member_addresses(state) != self.members,
                    Touched::Routes => prefixes_touched = true,
                    _ => {}
                }
            }
        }
        if !is_complete {
            self.peers.reread(state);
            self.index = state.applied();
            (peers_changed, prefixes_touched) = (true, true);
        }
        self.is_outdated |= prefixes_touched && !self.routed.borrow().has_prefixes_of(state);
        if peers_changed {
            self.members = member_addresses(state);
            self.routes.lock().await.set_peers(self.members.clone(), self.peers.all()).await;
        }
        // A later revision can make the owners forget prefixes that it routes by other settings. A plan from the
        // earlier revision and the later state would have neither.
        if self.is_outdated && self.retry_at.is_none() && self.selection.has_examined(state) {
            self.replan(state).await;
        }
    }

    async fn replan(&mut self, state: &State) {
        match self.route(state).await {
            Ok(()) => {
                self.is_outdated = false;
                self.routed.send_replace(Routed { prefixes: prefixes(state), has_failed: false });
            }
            Err(error) => {
                self.retry_at = Some(Instant::now() + RETRY_DELAY);
                self.routed.send_modify(|routed| routed.has_failed = true);
                self.context.observe.raise(HealthCode::Steering, error.to_string());
            }
        }
    }

    /// Gives the kernel the plan for the selection, and puts the selected revision in force.
    async fn route(&mut self, state: &State) -> Result<(), SteeringError> {
        let (gateway, selected) = (&self.context.gateway, self.selection.gateway.clone());
        let mut routes = self.routes.lock().await;
        let mut host = Host::clone(&self.selection.host);
        // Forwarding can start at any time, so a node that has no revision to serve keeps its families blocked.
        if selected.revision == 0 {
            let [has_ipv4, has_ipv6] = routes.families().await?;
            host.no_ipv4.take_if(|_| has_ipv4);
            host.no_ipv6.take_if(|_| has_ipv6);
        }
        let Some(plan) = plan(&self.selection, state, &host) else { return Ok(()) };
        let revisions = Vec::from_iter([&selected].into_iter().chain(&self.selection.skipped).cloned());
        let next_peers = (!self.peers.is_for(&revisions)).then(|| Peers::of(state, revisions));
        if next_peers.is_none() && *routes.plan() == plan {
            return Ok(());
        }
        sources::follow_cluster_version(&mut routes, state);
        let members = member_addresses(state);
        routes.apply(plan, members.clone(), next_peers.as_ref().unwrap_or(&self.peers).all()).await?;
        drop(routes);
        self.members = members;
        if let Some(peers) = next_peers {
            self.peers = peers;
        }
        if selected.revision != gateway.load().revision {
            self.context.snat.configure(&selected.snat).await;
            tracing::info!(revision = selected.revision, "configuration in force");
            gateway.enforce(selected);
        }
        Ok(())
    }
}

/// Returns the plan of the selected revision, with all networks of a skipped one that `host` can route. Other nodes
/// carry the tunnels of that one, and their packets must not leave this node in cleartext.
fn plan(selection: &Selection, state: &State, host: &Host) -> Option<RoutePlan> {
    let plan_of = |gateway: &Gateway| RoutePlan::with_learned(gateway, state.learned(), host);
    let selected = (selection.gateway.revision > 0).then(|| plan_of(&selection.gateway));
    let Some(mut skipped) = selection.skipped.as_deref().map(plan_of) else { return selected };
    let members = conflicts::members(state);
    skipped.retain(|network| conflicts::is_routable(network, host, &members));
    let Some(mut plan) = selected else { return Some(skipped) };
    plan.add_networks_of(skipped);
    Some(plan)
}

fn prefixes(state: &State) -> Vec<(ChildName, Vec<Network>)> {
    state.learned().iter().map(|(name, all)| (name.clone(), all.keys().copied().collect())).collect()
}

/// Returns the `advertise` addresses of all members.
pub fn member_addresses(state: &State) -> Vec<IpAddr> {
    conflicts::members(state).into_iter().map(|(_, ip)| ip).collect()
}
