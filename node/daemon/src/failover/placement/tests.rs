//! Tests placement plans on states built by real commands.

use std::collections::BTreeMap;

use ipsec::types::Incarnation;
use proptest::prelude::*;
use raft::state::{AddMember, Command, Effect, KeyHash};

use super::*;
use crate::failover::liveness::{MemberStatus, PeerState};
use crate::failover::standbys::KnownStandbys;
use crate::test_support::commands::{applicant, assign, create_cluster, create_token, incarnate};

mod balancing;
mod own_addresses;
mod redundant;

/// A cluster state to which the test applies commands directly.
#[derive(Default)]
struct TestCluster {
    state: State,
    index: u64,
    voters: Vec<NodeId>,
    liveness: Liveness,
    runs: u64,
}

/// An applied index beyond every log in these tests.
const CAUGHT_UP: u64 = u64::MAX;

impl TestCluster {
    fn settled(nodes: u64) -> TestCluster {
        let mut cluster = TestCluster { index: 1, runs: 0x1000, ..TestCluster::default() };
        cluster.apply(create_cluster());
        cluster.apply(create_token());
        cluster.start(NodeId(1));
        cluster.settle();
        for n in 2..=nodes {
            cluster.join(n);
        }
        cluster.settle();
        cluster
    }

    fn join(&mut self, n: u64) -> NodeId {
        let key = KeyHash(crypto::hash::sha256(&[&self.index.to_be_bytes()]));
        let add = Command::AddMember(AddMember { key, ..applicant(n) });
        let Effect::Joined(node) = self.apply(add) else { panic!("expected Effect::Joined") };
        self.start(node);
        node
    }

    fn apply(&mut self, command: Command) -> Effect {
        self.index += 1;
        let outcome = self.state.apply(self.index, &command);
        assert_eq!(self.state.check(), Ok(()));
        outcome.result.unwrap_or_else(|refusal| panic!("{command:?}: {refusal}"))
    }

    /// Starts a new incarnation of `node`, which orphans the segments of the previous one.
    fn start(&mut self, node: NodeId) {
        let expected = self.state.members().get(node).map_or(Incarnation(0), |member| member.incarnation);
        self.runs += 1;
        self.apply(incarnate(node, expected, Incarnation(self.runs)));
        if !self.voters.contains(&node) {
            self.voters.push(node);
        }
        self.set_liveness(node, PeerState::Alive, CAUGHT_UP);
    }

    /// Advances the log by `entries` unrelated entries.
    fn idle(&mut self, entries: u64) {
        self.index += entries;
        self.drain(NodeId(1), Draining::No);
    }

    /// Sets the leader's view of `node`.
    fn set_liveness(&mut self, node: NodeId, state: PeerState, applied: u64) {
        let incarnation = self.state.members().get(node).expect("a member").incarnation;
        self.liveness.nodes.insert(node, MemberStatus { state, incarnation, applied });
    }

    fn silence(&mut self, node: NodeId) {
        self.set_liveness(node, PeerState::Silent, CAUGHT_UP);
    }

    fn nodes(&self) -> Nodes {
        Nodes::of(&self.state, LeaderView { voters: &self.voters, liveness: &self.liveness })
    }

    fn drain(&mut self, node: NodeId, draining: Draining) {
        self.apply(Command::SetDraining { node, draining });
    }

    fn lowest_of(&self, node: NodeId) -> Segment {
        self.state.segments().owned_by(node).next().expect("it owns some").0
    }

    fn assign(&mut self, segment: Segment, to: NodeId, cause: Cause, at: Millis) {
        self.apply(assign(&self.state, segment, to, cause, at));
    }

    fn plan(&self) -> Plan {
        plan(&self.state, LeaderView { voters: &self.voters, liveness: &self.liveness }, Millis(0))
    }

    /// Applies a plan. Returns the number of segments that changed owner.
    fn apply_plan(&mut self, plan: Plan) -> usize {
        let mut moved = 0;
        for assign in plan.orphans {
            moved += assign.segments.len();
            self.apply(Command::Assign(assign));
        }
        for SegmentMove { to, segments, cause, .. } in plan.takeovers.into_iter().chain(plan.moves) {
            moved += segments.len();
            let incarnation = self.state.members().get(to).expect("a member").incarnation;
            let (standby, at, takeover) = (None, Millis(0), None);
            self.apply(Command::Assign(Assign { segments, to, incarnation, standby, cause, at, takeover }));
        }
        for set in plan.standbys {
            // Skip segments whose epoch has changed; the next plan covers them.
            let current = |&(segment, epoch): &(Segment, Epoch)| self.state.segment(segment).epoch == epoch;
            let segments: Vec<_> = set.segments.into_iter().filter(current).collect();
            if !segments.is_empty() {
                self.apply(Command::SetStandby(SetStandby { segments, ..set }));
            }
        }
        moved
    }

