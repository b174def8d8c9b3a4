//! Connects the log with the routing daemon of this node (`node_steering::dynamic`).
//!
//! ```text
//!   a tunnel's owner   has its link address, reads its table, and proposes the differences
//!   every node         publishes the networks of the tunnels that are up, once `routes` has routed and guarded them
//! ```
//!
//! While a child has no SA, the owner of its connection's segment withdraws its routes. The task sleeps until a
//! configuration needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipsec::limits::login::{COMMITS, WORK_US};
use ipsec::policy::{Child, Gateway, Link, Selector};
use ipsec::rate::{Bucket, Rate};
use ipsec::record::Guard;
use ipsec::types::{Millis, Segment};
use node_config::active::host::Host;
use node_io::LinkWatch;
use node_io::clock::{Clock, SystemClock};
use node_io::netlink::Address;
use node_observe::HealthCode;
use node_steering::SteeringError;
use node_steering::dynamic::{Exclusions, KernelTables, Learner, Published};
use raft::state::{ChildName, Command, Draining, LearnRoutes, Prefixes, State, Touched};
use raft::{Applied, Cluster};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::routes::{Routed, member_addresses};
use super::steering::SteeringContext;
use crate::runtime::notifications::next_applied;

/// Interval for checking the lease and the served segments.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between passes when nothing has been signalled.
const PERIOD: Duration = Duration::from_secs(5);
/// Delay after a notification of the kernel, so that one pass reads a burst of routes.
const PAUSE: Duration = Duration::from_millis(50);
/// A shorter lapse of the lease restarts no BGP session.
const LEASE_GRACE: Duration = Duration::from_secs(1);
/// A pass reads all kernel routes, also those that are refused. After one, the task therefore learns nothing for this many
/// times its duration, up to a limit, unless its duties change.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_secs(1);
/// What a change of routes costs besides them: as much as allows a login's rate of commits.
const COMMIT_US: u64 = WORK_US.per_second / COMMITS.per_second;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn run(tun: String, routed: watch::Receiver<Routed>, context: &SteeringContext) -> ! {
    let (cluster, mut enforced) = (context.member.wait().await, context.gateway.enforced());
    let mut task = Task {
        context,
        cluster,
        tun,
        gateway: Arc::default(),
        links: BTreeMap::new(),
        held: BTreeSet::new(),
        learners: BTreeMap::new(),
        published: Published::default(),
        routed,
        leased_at: None,
        work: BTreeMap::new(),
    };
    loop {
        task.reconfigure();
        if !task.is_needed() {
            // The sender lives as long as the context.
            let _ = enforced.changed().await;
            continue;
        }
        match LinkWatch::open() {
            Ok(watch) => task.follow(watch).await,
            Err(error) => {
                context.observe.raise(HealthCode::DynamicRoutes, format!("cannot watch the routes: {error}"));
                sleep(PERIOD).await;
            }
        }
    }
}

struct Task<'a> {
    context: &'a SteeringContext,
    cluster: Cluster,
    tun: String,
    gateway: Arc<Gateway>,
    /// The links of `gateway`, each with its child's `remote_ts`.
    links: BTreeMap<ChildName, (Link, Vec<Selector>)>,
    /// The link addresses on the TUN.
    held: BTreeSet<Address>,
    /// By the link's remote address.
    learners: BTreeMap<IpAddr, Learner>,
    published: Published,
    routed: watch::Receiver<Routed>,
    /// When this node last held its lease.
    leased_at: Option<Instant>,
    /// The work that the recent changes of each child's routes have caused.
    work: BTreeMap<ChildName, Bucket>,
}

/// What this node has to do.
#[derive(Default, PartialEq)]
struct Duties {
    publishes: bool,
    /// The children whose routes this node maintains, and whether each has an SA.
    children: BTreeMap<ChildName, (Guard, bool)>,
}

