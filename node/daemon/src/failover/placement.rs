//! Assigns segments to nodes. The Raft leader computes the plan; it takes effect through the log.
//!
//! ```text
//!   segment is not served        ──> orphans     Assign immediately, to its previous owner or else its standby
//!   owner is silent              ──> takeovers   fence grants from a majority, then Assign (`takeover`)
//!   owner is draining, or has
//!   more than its share          ──> moves       exact handover, then Assign (`migration`)
//!   standby is unsuitable        ──> standbys    SetStandby
//! ```
//!
//! `plan` is a pure function of the replicated state and the leader's view of node liveness. It spreads the 256
//! segments evenly with as few moves as possible, so planning again on its result yields no moves and placement does
//! not flap. Each owner's standbys are also spread evenly, so that its failure adds equal load to the other nodes.
//! Traffic is not an input: `balance` evens it out without changing the counts.

pub mod own;

use std::collections::{BTreeMap, BTreeSet};

use ipsec::types::{Epoch, Millis, Segment};
use raft::state::{Assign, Cause, Draining, Grant, Member, NodeId, SetStandby, State};

use crate::failover::liveness::Liveness;

mod redundant;

/// Log entries that a node may lag behind the leader and still be assigned segments; covers those in flight under load.
/// A node acts on an assignment only after applying all earlier entries, so this limit affects latency, not safety.
pub const LAG_ENTRIES_MAX: u64 = 1_000;

/// The leader's inputs to planning besides the replicated state.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// Only voters own segments, and witnesses never do.
    pub voters: &'a [NodeId],
    pub liveness: &'a Liveness,
}

/// The placement changes to make, most urgent first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub orphans: Vec<Assign>,
    pub takeovers: Vec<SegmentMove>,
    pub moves: Vec<SegmentMove>,
    pub standbys: Vec<SetStandby>,
}

/// Segments to move from one node to another, with their current epochs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentMove {
    pub from: NodeId,
    pub to: NodeId,
    pub segments: Vec<(Segment, Epoch)>,
    pub cause: Cause,
    /// The owner has lost a carrier, so client packets no longer reach it.
    pub urgent: bool,
}

impl Plan {
    pub fn is_empty(&self) -> bool {
        *self == Plan::default()
    }

    pub fn changes_owners(&self) -> bool {
        !(self.orphans.is_empty() && self.takeovers.is_empty() && self.moves.is_empty())
    }
}

/// Computes the changes that `state` requires. The plan is empty if none are needed or no node can serve.
pub fn plan(state: &State, view: LeaderView<'_>, at: Millis) -> Plan {
    let nodes = Nodes::of(state, view);
    if nodes.eligible.is_empty() {
        return Plan::default();
    }
    let mut planner = Planner::new(state, &nodes);
    planner.place_orphans(state, &nodes);
    planner.take_over(&nodes);
    planner.separate(state, &nodes, view.liveness.pinned.contains(&Segment(0)));
    planner.drain(&nodes);
    // A move pauses its tunnels until its commit, which the exit of a voter or of the leader can delay.
    let is_stopping =
        |member: &Member| member.draining == Draining::UntilStart && nodes.alive.contains(&member.id);
    if nodes.eligible.iter().any(|node| state.members().has_own_addresses(*node)) {
        planner.share_empty_segments(state, &nodes, &pinned(state, view));
    } else if !state.members().iter().any(is_stopping) {
        planner.rebalance(&nodes, &pinned(state, view));
    }
    Plan {
        orphans: planner.assigns(state, at),
        takeovers: planner.segment_moves(state, MoveReason::Silent),
        moves: planner.segment_moves(state, MoveReason::Planned),
        standbys: standbys(state, &nodes),
    }
}

/// Returns the nodes that may receive a segment by an optional move: live, caught-up voters that are neither draining
/// nor cut off.
pub fn targets(state: &State, view: LeaderView<'_>) -> BTreeSet<NodeId> {
    let mut ready = Nodes::of(state, view).ready;
    ready.retain(|node| state.members().get(*node).is_some_and(wants_segments));
    ready
}

