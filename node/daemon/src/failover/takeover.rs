//! Takeover, run by the leader: reassigns a silent or faulty owner's segments without ever allowing two owners.
//!
//! ```text
//!   silent ──> fence grants from a majority ──> any remaining lease has expired ──> Assign ──> new owners serve
//!     │                                                                        ^
//!     ├── gone: nothing listens there, so nothing sends (I7 is then bounded) ──┘
//!     └── responds again in time ──> unfence: grants and late assignments are void
//! ```
//!
//! A voter's grant (`fencing`) states when it last acknowledged the owner, and for how long. The owner's lease has expired
//! a margin after the latest promise in a majority of grants; the models in `testbed` check this. The assignment is
//! rejected when applied if the owner was unfenced or a granting voter has restarted.
//!
//! An owner that is gone needs no wait: either that process has exited, or the evidence is forged. In the latter case,
//! epochs and blocks still guarantee I1, and the bound of `replay = "bounded"` covers what both nodes accept.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ipsec::types::{Incarnation, Millis, Segment};
use node_io::clock::{Clock, SystemClock};
use parking_lot::Mutex;
use raft::state::{Assign, Command, NodeId, Owner, State, Takeover, Unfence, VotersAt};
use raft::task::SpawnBoxed;
use raft::{Cluster, ProposeError, Role};
use tokio::task::JoinSet;

use crate::cluster::drain;
use crate::cluster::method;
use crate::cluster::rpc::Rpc;
use crate::cluster::settings::ClusterSettings;
use crate::cluster::time::ClusterClock;
use crate::failover::fencing::{FenceTable, FenceTarget, VoterView};
use crate::failover::heartbeat::{Voters, voters};
use crate::failover::lease_length::CEILING_MS;
use crate::failover::liveness::PeerState;
use crate::failover::monitor::PeerMonitor;
use crate::failover::placement::{LeaderView, SegmentMove};
use crate::failover::stalled_moves::{StalledMoves, may_fence};
use crate::failover::standbys::KnownStandbys;
use crate::failover::{placement, witness};
use crate::proto::{FenceGrant, FenceRequest, FenceResponse};

/// The delay after a failed fence request or takeover.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A node's probes report an `Unfence` only after the voters have applied it.
const UNFENCE_DELAY: Duration = Duration::from_millis(200);

/// Maximum interval between checks. Peer liveness is not refreshed more often than this.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Interval between checks while all nodes are healthy. A change of voters that is noticed late only delays a takeover.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// A leader resigns after being isolated for this long. One that was only stalled gets responses again immediately.
const RESIGN_AFTER: Duration = Duration::from_millis(100);
const RESIGN_RETRY: Duration = Duration::from_secs(1);

/// Margins added to a lease before it counts as expired: for two clock readings in whole milliseconds, and for up to 1%
/// clock drift.
const MARGIN_MS: u64 = 2;
const DRIFT_DIVISOR: u64 = 100;

#[derive(Clone, Debug)]
pub struct Takeovers {
    pub cluster: Cluster,
    pub monitor: PeerMonitor,
    pub fences: Arc<FenceTable>,
    pub rpc: Rpc,
    pub cluster_clock: ClusterClock,
    /// While timing profiles differ, the owner's lease can be longer than this node's.
    pub settings: ClusterSettings,
    pub standbys: Arc<Mutex<KnownStandbys>>,
}

/// Registers the handler that grants fence requests from this voter's table.
pub fn register_handler(rpc: &Rpc, cluster: Cluster, fences: Arc<FenceTable>) {
    rpc.register(method::FENCE, move |_, request: FenceRequest| {
        let (state, voters) = (cluster.state(), voters(&cluster));
        let view = VoterView { members: state.members(), voters_at: voters.at };
        let granted = fences.fence(request.into(), view, SystemClock.now());
        let grant = granted.map(|granted| FenceGrant {
            by: granted.by.0,
            ago_ms: granted.ago_ms,
            lease_ms: granted.lease_ms,
        });
        std::future::ready(FenceResponse { grant })
    });
}

