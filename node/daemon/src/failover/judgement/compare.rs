//! Decides from the nodes' reports which node should lead, and which nodes cannot serve under it.
//!
//! ```text
//!        A ─── B        A gateway needs only its link to the leader: the log comes from there, and packets
//!         \   /         for a peer that it does not reach take a detour through it. If the link between A
//!           C           and C fails, B should lead. If both links of A fail, A is at fault, even if it leads.
//! ```
//!
//! The *followers* of a node are those without a symptom in its report. A node can lead if it has a majority with them, and
//! the one whose followers have the most gateways should. Without such a node the fault is shared, and no node is blamed.
//!
//! A link works, is faulty or is congested. A congested one changes nothing: it accuses no node, and makes none a better leader.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raft::state::{Draining, Member, Members, NodeId};

use super::Symptoms;
use crate::proto::NodeReport;

/// The symptoms that count against a follower, and those that count against a voter of the majority. A fault counts only beside
/// a majority that is clearly better, and so a poor network hides neither much more loss nor a stalled disk.
///
/// The last standard blames no node, and only finds a leader that can commit. A voter sends no probes until its start is
/// committed, so the majority that this needs may not show otherwise.
const STANDARDS: [(Symptoms, Symptoms); 4] = [
    (Symptoms::FAULTS, Symptoms::union(&[Symptoms::FAULTS, Symptoms::SOME_LOSS])),
    (
        Symptoms::union(&[Symptoms::SEVERE, Symptoms::LOSS]),
        Symptoms::union(&[Symptoms::FAULTS, Symptoms::MORE_LOSS]),
    ),
    (Symptoms::SEVERE, Symptoms::SEVERE),
    (Symptoms::NONE, Symptoms::NO_LOG),
];

/// What one node knows of the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    /// The recent reports, including this node's.
    pub reports: &'a BTreeMap<NodeId, &'a NodeReport>,
    pub leader: Option<NodeId>,
    pub members: &'a Members,
    pub voters: &'a [BTreeSet<NodeId>],
    /// The nodes that did not become the leader when they should have.
    pub passed_over: &'a BTreeMap<NodeId, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The node that should lead.
    pub best: NodeId,
    /// That node, if it leads or the leader can transfer its log to it. Otherwise one that reaches both.
    pub next: Option<NodeId>,
    /// The members that are not its followers, with what it reports of them.
    pub accused: BTreeMap<NodeId, Symptoms>,
    /// The symptoms that count as faults.
    pub standard: Symptoms,
}