/// Returns whether a gateway without any sign of a fault could take segments.
pub fn has_sound_gateway(state: &State, view: LeaderView<'_>) -> bool {
    let Liveness { unfit, suspects, .. } = view.liveness;
    let is_cut_off = |node: NodeId| state.members().get(node).is_none_or(|member| member.cut_off);
    let is_sound = |node: &NodeId| !is_cut_off(*node) && !unfit.contains(node) && !suspects.contains(node);
    Nodes::of(state, view).eligible.iter().any(is_sound)
}

/// Returns the segments that are exempt from balancing, by count and by load: a move would restart a BGP session or
/// masqueraded connections.
pub fn pinned(state: &State, view: LeaderView<'_>) -> BTreeSet<Segment> {
    let routed = state.learned().iter().filter_map(|(name, _)| Some(state.tunnel_of(name)?.segment()));
    routed.chain(view.liveness.pinned.iter().copied()).collect()
}

/// Returns the owner of a served segment, unless the process that it was assigned to has been replaced.
pub fn running_owner(state: &State, segment: Segment) -> Option<NodeId> {
    let grant = state.segment(segment);
    let owner = grant.owner.filter(|_| grant.state.is_served())?;
    state.members().is_running(owner.node, owner.incarnation).then_some(owner.node)
}

fn wants_segments(member: &Member) -> bool {
    member.draining == Draining::No && !member.cut_off
}

/// The nodes, classified by their eligibility for segments.
struct Nodes {
    /// Nodes that are running and not silent. A non-voter may still own segments from when it was a voter.
    alive: BTreeSet<NodeId>,
    /// Live voting gateways that get a share of the segments. Flapping nodes without segments, then draining ones, suspects
    /// without segments, unfit ones, and those that are cut off are included only if no others remain.
    eligible: BTreeSet<NodeId>,
    /// Eligible nodes that can accept more segments now.
    ready: BTreeSet<NodeId>,
    /// Those, and gateways that drain or are only suspected. No other node has the copies that a standby has.
    usable_standbys: BTreeSet<NodeId>,
    former_standbys: BTreeMap<Segment, NodeId>,
    failed_moves: BTreeSet<(NodeId, NodeId)>,
}

impl Nodes {
    fn of(state: &State, view: LeaderView<'_>) -> Nodes {
        let is_alive = |member: &&Member| member.incarnation.0 != 0 && !view.liveness.is_silent(member.id);
        let alive: Vec<&Member> = state.members().iter().filter(is_alive).collect();
        let voters = || alive.iter().filter(|member| view.voters.contains(&member.id) && !member.witness);
        let rank = |member: &Member| {
            // Such a node keeps the segments that it has until a takeover.
            let is_without_segments = |among: &BTreeSet<NodeId>| {
                among.contains(&member.id) && state.segments().owned_by(member.id).next().is_none()
            };
            let Liveness { unfit, suspects, flapping, .. } = view.liveness;
            let is_draining = member.draining != Draining::No;
            (
                member.cut_off,
                unfit.contains(&member.id),
                is_without_segments(suspects),
                is_draining,
                is_without_segments(flapping),
            )
        };
        let best = voters().map(|member| rank(member)).min();
        let eligible: BTreeSet<NodeId> =
            voters().filter(|member| Some(rank(member)) == best).map(|member| member.id).collect();
        let able = |node: &NodeId| view.liveness.is_available(state, *node, LAG_ENTRIES_MAX);
        let ready = eligible.iter().copied().filter(able).collect();
        let is_usable = |member: &&&Member| {
            let (is_cut_off, is_unfit, ..) = rank(member);
            best.is_some_and(|best| (is_cut_off, is_unfit) == (best.0, best.1))
                && view.liveness.is_current(state, member.id, LAG_ENTRIES_MAX)
                && !view.liveness.excluded.contains(&member.id)
        };
        Nodes {
            alive: alive.iter().map(|member| member.id).collect(),
            usable_standbys: voters().filter(is_usable).map(|member| member.id).collect(),
            eligible,
            ready,
            former_standbys: view.liveness.former_standbys.clone(),
            failed_moves: view.liveness.failed_moves.clone(),
        }
    }