    /// Applies one plan for owners and one for standbys, and asserts convergence. Returns the number of segments that
    /// changed owner.
    fn settle(&mut self) -> usize {
        let plan = self.plan();
        let moved = self.apply_plan(plan);
        let plan = self.plan();
        assert!(plan.orphans.is_empty() && plan.takeovers.is_empty() && plan.moves.is_empty(), "{plan:?}");
        self.apply_plan(plan);
        assert_eq!(self.plan(), Plan::default(), "placement has converged");
        moved
    }

    fn load(&self) -> BTreeMap<NodeId, usize> {
        let mut load = BTreeMap::new();
        for (_, grant) in self.state.segments().iter() {
            *load.entry(grant.owner.expect("an owner").node).or_default() += 1;
        }
        load
    }

    fn loads(&self) -> Vec<usize> {
        self.load().into_values().collect()
    }

    /// Asserts that all segments have eligible owners, and that owners and standbys are spread evenly.
    fn check(&self) {
        let nodes = self.nodes();
        let (load, n) = (self.load(), nodes.eligible.len());
        assert!(load.keys().all(|node| nodes.eligible.contains(node)), "{load:?} of {:?}", nodes.eligible);
        let (least, most) = (Segment::COUNT / n, Segment::COUNT.div_ceil(n));
        assert!(nodes.eligible.iter().all(|node| (least..=most).contains(&load[node])), "{load:?}");
        let mut standby_counts: BTreeMap<(NodeId, NodeId), usize> = BTreeMap::new();
        for (segment, grant) in self.state.segments().iter() {
            let owner = grant.owner.expect("an owner").node;
            match grant.standby {
                None => assert_eq!(n, 1, "segment {segment} has no standby"),
                Some(standby) => {
                    assert!(standby != owner && nodes.eligible.contains(&standby));
                    *standby_counts.entry((owner, standby)).or_default() += 1;
                }
            }
        }
        for ((owner, _), &count) in &standby_counts {
            let (least, most) = (load[owner] / (n - 1), load[owner].div_ceil(n - 1));
            assert!((least..=most).contains(&count), "standbys of {owner}: {standby_counts:?}");
        }
    }
}

fn ids(cluster: &TestCluster) -> Vec<NodeId> {
    cluster.state.members().iter().map(|member| member.id).collect()
}

#[test]
fn segments_are_spread_over_one_three_five_and_seven_nodes() {
    for (nodes, loads) in [
        (1, vec![256]),
        (3, vec![86, 85, 85]),
        (5, vec![52, 51, 51, 51, 51]),
        (7, vec![37, 37, 37, 37, 36, 36, 36]),
    ] {
        let cluster = TestCluster::settled(nodes);
        cluster.check();
        let mut found = cluster.loads();
        found.sort_by_key(|&load| std::cmp::Reverse(load));
        assert_eq!(found, loads);
    }
}

#[test]
fn join_moves_only_the_new_share() {
    let mut cluster = TestCluster::settled(3);
    cluster.join(4);
    assert_eq!(cluster.settle(), 64);
    cluster.check();
}

#[test]
fn lagging_node_neither_gains_nor_loses_segments() {
    let mut cluster = TestCluster::settled(2);
    let late = cluster.join(3);
    cluster.idle(2 * LAG_ENTRIES_MAX);
    cluster.set_liveness(late, PeerState::Alive, 0);
    assert_eq!(cluster.settle(), 0);
    cluster.set_liveness(late, PeerState::Alive, cluster.index);
    assert_eq!(cluster.settle(), 85);
    cluster.idle(2 * LAG_ENTRIES_MAX);
    cluster.set_liveness(late, PeerState::Alive, 0);
    assert_eq!(cluster.settle(), 0, "a briefly lagging node keeps its segments");
}

