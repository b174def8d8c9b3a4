//! What probes and answers say: the renewal of leases, and the signs of life.
//!
//! ```text
//!   probe    incarnation (8) | sequence (8) | applied (8) | voters at: term, leader, index (8 each) | flags (1)
//!   answer   sequence (8) | verdict (1)
//! ```
//!
//! A probe of X asks each other member to acknowledge it (`promise`); the acknowledgements of a majority of the voters
//! extend the lease of X (`lease`), from when that round of probes was sent. Every valid datagram is a sign of life.
//! A node that is refused because of a promise says so in its probes, and the leader pardons it (`takeover`). One that has
//! had no answers from a majority for the time of a lease says so, too: it is deaf, and others must not rely on it.
//!
//! All in the mesh thread.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use ipsec::mutants::Mutant;
use ipsec::types::{Incarnation, Millis};
use raft::state::{NodeId, State, VotersAt};
use raft::{Cluster, WeakCluster};

use crate::cluster::mesh;
use crate::datapath::lease::{Lease, Renewals};
use crate::failover::detector::Told;
use crate::failover::fencing::{Book, Claim, Known, Verdict};
use crate::failover::monitor::Lookout;

#[cfg(test)]
mod tests;

/// Rounds whose answers still count. The oldest is long past any lease.
const ROUNDS: usize = 64;

const PROBE_LEN: usize = 49;
const ANSWER_LEN: usize = 9;

/// What a pulse goes by: the applied state, and the voters.
pub trait Ground: Send {
    fn state(&self) -> Arc<State>;
    fn voters(&self) -> Voters;
}

/// The voters that this node goes by, committed or not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// One set, or two while they are being changed: a majority of each is needed.
    pub sets: Vec<BTreeSet<NodeId>>,
    /// The entry that names them.
    pub at: VotersAt,
    /// The last entry that is applied here.
    pub applied: u64,
}

impl Voters {
    /// What a node that went by `before` must have applied until its lease may rest on these voters: what was committed when
    /// they were named alone. A newcomer among them has promised nothing, and may not know yet that an owner has lost its
    /// segments; so that owner must. `None`: nothing further.
    fn need_applied(&self, before: &Voters) -> Option<u64> {
        match (&before.sets[..], &self.sets[..]) {
            (before, now) if before == now => None,
            // A majority of those before is still needed.
            ([old], [still, _]) if old == still => None,
            ([_, new], [alone]) if new == alone => Some(before.at.index),
            _ => Some(self.at.index),
        }
    }
}

/// After the node has left its cluster there is nothing to go by, and so neither lease nor acknowledgement.
impl Ground for WeakCluster {
    fn state(&self) -> Arc<State> {
        self.upgrade().map(|cluster| cluster.state()).unwrap_or_default()
    }

    fn voters(&self) -> Voters {
        self.upgrade().map(|cluster| voters(&cluster)).unwrap_or_default()
    }
}

/// Those of now.
pub fn voters(cluster: &Cluster) -> Voters {
    let status = cluster.status();
    Voters { sets: status.voter_sets, at: status.voters_at, applied: status.applied.unwrap_or(0) }
}

/// The pulse of this process.
pub struct Pulse<G> {
    ground: G,
    me: NodeId,
    incarnation: Incarnation,
    lease_ms: u64,
    lease: Lease,
    book: Arc<Book>,
    lookout: Lookout,
    /// Called when the lease has begun anew.
    regained: Box<dyn Fn() + Send>,
    renewals: Renewals,
    /// Answers of whatever kind.
    answers: Renewals,
    /// When the first round was sent.
    began: Option<Millis>,
    voters: Voters,
    /// No lease rests on these voters before this entry is applied here.
    needed: u64,
    /// When each round was sent, the newest last.
    rounds: VecDeque<(u64, Millis)>,
    sequence: u64,
    barred_by: BTreeSet<NodeId>,
    /// That the lease is over was told.
    lapsed: bool,
}

