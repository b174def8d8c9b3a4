//! Looks at everything twice a second: figures for the metrics, and what is not as it should be, here and in the cluster.

mod certificates;
mod disk;
mod load;
mod pools;
mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipsec::policy::{Connection, Start};
use ipsec::record::Phase;
use ipsec::types::Segment;
use raft::metrics::Histogram;
use raft::state::{NodeId, State};
use raft::transport::{Refused, TlsLinks};
use raft::{Cluster, RaftStatus, Role};

use crate::cluster::member_watch::MemberWatch;
use crate::cluster::replication::ReplicationMonitor;
use crate::cluster::rpc::Asks;
use crate::cluster::stats::{Figures, Wanted};
use crate::cluster::time::Calendar;
use crate::config::active::CurrentGateway;
use crate::control::radius_restrictions;
use crate::daemon::commands::leave;
use crate::daemon::commands::status::Overview;
use crate::datapath::{Handle, Seen};
use crate::observe::{Event, HealthCode, Metrics, Observe, Queue};
use crate::segment::supervisor::Routes;
use crate::segment::view::sas_of;

const EVERY: Duration = Duration::from_millis(500);

/// A connection that is to be up always may take so many looks to come back.
const DOWN_LOOKS: u32 = 6;

/// How often the digests of the nodes are compared, in looks: each reads the whole state.
const DIGEST_EVERY: u32 = 20;

/// A flush slower than this, at the 99th percentile, makes commits and so IKE replies slow.
const SLOW_FLUSH: Duration = Duration::from_millis(30);

/// The handles that the health task reads.
#[derive(Debug)]
pub struct HealthContext {
    pub member: MemberWatch,
    pub worker: Handle,
    pub links: TlsLinks,
    pub asks: Asks,
    pub gateway: CurrentGateway,
    pub replication: ReplicationMonitor,
    pub routes: Routes,
    pub calendar: Calendar,
    pub observe: Observe,
}

/// Runs until dropped.
pub async fn run(context: HealthContext, data_dir: PathBuf) {
    tokio::join!(disk::watch(context.observe.clone(), data_dir), watch(&context));
}

async fn watch(context: &HealthContext) {
    let mut load = load::Load::default();
    let mut every = tokio::time::interval(EVERY);
    let mut workers: Vec<Seen> = Vec::new();
    let mut watched = Watched::default();
    let mut refused = [0; Refused::ALL.len()];
    loop {
        every.tick().await;
        let metrics = context.observe.metrics();
        let waits_before = metrics.esp_block_waits.get();
        for (place, counters) in context.worker.counters().enumerate() {
            if place == workers.len() {
                workers.push(Seen::default());
            }
            counters.export(metrics, &mut workers[place]);
        }
        for (reason, told) in Refused::ALL.into_iter().zip(&mut refused) {
            let count = context.links.counters().refused(reason);
            metrics.link_refused(reason.label(), count - *told);
            *told = count;
        }
        let waits = metrics.esp_block_waits.get() - waits_before;
        let observe = &context.observe;
        observe.check(HealthCode::BlockWaits, waits > 0, || {
            format!("{waits} packets waited for sequence numbers")
        });
        load.check(observe, context.gateway.load().revision, Instant::now());
        let mailboxes = Segment::all().filter_map(|segment| context.routes.to(segment));
        metrics.queue_length(Queue::Ike, mailboxes.map(|mailbox| mailbox.len()).sum());
        match context.member.get() {
            Some(cluster) => watched.look(context, &cluster).await,
            None => observe.raise(HealthCode::NotMember, "this node belongs to no cluster"),
        }
    }
}

/// What was seen at the last look.
#[derive(Default)]
struct Watched {
    leader: Option<(NodeId, u64)>,
    commits: BTreeMap<Duration, u64>,
    flushes: BTreeMap<Duration, u64>,
    looks: u32,
    /// The members, and whether each answered.
    nodes: BTreeMap<NodeId, (String, bool)>,
    /// Connections that should be up, and for how many looks they were not.
    down: BTreeMap<String, u32>,
}

