//! The heartbeat protocol: probes and responses that renew leases and feed failure detection.
//!
//! A `probe` from X asks every other member to acknowledge a lease (`fencing`, `lease_length`). The response has the probe's
//! sequence number (8 octets) and a status (1). Acknowledgements from a majority of voters extend X's lease (`lease`),
//! counted from when that probe round was sent (see `witness` for an exception).
//! Every valid datagram is a sign of life.
//!
//! A fenced node flags this in its probes, and the leader unfences it (`takeover`). A node with no responses from
//! a majority for one lease duration flags itself as isolated, and other nodes must not rely on it. So does a
//! node that gives up its lease because a thread hangs (`withdrawal`).
//!
//! Everything here runs on the mesh thread. It logs only after the probes and responses have left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use ipsec::mutants::Mutant;
use ipsec::types::{Incarnation, Millis};
use node_config::Timing;
use node_datapath::lease::{Lease, Renewals, Segments};
use raft::state::{Draining, NodeId, State, VotersAt};
use raft::{Cluster, LogActivity, WeakCluster};

use crate::cluster::mesh;
use crate::failover::detector::PeerReport;
use crate::failover::fencing::{FenceTable, ProbeClaim, ProbeStatus, VoterView};
use crate::failover::hang::{Condition, HangDetector};
use crate::failover::hold_down::{HoldDown, Loss};
use crate::failover::judgement::{Judge, Observations};
use crate::failover::lease_length::LeaseLength;
use crate::failover::monitor::{OwnStatus, PeerMonitor};
use crate::failover::pacing::Pacing;
use crate::failover::probe::Probe;
use crate::failover::withdrawal::Withdrawal;
use crate::failover::{takeover, witness};

#[cfg(test)]
mod tests;

/// Number of rounds for which responses are still accepted. That bounds the round trip.
const ROUNDS_KEPT: usize = 64;

const RESPONSE_LEN: usize = 9;

/// The heartbeat's access to the applied state and the voter set.
pub trait ClusterSource: Send {
    fn state(&self) -> Arc<State>;
    fn voters(&self) -> Voters;
    fn log_activity(&self) -> LogActivity;
}

/// This node's effective voter configuration, committed or not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// One set, or two during joint consensus. A majority of each is required.
    pub sets: Vec<BTreeSet<NodeId>>,
    /// The log entry that defines the sets.
    pub at: VotersAt,
    /// The last log index applied locally.
    pub applied: u64,
}

impl Voters {
    /// Returns the log index that a node must apply, after changing from `before`, until it may base its lease on these
    /// voters. The index covers everything committed when they became the sole voter set. A new voter has granted no
    /// fence and may not know yet that an owner lost its segments, so the owner must know. `None` adds no requirement.
    fn required_index(&self, before: &Voters) -> Option<u64> {
        match (&before.sets[..], &self.sets[..]) {
            (before, now) if before == now => None,
            // A majority of the previous voters is still required.
            ([old], [still, _]) if old == still => None,
            ([_, new], [alone]) if new == alone => Some(before.at.index),
            _ => Some(self.at.index),
        }
    }
}

/// A node that has left its cluster has an empty state, so it neither holds a lease nor acknowledges probes.
impl ClusterSource for WeakCluster {
    fn state(&self) -> Arc<State> {
        self.upgrade().map(|cluster| cluster.state()).unwrap_or_default()
    }

    fn voters(&self) -> Voters {
        self.upgrade().map(|cluster| voters(&cluster)).unwrap_or_default()
    }

    fn log_activity(&self) -> LogActivity {
        self.upgrade().map(|cluster| cluster.log_activity()).unwrap_or_default()
    }
}

/// Returns the current voter configuration.
pub fn voters(cluster: &Cluster) -> Voters {
    let status = cluster.status();
    Voters { sets: status.voter_sets, at: status.voters_at, applied: status.applied.unwrap_or(0) }
}