/// Whose pulse it is, and what it keeps going.
pub struct Parts {
    pub me: NodeId,
    pub incarnation: Incarnation,
    pub lease_ms: u64,
    pub lease: Lease,
    pub book: Arc<Book>,
    pub lookout: Lookout,
    /// Called in the mesh thread when the lease has begun anew.
    pub regained: Box<dyn Fn() + Send>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub claim: Claim,
    pub sequence: u64,
    pub barred: bool,
    pub deaf: bool,
    /// The sender restarts after a discontinuity. Older releases do not, and would never be acknowledged again.
    pub restarts: bool,
}

/// The last octet of a probe.
const BARRED: u8 = 1;
const DEAF: u8 = 2;
const RESTARTS: u8 = 4;

impl<G: Ground> Pulse<G> {
    pub fn new(ground: G, parts: Parts) -> Pulse<G> {
        let Parts { me, incarnation, lease_ms, lease, book, lookout, regained } = parts;
        Pulse {
            voters: ground.voters(),
            needed: 0,
            ground,
            me,
            incarnation,
            lease_ms,
            lease,
            book,
            lookout,
            regained,
            renewals: Renewals::default(),
            answers: Renewals::default(),
            began: None,
            rounds: VecDeque::with_capacity(ROUNDS),
            sequence: 0,
            barred_by: BTreeSet::new(),
            lapsed: false,
        }
    }

    fn claim(&self, state: &State) -> Claim {
        Claim { incarnation: self.incarnation, applied: state.applied(), voters_at: self.voters.at }
    }

    /// Whether no majority has answered what was sent within the time of a lease: others may hear us, but not we them. Counted
    /// as the lease is, from sending, so that whoever can have no lease is deaf. A refusal is an answer, too.
    fn is_deaf(&self, now: Millis) -> bool {
        let answered = self.answers.since(&self.voters.sets, self.me, Some(now));
        let since = answered.max(self.began).unwrap_or(now);
        now.since(since) > self.lease_ms
    }

    /// Extends the lease as far as the acknowledgements reach.
    fn renew(&mut self, now: Millis) {
        if self.voters.applied < self.needed {
            return;
        }
        let state = self.ground.state();
        let known = Known { members: state.members(), voters_at: self.voters.at };
        let verdict = self.book.acknowledge(self.me, self.claim(&state), known, now);
        let ourselves = (verdict == Verdict::Acknowledged).then_some(now);
        let before = self.lease.until();
        if let Some(since) = self.renewals.since(&self.voters.sets, self.me, ourselves)
            && self.lease.extend(since.after(self.lease_ms), now)
        {
            // The first one begins with the process.
            if before > Millis(0) {
                tracing::warn!(
                    without_ms = now.since(before),
                    "a lease again; what came meanwhile is thrown away"
                );
            }
            self.lapsed = false;
            (self.regained)();
        }
    }

    /// Tells of a lapse while it lasts.
    fn tell_lapse(&mut self, now: Millis) {
        let lapsed = self.lease.until() > Millis(0) && !self.lease.holds(now);
        if lapsed && !std::mem::replace(&mut self.lapsed, lapsed) {
            tracing::warn!(
                "no lease: this node sends and takes nothing until a majority of the voters answers it"
            );
        }
    }
}

impl<G: Ground> mesh::Pulse for Pulse<G> {
    fn round(&mut self, now: Millis, peers: &[NodeId]) {
        let voters = self.ground.voters();
        self.needed = voters.need_applied(&self.voters).unwrap_or(self.needed);
        self.voters = voters;
        self.began.get_or_insert(now);
        self.lookout.probe_round(self.is_deaf(now));
        self.lookout.see(|detector| {
            detector.watch(peers, now);
            false
        });
        self.barred_by.retain(|voter| peers.contains(voter));
        self.lookout.bar_here(!self.barred_by.is_empty());
        self.sequence += 1;
        if self.rounds.len() == ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back((self.sequence, now));
        // Alone, our own acknowledgement is a majority.
        self.renew(now);
        self.tell_lapse(now);
    }

