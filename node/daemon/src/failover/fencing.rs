//! Fence grants: a voter stops acknowledging a silent process, so that the process's segments can be reassigned.
//!
//! ```text
//!   probe from X ──> acknowledge ──> promise recorded      leader ──> fence ──> the promise, and its age
//! ```
//!
//! Both paths take one lock, so an acknowledgement is either recorded before the grant and reported with it, or
//! refused. A grant covers one incarnation of X in one fence generation. It ends when this voter applies a `Unfence` of
//! X or a new incarnation of X. A takeover does not end it, because a takeover may be committed in several parts.
//!
//! An acknowledgement promises the lease that the probe asks for. A restart loses the promises, so the voter assumes the
//! longest lease until it acknowledges X again. That probe is newer than the restart, because its session is, and X never
//! asks for an earlier expiry than before (`lease_length`).
//!
//! The models `takeover` and `promises` in `testbed` fail if any of these rules is removed.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use ipsec::types::{Incarnation, Millis};
use raft::state::{Members, NodeId, VotersAt};

/// A snapshot of the cluster state on which a voter bases its decisions.
#[derive(Clone, Copy, Debug)]
pub struct VoterView<'a> {
    /// The applied state.
    pub members: &'a Members,
    /// The log entry that defines this node's current voter set.
    pub voters_at: VotersAt,
}

/// The sender's state, as reported in a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeClaim {
    pub incarnation: Incarnation,
    pub applied: u64,
    pub voters_at: VotersAt,
    /// The lease that it asks for. `None` stands for that of its timing profile.
    pub lease_ms: Option<u64>,
}

/// The response to a probe: an acknowledgement, or the reason for refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ProbeStatus {
    Acknowledged,
    /// This voter's own incarnation is not yet committed and applied locally.
    Starting,
    /// The sender is not the current incarnation of its node, according to this voter's applied state.
    NotRunning,
    /// The sender has not applied the entry that deposed it, or has an outdated voter set.
    Behind,
    /// This voter has fenced the sender.
    Fenced,
}

/// The process to fence, and its fence generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceTarget {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub generation: u64,
}

/// A fence grant, as reported to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceGrant {
    /// The granting incarnation. The grant does not survive its restart.
    pub by: Incarnation,
    /// Milliseconds since this voter last acknowledged the target, or since a previous incarnation may have done so.
    pub ago_ms: u64,
    /// The time after that for which this voter's promises hold, or zero if no probe has named a length.
    pub lease_ms: u64,
}

/// The acknowledgements and fence grants of one voter process.
#[derive(Debug)]
pub struct FenceTable {
    me: NodeId,
    incarnation: Incarnation,
    /// The start of this process. The previous incarnation may have acknowledged any peer until then.
    started_at: Millis,
    /// The longest lease beyond the profile's that it may have promised.
    inherited_lease_ms: u64,
    entries: Mutex<BTreeMap<NodeId, FenceEntry>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct FenceEntry {
    last_acknowledged: Option<Millis>,
    /// The end of the longest lease that this process has promised.
    promised_until: Millis,
    /// The first acknowledged probe with the sender's present incarnation and voters, and `promised_until` at that time.
    first_with_voters: Option<(Incarnation, VotersAt, Millis)>,
    fenced: Option<(Incarnation, u64)>,
}

impl FenceTable {
    pub fn new(me: NodeId, incarnation: Incarnation, now: Millis, inherited_lease_ms: u64) -> FenceTable {
        FenceTable { me, incarnation, started_at: now, inherited_lease_ms, entries: Mutex::default() }
    }