/// The heartbeat state of this process.
pub struct Heartbeat<G> {
    source: G,
    parts: HeartbeatParts,
    length: LeaseLength,
    /// The expiries that the voters have acknowledged.
    renewals: Renewals,
    /// The send times of all answered probes, including refused ones.
    responses: Renewals,
    /// The send time of the first round.
    first_round_at: Option<Millis>,
    voters: Voters,
    /// The log index that must be applied locally before the lease can be renewed with these voters.
    required_index: u64,
    /// The recent rounds, newest last.
    rounds: VecDeque<Round>,
    sequence: u64,
    /// The voters that refuse this node's lease, and the last round in which each has done so.
    fenced_by: BTreeMap<NodeId, u64>,
    /// Whether the current lease lapse has been logged.
    lapse_logged: bool,
    /// The length of a lapse whose end is yet to be logged, and its outcome.
    regained: Option<(u64, Segments)>,
    lapses: u64,
    /// This member's `deposed_at` when the lease was last extended.
    deposed_at: Option<u64>,
    judge: Judge,
    pacing: Pacing,
    hold: HoldDown,
    condition: Condition,
    withdrawal: Withdrawal,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    sequence: u64,
    sent: Millis,
    lease_ms: u64,
}

/// The identity and handles needed to create a `Heartbeat`.
pub struct HeartbeatParts {
    pub me: NodeId,
    pub incarnation: Incarnation,
    pub timing: Timing,
    pub lease: Lease,
    pub fences: Arc<FenceTable>,
    pub monitor: PeerMonitor,
    pub hangs: HangDetector,
    /// Called on the mesh thread when a lease is acquired or regained.
    pub on_lease_regained: Box<dyn Fn() + Send>,
    /// Called on the mesh thread in each round that starts with a valid lease.
    pub on_leased_round: Box<dyn Fn() + Send>,
}

impl<G: ClusterSource> Heartbeat<G> {
    pub fn new(source: G, parts: HeartbeatParts) -> Heartbeat<G> {
        Heartbeat {
            voters: source.voters(),
            required_index: 0,
            condition: Condition::Working,
            withdrawal: Withdrawal::new(parts.hangs.limit_ms()),
            length: LeaseLength::new(parts.timing),
            judge: Judge::new(parts.me, parts.timing.probe_ms),
            source,
            parts,
            renewals: Renewals::default(),
            responses: Renewals::default(),
            first_round_at: None,
            rounds: VecDeque::with_capacity(ROUNDS_KEPT),
            sequence: 0,
            fenced_by: BTreeMap::new(),
            lapse_logged: false,
            regained: None,
            lapses: 0,
            deposed_at: None,
            pacing: Pacing::default(),
            hold: HoldDown::default(),
        }
    }

    fn claim(&self, state: &State) -> ProbeClaim {
        ProbeClaim {
            incarnation: self.parts.incarnation,
            applied: state.applied(),
            voters_at: self.voters.at,
            lease_ms: state.has_adaptive_timing().then_some(self.length.report().lease_ms),
        }
    }

    /// Returns the send time of the newest probe that a majority has answered.
    fn answered(&self, now: Millis) -> Option<Millis> {
        self.responses.of_majority(&self.voters.sets, self.parts.me, Some(now))
    }

    /// Returns whether no majority has responded to the probes of the last lease duration; peers may still receive
    /// them. Like the lease, this counts from the send time, so a node that cannot get a lease is isolated. Refusals
    /// count as responses. A withdrawn node is isolated too.
    fn is_isolated(&self, now: Millis) -> bool {
        let since = self.answered(now).max(self.first_round_at).unwrap_or(now);
        now.since(since) > self.length.report().lease_ms || self.withdrawal.is_withdrawn()
    }

    /// The first probes after a repeated takeover precede the lease, and so the start of the hold-down.
    fn declines_segments(&self, state: &State, now: Millis) -> bool {
        let lease_end = self.parts.lease.until();
        let may_relapse = lease_end <= now && self.hold.is_relapse(lease_end);
        state.has_adaptive_timing() && (self.hold.is_held(now) || may_relapse)
    }