#[test]
fn standbys_take_over_and_restart_restores_share() {
    for nodes in [3, 5, 7] {
        let mut cluster = TestCluster::settled(nodes);
        let before: Vec<Grant> = cluster.state.segments().iter().map(|(_, grant)| grant).collect();
        let silent = *ids(&cluster).last().expect("one");
        let share = cluster.load()[&silent];
        cluster.silence(silent);
        let plan = cluster.plan();
        assert!(plan.orphans.is_empty() && plan.moves.is_empty());
        for shift in &plan.takeovers {
            assert_eq!((shift.from, shift.cause), (silent, Cause::NodeSilent));
            let standby = |&(segment, _): &(Segment, Epoch)| before[usize::from(segment.0)].standby;
            assert!(shift.segments.iter().all(|it| standby(it) == Some(shift.to)));
        }
        assert_eq!(cluster.settle(), share, "only the silent node's segments move");
        cluster.check();
        cluster.start(silent);
        assert_eq!(cluster.settle(), Segment::COUNT / nodes as usize, "the restarted node regains its share");
        cluster.check();
    }
}

#[test]
fn suspect_standby_takes_over_unless_its_fault_is_proven() {
    let mut cluster = TestCluster::settled(3);
    let [sound, suspect, silent] = ids(&cluster)[..] else { panic!("three nodes") };
    let targets = |cluster: &TestCluster| Vec::from_iter(cluster.plan().takeovers.iter().map(|it| it.to));
    cluster.silence(silent);
    cluster.liveness.suspects.insert(suspect);
    assert_eq!(targets(&cluster), [sound, suspect]);
    cluster.liveness.excluded.insert(suspect);
    assert_eq!(targets(&cluster), [sound]);
}

#[test]
fn draining_standby_takes_over_and_then_passes_the_segments_on() {
    let mut cluster = TestCluster::settled(3);
    let [other, draining, silent] = ids(&cluster)[..] else { panic!("three nodes") };
    cluster.drain(draining, Draining::UntilUndrain);
    cluster.silence(silent);
    let plan = cluster.plan();
    assert_eq!(Vec::from_iter(plan.takeovers.iter().map(|it| it.to)), [other, draining]);
    cluster.apply_plan(plan);
    cluster.settle();
    assert_eq!(cluster.load(), [(other, Segment::COUNT)].into());
}

#[test]
fn takeover_goes_to_the_standby_that_the_owner_knows() {
    for has_applied in [false, true] {
        let (mut cluster, mut known) = (TestCluster::settled(2), KnownStandbys::default());
        let [standby, owner] = ids(&cluster)[..] else { panic!("two nodes") };
        let stalled_at = cluster.index;
        known.update(&cluster.state, |_| stalled_at);
        let new = cluster.join(3);
        cluster.apply_plan(Plan { moves: Vec::new(), ..cluster.plan() });
        let applied = if has_applied { cluster.index } else { stalled_at };
        cluster.liveness.former_standbys = known.update(&cluster.state, |_| applied);
        cluster.silence(owner);
        let targets = Vec::from_iter(cluster.plan().takeovers.iter().map(|it| it.to));
        assert_eq!(targets, if has_applied { vec![standby, new] } else { vec![standby] });
    }
}

#[test]
fn restarted_node_regains_its_segments() {
    let mut cluster = TestCluster::settled(3);
    let node = ids(&cluster)[1];
    let owned = |cluster: &TestCluster| -> Vec<Segment> {
        cluster.state.segments().owned_by(node).map(|(segment, _)| segment).collect()
    };
    let before = owned(&cluster);
    cluster.start(node);
    let plan = cluster.plan();
    assert!(plan.orphans.iter().all(|assign| (assign.to, assign.cause) == (node, Cause::Restarted)));
    assert_eq!(cluster.settle(), before.len());
    assert_eq!(owned(&cluster), before);
}

#[test]
fn node_without_carrier_owns_no_segments() {
    let mut cluster = TestCluster::settled(3);
    let node = ids(&cluster)[0];
    let incarnation = cluster.state.members().get(node).expect("a member").incarnation;
    for (cut_off, owns) in [(true, false), (false, true)] {
        cluster.apply(Command::SetCutOff { node, incarnation, cut_off });
        cluster.settle();
        cluster.check();
        assert_eq!(cluster.load().contains_key(&node), owns);
    }
    for node in ids(&cluster) {
        let incarnation = cluster.state.members().get(node).expect("a member").incarnation;
        cluster.apply(Command::SetCutOff { node, incarnation, cut_off: true });
    }
    assert_eq!(cluster.settle(), 0, "no segment moves if all nodes are cut off");
}