/// Evidence that a process can no longer send: the granting voters, and the voter configuration used to count them.
#[derive(Clone, Debug, Default)]
struct FenceEvidence {
    grantors: Vec<(NodeId, Incarnation)>,
    voters: Option<VotersAt>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    Silent,
    /// The same, and this node has just been elected. That shows that a majority can write to disk.
    SilentAtElection,
    /// The owner responds, but see `stalled_moves`.
    Stalled,
    /// The owner responds, but see `judgement`.
    Faulty,
}

/// A fence grant as the leader records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReceivedGrant {
    by: Incarnation,
    /// The time after which no lease depends on this voter's acknowledgements.
    free_at: Millis,
}

/// When this node last saw that a segment had a new owner.
#[derive(Default)]
struct LastMove {
    /// The sum of all epochs, which every move raises.
    epochs: u64,
    index: u64,
}

impl LastMove {
    fn update(&mut self, state: &State) {
        let epochs = Segment::all().map(|segment| u64::from(state.segment(segment).epoch.0)).sum();
        if epochs != self.epochs {
            *self = LastMove { epochs, index: state.applied() };
        }
    }
}

impl Takeovers {
    /// Runs forever, but acts only while this node is the leader.
    pub async fn run(self) {
        let mut changes = self.monitor.subscribe();
        let mut in_progress: BTreeSet<NodeId> = BTreeSet::new();
        let mut tasks: JoinSet<NodeId> = JoinSet::new();
        let (mut resign_at, mut stalled) = (None, StalledMoves::default());
        let mut voters_since = VotersSince { voters_at: VotersAt::default(), since: SystemClock.now() };
        let (mut leads, mut last_move) = (false, LastMove::default());
        loop {
            let is_healthy = self.monitor.is_healthy();
            let interval = if is_healthy { IDLE_INTERVAL } else { POLL_INTERVAL };
            tokio::select! {
                () = raft::timing::next_tick(interval) => {}
                _ = changes.changed() => {}
                () = self.cluster.until_leader(), if !is_healthy && !leads => {}
                Some(ended) = tasks.join_next() => match ended {
                    Ok(node) => {
                        in_progress.remove(&node);
                    }
                    // The failed task's node is unknown, so restart all takeovers.
                    Err(error) => {
                        tracing::error!(%error, "takeover task failed");
                        tasks.shutdown().await;
                        in_progress.clear();
                    }
                }
            }
            let (state, voters) = (self.cluster.state(), voters(&self.cluster));
            voters_since.update(voters.at, SystemClock.now());
            last_move.update(&state);
            self.update_standbys(&state);
            self.cluster.set_stall_patience(self.monitor.stall_patience(&state, &voters.sets));
            let has_led = std::mem::replace(&mut leads, self.cluster.status().role == Role::Leader);
            if !leads {
                stalled = StalledMoves::default();
                continue;
            }
            if self.monitor.is_isolated() {
                // All peers look dead to an isolated leader. A connected node should lead and take over this node's
                // segments.
                let due = *resign_at.get_or_insert_with(|| Instant::now() + RESIGN_AFTER);
                if Instant::now() >= due {
                    resign_at = Some(Instant::now() + RESIGN_RETRY);
                    raft::task::spawn(resign(self.cluster.clone(), self.rpc.clone()));
                }
                continue;
            }
            resign_at = None;
            let reason = if has_led { Reason::Silent } else { Reason::SilentAtElection };
            let silent = self.dead_owners(&state).into_iter().map(|node| (node, reason));
            let stalled = self.with_view(|view| {
                stalled.poll(&state, view, SystemClock.now(), self.settings.longest_lease_ms())
            });
            let stalled = stalled.into_iter().map(|node| (node, Reason::Stalled));
            let faulty =
                self.faulty_owners(&state, last_move.index).into_iter().map(|node| (node, Reason::Faulty));
            for (node, reason) in silent.chain(stalled).chain(faulty) {
                if !in_progress.insert(node) {
                    continue;
                }
                if reason == Reason::Stalled {
                    tracing::warn!(%node, "the planned move from a node that is cut off has stalled: fencing it");
                }
                let takeovers = self.clone();
                tasks.spawn_boxed(attempt(node, async move {
                    takeovers.take_over(node, reason, voters_since).await
                }));
            }
            // Include this node: the previous leader may have fenced it.
            let here = self.monitor.is_fenced().then(|| self.cluster.node());
            for node in self.monitor.fenced_peers().into_iter().chain(here) {
                if in_progress.insert(node) {
                    let takeovers = self.clone();
                    tasks.spawn_boxed(attempt(node, async move { takeovers.unfence(node).await }));
                }
            }
        }
    }