    /// Judges the members, and holds this node down while it is taken out.
    fn judge(&mut self, now: Millis, state: &State) {
        let HeartbeatParts { me, monitor, lease, .. } = &self.parts;
        let is_stopping = state.members().get(*me).is_none_or(|it| it.draining == Draining::UntilStart);
        let judgement = self.judge.on_round(Observations {
            members: state.members(),
            voters: &self.voters.sets,
            log: self.source.log_activity(),
            echoes: &monitor.echoes(),
            down: &monitor.down(),
            is_available: !is_stopping && !self.is_isolated(now),
            serves: lease.holds(now) && takeover::serves(state, *me),
            is_hung: self.condition == Condition::Hung && !self.withdrawal.is_withdrawn(),
            congested: &monitor.congested(),
            needs_no_relay: monitor.needs_no_relay(),
            growth_ms: self.length.report().growth_ms,
        });
        if judgement.is_taken_out {
            self.hold.fail(now, now, Loss::TakenOut);
        }
        monitor.set_judgement(judgement);
    }

    /// Extends the lease as far as the acknowledgements allow.
    fn renew(&mut self, now: Millis) {
        if self.voters.applied < self.required_index || self.withdrawal.is_withdrawn() {
            return;
        }
        let state = self.source.state();
        let view = VoterView { members: state.members(), voters_at: self.voters.at };
        let status = self.parts.fences.acknowledge(self.parts.me, self.claim(&state), view, now);
        let own_ack = (status == ProbeStatus::Acknowledged).then_some(self.length.expiry());
        let before = self.parts.lease.until();
        let until = self.renewals.of_majority(&self.voters.sets, self.parts.me, own_ack);
        let Some(until) = until.filter(|until| *until > before.max(now)) else { return };

        // A voter acknowledges only a node that has applied each takeover from it, so `state` shows any during a lapse.
        let deposed_at = state.members().get(self.parts.me).map(|member| member.deposed_at);
        let has_kept_all = std::mem::replace(&mut self.deposed_at, deposed_at) == deposed_at;
        let segments = if has_kept_all { Segments::AllKept } else { Segments::MaybeLost };
        if !self.parts.lease.extend(until, now, segments) {
            return;
        }
        (self.parts.on_lease_regained)();
        if before == Millis(0) {
            return;
        }
        self.lapses += 1;
        // A single takeover holds the node down for no time.
        if !has_kept_all || self.hold.is_held(before) {
            // A faulty node that follows the log has its lease again before it finds that it serves nothing.
            let is_faulty = self.parts.monitor.judgement().faulty.contains_key(&self.parts.me);
            self.hold.fail(before, now, if is_faulty { Loss::TakenOut } else { Loss::TakenOver });
        }
        // A lapse is not logged while the process starts or stops without segments.
        if std::mem::take(&mut self.lapse_logged) || takeover::serves(&state, self.parts.me) {
            self.regained = Some((now.since(before), segments));
        }
    }

    /// Updates the failure detector and the values that other threads read.
    fn update_monitor(&self, now: Millis, peers: &[NodeId], state: &State) {
        let (lease, is_isolated) = (self.length.report(), self.is_isolated(now));
        // A node with a longer lease outlasts faults of its own network, and must not suspect its peers meanwhile.
        let is_in_doubt = lease.growth_ms > 0 && !is_isolated && self.length.is_majority_overdue(now);
        self.parts.monitor.update(|detector| {
            detector.set_peers(peers, now);
            if is_in_doubt {
                detector.discount(self.parts.timing.probe_ms, now);
            }
            false
        });
        let declines_segments = self.declines_segments(state, now);
        let is_taken_out = self.parts.monitor.judgement().is_taken_out;
        let status = OwnStatus {
            lease: lease.clone(),
            pacing: self.pacing.clone(),
            lapses: self.lapses,
            declines_segments,
            flapping_ms: if declines_segments && !is_taken_out { self.hold.left_ms(now) } else { 0 },
            is_withdrawn: self.withdrawal.is_withdrawn(),
        };
        self.parts.monitor.record_round(is_isolated, status);
    }