    /// Returns the ready nodes to which moves from `owner` do not fail.
    fn reachable_from(&self, owner: NodeId) -> impl Iterator<Item = NodeId> {
        self.ready.iter().copied().filter(move |to| !self.failed_moves.contains(&(owner, *to)))
    }

    /// Returns the same, or else all ready nodes.
    fn targets_of(&self, owner: NodeId) -> BTreeSet<NodeId> {
        let targets: BTreeSet<NodeId> = self.reachable_from(owner).collect();
        if targets.is_empty() { self.ready.clone() } else { targets }
    }
}

/// The reason for a planned change of owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MoveReason {
    Orphan,
    Silent,
    Planned,
}

/// A segment's current owner and planned target.
struct SegmentPlan {
    segment: Segment,
    grant: Grant,
    owner: Option<NodeId>,
    to: Option<(NodeId, MoveReason, Cause)>,
}

impl SegmentPlan {
    fn planned_owner(&self) -> Option<NodeId> {
        self.to.map(|(node, ..)| node).or(self.owner)
    }
}

struct Planner {
    entries: Vec<SegmentPlan>,
    /// The planned segment count of each eligible node.
    load: BTreeMap<NodeId, usize>,
}

impl Planner {
    fn new(state: &State, nodes: &Nodes) -> Planner {
        let mut load: BTreeMap<NodeId, usize> = nodes.eligible.iter().map(|&node| (node, 0)).collect();
        let entries = Segment::all().map(|segment| {
            let grant = state.segment(segment);
            SegmentPlan { segment, grant, owner: running_owner(state, segment), to: None }
        });
        let entries: Vec<SegmentPlan> = entries.collect();
        for owner in entries.iter().filter_map(|entry| entry.owner) {
            if let Some(count) = load.get_mut(&owner) {
                *count += 1;
            }
        }
        Planner { entries, load }
    }

    /// Places unserved segments. A restarted node gets its own back, since client packets already go there.
    fn place_orphans(&mut self, state: &State, nodes: &Nodes) {
        for at in 0..self.entries.len() {
            let entry = &self.entries[at];
            if entry.owner.is_some() {
                continue;
            }
            let before = entry.grant.owner.map(|owner| owner.node);
            let back = before.filter(|node| nodes.eligible.contains(node));
            let cause = match before {
                None => Cause::Created,
                Some(_) if back.is_some() => Cause::Restarted,
                Some(_) => Cause::NodeSilent,
            };
            let to = back.or_else(|| self.successor(entry, nodes));
            if let Some(to) = to.filter(|to| state.members().get(*to).is_some()) {
                self.put(at, to, MoveReason::Orphan, cause);
            }
        }
    }

    /// Places a silent owner's segments on their standbys, which hold the mirrored state.
    fn take_over(&mut self, nodes: &Nodes) {
        for at in 0..self.entries.len() {
            let entry = &self.entries[at];
            if entry.owner.is_none_or(|owner| nodes.alive.contains(&owner)) {
                continue;
            }
            if let Some(to) = self.successor(entry, nodes) {
                self.put(at, to, MoveReason::Silent, Cause::NodeSilent);
            }
        }
    }

    /// Returns the node for a segment whose owner cannot hand it over.
    fn successor(&self, entry: &SegmentPlan, nodes: &Nodes) -> Option<NodeId> {
        let standbys = nodes.former_standbys.get(&entry.segment).into_iter().chain(&entry.grant.standby);
        let standby = standbys.copied().find(|node| nodes.usable_standbys.contains(node));
        // If no node has caught up, use one that lags.
        standby.or_else(|| self.least_loaded(&nodes.ready)).or_else(|| self.least_loaded(&nodes.eligible))
    }

    /// Moves segments off draining nodes, if another node is ready to accept them.
    fn drain(&mut self, nodes: &Nodes) {
        for at in 0..self.entries.len() {
            let Some(owner) = self.entries[at].owner.filter(|_| self.entries[at].to.is_none()) else {
                continue;
            };
            if nodes.eligible.contains(&owner) || !nodes.alive.contains(&owner) {
                continue;
            }
            if let Some(to) = self.least_loaded(&nodes.targets_of(owner)) {
                self.put(at, to, MoveReason::Planned, Cause::Drained);
            }
        }
    }