impl Watched {
    async fn look(&mut self, context: &HealthContext, cluster: &Cluster) {
        let digest = self.looks.is_multiple_of(DIGEST_EVERY);
        self.looks = self.looks.wrapping_add(1);
        let HealthContext { asks, gateway, replication, .. } = context;
        let wanted = Wanted { digest, ..Wanted::default() };
        let overview = Overview::gather(cluster, asks, gateway, replication, &wanted).await;
        self.others(context, &overview, digest);
        let raft = cluster.status();
        self.figures(context.observe.metrics(), cluster, &raft);
        health(context, cluster, &raft);
        self.tunnels(context, &cluster.state());
        let leader = raft.leader.map(|leader| (leader, raft.term));
        if leader != self.leader {
            self.leader = leader;
            let state = cluster.state();
            let name = raft.leader.and_then(|id| state.members().get(id)).map(|member| member.name.clone());
            context.observe.emit(Event::Leader { leader: name, term: raft.term });
        }
    }

    fn others(&mut self, context: &HealthContext, overview: &Overview, digest: bool) {
        let observe = &context.observe;
        observe.metrics().quorum_spare_nodes.set(i64::from(overview.quorum().spare));
        cluster_health(observe, overview);
        if digest {
            let differing = differing(overview);
            observe.metrics().state_digest_mismatch.set(differing.len() as i64);
            observe.check(HealthCode::DigestMismatch, !differing.is_empty(), || {
                format!(
                    "the state of {} differs from this node's at the same log index",
                    differing.join(", ")
                )
            });
        }
        let now: BTreeMap<_, _> = overview
            .state
            .members()
            .iter()
            .map(|member| (member.id, (member.name.clone(), overview.is_up(member.id))))
            .collect();
        let before = std::mem::replace(&mut self.nodes, now);
        tell_changes(observe, &before, &self.nodes);
    }

    /// What we keep up by ourselves, whichever node does it.
    fn tunnels(&mut self, context: &HealthContext, state: &State) {
        let gateway = context.gateway.load();
        let always = gateway.connections.iter().filter(|connection| connection.start == Start::Always);
        let is_up = |connection: &Connection| {
            let Ok((_, peer)) = connection.callee() else { return true };
            sas_of(state, &connection.name, peer.as_ref()).any(|sa| sa.phase == Phase::Established)
        };
        let before = std::mem::take(&mut self.down);
        for connection in always.filter(|connection| !is_up(connection)) {
            let looks = before.get(&connection.name).map_or(1, |looks| looks.saturating_add(1));
            self.down.insert(connection.name.clone(), looks);
        }
        let long: Vec<&str> = self
            .down
            .iter()
            .filter(|(_, looks)| **looks > DOWN_LOOKS)
            .map(|(name, _)| name.as_str())
            .collect();
        context.observe.check(HealthCode::TunnelDown, !long.is_empty(), || {
            format!("connections that should be up are down: {}", long.join(", "))
        });
    }

    fn figures(&mut self, metrics: &Metrics, cluster: &Cluster, raft: &RaftStatus) {
        let state = cluster.state();
        metrics.raft_is_leader.set(i64::from(raft.role == Role::Leader));
        metrics.raft_term.set(as_gauge(raft.term));
        metrics.raft_applied_index.set(as_gauge(state.applied()));
        let owned = state.sas().count(state.segments().owned_by(raft.node).map(|(segment, _)| segment));
        metrics.ike_sas.set(as_gauge(owned.ike));
        metrics.child_sas.set(as_gauge(owned.children));
        let timings = cluster.timings();
        grown(&mut self.commits, &timings.commit, |time| metrics.commit_took(time));
        grown(&mut self.flushes, &timings.fsync, |time| metrics.fsync_took(time));
    }
}

/// What can be wrong between nodes.
fn cluster_health(observe: &Observe, overview: &Overview) {
    replication::check_health(observe, overview);
    let down: Vec<&str> = overview
        .state
        .members()
        .iter()
        .filter(|member| !overview.is_up(member.id))
        .map(|member| member.name.as_str())
        .collect();
    observe.check(HealthCode::NodeDown, !down.is_empty(), || format!("no answer from {}", down.join(", ")));
    let versions: BTreeSet<&str> =
        overview.state.members().iter().map(|member| member.software.as_str()).collect();
    observe.check(HealthCode::MixedVersions, versions.len() > 1, || {
        format!("the nodes run {}", versions.iter().copied().collect::<Vec<_>>().join(", "))
    });
    let in_force = overview.state.cluster().map_or(0, |cluster| cluster.version);
    let spoken = overview.state.members().all_speak().unwrap_or(in_force);
    observe.check(HealthCode::UpgradeDue, spoken > in_force, || {
        format!("all nodes speak cluster version {spoken}, and {in_force} is in force")
    });
}

