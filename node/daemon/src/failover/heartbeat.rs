//! The heartbeat protocol: probes and responses that renew leases and feed failure detection.
//!
//! ```text
//!   probe     incarnation (8) | sequence (8) | applied (8) | voters at: term, leader, index (8 each) | flags (1)
//!   response  sequence (8) | status (1)
//! ```
//!
//! A probe from X requests an acknowledgement from every other member (`fencing`). Acknowledgements from a majority of
//! voters extend X's lease (`lease`), counted from when that probe round was sent (see `witness` for an exception).
//! Every valid datagram is a sign of life.
//!
//! A fenced node flags this in its probes, and the leader unfences it (`takeover`). A node with no responses from
//! a majority for one lease duration flags itself as isolated, and other nodes must not rely on it. So does a
//! node that gives up its lease because a thread hangs (`withdrawal`).
//!
//! Everything here runs on the mesh thread.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use ipsec::mutants::Mutant;
use ipsec::types::{Incarnation, Millis};
use node_datapath::lease::{Lease, Renewals};
use raft::state::{NodeId, State, VotersAt};
use raft::{Cluster, WeakCluster};

use crate::cluster::mesh;
use crate::failover::detector::PeerReport;
use crate::failover::fencing::{FenceTable, ProbeClaim, ProbeStatus, VoterView};
use crate::failover::hang::{Condition, HangDetector};
use crate::failover::monitor::PeerMonitor;
use crate::failover::withdrawal::Withdrawal;
use crate::failover::{takeover, witness};

#[cfg(test)]
mod tests;

/// Number of rounds for which responses are still accepted. The oldest is much older than any lease.
const ROUNDS_KEPT: usize = 64;

const PROBE_LEN: usize = 49;
const RESPONSE_LEN: usize = 9;

/// The heartbeat's access to the applied state and the voter set.
pub trait ClusterSource: Send {
    fn state(&self) -> Arc<State>;
    fn voters(&self) -> Voters;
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
    renewals: Renewals,
    /// All responses, including refusals.
    responses: Renewals,
    /// The send time of the first round.
    first_round_at: Option<Millis>,
    voters: Voters,
    /// The log index that must be applied locally before the lease can be renewed with these voters.
    required_index: u64,
    /// Sequence number and send time of recent rounds, newest last.
    rounds: VecDeque<(u64, Millis)>,
    sequence: u64,
    fenced_by: BTreeSet<NodeId>,
    /// Whether the current lease lapse has been logged.
    lapse_logged: bool,
    condition: Condition,
    withdrawal: Withdrawal,
}

/// The identity and handles needed to create a `Heartbeat`.
pub struct HeartbeatParts {
    pub me: NodeId,
    pub incarnation: Incarnation,
    pub lease_ms: u64,
    pub lease: Lease,
    pub fences: Arc<FenceTable>,
    pub monitor: PeerMonitor,
    pub hangs: HangDetector,
    /// Called on the mesh thread when a lease is acquired or regained.
    pub on_lease_regained: Box<dyn Fn() + Send>,
    /// Called on the mesh thread in each round that starts with a valid lease.
    pub on_leased_round: Box<dyn Fn() + Send>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub claim: ProbeClaim,
    pub sequence: u64,
    pub fenced: bool,
    pub isolated: bool,
    /// The sender restarts after a discontinuity. Older releases do not, and would never be acknowledged again.
    pub restarts: bool,
    /// A thread of the sender hangs, or soon counts as hung. Older releases neither set nor read this flag.
    pub slow: bool,
}

/// Flags in the last octet of a probe.
const FENCED: u8 = 1;
const ISOLATED: u8 = 2;
const RESTARTS: u8 = 4;
const SLOW: u8 = 8;