    /// Moves segments one at a time from nodes above their quota to nodes below it. The most loaded nodes keep the
    /// remainder.
    fn rebalance(&mut self, nodes: &Nodes, pinned: &BTreeSet<Segment>) {
        let quota = self.quotas();
        // Segments placed by an administrator move last. The others move in the order of their assignment, which
        // keeps those that `balance` has just placed. Segments with a planned target are skipped.
        let mut order: Vec<usize> =
            (0..self.entries.len()).filter(|&at| self.entries[at].to.is_none()).collect();
        order.retain(|&at| !pinned.contains(&self.entries[at].segment));
        order.sort_by_key(|&at| {
            let SegmentPlan { segment, grant, .. } = self.entries[at];
            (grant.cause == Cause::Moved, grant.since, segment)
        });
        for at in order {
            let Some(owner) = self.entries[at].owner else { continue };
            if self.load.get(&owner).is_none_or(|load| *load <= quota[&owner]) {
                continue;
            }
            let short = nodes.reachable_from(owner).filter(|node| self.load[node] < quota[node]);
            // On a tie, prefer the standby, which has the segment's mirrored state.
            let standby = self.entries[at].grant.standby;
            let to = short.max_by_key(|node| {
                (quota[node] - self.load[node], Some(*node) == standby, std::cmp::Reverse(*node))
            });
            if let Some(to) = to {
                self.put(at, to, MoveReason::Planned, Cause::Rebalanced);
            }
        }
    }

    /// Returns each node's target segment count. The counts differ by at most one.
    fn quotas(&self) -> BTreeMap<NodeId, usize> {
        let placed: usize = self.load.values().sum();
        let (each, remainder) = (placed / self.load.len(), placed % self.load.len());
        let mut by_load: Vec<(NodeId, usize)> = self.load.iter().map(|(&node, &load)| (node, load)).collect();
        by_load.sort_by_key(|&(node, load)| (std::cmp::Reverse(load), node));
        let ranked = by_load.into_iter().enumerate();
        ranked.map(|(place, (node, _))| (node, each + usize::from(place < remainder))).collect()
    }

    fn least_loaded(&self, of: &BTreeSet<NodeId>) -> Option<NodeId> {
        of.iter().copied().min_by_key(|node| (self.load.get(node).copied().unwrap_or(0), *node))
    }

    fn put(&mut self, at: usize, to: NodeId, reason: MoveReason, cause: Cause) {
        let entry = &mut self.entries[at];
        // An assignment is atomic, so a segment without a further epoch would fail it for all others.
        if entry.grant.epoch.next().is_none() {
            return;
        }
        assert!(entry.to.is_none(), "a plan moves each segment at most once");
        assert_ne!(entry.owner, Some(to), "a segment does not move to its owner");
        if let Some(count) = entry.planned_owner().and_then(|holder| self.load.get_mut(&holder)) {
            *count -= 1;
        }
        entry.to = Some((to, reason, cause));
        // A standby that drains has no share.
        self.load.entry(to).and_modify(|count| *count += 1);
    }

    fn assigns(&self, state: &State, at: Millis) -> Vec<Assign> {
        let groups = self.groups(MoveReason::Orphan, |_| ());
        let assign = |(((), to, cause), segments)| {
            let incarnation = state.members().get(to)?.incarnation;
            Some(Assign { segments, to, incarnation, standby: None, cause, at, takeover: None })
        };
        groups.into_iter().filter_map(assign).collect()
    }

    fn segment_moves(&self, state: &State, reason: MoveReason) -> Vec<SegmentMove> {
        let groups = self.groups(reason, |entry| entry.owner);
        let shift = |((from, to, cause), segments): ((Option<NodeId>, _, _), _)| {
            let from = from?;
            let urgent = state.members().get(from).is_some_and(|member| member.cut_off);
            Some(SegmentMove { from, to, segments, cause, urgent })
        };
        groups.into_iter().filter_map(shift).collect()
    }