    /// Decides whether to acknowledge a probe from `from`, which may be this node.
    pub fn acknowledge(
        &self,
        from: NodeId,
        claim: ProbeClaim,
        view: VoterView<'_>,
        now: Millis,
    ) -> ProbeStatus {
        if !view.members.is_running(self.me, self.incarnation) {
            return ProbeStatus::Starting;
        }
        let Some(member) = view.members.get(from) else { return ProbeStatus::NotRunning };
        if !view.members.is_running(from, claim.incarnation) {
            return ProbeStatus::NotRunning;
        }
        if claim.applied < member.deposed_at || claim.voters_at < view.voters_at {
            return ProbeStatus::Behind;
        }
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.entry(from).or_default();
        // `view` was taken before the lock, so the grant may be of a later generation than it knows.
        let covers = |(incarnation, generation): (Incarnation, u64)| {
            incarnation == claim.incarnation && generation >= member.fence_generation
        };
        if entry.fenced.is_some_and(covers) {
            return ProbeStatus::Fenced;
        }
        // Any remaining grant covers an earlier incarnation or generation, so it has ended for good.
        entry.fenced = None;
        entry.last_acknowledged = Some(now);
        entry.promised_until = entry.promised_until.max(now.after(claim.lease_ms.unwrap_or(0)));
        let is_first = entry.first_with_voters.is_none_or(|(incarnation, voters_at, _)| {
            incarnation != claim.incarnation || voters_at < claim.voters_at
        });
        if is_first {
            entry.first_with_voters = Some((claim.incarnation, claim.voters_at, entry.promised_until));
        }
        ProbeStatus::Acknowledged
    }

    /// Fences `target` if it matches the local state. A leader that names another incarnation or generation is either
    /// behind this voter, or ahead of it and will retry.
    pub fn fence(&self, target: FenceTarget, view: VoterView<'_>, now: Millis) -> Option<FenceGrant> {
        let FenceTarget { node, incarnation, generation } = target;
        let current = view.members.get(node).is_some_and(|member| member.fence_generation == generation)
            && view.members.is_running(node, incarnation)
            && view.members.is_running(self.me, self.incarnation);
        // A node cannot fence itself: the other voters must stop acknowledging it.
        if !current || node == self.me {
            return None;
        }
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.entry(node).or_default();
        entry.fenced = Some((incarnation, generation));
        let (last, lease_ms) = match entry.last_acknowledged {
            Some(last) => (last, entry.promised_until.since(last)),
            None => (self.started_at, self.inherited_lease_ms),
        };
        Some(FenceGrant { by: self.incarnation, ago_ms: now.since(last), lease_ms })
    }

    /// Returns the end of all leases that `target` has asked for before it used the voters of `voters_at`, if this voter has
    /// acknowledged it since then.
    pub fn end_of_earlier_leases(&self, target: FenceTarget, voters_at: VotersAt) -> Option<Millis> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let (incarnation, claimed, until) = entries.get(&target.node)?.first_with_voters?;
        (incarnation == target.incarnation && claimed == voters_at).then_some(until)
    }

    /// Returns whether a grant for `target` is in force.
    #[cfg(test)]
    pub fn is_fenced(&self, target: FenceTarget) -> bool {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries
            .get(&target.node)
            .is_some_and(|entry| entry.fenced == Some((target.incarnation, target.generation)))
    }
}

#[cfg(test)]
mod tests {
    use raft::state::{Cause, Command, Effect, State, Unfence};

    use super::*;
    use crate::test_support::commands::{applicant, apply, assign, create_cluster, create_token, incarnate};

    const ME: NodeId = NodeId(1);
    const OUR_RUN: Incarnation = Incarnation(0xa1);
    const THEIR_RUN: Incarnation = Incarnation(0xb1);

    /// The state of a cluster with two running nodes.
    struct TestCluster {
        state: State,
        peer: NodeId,
    }

    impl TestCluster {
        fn new() -> TestCluster {
            let mut cluster = TestCluster { state: State::default(), peer: ME };
            cluster.apply(create_cluster());
            cluster.start(ME, OUR_RUN);
            cluster.apply(create_token());
            let Effect::Joined(peer) = cluster.apply(Command::AddMember(applicant(2))) else {
                panic!("expected Effect::Joined")
            };
            cluster.peer = peer;
            cluster.start(cluster.peer, THEIR_RUN);
            cluster
        }

        fn apply(&mut self, command: Command) -> Effect {
            apply(&mut self.state, command)
        }

