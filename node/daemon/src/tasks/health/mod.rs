//! The health task: twice a second, updates the metrics and checks the health of this node and the cluster.

pub mod addresses;
mod certificates;
pub mod connections;
mod disk;
pub mod faults;
pub mod firewall;
mod lease;
mod load;
mod paths;
mod pools;
mod replication;
mod restore;
pub mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ipsec::types::Segment;
use node_api::Severity;
use node_api::output::{agreeing, counted};
use node_config::active::CurrentGateway;
use node_control::radius_restrictions;
use node_datapath::{CounterSnapshot, DatapathHandle};
use node_observe::{Event, HealthCode, Metrics, Observe, Queue, logging};
use raft::metrics::Histogram;
use raft::state::{Draining, Member, NodeId, RunningDigest, State, Suffrage};
use raft::transport::{LinkRefusal, TlsLinks};
use raft::{Cluster, RaftStatus, Role};

use crate::cluster::member_watch::MemberWatch;
use crate::cluster::removal::is_removed;
use crate::cluster::replication::ReplicationMonitor;
use crate::cluster::rpc::Rpc;
use crate::cluster::settings::ClusterSettings;
use crate::cluster::stats::StatsRequest;
use crate::cluster::time::ClusterClock;
use crate::failover::judgement::Symptoms;
use crate::failover::monitor::PeerMonitor;
use crate::overview::Overview;
use crate::radius::RadiusClient;
use crate::segment::mailboxes::Mailboxes;
use crate::tasks::check_network::transmit_drops_of;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Number of checks between comparisons of the nodes' digests. A node whose state has changed must compute a new one.
const DIGEST_EVERY: usize = 20;

/// At cluster version 1, a digest visits every SA and user. Each this many postpone it by one check, so its cost per
/// second is bounded.
const DIGEST_ENTRIES_PER_CHECK: usize = 200;

/// How long `snapshot-damaged` stays raised: longer than the delay of its alert.
const SNAPSHOT_DAMAGE_HOLD: Duration = Duration::from_secs(600);

/// The handles that the health task reads.
#[derive(Debug)]
pub struct HealthContext {
    pub member: MemberWatch,
    /// Whether the data directory had a cluster at the start. `member` is set a moment later then.
    pub starts_as_member: bool,
    pub worker: DatapathHandle,
    /// The name of the TUN device; `None` on a witness.
    pub tun: Option<String>,
    pub links: TlsLinks,
    pub monitor: PeerMonitor,
    pub rpc: Rpc,
    pub gateway: CurrentGateway,
    pub replication: ReplicationMonitor,
    pub radius: RadiusClient,
    pub settings: ClusterSettings,
    pub mailboxes: Mailboxes,
    pub cluster_clock: ClusterClock,
    pub observe: Observe,
}

/// Runs until dropped.
pub async fn run(context: HealthContext, data_dir: PathBuf) {
    tokio::join!(disk::watch(context.observe.clone(), context.member.clone(), data_dir), watch(&context));
}

/// Updates the cluster's health codes if a warning or a critical code is raised, so that the command after
/// `pontoon wait --for ready` does not fail on those of a start. `before` is the status from before `overview` was gathered.
pub fn on_ready(observe: &Observe, cluster: &Cluster, before: &RaftStatus, overview: &Overview) {
    let is_unhealthy = observe.health().iter().any(|raised| raised.severity != Severity::Info);
    let has_asked_all_voters = overview.raft.voters == before.voters;
    if is_unhealthy && has_asked_all_voters {
        cluster_health(observe, overview, is_joining(cluster, before));
    }
}