impl Task<'_> {
    fn reconfigure(&mut self) {
        self.gateway = self.context.gateway.load().clone();
        let links = self.gateway.links().map(|(connection, child, link)| {
            (ChildName::new(&connection.name, &child.name), (*link, child.remote_ts.clone()))
        });
        self.links = links.collect();
    }

    fn is_needed(&self) -> bool {
        self.gateway.revision > 0 && !self.cluster.state().learned().is_empty()
            || !self.links.is_empty()
            || self.gateway.publish_table.is_some()
    }

    /// Runs a pass after each change. Returns once the task is no longer needed and has removed its kernel state.
    async fn follow(&mut self, mut watch: LinkWatch) {
        let mut applied = self.cluster.applied();
        let (mut duties, mut due, mut is_outdated) = (Duties::default(), Instant::now(), true);
        let mut rests_until = Instant::now();
        loop {
            if std::mem::take(&mut is_outdated)
                || self.gateway.revision != self.context.gateway.load().revision
            {
                self.reconfigure();
                (self.published, due) = (Published::of(&self.cluster.state(), &self.gateway), Instant::now());
            }
            let state = self.cluster.state();
            let has_new_duties = std::mem::replace(&mut duties, self.duties(&state)) != duties;
            if has_new_duties || Instant::now() >= due {
                due = Instant::now() + PERIOD;
                let started_at = Instant::now();
                let passed = self.pass(&state, &duties).await;
                let is_resting = started_at < rests_until && !has_new_duties;
                if !is_resting {
                    rests_until = Instant::now() + (REST_FACTOR * started_at.elapsed()).min(REST_MAX);
                }
                let problems = match passed {
                    Ok((mut proposals, mut problems)) => {
                        if is_resting && !proposals.is_empty() {
                            proposals.clear();
                            due = rests_until;
                        }
                        let cost_us = |proposal: &LearnRoutes| cost_us(proposal, &state, &self.gateway);
                        let now = SystemClock.now();
                        if let Some(wait) = pace(&mut proposals, &mut self.work, cost_us, now) {
                            due = due.min(Instant::now() + wait);
                        }
                        problems.extend(flapping(&self.work, now));
                        if !self.propose(proposals).await {
                            due = Instant::now() + POLL_INTERVAL;
                        }
                        problems
                    }
                    Err(error) => vec![error.to_string()],
                };
                self.context
                    .observe
                    .check(HealthCode::DynamicRoutes, !problems.is_empty(), || problems.join("; "));
                if problems.is_empty() && !self.is_needed() {
                    return;
                }
            }
            let first = tokio::select! {
                notification = next_applied(&mut applied) => match notification {
                    Err(RecvError::Closed) => std::future::pending().await,
                    notification => notification.ok(),
                },
                Ok(()) = self.routed.changed() => {
                    due = Instant::now();
                    continue;
                }
                () = watch.changed() => {
                    due = due.min(rests_until.max(Instant::now() + PAUSE));
                    continue;
                }
                () = sleep(due.saturating_duration_since(Instant::now()).min(POLL_INTERVAL)) => continue,
            };
            let queued: Vec<Option<Applied>> = (0..applied.len()).map(|_| applied.try_recv().ok()).collect();
            match self.on_applied([first].into_iter().chain(queued)) {
                Some(true) => due = due.min(Instant::now()),
                Some(false) => {}
                None => is_outdated = true,
            }
        }
    }

    /// Returns whether a pass is needed, or `None` after a snapshot or lost notifications.
    fn on_applied(&mut self, notifications: impl Iterator<Item = Option<Applied>>) -> Option<bool> {
        let mut all: BTreeSet<Touched> = BTreeSet::new();
        for notification in notifications {
            let Applied::Command { touched, .. } = notification? else { return None };
            all.extend(touched.iter().copied());
        }
        let (state, mut changed) = (self.cluster.state(), false);
        for touched in all {
            changed |= match touched {
                Touched::Ike(spi) => self.published.update(&state, &self.gateway, spi),
                other => other == Touched::Routes,
            };
        }
        Some(changed)
    }

    fn duties(&mut self, state: &State) -> Duties {
        if self.context.worker.holds_lease() {
            self.leased_at = Some(Instant::now());
        }
        if self.leased_at.is_none_or(|at| at.elapsed() > LEASE_GRACE) {
            return Duties::default();
        }
        let guard = |segment: Segment| {
            let grant = state.segment(segment);
            let owner = grant.owner.filter(|owner| owner.node == self.cluster.node())?;
            // A replayed log may name an earlier process of this node.
            self.context.mailboxes.get(segment)?;
            Some(Guard { segment, epoch: grant.epoch, incarnation: owner.incarnation })
        };
        let duty = |name: &ChildName| {
            let tunnel = state.tunnel_of(name).map(|record| record.segment());
            let guard = guard(tunnel.unwrap_or_else(|| Segment::of_connection(&name.connection)))?;
            Some((name.clone(), (guard, tunnel.is_some())))
        };
        let me = state.members().get(self.cluster.node());
        Duties {
            publishes: me.is_some_and(|me| me.draining == Draining::No && !me.cut_off)
                || Segment::all().any(|segment| guard(segment).is_some()),
            children: self
                .links
                .keys()
                .chain(state.learned().iter().map(|(name, _)| name))
                .filter_map(duty)
                .collect(),
        }
    }

    /// Reconciles the kernel's state. Returns the changes of the learned routes, and the texts for the health code.
    async fn pass(
        &mut self,
        state: &State,
        duties: &Duties,
    ) -> Result<(Vec<LearnRoutes>, Vec<String>), SteeringError> {
        // The tables are read first: if one is empty because its link address is gone, `hold` restarts the retention.
        let mut tables = KernelTables::read(&self.tun).await?;
        let up = duties.children.iter().filter(|(_, (_, is_up))| *is_up);
        let links: Vec<Link> = up.filter_map(|(name, _)| Some(self.links.get(name)?.0)).collect();
        self.learners.retain(|ip, _| links.iter().any(|link| link.remote == *ip));
        let mut errors =
            tables.hold(&links, &mut self.held, |link| drop(self.learners.remove(&link.remote))).await?;

        let may_add = self.routed.borrow_and_update().has_prefixes_of(state);
        let table = self.gateway.publish_table.filter(|_| duties.publishes);
        errors.extend(tables.publish(table, &self.published, may_add).await);

        let host = self.context.gateway.inspect_host().await;
        let exclusions = Exclusions::new(&self.gateway, &host, &member_addresses(state));
        let (proposals, mut problems) = self.learn(state, duties, &mut tables, &exclusions);
        problems.extend(errors.into_iter().next().map(|error| SteeringError::from(error).to_string()));
        problems.extend(unrouted(state, &host));
        problems.extend(inseparable(state));
        Ok((proposals, problems))
    }

    fn learn(
        &mut self,
        state: &State,
        duties: &Duties,
        tables: &mut KernelTables,
        exclusions: &Exclusions,
    ) -> (Vec<LearnRoutes>, Vec<String>) {
        let (mut proposals, mut problems, none, now) =
            (Vec::new(), Vec::new(), Prefixes::new(), Instant::now());
        let is_newest = state.configuration().is_some_and(|it| it.revision == self.gateway.revision);
        for (name, &(guard, is_up)) in &duties.children {
            let known = state.learned().get(name).unwrap_or(&none);
            let changes = match self.links.get(name) {
                Some((link @ Link { learn: Some(learn), .. }, remote_ts)) if is_up => {
                    let learner =
                        self.learners.entry(link.remote).or_insert_with(|| Learner::new(known, now));
                    let (changes, refused) = learner.compare(
                        &tables.take_learned(learn.table, link.remote),
                        known,
                        (learn.max_routes, state.learned().room(name)),
                        |prefix| exclusions.refusal(prefix, link, remote_ts),
                        now,
                    );
                    if let Some((prefix, why)) = refused.first() {
                        problems
                            .push(format!("{name}: the route {prefix} {why} ({} refused)", refused.len()));
                    }
                    Some(changes)
                }
                Some((Link { learn: Some(_), .. }, _)) => Some(
                    known.iter().filter(|(_, announced)| **announced).map(|(it, _)| (*it, false)).collect(),
                ),
                _ if is_newest && !known.is_empty() => None,
                _ => continue,
            };
            if !changes.as_ref().is_some_and(Prefixes::is_empty) {
                proposals.push(LearnRoutes { guard, name: name.clone(), changes });
            }
        }
        (proposals, problems)
    }

    /// Returns false unless all were committed. A proposal that is applied late causes a pass, which corrects it.
    async fn propose(&self, proposals: Vec<LearnRoutes>) -> bool {
        for proposal in proposals {
            let child = proposal.name.to_string();
            let [announced, withdrawn] = [true, false]
                .map(|kind| proposal.changes.iter().flatten().filter(|it| *it.1 == kind).count());
            let result =
                timeout(PROPOSAL_TIMEOUT, self.cluster.propose(Command::LearnRoutes(proposal))).await;
            if !matches!(result, Ok(Ok(_))) {
                tracing::debug!(child, "learned routes were not committed");
                return false;
            }
            tracing::info!(child, announced, withdrawn, "learned routes changed");
        }
        true
    }
}