    fn probe(&mut self, _: NodeId, now: Millis) -> Vec<u8> {
        let state = self.ground.state();
        let claim = self.claim(&state);
        let (barred, deaf) = (!self.barred_by.is_empty(), self.is_deaf(now));
        Probe { claim, sequence: self.sequence, barred, deaf, restarts: true }.encode()
    }

    fn probed(&mut self, from: NodeId, probe: &[u8], now: Millis) -> Option<Vec<u8>> {
        let probe = Probe::decode(probe)?;
        let state = self.ground.state();
        let known = Known { members: state.members(), voters_at: self.voters.at };
        // A stale process may own segments that the lost history gave to another node.
        let verdict = match probe.restarts && state.stale().has_process(probe.claim.incarnation) {
            true => Verdict::NotRunning,
            false => self.book.acknowledge(from, probe.claim, known, now),
        };
        let Probe { claim: Claim { incarnation, applied, .. }, barred, deaf, .. } = probe;
        self.lookout.see(|detector| detector.told(from, Told { incarnation, applied, barred, deaf }));
        let mut answer = probe.sequence.to_be_bytes().to_vec();
        answer.push(verdict as u8);
        Some(answer)
    }

    fn answered(&mut self, from: NodeId, answer: &[u8], now: Millis) {
        let Ok(answer) = <[u8; ANSWER_LEN]>::try_from(answer) else { return };
        let Some((sequence, &[verdict])) = answer.split_first_chunk() else { return };
        let sequence = u64::from_be_bytes(*sequence);
        let Some(&(_, sent)) = self.rounds.iter().find(|(round, _)| *round == sequence) else { return };
        self.answers.acknowledged(from, sent);
        self.lookout.see(|detector| detector.answered(from, now));
        if verdict == Verdict::Promised as u8 {
            self.barred_by.insert(from);
        } else {
            self.barred_by.remove(&from);
        }
        self.lookout.bar_here(!self.barred_by.is_empty());
        if verdict == Verdict::Acknowledged as u8 {
            self.renewals.acknowledged(from, if Mutant::LateLease.lives() { now } else { sent });
            self.renew(now);
        }
    }

    fn heard(&mut self, from: NodeId, now: Millis) {
        self.lookout.see(|detector| detector.heard(from, now));
    }

    fn due(&mut self, now: Millis) -> Option<Millis> {
        self.lookout.see(|detector| detector.look(now));
        self.lookout.next()
    }
}

impl<G> fmt::Debug for Pulse<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pulse(node {}, round {})", self.me, self.sequence)
    }
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Parts(node {})", self.me)
    }
}

impl Probe {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Claim { incarnation, applied, voters_at } = self.claim;
        let mut octets = Vec::with_capacity(PROBE_LEN);
        let VotersAt { term, node, index } = voters_at;
        for number in [incarnation.0, self.sequence, applied, term, node, index] {
            octets.extend_from_slice(&number.to_be_bytes());
        }
        octets.push(
            (u8::from(self.barred) * BARRED)
                | (u8::from(self.deaf) * DEAF)
                | (u8::from(self.restarts) * RESTARTS),
        );
        octets
    }

    pub(crate) fn decode(octets: &[u8]) -> Option<Probe> {
        let octets = <&[u8; PROBE_LEN]>::try_from(octets).ok()?;
        let (numbers, _) = octets.as_chunks::<8>();
        let [incarnation, sequence, applied, term, node, index] =
            <&[[u8; 8]; 6]>::try_from(numbers).ok()?.map(u64::from_be_bytes);
        let voters_at = VotersAt { term, node, index };
        let claim = Claim { incarnation: Incarnation(incarnation), applied, voters_at };
        let flags = octets[PROBE_LEN - 1];
        Some(Probe {
            claim,
            sequence,
            barred: flags & BARRED != 0,
            deaf: flags & DEAF != 0,
            restarts: flags & RESTARTS != 0,
        })
    }
}