/// The nodes whose state is another than ours although it is as far (I10).
fn differing(overview: &Overview) -> Vec<String> {
    let Some(ours) = overview.figures.get(&overview.raft.node) else { return Vec::new() };
    let differs = |figures: &Figures| figures.applied == ours.applied && figures.digest != ours.digest;
    let differing = overview.figures.iter().filter(|(_, figures)| differs(figures));
    differing.filter_map(|(&node, _)| overview.name(node)).collect()
}

fn health(context: &HealthContext, cluster: &Cluster, raft: &RaftStatus) {
    let (observe, state) = (&context.observe, cluster.state());
    observe.clear(HealthCode::NotMember);
    crate::daemon::restore::check_health(observe, cluster);
    let expelled = leave::is_expelled(cluster, &context.links.peers().borrow());
    observe.check(HealthCode::Removed, expelled, || "the cluster has removed this node");
    observe.check(HealthCode::NoLeader, raft.leader.is_none(), || "no leader is known");
    let unconfigured = state.configuration().is_none();
    observe.check(HealthCode::NoConfig, unconfigured, || "no gateway configuration has been applied");
    let gateway = context.gateway.load();
    certificates::check(observe, &gateway, context.calendar.utc());
    pools::check(observe, &gateway, &state);
    if !radius_restrictions::warns_only(&gateway) {
        observe.clear(HealthCode::RadiusUnenforced);
    }
    let legacy: Vec<&str> = gateway
        .connections
        .iter()
        .filter(|connection| connection.takes_legacy())
        .map(|connection| connection.name.as_str())
        .collect();
    observe.check(HealthCode::LegacySuites, !legacy.is_empty(), || {
        format!("SHA-1 and groups of 1024 bits are accepted by {}", legacy.join(", "))
    });
    let unserved = Segment::all().filter(|&segment| !state.segment(segment).state.is_served()).count();
    observe.check(HealthCode::SegmentsUnowned, unserved > 0, || format!("{unserved} segments have no owner"));
    let even = raft.voters.len().is_multiple_of(2);
    observe.check(HealthCode::EvenVoters, even, || format!("there are {} voters", raft.voters.len()));
    let slow = cluster.timings().fsync.quantile(0.99).filter(|time| *time > SLOW_FLUSH);
    observe.check(HealthCode::DiskSlow, slow.is_some(), || {
        format!("a flush takes {} ms at the 99th percentile", slow.unwrap_or_default().as_millis())
    });
}

/// Who came, who went, who ceased or began to answer. At the first look everybody is news to nobody.
fn tell_changes(
    observe: &Observe,
    before: &BTreeMap<NodeId, (String, bool)>,
    now: &BTreeMap<NodeId, (String, bool)>,
) {
    if before.is_empty() {
        return;
    }
    for (id, (node, up)) in now {
        let node = node.clone();
        match before.get(id) {
            None => observe.emit(Event::MemberAdded { node, id: id.0 }),
            Some((_, was_up)) if was_up != up => observe.emit(Event::MemberState { node, up: *up }),
            Some(_) => {}
        }
    }
    for (id, (node, _)) in before.iter().filter(|(id, _)| !now.contains_key(id)) {
        observe.emit(Event::MemberRemoved { node: node.clone(), id: id.0 });
    }
}

/// Tells of each duration that was recorded since the last call, to the precision of the histogram's buckets.
fn grown(seen: &mut BTreeMap<Duration, u64>, histogram: &Histogram, mut tell: impl FnMut(Duration)) {
    for (bound, count) in histogram.counts() {
        let before = seen.insert(bound, count).unwrap_or(0);
        (before..count).for_each(|_| tell(bound));
    }
}

fn as_gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_duration_is_told_once() {
        let histogram = Histogram::default();
        let mut seen = BTreeMap::new();
        let mut told = 0;
        histogram.record(Duration::from_millis(2));
        grown(&mut seen, &histogram, |_| told += 1);
        histogram.record(Duration::from_millis(2));
        histogram.record(Duration::from_secs(1));
        grown(&mut seen, &histogram, |_| told += 1);
        grown(&mut seen, &histogram, |_| told += 1);
        assert_eq!(told, 3);
    }
}