    /// Checks this node's threads, and withdraws or returns.
    fn check_progress(&mut self, now: Millis) {
        self.condition = self.parts.hangs.on_round();
        let state = self.source.state();
        if self.withdrawal.update(self.condition, self.parts.me, &state, &self.voters.sets, now) {
            self.parts.hangs.on_withdrawal(self.withdrawal.is_withdrawn());
        }
    }

    /// Logs the end of a lease lapse, and its start once.
    fn log_lapse(&mut self, now: Millis) {
        match self.regained.take() {
            Some((without_ms, Segments::AllKept)) if without_ms < node_datapath::lease::HOLD_MAX_MS => {
                tracing::warn!(without_ms, "lease regained; packets received without it were delayed");
            }
            Some((without_ms, _)) => {
                tracing::warn!(without_ms, "lease regained; packets received without it are dropped");
            }
            None => {}
        }
        let lapsed = self.parts.lease.until() > Millis(0) && !self.parts.lease.holds(now);
        if lapsed
            && !self.lapse_logged
            && !self.withdrawal.is_withdrawn()
            && takeover::serves(&self.source.state(), self.parts.me)
        {
            self.lapse_logged = true;
            tracing::warn!(
                "lease expired: this node sends and accepts no traffic until a majority of voters responds"
            );
        }
    }
}

impl<G: ClusterSource> mesh::HeartbeatHandler for Heartbeat<G> {
    fn start_round(&mut self, now: Millis, peers: &[NodeId]) {
        let voters = self.source.voters();
        self.required_index = voters.required_index(&self.voters).unwrap_or(self.required_index);
        self.voters = voters;
        self.first_round_at.get_or_insert(now);
        self.check_progress(now);
        let state = self.source.state();
        // The lease of a cluster's only member has no expiry, and so no gaps.
        if let Some(answered) = self.answered(now).filter(|_| !peers.is_empty()) {
            self.length.on_majority(answered, now);
        }
        self.length.start_round(now, state.has_adaptive_timing(), self.parts.me, &self.voters.sets);
        let due_at = self.rounds.back().map_or(now, |last| last.sent.after(self.parts.timing.probe_ms));
        self.pacing.on_round(peers, &self.length.report().round_trips, now.since(due_at));
        self.update_monitor(now, peers, &state);
        // A voter that has stopped would never withdraw its answer.
        self.fenced_by.retain(|_, round| self.sequence - *round < ROUNDS_KEPT as u64);
        self.parts.monitor.set_fenced(!self.fenced_by.is_empty());
        self.sequence += 1;
        if self.rounds.len() == ROUNDS_KEPT {
            self.rounds.pop_front();
        }
        self.rounds.push_back(Round {
            sequence: self.sequence,
            sent: now,
            lease_ms: self.length.report().lease_ms,
        });
        // With a single voter, the local acknowledgement is a majority.
        self.renew(now);
        if self.parts.lease.holds(now) {
            (self.parts.on_leased_round)();
        }
        self.judge(now, &state);
    }

    fn probe(&mut self, to: NodeId, has_large: bool, now: Millis) -> Vec<u8> {
        let state = self.source.state();
        let claim = self.claim(&state);
        let (fenced, isolated) = (!self.fenced_by.is_empty(), self.is_isolated(now));
        let slow = self.condition != Condition::Working;
        let flapping = self.declines_segments(&state, now);
        let (sequence, report) = (self.sequence, self.judge.report_for(to));
        Probe {
            claim,
            sequence,
            fenced,
            isolated,
            restarts: true,
            slow,
            flapping,
            takes_reports: true,
            has_large,
            report,
        }
        .encode()
    }

    fn takes_padded_probes(&self, to: NodeId) -> bool {
        self.judge.takes_reports(to)
    }