        fn start(&mut self, node: NodeId, incarnation: Incarnation) {
            let expected = self.state.members().get(node).unwrap().incarnation;
            self.apply(incarnate(node, expected, incarnation));
        }

        fn assign(&mut self, to: NodeId) {
            self.apply(assign(&self.state, ipsec::types::Segment(7), to, Cause::Moved, Millis(3)));
        }

        fn view(&self) -> VoterView<'_> {
            VoterView { members: self.state.members(), voters_at: entry(5) }
        }

        fn probe(&self, table: &FenceTable, claim: ProbeClaim, at: u64) -> ProbeStatus {
            table.acknowledge(self.peer, claim, self.view(), Millis(at))
        }

        fn target(&self) -> FenceTarget {
            FenceTarget { node: self.peer, incarnation: THEIR_RUN, generation: 0 }
        }

        fn claim(&self) -> ProbeClaim {
            ProbeClaim {
                incarnation: THEIR_RUN,
                applied: self.state.applied(),
                voters_at: entry(5),
                lease_ms: None,
            }
        }
    }

    fn entry(index: u64) -> VotersAt {
        VotersAt { term: 3, node: 1, index }
    }

    fn new_table() -> FenceTable {
        FenceTable::new(ME, OUR_RUN, Millis(1_000), 2_000)
    }

    #[test]
    fn only_current_claims_are_acknowledged() {
        let mut cluster = TestCluster::new();
        cluster.assign(cluster.peer);
        cluster.assign(ME);
        let taken_at = cluster.state.applied();
        let claim = cluster.claim();
        for (claim, status) in [
            (claim, ProbeStatus::Acknowledged),
            (ProbeClaim { incarnation: OUR_RUN, ..claim }, ProbeStatus::NotRunning),
            (ProbeClaim { incarnation: Incarnation(0), ..claim }, ProbeStatus::NotRunning),
            (ProbeClaim { applied: taken_at - 1, ..claim }, ProbeStatus::Behind),
            (ProbeClaim { voters_at: entry(4), ..claim }, ProbeStatus::Behind),
            (ProbeClaim { voters_at: entry(6), ..claim }, ProbeStatus::Acknowledged),
            // An entry from a deposed leader that no other node has.
            (ProbeClaim { voters_at: VotersAt { term: 2, ..entry(6) }, ..claim }, ProbeStatus::Behind),
        ] {
            assert_eq!(cluster.probe(&new_table(), claim, 1), status, "{claim:?}");
        }
        assert_eq!(
            new_table().acknowledge(NodeId(99), claim, cluster.view(), Millis(1)),
            ProbeStatus::NotRunning
        );
        // This voter's own incarnation is not applied yet.
        let young = FenceTable::new(ME, Incarnation(0xa2), Millis(1), 0);
        assert_eq!(cluster.probe(&young, claim, 1), ProbeStatus::Starting);
        assert_eq!(young.fence(cluster.target(), cluster.view(), Millis(2)), None);
    }

    #[test]
    fn grant_reports_last_acknowledgement_and_blocks_further_ones() {
        let cluster = TestCluster::new();
        let table = new_table();
        let probe = |at| cluster.probe(&table, cluster.claim(), at);
        assert_eq!(probe(1_040), ProbeStatus::Acknowledged);
        assert_eq!(probe(1_060), ProbeStatus::Acknowledged);
        let grant = table.fence(cluster.target(), cluster.view(), Millis(1_075)).unwrap();
        assert_eq!(grant, FenceGrant { by: OUR_RUN, ago_ms: 15, lease_ms: 0 });
        assert!(table.is_fenced(cluster.target()));
        assert_eq!(probe(1_080), ProbeStatus::Fenced);
        let again = table.fence(cluster.target(), cluster.view(), Millis(1_090)).unwrap();
        assert_eq!(again.ago_ms, 30, "no acknowledgement between the two requests");
    }

    /// The previous incarnation may have sent acknowledgements until it exited.
    #[test]
    fn grant_without_acknowledgement_counts_from_process_start() {
        let cluster = TestCluster::new();
        let grant = new_table().fence(cluster.target(), cluster.view(), Millis(1_020)).unwrap();
        assert_eq!((grant.ago_ms, grant.lease_ms), (20, 2_000));
    }

    #[test]
    fn grant_reports_the_longest_promise_although_probes_are_reordered() {
        let (cluster, table) = (TestCluster::new(), new_table());
        for (at, lease_ms) in [(1_040, 600), (1_050, 60)] {
            cluster.probe(&table, ProbeClaim { lease_ms: Some(lease_ms), ..cluster.claim() }, at);
        }
        let grant = table.fence(cluster.target(), cluster.view(), Millis(1_075)).unwrap();
        assert_eq!((grant.ago_ms, grant.lease_ms), (25, 590));
    }

    #[test]
    fn first_probe_with_new_voters_bounds_the_earlier_leases() {
        let (cluster, table) = (TestCluster::new(), new_table());
        let probe = |at, index| {
            let claim = ProbeClaim { voters_at: entry(index), lease_ms: Some(600), ..cluster.claim() };
            cluster.probe(&table, claim, at);
            table.end_of_earlier_leases(cluster.target(), entry(6))
        };
        let ends = [probe(1_000, 5), probe(1_100, 6), probe(1_150, 5), probe(1_200, 6)];
        assert_eq!(ends, [None, Some(Millis(1_700)), Some(Millis(1_700)), Some(Millis(1_700))]);
    }

    #[test]
    fn grant_ends_on_unfence_or_restart_but_not_takeover() {
        let mut cluster = TestCluster::new();
        cluster.assign(cluster.peer);
        let table = new_table();
        table.fence(cluster.target(), cluster.view(), Millis(1_100)).unwrap();
        cluster.assign(ME);
        assert_eq!(cluster.probe(&table, cluster.claim(), 2_000), ProbeStatus::Fenced);
        let unfence = Command::Unfence(Unfence { node: cluster.peer, fence_generation: 0 });
        cluster.apply(unfence);
        assert_eq!(cluster.probe(&table, cluster.claim(), 2_000), ProbeStatus::Acknowledged);
        assert_eq!(table.fence(cluster.target(), cluster.view(), Millis(2_100)), None, "outdated generation");

        let target = FenceTarget { generation: 1, ..cluster.target() };
        table.fence(target, cluster.view(), Millis(2_200)).unwrap();
        let next = Incarnation(0xb2);
        cluster.start(cluster.peer, next);
        let claim = ProbeClaim { incarnation: next, ..cluster.claim() };
        assert_eq!(cluster.probe(&table, claim, 2_000), ProbeStatus::Acknowledged);
        assert_eq!(table.fence(target, cluster.view(), Millis(2_300)), None, "outdated incarnation");
    }

    #[test]
    fn outdated_view_does_not_end_later_grant() {
        let (mut cluster, table) = (TestCluster::new(), new_table());
        let earlier = cluster.state.clone();
        cluster.apply(Command::Unfence(Unfence { node: cluster.peer, fence_generation: 0 }));
        let target = FenceTarget { generation: 1, ..cluster.target() };
        table.fence(target, cluster.view(), Millis(1_100)).unwrap();
        let view = VoterView { members: earlier.members(), ..cluster.view() };
        assert_eq!(
            table.acknowledge(cluster.peer, cluster.claim(), view, Millis(1_200)),
            ProbeStatus::Fenced
        );
        assert!(table.is_fenced(target));
    }

    #[test]
    fn fencing_self_or_unknown_target_is_refused() {
        let cluster = TestCluster::new();
        for target in [
            FenceTarget { node: ME, incarnation: OUR_RUN, generation: 0 },
            FenceTarget { node: NodeId(99), ..cluster.target() },
            FenceTarget { generation: 1, ..cluster.target() },
            FenceTarget { incarnation: OUR_RUN, ..cluster.target() },
        ] {
            assert_eq!(new_table().fence(target, cluster.view(), Millis(1_100)), None, "{target:?}");
        }
    }
}
