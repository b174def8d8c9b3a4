//! Judges each member by what it can do, so that a node that works only in part loses its segments (I16).
//!
//! ```text
//!   link   datagrams ──┐                                          ┌─> takeover, placement, the detour
//!   echo   TCP ────────┼─> this node's report ─> compare ─> lasts ┼─> leadership, election
//!   log    its log ────┘   the peers' reports ─────^              └─> promotion, spare nodes, health
//! ```
//!
//! Each node sends its report in its probes, and judges from all that it hears. The judgement therefore needs neither the log
//! nor TCP, and survives a change of the leader. It affects no invariant but I16: fences and epochs make any takeover safe.
//!
//! A symptom appears after about `SYMPTOM_ROUNDS`, and may be false. It leads to a decision only if the comparison blames the
//! same node for `PROOF_ROUNDS`. That is 1.8 s in all with the profile `lan`.
//!
//! A node of an older release sends no report. It has no symptom unless the failure detector finds it down.

mod compare;
mod congested;
pub mod echo;
mod link;
mod log;
mod peer;
mod silence;
mod symptoms;
#[cfg(test)]
mod tests;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};

use compare::{Comparison, Evidence};
use log::LogWatch;
use peer::Peer;
use raft::LogActivity;
use raft::state::{Members, NodeId};
use silence::SilenceWatch;
pub use symptoms::Symptoms;
pub use traffic::Traffic;

use crate::failover::probe::Probe;
use crate::proto::NodeReport;

/// The heartbeat rounds without progress that make a symptom.
const SYMPTOM_ROUNDS: u64 = 40;

/// The rounds for which a finding must last.
const PROOF_ROUNDS: u64 = 80;

/// A round without the finding undoes this many with it. A node that is blamed half of the time, as one of two slow disks
/// is, never becomes faulty.
const DECAY: u64 = 2;

/// The rounds that a node has to become the leader, and those for which it is not considered after it has failed to.
const TRANSFER_ROUNDS: u64 = 160;
const PASSED_OVER_ROUNDS: u64 = 4_000;

/// The time for which a node keeps tunnels that a takeover would interrupt. It outlasts a stall of 30 s.
pub const PATIENCE_MS: u64 = 32_000;

/// This node's conclusions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// The members that were blamed recently, or whose link to the leader fails. They get no segments and no leadership.
    pub suspects: BTreeSet<NodeId>,
    /// The blamed members that run, and whose fault has lasted.
    pub faulty: BTreeMap<NodeId, Fault>,
    /// The peers that are down for this node, except those that a better leader still hears (`silence`).
    pub lost: BTreeSet<NodeId>,
    /// The node to which the leader should transfer the leadership.
    pub next_leader: Option<NodeId>,
    /// The pairs of members between which segments cannot move.
    pub failed_links: BTreeSet<(NodeId, NodeId)>,
    /// What this node finds wrong with its peers now: their faults, and `Symptoms::NO_VOTE`.
    pub peers: BTreeMap<NodeId, Symptoms>,
    /// What it finds wrong with itself.
    pub own: Symptoms,
    /// The `Symptoms::ANY_LOSS` of its link to each peer that sends reports.
    pub losses: BTreeMap<NodeId, Symptoms>,
    /// What it finds wrong with the links to running peers, once it has lasted.
    pub lasting: BTreeMap<NodeId, Symptoms>,
    /// The links to the leader and to its working voters are proven.
    pub is_connected: bool,
    /// A node that serves is being blamed, and may soon lose its segments.
    pub awaits_takeover: bool,
    /// One of those links that fails.
    pub blocked: Option<(NodeId, Symptoms)>,
    /// This node is a faulty gateway with a vote, and has lost its segments or its lease.
    pub is_taken_out: bool,
    /// This node is faulty beside a majority that can do without it, and so does not campaign.
    pub abstains: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The node that should lead, and what it reports of the faulty one.
    pub observer: NodeId,
    pub symptoms: Symptoms,
    /// The observer leads, and the symptoms persist.
    pub is_due: bool,
    /// The node still holds its lease, and the fault has not lasted for `PATIENCE_MS`.
    pub may_keep_tunnels: bool,
    pub needs_relay: bool,
}