    /// Returns the nodes that are considered dead and still own segments.
    fn dead_owners(&self, state: &State) -> Vec<NodeId> {
        let is_dead = |node: &NodeId| self.monitor.is_dead(state, *node) && serves(state, *node);
        state.members().iter().map(|member| member.id).filter(is_dead).collect()
    }

    /// Returns the nodes that respond, but must lose their segments.
    fn faulty_owners(&self, state: &State, moved_at: u64) -> Vec<NodeId> {
        let faulty = self.monitor.judgement().faulty.keys().copied().collect::<Vec<_>>();
        faulty
            .into_iter()
            .filter(|node| serves(state, *node) && self.monitor.must_replace(state, *node, moved_at))
            .collect()
    }

    /// Takes over the segments of `node`, unless it responds again or this node loses leadership.
    async fn take_over(&self, node: NodeId, reason: Reason, voters_since: VotersSince) {
        let state = self.cluster.state();
        let Some(member) = state.members().get(node) else { return };
        let target =
            FenceTarget { node, incarnation: member.incarnation, generation: member.fence_generation };
        let Some(FenceEvidence { grantors, voters }) = self.await_fence(target, reason, voters_since).await
        else {
            return;
        };
        let silent_ms =
            self.monitor.last_heard(node).map_or(0, |last_frame| SystemClock.now().since(last_frame));
        let from = Owner { node, incarnation: target.incarnation };
        let takeover =
            Takeover { from, fence_generation: target.generation, granters: grantors, voters, silent_ms };
        let state = self.cluster.state();
        let (shifts, at) = (self.planned_takeovers(&state, node, reason), self.cluster_clock.utc());
        let assigns = shifts.into_iter().filter_map(|shift| assign(&state, shift, &takeover, at));
        // Propose concurrently, so that the entries share a flush.
        let proposed: FuturesUnordered<_> =
            assigns.map(|assign| self.cluster.propose(Command::Assign(assign))).collect();
        let outcomes: Vec<_> = proposed.collect().await;
        for error in outcomes.into_iter().filter_map(Result::err) {
            tracing::info!(%node, %error, "takeover not committed");
        }
    }