/// Limits the changes of each child's routes like the work of a login (I14), whose burst leaves room for a failover.
/// Removes the proposals that must wait, and returns the shortest wait.
fn pace(
    proposals: &mut Vec<LearnRoutes>,
    work: &mut BTreeMap<ChildName, Bucket>,
    cost_us: impl Fn(&LearnRoutes) -> u64,
    now: Millis,
) -> Option<Duration> {
    work.retain(|_, bucket| !bucket.is_empty(now));
    let mut waits = Vec::new();
    proposals.retain(|proposal| {
        let bucket = work.entry(proposal.name.clone()).or_default();
        let has_room = bucket.take(WORK_US, cost_us(proposal), now);
        if !has_room {
            waits.push(Duration::from_millis(bucket.room_at(WORK_US).since(now)));
        }
        has_room
    });
    waits.into_iter().min()
}

/// Describes the children that have nearly used their burst. The margin keeps the health code raised between two waits.
fn flapping(work: &BTreeMap<ChildName, Bucket>, now: Millis) -> impl Iterator<Item = String> {
    let nearly_all = Rate { burst: WORK_US.burst / 10 * 9, ..WORK_US };
    let nearly_full = work.iter().filter(move |(_, bucket)| bucket.room_at(nearly_all) > now);
    nearly_full
        .map(|(name, _)| format!("{name}: the peer's routes change so often that they are learned late"))
}