#[test]
fn drained_node_serves_in_place_of_one_that_is_cut_off() {
    let mut cluster = TestCluster::settled(2);
    let (node, drained) = (ids(&cluster)[0], ids(&cluster)[1]);
    let incarnation = cluster.state.members().get(node).expect("a member").incarnation;
    cluster.apply(Command::SetCutOff { node, incarnation, cut_off: true });
    cluster.drain(drained, Draining::UntilUndrain);
    cluster.settle();
    assert_eq!(cluster.load(), BTreeMap::from([(drained, Segment::COUNT)]));
}

#[test]
fn rebalancing_waits_until_a_stopping_node_has_gone() {
    let mut cluster = TestCluster::settled(2);
    let stopping = ids(&cluster)[0];
    cluster.drain(stopping, Draining::UntilStart);
    cluster.settle();
    cluster.join(3);
    assert_eq!(cluster.settle(), 0);
    cluster.silence(stopping);
    assert_eq!(cluster.settle(), Segment::COUNT / 2);
}

#[test]
fn drained_node_owns_no_segments_until_undrain() {
    let mut cluster = TestCluster::settled(3);
    let node = ids(&cluster)[0];
    let share = cluster.load()[&node];
    cluster.drain(node, Draining::UntilUndrain);
    let plan = cluster.plan();
    assert!(plan.moves.iter().all(|shift| (shift.from, shift.cause) == (node, Cause::Drained)));
    assert_eq!(cluster.settle(), share);
    assert_eq!(cluster.loads(), [128, 128]);
    cluster.check();
    cluster.start(node);
    assert_eq!(cluster.settle(), 0, "a restart does not undrain");
    cluster.drain(node, Draining::No);
    assert_eq!(cluster.settle(), 85);
    cluster.check();
}

/// The node gave up its vote during a drain, but was assigned segments in the meantime.
#[test]
fn non_voter_hands_over_its_segments() {
    let mut cluster = TestCluster::settled(3);
    let gone = cluster.voters.pop().expect("three");
    let plan = cluster.plan();
    assert!(
        plan.takeovers.is_empty() && !plan.moves.is_empty(),
        "a live node hands over by planned move: {plan:?}"
    );
    cluster.settle();
    cluster.check();
    assert!(!cluster.load().contains_key(&gone));
}

#[test]
fn last_node_keeps_serving_while_draining() {
    let mut cluster = TestCluster::settled(2);
    let nodes = ids(&cluster);
    cluster.drain(nodes[0], Draining::UntilUndrain);
    cluster.settle();
    cluster.drain(nodes[1], Draining::UntilUndrain);
    cluster.settle();
    assert_eq!(cluster.load().values().sum::<usize>(), Segment::COUNT);
    let owner = *cluster.load().keys().next().expect("one");
    cluster.silence(owner);
    cluster.settle();
    assert!(!cluster.load().contains_key(&owner));
}

#[test]
fn rebalancing_keeps_manually_placed_segment() {
    let mut cluster = TestCluster::settled(3);
    let nodes = ids(&cluster);
    let segment = cluster.lowest_of(nodes[0]);
    cluster.assign(segment, nodes[1], Cause::Moved, Millis(0));
    assert!(cluster.settle() <= 1);
    assert_eq!(cluster.state.segment(segment).owner.map(|owner| owner.node), Some(nodes[1]));
    cluster.check();
}

#[test]
fn plan_is_empty_without_eligible_nodes() {
    let mut cluster = TestCluster::settled(3);
    for node in ids(&cluster) {
        cluster.silence(node);
    }
    assert!(cluster.plan().is_empty());
    for node in ids(&cluster) {
        cluster.set_liveness(node, PeerState::Alive, CAUGHT_UP);
    }
    cluster.voters.clear();
    assert!(cluster.plan().is_empty(), "a learner owns nothing");
}

/// An event kind and the index of the affected node.
type NodeEvent = (u8, u8);

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// After any sequence of events, all segments are served evenly, with the fewest moves, and placement converges.
    #[test]
    fn whatever_happens(nodes in 1u64..=7, blows in proptest::collection::vec(any::<NodeEvent>(), 1..12)) {
        let mut cluster = TestCluster::settled(nodes);
        for (kind, which) in blows {
            let all = ids(&cluster);
            let node = all[usize::from(which) % all.len()];
            match kind % 6 {
                0 => cluster.silence(node),
                1 => cluster.start(node),
                2 => cluster.drain(node, Draining::UntilUndrain),
                // The shares are evened out once the stopping node has exited.
                3 => {
                    cluster.drain(node, Draining::UntilStart);
                    cluster.settle();
                    cluster.silence(node);
                }
                4 => cluster.drain(node, Draining::No),
                _ if all.len() < 9 => {
                    cluster.join(all.len() as u64 + 1);
                }
                _ => {}
            }
            let eligible = cluster.nodes().eligible;
            if eligible.is_empty() {
                prop_assert!(cluster.plan().is_empty());
                continue;
            }
            let must = least_moves(&cluster, &eligible);
            let moved = cluster.settle();
            prop_assert!(moved == must, "{moved} segments moved, minimum is {must}");
            cluster.check();
        }
    }
}