    /// Waits until the target process can no longer send. Returns the granting voters, or none if the process is gone.
    /// Returns `None` if it responds again or has restarted, or if this node cannot reassign its segments.
    async fn await_fence(
        &self,
        target: FenceTarget,
        reason: Reason,
        mut voters_since: VotersSince,
    ) -> Option<FenceEvidence> {
        let mut grants: BTreeMap<NodeId, ReceivedGrant> = BTreeMap::new();
        let (mut asked, mut responses) = (BTreeSet::new(), FuturesUnordered::new());
        let mut can_commit = false;
        loop {
            let lost = self.cluster.status().role != Role::Leader
                || self.monitor.is_isolated()
                || !is_current(&self.cluster.state(), target);
            match self.monitor.incarnation_state(target.node, target.incarnation) {
                _ if lost => return None,
                _ if reason == Reason::Stalled
                    && self.with_view(|view| may_fence(&self.cluster.state(), view, target.node)) => {}
                // A symptom that flickers does not undo the fence.
                Some(PeerState::Alive)
                    if reason == Reason::Faulty
                        && self.monitor.judgement().faulty.contains_key(&target.node) => {}
                None | Some(PeerState::Alive) => return None,
                Some(PeerState::Gone) => return Some(FenceEvidence::default()),
                Some(PeerState::Silent) => {}
            }
            // Only a commit lifts a fence. While the disks stall, it would stop a node that was only briefly silent.
            if !can_commit {
                let has_target =
                    !self.planned_takeovers(&self.cluster.state(), target.node, reason).is_empty();
                // If the fault is really this leader's, a small entry may commit although the assignment would not.
                can_commit = has_target
                    && (reason != Reason::Faulty || self.cluster.reaches_majority(target.node).await)
                    && (reason == Reason::SilentAtElection || self.next_commit().await);
                if !can_commit {
                    return None;
                }
                continue;
            }
            let voters = voters(&self.cluster);
            voters_since.update(voters.at, SystemClock.now());
            if let Some(free_at) = free_at(&voters, &grants) {
                let now = SystemClock.now();
                let free_at = free_at.max(self.end_of_earlier_leases(target, voters_since));
                if now >= free_at {
                    assert!(!grants.contains_key(&target.node), "the owner does not fence itself");
                    let grantors = grants.iter().map(|(&node, grant)| (node, grant.by)).collect();
                    return Some(FenceEvidence { grantors, voters: Some(voters.at) });
                }
                let left = Duration::from_millis(free_at.since(now)).min(POLL_INTERVAL);
                tokio::time::sleep(left).await;
                continue;
            }
            let others = voters.sets.iter().flatten().copied().filter(|voter| *voter != target.node);
            let unasked = others.filter(|voter| asked.insert(*voter));
            responses.extend(unasked.map(|voter| self.request_grant(voter, target)));
            tokio::select! {
                biased;
                Some((voter, grant)) = responses.next() => match grant {
                    Some(grant) => _ = grants.insert(voter, grant),
                    None => _ = asked.remove(&voter),
                },
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns the time after which no lease of `target` rests on earlier voters, who may have included a witness.
    fn end_of_earlier_leases(&self, target: FenceTarget, voters: VotersSince) -> Millis {
        let profile_ms = self.settings.longest_lease_ms();
        let allowance_ms = witness::allowance_ms(profile_ms);
        let since = voters.since.after(POLL_INTERVAL.as_millis() as u64);
        let fixed = since.after(with_margin(profile_ms + allowance_ms));
        if !self.cluster.state().has_adaptive_timing() {
            return fixed;
        }
        let longest = since.after(with_margin(CEILING_MS + allowance_ms));
        let margin_ms = with_margin(CEILING_MS + allowance_ms) - CEILING_MS;
        let asked = self.fences.end_of_earlier_leases(target, voters.voters_at);
        asked.map_or(longest, |asked| asked.after(margin_ms).clamp(fixed, longest))
    }

    /// Waits until any entry is applied, and returns false if none is. The owner's lease runs out meanwhile.
    async fn next_commit(&self) -> bool {
        let mut applied = self.cluster.applied();
        tokio::select! {
            result = self.cluster.barrier() => result.is_ok(),
            Ok(_) = applied.recv() => true,
        }
    }

    /// Asks one voter to fence `target`. The request waits as long as a commit may, because on busy hosts a repeated one
    /// would be no faster, and a grant that arrives late only overstates the lease.
    async fn request_grant(&self, voter: NodeId, target: FenceTarget) -> (NodeId, Option<ReceivedGrant>) {
        let timeout = self.cluster.timing().proposal;
        let response = self.rpc.call(voter, method::FENCE, &FenceRequest::from(target), timeout).await;
        let Some(FenceGrant { by, ago_ms, lease_ms }) = response.ok().and_then(|response| response.grant)
        else {
            tokio::time::sleep(RETRY_DELAY).await;
            return (voter, None);
        };
        let last = SystemClock.now().0.saturating_sub(ago_ms);
        let profile_ms = self.settings.longest_lease_ms();
        let allowance_ms = witness::allowance_of(self.cluster.state().members(), voter, profile_ms);
        let free_at =
            Millis(last).after(with_margin(lease_ms.min(CEILING_MS).max(profile_ms) + allowance_ms));
        (voter, Some(ReceivedGrant { by: Incarnation(by), free_at }))
    }

    fn with_view<T>(&self, decide: impl FnOnce(LeaderView<'_>) -> T) -> T {
        decide(LeaderView {
            voters: &self.cluster.status().voters,
            liveness: &self.monitor.liveness(&self.cluster),
        })
    }

    fn planned_takeovers(&self, state: &State, from: NodeId, reason: Reason) -> Vec<SegmentMove> {
        let voters = self.cluster.status().voters;
        let mut liveness = self.monitor.liveness(&self.cluster);
        liveness.former_standbys = self.update_standbys(state);
        let responds = matches!(reason, Reason::Stalled | Reason::Faulty);
        if responds {
            liveness.nodes.remove(&from);
        }
        let leader_view = LeaderView { voters: &voters, liveness: &liveness };
        // A node that still does part of its work is replaced only if another is better.
        if reason == Reason::Faulty && !placement::has_sound_gateway(state, leader_view) {
            return Vec::new();
        }
        let plan = placement::plan(state, leader_view, self.cluster_clock.utc());
        plan.takeovers.into_iter().filter(|shift| shift.from == from).collect()
    }

    /// Brings the record of the standbys up to date. See `KnownStandbys::update`.
    fn update_standbys(&self, state: &State) -> BTreeMap<Segment, NodeId> {
        let nodes = LazyCell::new(|| self.monitor.liveness(&self.cluster).nodes);
        self.standbys.lock().update(state, |node| nodes.get(&node).map_or(0, |status| status.applied))
    }

    /// Unfences a live node that some voter has fenced.
    async fn unfence(&self, node: NodeId) {
        let Some(fence_generation) =
            self.cluster.state().members().get(node).map(|member| member.fence_generation)
        else {
            return;
        };
        match self.cluster.propose(Command::Unfence(Unfence { node, fence_generation })).await {
            Ok(_) => tracing::info!(%node, "node unfenced: it is responding again"),
            Err(ProposeError::Refused(_)) => {}
            Err(error) => tracing::debug!(%node, %error, "cannot unfence node"),
        }
        tokio::time::sleep(UNFENCE_DELAY).await;
    }
}

/// Returns the time after which a lease of this length has expired on every clock.
fn with_margin(lease_ms: u64) -> u64 {
    lease_ms + lease_ms / DRIFT_DIVISOR + MARGIN_MS
}

/// Runs `work` for `node`, taking at least `RETRY_DELAY`. The next attempt starts when this one ends, so one with
/// nothing to do, such as when no node can take the segments, would otherwise spin.
async fn attempt(node: NodeId, work: impl Future<Output = ()>) -> NodeId {
    let again = tokio::time::Instant::now() + RETRY_DELAY;
    work.await;
    if tokio::time::Instant::now() < again {
        tokio::time::sleep_until(again).await;
    }
    node
}

async fn resign(cluster: Cluster, rpc: Rpc) {
    tracing::warn!("a majority of voters does not acknowledge this node: giving up leadership");
    drain::transfer_leadership(&cluster, &rpc).await;
}

/// The time since which the voter configuration is unchanged. A lease may still depend on a majority of the previous
/// voters, which grants from the new majority do not cover.
#[derive(Clone, Copy, Debug)]
struct VotersSince {
    voters_at: VotersAt,
    since: Millis,
}

impl VotersSince {
    fn update(&mut self, voters_at: VotersAt, now: Millis) {
        if self.voters_at != voters_at {
            *self = VotersSince { voters_at, since: now };
        }
    }
}

pub fn serves(state: &State, node: NodeId) -> bool {
    state.segments().owned_by(node).any(|(_, grant)| grant.state.is_served() && grant.epoch.next().is_some())
}

fn is_current(state: &State, target: FenceTarget) -> bool {
    state.members().is_running(target.node, target.incarnation)
        && state.members().get(target.node).is_some_and(|member| member.fence_generation == target.generation)
}

fn assign(state: &State, shift: SegmentMove, takeover: &Takeover, at: Millis) -> Option<Assign> {
    let SegmentMove { to, segments, cause, .. } = shift;
    let incarnation = state.members().get(to)?.incarnation;
    let takeover = Some(takeover.clone());
    Some(Assign { segments, to, incarnation, standby: None, cause, at, takeover })
}

/// Returns when all leases backed by these voters have expired, or `None` until a majority of each set has granted.
fn free_at(voters: &Voters, grants: &BTreeMap<NodeId, ReceivedGrant>) -> Option<Millis> {
    let of = |set: &BTreeSet<NodeId>| {
        let free: Vec<Millis> =
            set.iter().filter_map(|voter| grants.get(voter)).map(|grant| grant.free_at).collect();
        (free.len() > set.len() / 2).then(|| free.into_iter().max()).flatten()
    };
    let each: Option<Vec<Millis>> = voters.sets.iter().map(of).collect();
    each?.into_iter().max()
}

impl From<FenceTarget> for FenceRequest {
    fn from(it: FenceTarget) -> FenceRequest {
        FenceRequest { node: it.node.0, incarnation: it.incarnation.0, generation: it.generation }
    }
}

impl From<FenceRequest> for FenceTarget {
    fn from(it: FenceRequest) -> FenceTarget {
        FenceTarget {
            node: NodeId(it.node),
            incarnation: Incarnation(it.incarnation),
            generation: it.generation,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::assert_golden;

    #[test]
    fn expiry_needs_grants_from_majority_of_each_set() {
        for (sets, granted, free) in [
            (&[&[1u64, 2, 3][..]][..], &[(1u64, 100u64)][..], None),
            (&[&[1, 2, 3]], &[(1, 100), (2, 140)], Some(140)),
            (&[&[1, 2, 3]], &[(1, 100), (4, 140)], None),
            (&[&[1, 2, 3, 4, 5]], &[(1, 100), (2, 90), (3, 80)], Some(100)),
            (&[&[1, 2, 3], &[1, 4, 5]], &[(1, 100), (2, 90)], None),
            (&[&[1, 2, 3], &[1, 4, 5]], &[(1, 100), (2, 90), (5, 170)], Some(170)),
            (&[&[]], &[(1, 100)], None),
        ] {
            let sets = sets.iter().map(|set| set.iter().map(|&id| NodeId(id)).collect()).collect();
            let grant = |&(id, at): &(u64, u64)| {
                (NodeId(id), ReceivedGrant { by: Incarnation(id), free_at: Millis(at) })
            };
            let grants = granted.iter().map(grant).collect();
            let voters = Voters { sets, ..Voters::default() };
            assert_eq!(free_at(&voters, &grants), free.map(Millis), "{voters:?} {granted:?}");
        }
    }

    #[test]
    fn golden_fence_messages() {
        assert_golden("rpc/fence-request.v1.bin", FenceRequest { node: 5, incarnation: 0xb1, generation: 3 });
        let response = FenceResponse { grant: Some(FenceGrant { by: 0xa1, ago_ms: 57, lease_ms: 0 }) };
        assert_golden("rpc/fence-response.v1.bin", response);
    }
}