impl<G: ClusterSource> Heartbeat<G> {
    pub fn new(source: G, parts: HeartbeatParts) -> Heartbeat<G> {
        Heartbeat {
            voters: source.voters(),
            required_index: 0,
            condition: Condition::Working,
            withdrawal: Withdrawal::new(parts.hangs.limit_ms()),
            source,
            parts,
            renewals: Renewals::default(),
            responses: Renewals::default(),
            first_round_at: None,
            rounds: VecDeque::with_capacity(ROUNDS_KEPT),
            sequence: 0,
            fenced_by: BTreeSet::new(),
            lapse_logged: false,
        }
    }

    fn claim(&self, state: &State) -> ProbeClaim {
        ProbeClaim {
            incarnation: self.parts.incarnation,
            applied: state.applied(),
            voters_at: self.voters.at,
        }
    }

    /// Returns whether no majority has responded to the probes of the last lease duration; peers may still receive
    /// them. Like the lease, this counts from the send time, so a node that cannot get a lease is isolated. Refusals
    /// count as responses. A withdrawn node is isolated too.
    fn is_isolated(&self, now: Millis) -> bool {
        let answered = self.responses.since(&self.voters.sets, self.parts.me, Some(now));
        let since = answered.max(self.first_round_at).unwrap_or(now);
        now.since(since) > self.parts.lease_ms || self.withdrawal.is_withdrawn()
    }

    /// Extends the lease as far as the acknowledgements allow.
    fn renew(&mut self, now: Millis) {
        if self.voters.applied < self.required_index || self.withdrawal.is_withdrawn() {
            return;
        }
        let state = self.source.state();
        let view = VoterView { members: state.members(), voters_at: self.voters.at };
        let status = self.parts.fences.acknowledge(self.parts.me, self.claim(&state), view, now);
        let own_ack = (status == ProbeStatus::Acknowledged).then_some(now);
        let before = self.parts.lease.until();
        if let Some(since) = self.renewals.since(&self.voters.sets, self.parts.me, own_ack)
            && self.parts.lease.extend(since.after(self.parts.lease_ms), now)
        {
            // Neither the first lease of the process is logged, nor a lapse while it starts or stops without segments.
            if before > Millis(0) && (self.lapse_logged || takeover::serves(&state, self.parts.me)) {
                tracing::warn!(
                    without_ms = now.since(before),
                    "lease regained; packets received without it are dropped"
                );
            }
            self.lapse_logged = false;
            (self.parts.on_lease_regained)();
        }
    }

    /// Checks this node's threads, and withdraws or returns.
    fn check_progress(&mut self, now: Millis) {
        self.condition = self.parts.hangs.on_round();
        let state = self.source.state();
        if self.withdrawal.update(self.condition, self.parts.me, &state, &self.voters.sets, now) {
            self.parts.hangs.on_withdrawal(self.withdrawal.is_withdrawn());
        }
    }