    fn wants_large_probes(&self, to: NodeId) -> bool {
        let state = self.source.state();
        let may_relay = ![self.parts.me, to].into_iter().any(|node| state.members().is_witness(node));
        self.judge.takes_reports(to) && may_relay
    }

    fn large_probe_interval(&self, to: NodeId) -> u64 {
        self.pacing.interval(to)
    }

    fn needs_frequent_large_probes(&self, to: NodeId) -> bool {
        let state = self.source.state();
        let both_serve = || [self.parts.me, to].into_iter().all(|node| takeover::serves(&state, node));
        !state.sas().is_empty() && both_serve() || self.judge.loses_large_probes(to)
    }

    fn sequence(&self) -> u64 {
        self.sequence
    }

    fn on_large_probe(&mut self, from: NodeId, path: usize, sequence: Option<u64>) {
        self.judge.on_large_probe(from, path, sequence);
    }

    fn on_probe(&mut self, from: NodeId, path: usize, probe: &[u8], now: Millis) -> Option<Vec<u8>> {
        let probe = Probe::decode(probe)?;
        let state = self.source.state();
        let view = VoterView { members: state.members(), voters_at: self.voters.at };
        // A stale process may own segments that the lost history gave to another node.
        let status = match probe.restarts && state.stale().has_process(probe.claim.incarnation) {
            true => ProbeStatus::NotRunning,
            false => self.parts.fences.acknowledge(from, probe.claim, view, now),
        };
        let Probe {
            claim: ProbeClaim { incarnation, applied, lease_ms, .. },
            fenced,
            isolated,
            flapping,
            ..
        } = probe;
        self.withdrawal.on_probe(from, probe.slow, isolated, now);
        let growth_ms = lease_ms.unwrap_or(0).saturating_sub(self.parts.timing.lease_ms);
        let report = PeerReport { incarnation, applied, fenced, isolated, flapping, growth_ms };
        self.parts.monitor.update(|detector| detector.on_heartbeat(from, report));
        let mut response = probe.sequence.to_be_bytes().to_vec();
        response.push(status as u8);
        self.judge.on_probe(from, path, probe, growth_ms);
        Some(response)
    }

    fn on_response(&mut self, from: NodeId, response: &[u8], now: Millis) {
        let Ok(response) = <[u8; RESPONSE_LEN]>::try_from(response) else { return };
        let Some((sequence, &[status])) = response.split_first_chunk() else { return };
        let sequence = u64::from_be_bytes(*sequence);
        let Some(&round) = self.rounds.iter().find(|round| round.sequence == sequence) else { return };
        let start = witness::lease_start(
            self.source.state().members(),
            [self.parts.me, from],
            round.sent..now,
            self.parts.timing.lease_ms,
        );
        self.responses.record_ack(from, start);
        self.judge.on_response(from);
        self.length.on_response(from, round.sent..now);
        if let Some(answered) = self.answered(now) {
            self.length.on_majority(answered, now);
        }
        self.parts.monitor.update(|detector| detector.on_ack(from, now));
        if status == ProbeStatus::Fenced as u8 {
            self.fenced_by.insert(from, self.sequence);
        } else {
            self.fenced_by.remove(&from);
        }
        self.parts.monitor.set_fenced(!self.fenced_by.is_empty());
        if status == ProbeStatus::Acknowledged as u8 {
            let start = if Mutant::LateLease.is_injected() { now } else { start };
            self.renewals.record_ack(from, start.after(round.lease_ms));
            self.renew(now);
        }
    }

    fn on_frame(&mut self, from: NodeId, now: Millis) {
        self.parts.monitor.update(|detector| detector.on_datagram(from, now));
    }

    fn on_path_lost(&mut self, to: NodeId) {
        self.parts.monitor.update(|detector| detector.on_path_lost(to));
    }

    fn on_timer(&mut self, now: Millis) -> Option<Millis> {
        self.parts.monitor.update(|detector| detector.poll(now));
        self.log_lapse(now);
        self.parts.monitor.next_deadline()
    }
}