impl Evidence<'_> {
    /// Returns `None` if no node could lead a working majority.
    pub fn compare(self) -> Option<Comparison> {
        // A slow disk counts only if a majority can do without it.
        let with_slow = STANDARDS
            .map(|(it, for_majority)| (it.without(Symptoms::SLOW), for_majority.without(Symptoms::SLOW)));
        let without_slow = (STANDARDS[0].0, STANDARDS[0].1 | Symptoms::SOMEWHAT_SLOW);
        [without_slow].into_iter().chain(with_slow).find_map(|(standard, for_majority)| {
            let candidates = self.voters.iter().flatten().copied();
            let candidates = candidates.filter(|node| self.can_lead(*node, for_majority));
            // Each transfer goes to a strictly better node, or to one that reaches it, so the leadership does not circle.
            let is_in_reach = |node| self.is_in_reach(node, standard);
            candidates.clone().next()?;
            // A little loss keeps the leader from proving a fault of others, but is no reason for an election.
            let tolerant =
                for_majority.only(Symptoms::FAULTS) | Symptoms::MORE_LOSS.when(standard.any(Symptoms::LOSS));
            let leader = self.leader.filter(|leader| self.can_lead(*leader, tolerant));
            let best = candidates.clone().chain(leader).max_by_key(|&node| {
                let capacity = self.capacity(node, standard);
                let is_quick = Some(node) == self.leader || !self.of(node, node).any(Symptoms::SOMEWHAT_SLOW);
                (
                    capacity > 0,
                    is_in_reach(node),
                    is_quick,
                    capacity,
                    self.waiting_voters(node),
                    Some(node) == self.leader,
                    Reverse(node),
                )
            })?;
            let reaches_best =
                |node: &NodeId| Some(*node) != self.leader && !self.of(*node, best).any(standard);
            // A gateway that is out of reach may be repaired or starting, and can commit that only under a witness.
            let is_stuck = self.is_leader_cut_off()
                && self.capacity(best, standard) == 0
                && !self.members.gateways().all(|it| is_in_reach(it.id));
            let witnesses = candidates.clone().filter(|node| is_stuck && self.members.is_witness(*node));
            let next = witnesses
                .chain([best])
                .chain(candidates.filter(reaches_best))
                .find(|node| is_in_reach(*node));
            let others = self.members.iter().map(|member| member.id).filter(|node| *node != best);
            let mut accused: BTreeMap<NodeId, Symptoms> =
                others.map(|node| (node, self.of(best, node).only(standard))).collect();
            let has_replacement = self.capacity(best, standard) > 0;
            accused.retain(|_, symptoms| has_replacement && *symptoms != Symptoms::NONE);
            Some(Comparison { best, next, accused, standard })
        })
    }

    /// Returns what `observer` finds wrong with `peer`. Without its report, the other end of the link tells.
    pub fn of(self, observer: NodeId, peer: NodeId) -> Symptoms {
        match (self.reports.get(&observer), self.reports.get(&peer)) {
            (Some(report), _) if observer == peer => Symptoms(report.symptoms),
            // Congestion does not excuse a failure of TCP that the peer has on another link too.
            (Some(report), _) if report.of(peer).any(Symptoms::NO_VOTE) => {
                let of_others = self.reports.values().map(|other| other.of(peer).only(Symptoms::TCP));
                of_others.fold(report.of(peer), |all, symptoms| all | symptoms)
            }
            (Some(report), _) => report.of(peer),
            (None, Some(report)) => {
                let link = report.of(observer);
                link.reversed() | link.only(Symptoms::DOWN) | Symptoms(report.symptoms)
            }
            (None, None) => Symptoms::DOWN.when(observer != peer),
        }
    }

    /// Returns whether `node` can follow the present leader.
    fn is_in_reach(self, node: NodeId, standard: Symptoms) -> bool {
        self.leader.is_none_or(|it| it == node || !self.of(it, node).any(standard | Symptoms::NO_VOTE))
    }

    fn is_leader_cut_off(self) -> bool {
        self.leader.and_then(|it| self.members.get(it)).is_some_and(|it| it.cut_off)
    }

    fn can_lead(self, node: NodeId, for_majority: Symptoms) -> bool {
        let own = self.of(node, node);
        // A leader commits on its followers' disks, but another node would first have to flush its vote.
        let is_able = if Some(node) == self.leader {
            !own.any(Symptoms::OWN.without(Symptoms::STORAGE))
        } else {
            // A leader that is cut off must also consider a node that only the others hear.
            let is_willing =
                self.reports.get(&node).map_or(self.is_leader_cut_off(), |report| report.may_lead);
            is_willing
                && !own.any(Symptoms::OWN.without(Symptoms::SLOW))
                && !self.passed_over.contains_key(&node)
        };
        let counts = |voter: &&NodeId| !self.of(node, **voter).any(for_majority | Symptoms::NO_VOTE);
        let has_majority = |set: &BTreeSet<NodeId>| set.iter().filter(counts).count() > set.len() / 2;
        is_able && self.voters.iter().all(has_majority)
    }

    /// Returns the number of voters that are down although `node` reaches them over TCP. They may only wait for a leader that
    /// does, as a voter that is starting must.
    fn waiting_voters(self, node: NodeId) -> usize {
        let is_waiting =
            |link: &Symptoms| link.any(Symptoms::DOWN) && !link.any(Symptoms::TCP | Symptoms::NO_VOTE);
        let is_down_for_leader =
            |voter: &&NodeId| self.leader.is_some_and(|it| self.of(it, **voter).any(Symptoms::DOWN));
        self.voters
            .iter()
            .flatten()
            .filter(is_down_for_leader)
            .map(|voter| self.of(node, *voter))
            .filter(is_waiting)
            .count()
    }

    /// Returns how much of the cluster would serve if `node` led. A witness relays no packets, and so connects no gateways.
    fn capacity(self, node: NodeId, standard: Symptoms) -> u64 {
        let serves = |member: &&Member| {
            let link = self.of(node, member.id);
            self.voters.iter().any(|set| set.contains(&member.id))
                && !member.cut_off
                && (member.id == node || !link.any(standard))
                && (!link.any(Symptoms::CONGESTED) || self.is_in_reach(member.id, standard))
        };
        // A drained gateway serves only if no other can.
        let weight = |member: &Member| if member.draining == Draining::No { 2 } else { 1 };
        if self.members.is_witness(node) {
            0
        } else {
            self.members.gateways().filter(serves).map(weight).sum()
        }
    }
}
