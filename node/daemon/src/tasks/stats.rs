//! Answers other nodes' requests for this node's statistics (`cluster::stats`).

use std::sync::{Arc, Weak};
use std::time::Duration;

use ipsec::types::{ChildSpi, Segment};
use node_datapath::DatapathHandle;
use raft::Cluster;
use raft::blocking::{run_blocking, run_in_background};
use raft::state::{RunningDigest, State};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::cluster::method;
use crate::cluster::replication::ReplicaStats;
use crate::cluster::stats::{ChildCounters, LeaseStats, NodeStats, StatsRequest, bitmap, role_number};
use crate::failover::judgement::Symptoms;
use crate::failover::monitor::OwnStatus;
use crate::segment::NodeContext;
use crate::segment::mailboxes::Mailboxes;

/// Interval between checks of the applied index.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// The longest wait for the applied index. The caller's timeout does not cancel the handler.
const APPLY_TIMEOUT: Duration = Duration::from_secs(600);

/// The number of IKE SAs from which a digest may take long enough to delay packets.
const BACKGROUND_DIGEST_FROM: usize = 2_000;

/// Registers the RPC handler that reports this node's statistics.
pub fn register_handler(ctx: &NodeContext, mailboxes: Mailboxes) {
    let NodeContext { rpc, cluster, worker, gateway, monitor: peer_monitor, .. } = ctx.clone();
    let last_digest = LastDigest::default();
    rpc.register(method::STATS, move |_, wanted: StatsRequest| {
        let (cluster, worker, gateway) = (cluster.clone(), worker.clone(), gateway.clone());
        let (peer_monitor, mailboxes, last_digest) =
            (peer_monitor.clone(), mailboxes.clone(), last_digest.clone());
        async move {
            // A configuration counts as applied only once it is active.
            let has = |state: &State| state.applied() >= wanted.applied && gateway.is_up_to_date(state);
            let deadline = Instant::now() + APPLY_TIMEOUT;
            while wanted.applied > 0 && !has(&cluster.state()) && Instant::now() < deadline {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            let mut figures = local_stats(&cluster, &worker, &mailboxes, peer_monitor.is_isolated(), &wanted);
            if wanted.digest
                && let Some((applied, digest)) = last_digest.update(&cluster).await
            {
                (figures.applied, figures.digest) = (applied, digest.to_vec());
            }
            figures.enforced_revision = Some(gateway.load().revision);
            figures.config_problem = gateway.problem();
            figures.unfit = peer_monitor.liveness(&cluster).unfit.contains(&cluster.node());
            let judgement = peer_monitor.judgement();
            figures.faulty = judgement.faulty.keys().map(|node| node.0).collect();
            figures.suspects = judgement.suspects.iter().map(|node| node.0).collect();
            let broken = judgement.lasting.iter().filter(|(_, symptoms)| symptoms.any(Symptoms::BROKEN));
            figures.broken_links = broken.map(|(node, _)| node.0).collect();
            let reachability = peer_monitor.reachability();
            figures.unlinked = reachability.unlinked().iter().map(|node| node.0).collect();
            figures.unheard = peer_monitor.unheard().iter().map(|node| node.0).collect();
            figures.failed_paths = reachability.failed_paths().iter().map(ToString::to_string).collect();
            figures.lease = (peer_monitor.rounds() > 0).then(|| lease_stats(&peer_monitor.own_status()));
            if wanted.host {
                figures.tolerated_peers = node_config::path_rules::tolerated_peers(&gateway.load());
                figures.host = serde_json::to_vec(&*gateway.inspect_host().await).unwrap_or_default();
            }
            figures
        }
    });
}

fn lease_stats(own: &OwnStatus) -> LeaseStats {
    LeaseStats {
        lease_ms: own.lease.lease_ms,
        cause: own.lease.cause.map(|cause| cause.name().to_owned()).unwrap_or_default(),
        pause_ms: own.lease.pause_ms,
        round_trips_ms: own.lease.round_trips.iter().map(|(node, ms)| (node.0, *ms)).collect(),
        reach_ms: own.lease.reach_ms,
        flapping_ms: own.flapping_ms,
    }
}

/// The last digest and its state. Every node asks for the digest periodically, and an idle cluster computes it once.
#[derive(Clone, Default)]
struct LastDigest(Arc<Mutex<Computed>>);

#[derive(Default)]
struct Computed {
    state: Weak<State>,
    digest: [u8; 32],
    running: RunningDigest,
}

impl LastDigest {
    /// Returns the applied index and digest of the current state, or `None` if the runtime is shutting down.
    async fn update(&self, cluster: &Cluster) -> Option<(u64, [u8; 32])> {
        let mut last = self.0.clone().lock_owned().await;
        let state = cluster.state();
        if last.state.ptr_eq(&Arc::downgrade(&state)) {
            return Some((state.applied(), last.digest));
        }
        let is_large = state.sas().len() >= BACKGROUND_DIGEST_FROM;
        // The task owns the lock, so its result is kept even if the requester has stopped waiting.
        let compute = move || {
            (last.state, last.digest) = (Arc::downgrade(&state), last.running.follow(&state));
            (state.applied(), last.digest)
        };
        if is_large { run_in_background(compute).await.ok() } else { run_blocking(compute).await.ok() }
    }
}

/// Collects this node's statistics, except for the digest.
fn local_stats(
    cluster: &Cluster,
    worker: &DatapathHandle,
    mailboxes: &Mailboxes,
    isolated: bool,
    wanted: &StatsRequest,
) -> NodeStats {
    let (state, raft) = (cluster.state(), cluster.status());
    let of_child =
        |spi_in: ChildSpi| worker.known_stats(spi_in).map(|stats| ChildCounters::of(spi_in, &stats));
    let range = wanted.first_segment..=wanted.last_segment.unwrap_or(u32::MAX);
    let listed = Segment::all().filter(|segment| wanted.children && range.contains(&segment.0.into()));
    let served = listed.filter(|&segment| mailboxes.get(segment).is_some());
    let children = served.flat_map(|segment| state.records_of(segment)).flat_map(|record| &record.children);
    NodeStats {
        role: role_number(raft.role),
        term: raft.term,
        committed: raft.committed,
        applied: state.applied(),
        served: bitmap(|segment| mailboxes.get(segment).is_some()),
        leaving: bitmap(|segment| mailboxes.is_leaving(segment)),
        children: children
            .filter_map(|child| of_child(child.spi_in))
            .filter(|child| !wanted.only_denied || child.denied > 0)
            .collect(),
        checks_restrictions: true,
        validates_paths: true,
        holds_addresses: mailboxes.holds_addresses(),
        isolated,
        replica: Some(ReplicaStats::of(cluster)),
        ..NodeStats::default()
    }
}