/// The inputs of one heartbeat round.
#[derive(Clone, Copy, Debug)]
pub struct Observations<'a> {
    pub members: &'a Members,
    pub voters: &'a [BTreeSet<NodeId>],
    pub log: LogActivity,
    /// The results of `echo`.
    pub echoes: &'a BTreeMap<NodeId, Symptoms>,
    /// The peers that the failure detector does not find alive.
    pub down: &'a BTreeSet<NodeId>,
    /// This node is neither isolated nor about to stop.
    pub is_available: bool,
    /// This node owns segments, and holds its lease.
    pub serves: bool,
    /// See `Symptoms::HUNG`.
    pub is_hung: bool,
    /// The peers whose links this node measures as congested.
    pub congested: &'a BTreeSet<NodeId>,
    /// On each side, packets reach their owners directly, or the kernel forwards them.
    pub needs_no_relay: bool,
    /// The time by which this node's lease exceeds the profile's.
    pub growth_ms: u64,
}

/// Runs on the mesh thread.
#[derive(Debug, Default)]
pub struct Judge {
    me: NodeId,
    round_ms: u64,
    round: u64,
    peers: BTreeMap<NodeId, Peer>,
    log: LogWatch,
    silence: SilenceWatch,
    /// The last round in which this node served.
    served_at: u64,
    report: NodeReport,
    blames: BTreeMap<NodeId, Blame>,
    /// The last known leader, and the finding that another node should lead.
    leader: (Option<NodeId>, Finding),
    /// The round until which each of these nodes is passed over.
    passed_over: BTreeMap<NodeId, u64>,
}

/// The findings against one member, and the last of them.
#[derive(Debug, Default)]
struct Blame {
    finding: Finding,
    /// The rounds since the first one.
    rounds: u64,
    observer: NodeId,
    symptoms: Symptoms,
}

/// Filters a condition that is checked in every round.
#[derive(Debug, Default)]
struct Finding {
    level: u64,
    /// The round in which the level reached its limit, until it is back at zero.
    proven_at: Option<u64>,
}

impl Judgement {
    /// Returns whether this node and the peers without a symptom are a majority. A commit then waits only for a catch-up.
    pub fn has_working_majority(&self, voters: &[BTreeSet<NodeId>]) -> bool {
        let working = |set: &BTreeSet<NodeId>| set.iter().filter(|it| !self.peers.contains_key(it)).count();
        self.own == Symptoms::NONE && voters.iter().all(|set| working(set) > set.len() / 2)
    }
}

impl Judge {
    pub fn new(me: NodeId, round_ms: u64) -> Judge {
        Judge { me, round_ms, ..Judge::default() }
    }

    /// Returns the report for the probe to `node`, unless its release would refuse one.
    pub fn report_for(&self, node: NodeId) -> Option<NodeReport> {
        self.takes_reports(node).then(|| self.report.clone())
    }

    pub fn takes_reports(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(Peer::takes_reports)
    }