/// Returns the minimum number of moves: segments without an eligible owner, plus those needed for an even spread.
fn least_moves(cluster: &TestCluster, eligible: &BTreeSet<NodeId>) -> usize {
    let mut unplaced = 0;
    let mut load: BTreeMap<NodeId, usize> = eligible.iter().map(|&node| (node, 0)).collect();
    let mut landed: BTreeMap<NodeId, usize> = BTreeMap::new();
    for shift in cluster.plan().orphans {
        *landed.entry(shift.to).or_default() += shift.segments.len();
    }
    for shift in cluster.plan().takeovers {
        *landed.entry(shift.to).or_default() += shift.segments.len();
    }
    for (_, grant) in cluster.state.segments().iter() {
        let owner = grant.owner.expect("an owner");
        let served = grant.state.is_served() && eligible.contains(&owner.node);
        match load.get_mut(&owner.node).filter(|_| served) {
            Some(count) => *count += 1,
            None => unplaced += 1,
        }
    }
    // Orphans and takeovers have fixed targets; shares are evened out afterwards.
    let mut full: Vec<usize> =
        eligible.iter().map(|node| load[node] + landed.get(node).unwrap_or(&0)).collect();
    let placed_by_drain = Segment::COUNT - full.iter().sum::<usize>();
    for _ in 0..placed_by_drain {
        *full.iter_mut().min().expect("one") += 1;
    }
    full.sort_by_key(|&count| std::cmp::Reverse(count));
    let (each, odd) = (Segment::COUNT / full.len(), Segment::COUNT % full.len());
    let surplus =
        full.iter().enumerate().map(|(place, &count)| count.saturating_sub(each + usize::from(place < odd)));
    unplaced + surplus.sum::<usize>()
}

#[test]
fn unfit_node_serves_only_if_the_other_is_cut_off() {
    for (draining, cut_off, unfit_serves) in [
        (Draining::No, false, false),
        (Draining::UntilUndrain, false, false),
        (Draining::UntilStart, false, false),
        (Draining::No, true, true),
    ] {
        let mut cluster = TestCluster::settled(2);
        let (fit, unfit) = (cluster.voters[0], cluster.voters[1]);
        cluster.liveness.unfit.insert(unfit);
        cluster.drain(fit, draining);
        let incarnation = cluster.state.members().get(fit).unwrap().incarnation;
        cluster.apply(Command::SetCutOff { node: fit, incarnation, cut_off });
        cluster.settle();
        let owner = if unfit_serves { unfit } else { fit };
        assert_eq!(cluster.load(), BTreeMap::from([(owner, Segment::COUNT)]), "{draining:?}, {cut_off}");
    }
}

#[test]
fn drain_avoids_a_target_to_which_a_move_has_failed() {
    let mut cluster = TestCluster::settled(3);
    let [leader, drained, other] = cluster.voters[..] else { panic!("three voters") };
    cluster.drain(drained, Draining::UntilUndrain);
    for (failed, expected) in [(other, &[leader][..]), (leader, &[leader, other])] {
        cluster.liveness.failed_moves.insert((drained, failed));
        let moves = cluster.plan().moves;
        assert_eq!(Vec::from_iter(moves.iter().filter(|it| it.from == drained).map(|it| it.to)), expected);
    }
}

#[test]
fn takeover_leaves_out_a_segment_without_further_epochs() {
    let mut cluster = TestCluster::settled(3);
    let silent = cluster.voters[2];
    cluster.silence(silent);
    let nodes = cluster.nodes();
    let mut planner = Planner::new(&cluster.state, &nodes);
    planner.entries[usize::from(cluster.lowest_of(silent).0)].grant.epoch = Epoch::MAX;
    planner.take_over(&nodes);
    let moves = planner.segment_moves(&cluster.state, MoveReason::Silent);
    let epochs: Vec<Epoch> = moves.iter().flat_map(|it| &it.segments).map(|(_, epoch)| *epoch).collect();
    assert_eq!(epochs.len(), cluster.state.segments().owned_by(silent).count() - 1);
    assert!(!epochs.contains(&Epoch::MAX));
}