    /// Logs a lease lapse once, while it lasts.
    fn log_lapse(&mut self, now: Millis) {
        let lapsed = self.parts.lease.until() > Millis(0) && !self.parts.lease.holds(now);
        if lapsed
            && !self.withdrawal.is_withdrawn()
            && takeover::serves(&self.source.state(), self.parts.me)
            && !std::mem::replace(&mut self.lapse_logged, lapsed)
        {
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
        self.parts.monitor.record_round(self.is_isolated(now));
        self.parts.monitor.update(|detector| {
            detector.set_peers(peers, now);
            false
        });
        self.fenced_by.retain(|voter| peers.contains(voter));
        self.parts.monitor.set_fenced(!self.fenced_by.is_empty());
        self.sequence += 1;
        if self.rounds.len() == ROUNDS_KEPT {
            self.rounds.pop_front();
        }
        self.rounds.push_back((self.sequence, now));
        // With a single voter, the local acknowledgement is a majority.
        self.renew(now);
        self.log_lapse(now);
        if self.parts.lease.holds(now) {
            (self.parts.on_leased_round)();
        }
    }

    fn probe(&mut self, _: NodeId, now: Millis) -> Vec<u8> {
        let state = self.source.state();
        let claim = self.claim(&state);
        let (fenced, isolated) = (!self.fenced_by.is_empty(), self.is_isolated(now));
        let slow = self.condition != Condition::Working;
        Probe { claim, sequence: self.sequence, fenced, isolated, restarts: true, slow }.encode()
    }

    fn on_probe(&mut self, from: NodeId, probe: &[u8], now: Millis) -> Option<Vec<u8>> {
        let probe = Probe::decode(probe)?;
        let state = self.source.state();
        let view = VoterView { members: state.members(), voters_at: self.voters.at };
        // A stale process may own segments that the lost history gave to another node.
        let status = match probe.restarts && state.stale().has_process(probe.claim.incarnation) {
            true => ProbeStatus::NotRunning,
            false => self.parts.fences.acknowledge(from, probe.claim, view, now),
        };
        let Probe { claim: ProbeClaim { incarnation, applied, .. }, fenced, isolated, .. } = probe;
        self.withdrawal.on_probe(from, probe.slow, isolated, now);
        self.parts.monitor.update(|detector| {
            detector.on_heartbeat(from, PeerReport { incarnation, applied, fenced, isolated })
        });
        let mut response = probe.sequence.to_be_bytes().to_vec();
        response.push(status as u8);
        Some(response)
    }

    fn on_response(&mut self, from: NodeId, response: &[u8], now: Millis) {
        let Ok(response) = <[u8; RESPONSE_LEN]>::try_from(response) else { return };
        let Some((sequence, &[status])) = response.split_first_chunk() else { return };
        let sequence = u64::from_be_bytes(*sequence);
        let Some(&(_, sent)) = self.rounds.iter().find(|(round, _)| *round == sequence) else { return };
        let sent = witness::lease_start(
            self.source.state().members(),
            [self.parts.me, from],
            sent..now,
            self.parts.lease_ms,
        );
        self.responses.record_ack(from, sent);
        self.parts.monitor.update(|detector| detector.on_ack(from, now));
        if status == ProbeStatus::Fenced as u8 {
            self.fenced_by.insert(from);
        } else {
            self.fenced_by.remove(&from);
        }
        self.parts.monitor.set_fenced(!self.fenced_by.is_empty());
        if status == ProbeStatus::Acknowledged as u8 {
            self.renewals.record_ack(from, if Mutant::LateLease.is_injected() { now } else { sent });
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
        self.parts.monitor.next_deadline()
    }
}

impl Probe {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let ProbeClaim { incarnation, applied, voters_at } = self.claim;
        let mut octets = Vec::with_capacity(PROBE_LEN);
        let VotersAt { term, node, index } = voters_at;
        for number in [incarnation.0, self.sequence, applied, term, node, index] {
            octets.extend_from_slice(&number.to_be_bytes());
        }
        octets.push(
            (u8::from(self.fenced) * FENCED)
                | (u8::from(self.isolated) * ISOLATED)
                | (u8::from(self.restarts) * RESTARTS)
                | (u8::from(self.slow) * SLOW),
        );
        octets
    }

    pub(crate) fn decode(octets: &[u8]) -> Option<Probe> {
        let octets = <&[u8; PROBE_LEN]>::try_from(octets).ok()?;
        let (numbers, _) = octets.as_chunks::<8>();
        let [incarnation, sequence, applied, term, node, index] =
            <&[[u8; 8]; 6]>::try_from(numbers).ok()?.map(u64::from_be_bytes);
        let voters_at = VotersAt { term, node, index };
        let claim = ProbeClaim { incarnation: Incarnation(incarnation), applied, voters_at };
        let flags = octets[PROBE_LEN - 1];
        Some(Probe {
            claim,
            sequence,
            fenced: flags & FENCED != 0,
            isolated: flags & ISOLATED != 0,
            restarts: flags & RESTARTS != 0,
            slow: flags & SLOW != 0,
        })
    }
}