    pub fn loses_large_probes(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.symptoms().any(Symptoms::LARGE_UDP_OUT))
    }

    pub fn on_probe(&mut self, from: NodeId, path: usize, probe: Probe, growth_ms: u64) {
        self.peers.entry(from).or_default().on_probe(path, probe, growth_ms, self.round);
    }

    pub fn on_large_probe(&mut self, from: NodeId, path: usize, sequence: Option<u64>) {
        self.peers.entry(from).or_default().link.on_large_probe(path, sequence);
    }

    pub fn on_response(&mut self, from: NodeId) {
        self.peers.entry(from).or_default().link.on_response(self.round);
    }

    /// Updates this node's report, and judges all members.
    pub fn on_round(&mut self, seen: Observations<'_>) -> Judgement {
        self.round += 1;
        let leader = self.update_report(seen);
        if leader.is_some_and(|leader| self.leader.0 != Some(leader)) {
            self.leader = (leader, Finding::default());
        }
        self.passed_over.retain(|_, until| *until > self.round);

        let mut judgement = Judgement::default();
        let mut silence = std::mem::take(&mut self.silence);
        let reports = self.reports();
        let Observations { members, voters, .. } = seen;
        let evidence =
            Evidence { reports: &reports, leader, members, voters, passed_over: &self.passed_over };
        let is_flawless = reports.values().all(|report| report.symptoms == 0 && report.peers.is_empty());
        let comparison = if is_flawless { None } else { evidence.compare() };
        if let Some(Comparison { standard, .. }) = comparison {
            judgement.failed_links = failed_links(&reports, standard.only(Symptoms::LINK));
        }
        judgement.lost = silence.lost(seen.down, evidence, comparison.as_ref(), self.me, self.round);
        self.check_connection(evidence, &mut judgement);
        let serves = |node: &NodeId| reports.get(node).is_none_or(|report| !report.serves_nothing);
        judgement.awaits_takeover =
            self.blames.iter().any(|(node, blame)| blame.rounds < 2 * PROOF_ROUNDS && serves(node));

        // A comparison that disregards loss does not show that a proven loss has ended, unless it blames the observer.
        let is_undecided = |node: NodeId, blame: &Blame| {
            let loss = evidence.of(blame.observer, node).only(Symptoms::DEGRADED);
            let is_disregarded = comparison
                .as_ref()
                .is_some_and(|it| !loss.any(it.standard) && !it.accused.contains_key(&blame.observer));
            blame.finding.proven_at.is_some() && loss != Symptoms::NONE && is_disregarded
        };
        let undecided = self.blames.iter().filter(|(node, blame)| is_undecided(**node, blame));
        let undecided: BTreeSet<NodeId> = undecided.map(|(node, _)| *node).collect();

        self.silence = silence;
        self.blame(seen, leader, (comparison.as_ref(), &undecided), &mut judgement);
        judgement.next_leader = self.choose_leader(leader, comparison.as_ref());
        self.describe_links(&mut judgement);
        judgement.abstains = judgement.faulty.contains_key(&self.me)
            && comparison.is_some_and(|it| it.accused.contains_key(&self.me));
        let may_serve = !members.is_witness(self.me) && voters.iter().any(|set| set.contains(&self.me));
        judgement.is_taken_out =
            judgement.faulty.contains_key(&self.me) && may_serve && self.report.serves_nothing;
        judgement
    }

    /// Returns the recent reports, including this node's.
    fn reports(&self) -> BTreeMap<NodeId, &NodeReport> {
        let reports = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.report(self.round)?)));
        reports.chain([(self.me, &self.report)]).collect()
    }

    /// Measures this node and its links. Returns the leader of the highest term that has one.
    fn update_report(&mut self, seen: Observations<'_>) -> Option<NodeId> {
        let (me, round, log) = (self.me, self.round, seen.log);
        self.peers.retain(|node, _| seen.members.get(*node).is_some());
        let congested = congested::links_of(me, &self.reports());
        let mut entries = BTreeMap::new();
        for node in seen.members.iter().map(|member| member.id).filter(|node| *node != me) {
            let peer = self.peers.entry(node).or_default();
            peer.on_round((me, node), seen, congested.contains(&node), round);
            entries.extend(Some((node.0, peer.symptoms().0)).filter(|(_, bits)| *bits != 0));
        }
        // A node without TCP does not learn of an election, and one that is out of reach may not know its own end.
        let reports = self.peers.values().filter_map(|peer| peer.report(round));
        let known = reports.map(|report| (report.term, report.leader));
        let own = (log.term, log.leader.map_or(0, |leader| leader.0));
        let leader = known.chain([own]).filter(|(_, leader)| *leader != 0).max().map(|(_, it)| NodeId(it));

        let of_leader = leader.and_then(|leader| self.peers.get(&leader));
        let of_leader = of_leader.filter(|peer| !peer.symptoms().any(Symptoms::LINK | Symptoms::DOWN));
        if seen.serves {
            self.served_at = round;
        }
        let of_log = self.log.on_round(&log, of_leader.and_then(|peer| peer.report(round)));
        self.report = NodeReport {
            term: own.0,
            leader: own.1,
            last_log: log.last_log,
            applied: log.applied,
            may_lead: log.may_campaign && seen.is_available,
            symptoms: (of_log | Symptoms::HUNG.when(seen.is_hung)).0,
            peers: entries,
            congested: seen.congested.iter().map(|node| node.0).collect(),
            needs_no_relay: seen.needs_no_relay,
            serves_nothing: round - self.served_at >= SYMPTOM_ROUNDS,
        };
        leader
    }

    /// Checks the links that a voter needs. A voter that the leader finds faulty must not hold up a promotion.
    fn check_connection(&self, evidence: Evidence<'_>, judgement: &mut Judgement) {
        let Some(leader) = evidence.leader else { return };
        let has_report = evidence.reports.contains_key(&leader);
        let works = |voter: &NodeId| has_report && !evidence.of(leader, *voter).any(Symptoms::FAULTS);
        let needed = [leader].into_iter().chain(evidence.voters.iter().flatten().copied().filter(works));
        let mut peers = needed.filter_map(|node| Some((node, self.peers.get(&node)?)));
        let mut faults = peers.clone().map(|(node, peer)| (node, peer.measured().only(Symptoms::LINK)));
        judgement.blocked = faults.find(|(_, symptoms)| *symptoms != Symptoms::NONE);
        let knows_leader = has_report || !self.takes_reports(leader);
        judgement.is_connected = knows_leader && peers.all(|(_, peer)| peer.is_link_proven());
    }

    fn blame(
        &mut self,
        seen: Observations<'_>,
        leader: Option<NodeId>,
        (comparison, undecided): (Option<&Comparison>, &BTreeSet<NodeId>),
        judgement: &mut Judgement,
    ) {
        let accused = comparison.into_iter().flat_map(|it| it.accused.keys());
        accused.for_each(|node| _ = self.blames.entry(*node).or_default());
        for (&node, blame) in &mut self.blames {
            blame.rounds += 1;
            let found = comparison.and_then(|it| Some((it.best, *it.accused.get(&node)?)));
            // The takeover from a peer that is down does not wait for this. A fault from before outlasts its restart.
            let is_down = seen.down.contains(&node) && found.is_some_and(|(_, it)| it.any(Symptoms::DOWN));
            if !is_down && (found.is_some() || !undecided.contains(&node)) {
                // TCP's backoff can double an outage that the lease covers.
                let growth_ms = self.peers.get(&node).map_or(seen.growth_ms, Peer::growth_ms);
                blame.finding.update(
                    found.is_some(),
                    PROOF_ROUNDS + 2 * growth_ms / self.round_ms,
                    self.round,
                );
                (blame.observer, blame.symptoms) = found.unwrap_or((blame.observer, blame.symptoms));
            }
            let peer = self.peers.get(&node);
            let is_heard = peer.is_none_or(|peer| peer.link.is_heard(self.round));
            if let Some(proven_at) = blame.finding.proven_at.filter(|_| is_heard) {
                let is_due = found.is_some_and(|(observer, _)| Some(observer) == leader);
                let report = peer.map_or(Some(&self.report), |peer| peer.report(self.round));
                let serves = report.is_none_or(|report| !report.serves_nothing);
                let may_keep_tunnels = serves && (self.round - proven_at) * self.round_ms < PATIENCE_MS;
                let needs_relay = report.is_none_or(|report| !report.needs_no_relay);
                let Blame { observer, symptoms, .. } = *blame;
                judgement
                    .faulty
                    .insert(node, Fault { observer, symptoms, is_due, may_keep_tunnels, needs_relay });
            }
        }
        self.blames.retain(|node, blame| blame.finding.level > 0 && seen.members.get(*node).is_some());
        judgement.suspects = self.blames.keys().copied().collect();
        // Another node may be found the better leader, and blame none. Until it leads, the links of this one count.
        // The links of a leader that is down say nothing about the others.
        let leader = leader.filter(|leader| !self.blames.contains_key(leader) && !seen.down.contains(leader));
        let of_leader = judgement.failed_links.iter().filter(|(end, _)| Some(*end) == leader);
        judgement.suspects.extend(of_leader.map(|(_, peer)| *peer));
    }

    /// Returns the node to which the leader should transfer the leadership.
    fn choose_leader(&mut self, leader: Option<NodeId>, comparison: Option<&Comparison>) -> Option<NodeId> {
        let better =
            comparison.and_then(|it| it.next).filter(|next| leader.is_some_and(|leader| leader != *next));
        let finding = &mut self.leader.1;
        finding.update(better.is_some(), PROOF_ROUNDS, self.round);
        let (best, proven_at) = (better?, finding.proven_at?);
        if self.round - proven_at >= TRANSFER_ROUNDS {
            self.passed_over.insert(best, self.round + PASSED_OVER_ROUNDS);
            *finding = Finding::default();
        }
        Some(best)
    }

    fn describe_links(&mut self, judgement: &mut Judgement) {
        for (&node, peer) in &self.peers {
            let faults = peer.symptoms().only(Symptoms::FAULTS | Symptoms::NO_VOTE);
            judgement.peers.extend((faults != Symptoms::NONE).then_some((node, faults)));
            let loss = peer.symptoms().only(Symptoms::ANY_LOSS);
            judgement.losses.extend(peer.report(self.round).map(|_| (node, loss)));
        }
        judgement.own = Symptoms(self.report.symptoms).only(Symptoms::OWN);

        // A node sends no probes while it is down or starting.
        let reports: Vec<&NodeReport> = self.peers.values().filter_map(|it| it.report(self.round)).collect();
        let is_running = |node: &NodeId, symptoms: Symptoms| {
            let hears = |it: &&NodeReport| !it.of(*node).any(Symptoms::UDP_IN);
            !symptoms.any(Symptoms::UDP_IN)
                || reports.iter().any(hears)
                || self.peers.get(node).is_some_and(Peer::is_connected_since_probe)
        };
        let failing =
            judgement.peers.iter().filter(|(node, it)| it.any(Symptoms::LINK) && is_running(node, **it));
        let failing: BTreeMap<NodeId, Symptoms> =
            failing.map(|(node, it)| (*node, it.only(Symptoms::LINK))).collect();
        for (node, peer) in &mut self.peers {
            let found = failing.get(node).copied();
            let limit = PROOF_ROUNDS + 2 * peer.growth_ms().max(self.round_ms) / self.round_ms;
            let lasting = peer.lasting(found, limit, self.round).or(peer.lasting_loss(self.round));
            judgement.lasting.extend(lasting.map(|it| (*node, it)));
        }
    }
}

/// Returns the pairs of nodes, in both orders, whose link has one of `symptoms`.
fn failed_links(reports: &BTreeMap<NodeId, &NodeReport>, symptoms: Symptoms) -> BTreeSet<(NodeId, NodeId)> {
    let mut links = BTreeSet::new();
    for (&node, report) in reports {
        for (&peer, _) in report.peers.iter().filter(|(_, bits)| Symptoms(**bits).any(symptoms)) {
            links.extend([(node, NodeId(peer)), (NodeId(peer), node)]);
        }
    }
    links
}

impl NodeReport {
    /// Returns what the sender finds wrong with `peer`.
    fn of(&self, peer: NodeId) -> Symptoms {
        Symptoms(self.peers.get(&peer.0).copied().unwrap_or(0))
    }
}

impl Finding {
    fn update(&mut self, holds: bool, limit: u64, round: u64) {
        self.level = if holds { limit.min(self.level + 1) } else { self.level.saturating_sub(DECAY) };
        if self.level >= limit {
            self.proven_at.get_or_insert(round);
        } else if self.level == 0 {
            self.proven_at = None;
        }
    }
}