    fn groups<K: Ord>(
        &self,
        reason: MoveReason,
        key: impl Fn(&SegmentPlan) -> K,
    ) -> BTreeMap<(K, NodeId, Cause), Vec<(Segment, Epoch)>> {
        let mut groups: BTreeMap<_, Vec<(Segment, Epoch)>> = BTreeMap::new();
        for entry in &self.entries {
            let Some((to, _, cause)) = entry.to.filter(|(_, it, _)| *it == reason) else { continue };
            groups.entry((key(entry), to, cause)).or_default().push((entry.segment, entry.grant.epoch));
        }
        groups
    }
}

/// Chooses a standby for each served segment, evenly per owner. Suitable standbys are kept.
fn standbys(state: &State, nodes: &Nodes) -> Vec<SetStandby> {
    let mut of_owner: BTreeMap<NodeId, Vec<(Segment, Grant)>> = BTreeMap::new();
    for (segment, grant) in state.segments().iter() {
        if let Some(owner) = grant.owner.filter(|_| grant.state.is_served()) {
            of_owner.entry(owner.node).or_default().push((segment, grant));
        }
    }
    // Each node's load as owner and standby, used to distribute the remainder.
    let mut all: BTreeMap<NodeId, usize> =
        of_owner.iter().map(|(&owner, segments)| (owner, segments.len() * Segment::COUNT)).collect();
    let mut wrong: BTreeMap<Option<NodeId>, Vec<(Segment, Epoch)>> = BTreeMap::new();
    for (owner, segments) in of_owner {
        let others: Vec<NodeId> = nodes.eligible.iter().copied().filter(|&node| node != owner).collect();
        let chosen = spread(&segments, &others, &all);
        for (&(segment, grant), standby) in segments.iter().zip(chosen) {
            if let Some(standby) = standby {
                *all.entry(standby).or_default() += 1;
            }
            if standby != grant.standby {
                wrong.entry(standby).or_default().push((segment, grant.epoch));
            }
        }
    }
    let in_order = |(standby, mut segments): (_, Vec<(Segment, Epoch)>)| {
        segments.sort_unstable();
        SetStandby { segments, standby }
    };
    wrong.into_iter().map(in_order).collect()
}

/// Chooses a standby for each of one owner's segments.
fn spread(
    segments: &[(Segment, Grant)],
    others: &[NodeId],
    all: &BTreeMap<NodeId, usize>,
) -> Vec<Option<NodeId>> {
    if others.is_empty() {
        return vec![None; segments.len()];
    }
    let of_all = |node: &NodeId| all.get(node).copied().unwrap_or(0);
    let now = |node: NodeId| segments.iter().filter(|(_, grant)| grant.standby == Some(node)).count();
    // The remainder goes first to nodes that already have it, then by fewest owned, then by fewest standby segments.
    let (each, remainder) = (segments.len() / others.len(), segments.len() % others.len());
    let mut ranked = others.to_vec();
    ranked.sort_by_key(|&node| (std::cmp::Reverse(now(node).min(each + 1)), of_all(&node), node));
    let quotas =
        ranked.iter().enumerate().map(|(place, &node)| (node, each + usize::from(place < remainder)));
    let mut left: BTreeMap<NodeId, usize> = quotas.collect();
    let mut chosen: Vec<Option<NodeId>> = vec![None; segments.len()];
    for (at, (_, grant)) in segments.iter().enumerate() {
        if let Some(standby) = grant.standby
            && let Some(room @ 1..) = left.get_mut(&standby)
        {
            *room -= 1;
            chosen[at] = Some(standby);
        }
    }
    for slot in chosen.iter_mut().filter(|slot| slot.is_none()) {
        let most = left.iter_mut().max_by_key(|(node, room)| (**room, std::cmp::Reverse(**node)));
        if let Some((&node, room)) = most {
            *room -= 1;
            *slot = Some(node);
        }
    }
    chosen
}

#[cfg(test)]
mod tests;