async fn watch(context: &HealthContext) {
    let mut load = load::Load::default();
    let mut ticker = crate::runtime::aligned_ticker(CHECK_INTERVAL);
    let mut workers: Vec<CounterSnapshot> = Vec::new();
    let mut checker = HealthChecker::default();
    let mut refused = [0; LinkRefusal::ALL.len()];
    let mut tun_drops = None;
    loop {
        ticker.tick().await;
        let metrics = context.observe.metrics();
        let waits_before = metrics.esp_block_waits.get();
        for (index, counters) in context.worker.counters().enumerate() {
            if index == workers.len() {
                workers.push(CounterSnapshot::default());
            }
            counters.export(metrics, index, &mut workers[index]);
        }
        let waiting = context
            .worker
            .counters()
            .map(|counters| counters.waiting.load(std::sync::atomic::Ordering::Relaxed));
        metrics.queue_length(Queue::Block, waiting.sum::<u64>() as usize);
        if let Some(drops) = context.tun.as_deref().and_then(transmit_drops_of) {
            // The kernel can drop its own packets while a new device is set up, so its first reading does not count.
            let before = tun_drops.replace(drops).unwrap_or(drops);
            metrics.queue_dropped(Queue::Tun, drops.saturating_sub(before));
        }
        for (reason, reported) in LinkRefusal::ALL.into_iter().zip(&mut refused) {
            let count = context.links.counters().refused(reason);
            metrics.link_refused(reason.label(), count - *reported);
            *reported = count;
        }
        let waits = metrics.esp_block_waits.get() - waits_before;
        let observe = &context.observe;
        observe.check(HealthCode::BlockWaits, waits > 0, || {
            format!("{} waited for sequence numbers", counted(waits, "packet"))
        });
        load.check(observe, context.gateway.load().revision, Instant::now());
        let mailboxes = Segment::all().filter_map(|segment| context.mailboxes.get(segment));
        metrics.queue_length(Queue::Ike, mailboxes.map(|mailbox| mailbox.len()).sum());
        match context.member.get() {
            Some(cluster) => checker.check(context, &cluster).await,
            None if context.starts_as_member => {}
            None => observe.raise(HealthCode::NotMember, "this node is not a member of a cluster"),
        }
        observe.log_lasting_health(checker.is_change_planned);
        logging::report_repeats();
    }
}

/// The state carried from one check to the next.
#[derive(Default)]
struct HealthChecker {
    leader: Option<(NodeId, u64)>,
    commits: BTreeMap<Duration, u64>,
    flushes: BTreeMap<Duration, u64>,
    /// The number of checks so far, and the earliest one at which an empty state would be compared.
    checks: usize,
    digest_due: usize,
    /// The revision whose proposals were checked last.
    revision: u64,
    /// Each member's name, and whether it responded.
    nodes: BTreeMap<NodeId, (String, bool)>,
    /// The members whose state differed at their last comparison.
    differing: BTreeSet<NodeId>,
    is_change_planned: bool,
    lease: lease::LeaseHealth,
    unreadable_snapshots: load::Growth,
}

impl HealthChecker {
    async fn check(&mut self, context: &HealthContext, cluster: &Cluster) {
        let digest = self.is_digest_due(digest_entries(&cluster.state()));
        let HealthContext { rpc, replication, .. } = context;
        let wanted = StatsRequest { digest, ..StatsRequest::default() };
        let before = cluster.status();
        let joining = is_joining(cluster, &before);
        let overview = Overview::gather(cluster, rpc, replication, &wanted).await;
        if overview.raft.voters != before.voters {
            // A new voter may not have been asked, and would count as down.
            return;
        }
        self.is_change_planned = joining || is_change_planned(&overview);
        let is_outside = joining || is_removed(cluster, &context.links.peers().borrow());
        self.check_peers(context, &overview, digest, is_outside);
        check_settings(context, &overview).await;
        let raft = cluster.status();
        self.update_metrics(context.observe.metrics(), cluster, &raft);
        node_health(context, cluster, &raft);
        context.observe.check(
            HealthCode::NoLeader,
            raft.leader.is_none() && !is_outside,
            || "no leader is known",
        );
        let unreadable = cluster.unreadable_snapshots();
        let is_recent =
            self.unreadable_snapshots.grew_within(SNAPSHOT_DAMAGE_HOLD, unreadable, Instant::now());
        context.observe.check(
            HealthCode::SnapshotDamaged,
            is_recent,
            || "the snapshot in data_dir was unreadable",
        );
        self.check_suites(context);
        connections::check(&context.observe, &context.gateway.load(), cluster);
        let leader = raft.leader.map(|leader| (leader, raft.term));
        if leader != self.leader {
            self.leader = leader;
            let state = cluster.state();
            let name = raft.leader.and_then(|id| state.members().get(id)).map(|member| member.name.clone());
            context.observe.emit(Event::Leader { leader: name, term: raft.term });
        }
    }