/// Returns the microseconds of work that a change causes, at one for each route. Every node reads all learned routes, every
/// directory indexes those of the connection, and the owner's worker those of each SA of the changed child.
fn cost_us(LearnRoutes { name, changes, .. }: &LearnRoutes, state: &State, gateway: &Gateway) -> u64 {
    let sas = state.sas().of_connection(&name.connection).flat_map(|record| &record.children);
    let copies = sas.filter(|child| child.name == name.child).count().max(1);
    let of_child = |child: &Child| {
        let configured = child.routing.routes.as_ref().map_or(0, Vec::len);
        let learned =
            state.learned().get(&ChildName::new(&name.connection, &child.name)).map_or(0, Prefixes::len);
        (configured + learned) * if child.name == name.child { copies } else { 1 }
    };
    let children = gateway.connection(&name.connection).into_iter().flat_map(|it| &it.children);
    let indexed = children.map(of_child).sum::<usize>() + changes.as_ref().map_or(0, Prefixes::len);
    let read: usize = state.learned().iter().map(|(_, prefixes)| prefixes.len()).sum();
    COMMIT_US + (indexed + read) as u64
}

/// Describes an announced prefix that this node does not route. The tunnel's owner refuses only those within its own
/// networks.
fn unrouted(state: &State, host: &Host) -> Option<String> {
    state.learned().iter().find_map(|(name, prefixes)| {
        let (prefix, _) =
            prefixes.iter().find(|(prefix, announced)| **announced && host.is_connected(prefix))?;
        Some(format!(
            "{name}: the route {prefix} is not used on this node, because it overlaps a connected network"
        ))
    })
}

/// Describes two redundant connections that placement cannot separate: they have the same segment or, with own
/// addresses, the same node although there are enough.
fn inseparable(state: &State) -> Option<String> {
    let with_own_addresses = state.members().iter().filter(|member| !member.public.is_empty()).count();
    state.learned().redundant().iter().find_map(|group| {
        let mut seen = BTreeMap::new();
        group.iter().find_map(|name| {
            let segment = state.tunnel_of(name)?.segment();
            let place = if group.len() <= with_own_addresses {
                format!("node {}", state.members().get(state.segment(segment).owner?.node)?.name)
            } else {
                format!("segment {segment}")
            };
            let other =
                seen.insert(place.clone(), name).filter(|other| other.connection != name.connection)?;
            Some(format!("the redundant tunnels {other} and {name} share {place}"))
        })
    })
}

#[cfg(test)]
mod tests {
    use ipsec::types::Epoch;

    use super::*;

    #[test]
    fn flapping_child_waits_after_its_burst_and_delays_no_other() {
        let proposal = |connection: &str| LearnRoutes {
            guard: Guard { segment: Segment(0), epoch: Epoch(1), incarnation: Default::default() },
            name: ChildName::new(connection, "net"),
            changes: None,
        };
        let cost_us = |proposal: &LearnRoutes| if proposal.name.connection == "large" { 10_000 } else { 10 };
        let mut work = BTreeMap::new();
        // Returns the number of proposals that pass, and the wait.
        let mut flap = |now| {
            let mut proposals = vec![proposal("large"), proposal("small")];
            let wait = pace(&mut proposals, &mut work, cost_us, Millis(now));
            (proposals.len(), wait.map(|it| it.as_millis()))
        };
        assert!((0..300).all(|_| flap(0) == (2, None)));
        assert_eq!([flap(1), flap(1), flap(201)], [(2, None), (1, Some(200)), (2, None)]);
        let reported = |now| flapping(&work, Millis(now)).count();
        assert_eq!([reported(1_000), reported(10_000)], [1, 0]);
    }
}