    /// Counts a check, and returns whether it compares digests that visit this many `entries`.
    fn is_digest_due(&mut self, entries: usize) -> bool {
        let is_due = self.checks >= self.digest_due + entries / DIGEST_ENTRIES_PER_CHECK;
        if is_due {
            self.digest_due = self.checks + DIGEST_EVERY;
        }
        self.checks += 1;
        is_due
    }

    fn check_peers(&mut self, context: &HealthContext, overview: &Overview, digest: bool, is_outside: bool) {
        let observe = &context.observe;
        observe.metrics().quorum_spare_nodes.set(i64::from(overview.quorum().spare));
        cluster_health(observe, overview, is_outside);
        self.lease.check(observe, overview, &context.monitor, context.worker.holds_lease());
        if digest {
            self.differing.retain(|node| overview.name(*node).is_some());
            compare_digests(overview, &mut self.differing);
            let differing = Vec::from_iter(self.differing.iter().filter_map(|node| overview.name(*node)));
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
        emit_member_changes(observe, &before, &self.nodes);
    }

    /// Checks each revision once, because every connection has hundreds of proposals.
    fn check_suites(&mut self, context: &HealthContext) {
        let gateway = context.gateway.load();
        if std::mem::replace(&mut self.revision, gateway.revision) == gateway.revision {
            return;
        }
        let legacy = gateway.connections.iter().filter(|connection| connection.accepts_legacy());
        let legacy: Vec<&str> = legacy.map(|connection| connection.name.as_str()).collect();
        context.observe.check(HealthCode::LegacySuites, !legacy.is_empty(), || {
            format!("SHA-1 and 1024-bit groups are accepted by {}", legacy.join(", "))
        });
    }

    fn update_metrics(&mut self, metrics: &Metrics, cluster: &Cluster, raft: &RaftStatus) {
        let state = cluster.state();
        metrics.raft_is_leader.set(i64::from(raft.role == Role::Leader));
        metrics.raft_term.set(as_gauge(raft.term));
        metrics.raft_applied_index.set(as_gauge(state.applied()));
        let owned = state.sas().count(state.segments().owned_by(raft.node).map(|(segment, _)| segment));
        metrics.ike_sas.set(as_gauge(owned.ike));
        metrics.child_sas.set(as_gauge(owned.children));
        let timings = cluster.timings();
        report_new_samples(&mut self.commits, &timings.commit, |time| metrics.record_commit_time(time));
        report_new_samples(&mut self.flushes, &timings.fsync, |time| metrics.record_fsync_time(time));
    }
}

/// Returns whether this node is completing its join. It replays past states and has not connected to every member yet,
/// so it cannot judge the leader, the quorum or the segments. `starting` reports a join that makes no progress.
fn is_joining(cluster: &Cluster, raft: &RaftStatus) -> bool {
    let state = cluster.state();
    let is_new = match state.members().get(raft.node) {
        // A node's ID is the log index of its admission.
        None => state.applied() < raft.node.0,
        Some(me) => me.incarnation.0 == 0 || me.suffrage == Suffrage::Voter && raft.leader.is_some(),
    };
    is_new && !raft.voters.contains(&raft.node)
}

/// Returns whether this node is starting, or another is joining or was stopped on request while none has failed. A witness
/// does not announce its stop, and its failure interrupts no traffic.
fn is_change_planned(overview: &Overview) -> bool {
    let is_down = |it: &Member| !overview.is_up(it.id);
    let is_changing = |it: &Member| {
        let is_stopped = is_down(it) && (it.witness || it.draining != Draining::No);
        is_stopped || it.draining == Draining::UntilStart || it.incarnation.0 == 0
    };
    let members = || overview.state.members().iter();
    !overview.started || (members().any(is_changing) && members().all(|it| is_changing(it) || !is_down(it)))
}

/// Checks the health conditions that involve several nodes. A node that `is_outside`, because it is joining or has been
/// removed, gets no responses from members that work.
fn cluster_health(observe: &Observe, overview: &Overview, is_outside: bool) {
    replication::check_health(observe, overview, is_outside);
    paths::check_health(observe, overview);
    // `node-faulty` or `link-faulty` reports a node that still runs.
    let own = overview.stats.get(&overview.raft.node);
    let is_running =
        |node: u64| own.is_some_and(|it| it.faulty.contains(&node) || it.broken_links.contains(&node));
    let down: Vec<&str> = overview
        .state
        .members()
        .iter()
        .filter(|member| !overview.is_up(member.id) && !is_running(member.id.0))
        .map(|member| member.name.as_str())
        .collect();
    observe.check(HealthCode::NodeDown, !is_outside && !down.is_empty(), || {
        format!("no response from {}", down.join(", "))
    });
    let state = &overview.state;
    let cut_off: Vec<&str> = state
        .members()
        .gateways()
        .filter(|member| member.cut_off && member.id != overview.raft.node && overview.is_up(member.id))
        .map(|member| member.name.as_str())
        .collect();
    observe.check(HealthCode::NodeCutOff, !cut_off.is_empty(), || {
        format!("{} cannot carry traffic", cut_off.join(", "))
    });
    let unserved = Segment::all().filter(|&segment| !state.segment(segment).state.is_served()).count();
    // Witnesses cannot take over, so the log still names the failed owners.
    let only_witnesses =
        !down.is_empty() && !state.members().gateways().any(|member| overview.is_up(member.id));
    observe.check(HealthCode::SegmentsUnowned, !is_outside && (unserved > 0 || only_witnesses), || {
        match unserved {
            0 => "no gateway responds, and a witness serves no segments".to_owned(),
            _ => format!("{} no owner", agreeing(unserved, "segment has", "segments have")),
        }
    });
    let versions: BTreeSet<&str> =
        overview.state.members().iter().map(|member| member.software.as_str()).collect();
    observe.check(HealthCode::MixedVersions, versions.len() > 1, || {
        format!("the nodes run {}", versions.iter().copied().collect::<Vec<_>>().join(", "))
    });
    let in_force = overview.state.cluster().map_or(0, |cluster| cluster.version);
    let supported = overview.state.members().max_common_version().unwrap_or(in_force);
    observe.check(HealthCode::UpgradeDue, supported > in_force, || {
        format!("all nodes support cluster version {supported}, but {in_force} is in force")
    });
}

/// Fetches the settings of the members that have started since the last check, and reports those that differ.
async fn check_settings(context: &HealthContext, overview: &Overview) {
    context.settings.exchange(&overview.state, &context.rpc, |node| overview.is_up(node)).await;
    let texts: Vec<String> =
        context.settings.differences(&overview.state).into_iter().map(|it| it.text).collect();
    context.observe.check(HealthCode::SettingsDiffer, !texts.is_empty(), || texts.join("; "));
}

/// Returns the number of unchanged entries that a digest of `state` may have to visit.
fn digest_entries(state: &State) -> usize {
    if RunningDigest::is_incremental(state) { 0 } else { state.sas().len() + state.users().len() }
}

/// Updates the nodes whose state differs from this node's at the same log index (I10). A node at another index cannot
/// be compared, and keeps its last result.
fn compare_digests(overview: &Overview, differing: &mut BTreeSet<NodeId>) {
    let Some(local) = overview.stats.get(&overview.raft.node) else { return };
    for (node, stats) in overview.stats.iter().filter(|(_, stats)| stats.applied == local.applied) {
        match stats.known_digest().zip(local.known_digest()) {
            Some((theirs, ours)) if theirs == ours => _ = differing.remove(node),
            Some(_) => _ = differing.insert(*node),
            None => {}
        }
    }
}

fn node_health(context: &HealthContext, cluster: &Cluster, raft: &RaftStatus) {
    let (observe, state) = (&context.observe, cluster.state());
    observe.clear(HealthCode::NotMember);
    let peers = context.links.peers().borrow().clone();
    restore::check_health(observe, cluster, &peers);
    check_segments(observe, &state, &context.mailboxes);
    let removed = is_removed(cluster, &peers);
    observe.check(HealthCode::Removed, removed, || "the cluster has removed this node");
    observe.check(HealthCode::Rotating, state.rotation().is_active(), || rotation_progress(&state));
    let unconfigured = state.configuration().is_none();
    observe.check(HealthCode::NoConfig, unconfigured, || "no gateway configuration has been applied");
    let gateway = context.gateway.load();
    certificates::check(observe, &gateway, context.cluster_clock.certificate_time_s());
    observe.metrics().usage().follow(&gateway, &state, cluster.node());
    pools::check(observe);
    context.radius.check_health(&gateway.radius, tokio::time::Instant::now());
    observe.check(
        HealthCode::RadiusNamesTrusted,
        gateway.trusts_all_radius_names(),
        || "this revision trusts RADIUS user names that PEAP, TTLS and EAP-TLS may not have verified",
    );
    if !radius_restrictions::warns_only(&gateway) {
        observe.clear(HealthCode::RadiusUnenforced);
    }
    let voters = raft.voters.len();
    observe.check(HealthCode::EvenVoters, voters > 0 && voters.is_multiple_of(2), || match voters {
        2 => {
            "there are 2 voters, so the cluster tolerates no failure: it stops if either one fails".to_owned()
        }
        _ => format!("there are {voters} voters, which tolerate no more failures than {}", voters - 1),
    });
    let slow = disk::slow_flush_time(&cluster.timings().fsync);
    let is_stalled = context.monitor.judgement().own.any(Symptoms::STORAGE);
    observe.check(HealthCode::DiskSlow, is_stalled || slow.is_some(), || {
        match slow.filter(|_| !is_stalled) {
            Some(time) => format!("a flush takes {} ms at the 99th percentile", time.as_millis()),
            None => "this node cannot flush its log (a stalled disk or storage network)".to_owned(),
        }
    });
}

fn check_segments(observe: &Observe, state: &State, mailboxes: &Mailboxes) {
    let failing = mailboxes.failing().into_iter().map(|it| format!("the task of segment {it} keeps failing"));
    let exhausted = state.segments().iter().filter(|(_, grant)| grant.epoch.next().is_none());
    let exhausted = exhausted.map(|(it, _)| format!("segment {it} has used up its epochs"));
    let problems: Vec<String> = failing.chain(exhausted).collect();
    observe.check(HealthCode::SegmentFailing, !problems.is_empty(), || problems.join("; "));
}

/// Describes an unfinished rotation.
pub fn rotation_progress(state: &State) -> String {
    let names: Vec<&str> = state.unconfirmed_members().map(|member| member.name.as_str()).collect();
    format!(
        "the key rotation waits for {}",
        if names.is_empty() { "the leader".to_owned() } else { names.join(", ") }
    )
}

/// Emits events for members that were added or removed, or went down or up. The first check emits nothing.
fn emit_member_changes(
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

/// Reports each duration recorded since the last call, at the precision of the histogram's buckets.
fn report_new_samples(
    seen: &mut BTreeMap<Duration, u64>,
    histogram: &Histogram,
    mut report: impl FnMut(Duration),
) {
    for (bound, count) in histogram.counts() {
        let before = seen.insert(bound, count).unwrap_or(0);
        (before..count).for_each(|_| report(bound));
    }
}

fn as_gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_become_rarer_as_the_state_grows() {
        for (entries, expected) in [(0, [0, 20, 40]), (100_000, [500, 1_020, 1_540])] {
            let mut checker = HealthChecker::default();
            let due: Vec<usize> = (0..2_000).filter(|_| checker.is_digest_due(entries)).take(3).collect();
            assert_eq!(due, expected);
        }
    }

    #[test]
    fn each_duration_is_reported_once() {
        let histogram = Histogram::default();
        let mut seen = BTreeMap::new();
        let mut reported = 0;
        histogram.record(Duration::from_millis(2));
        report_new_samples(&mut seen, &histogram, |_| reported += 1);
        histogram.record(Duration::from_millis(2));
        histogram.record(Duration::from_secs(1));
        report_new_samples(&mut seen, &histogram, |_| reported += 1);
        report_new_samples(&mut seen, &histogram, |_| reported += 1);
        assert_eq!(reported, 3);
    }
}
