//! One IKE SA per segment: competing decisions on a revision of its record, of which one commits, and the sealed
//! replies.
//!
//! ```text
//!   decide on revision r ─> proposal ──(lost, late, twice)──> apply: epoch, incarnation and revision match? ─> r + 1
//!          │ the outcome stays unknown: decide again                         │
//!          v                                                                 v
//!   another proposal on r ───────────────────────────────────> refused      the reply is sent, and may be resent
//! ```
//!
//! A proposal is in flight from the decision until apply can no longer accept it. It may be committed at any time, even
//! after its owner has stopped waiting, crashed, or been deposed.

use super::numbers::Ivs;
use super::ownership::{Grant, Owner};

/// Capacity for revisions. `Bounds` sets how many are used.
pub const REVISIONS_MAX: usize = 2;

pub const ONE_ACCEPTED: &str = "I3  at most one decision per revision is accepted";
pub const REPLY_COMMITTED: &str = "I3  only one reply is sent, and only after its commit";
pub const SEALED_ONCE: &str = "I1  no IV seals two replies";
pub const OLD_EPOCH_REJECTED: &str = "I6  a decision of an older epoch changes nothing";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Decision {
    pub by: Owner,
    pub epoch: u8,
    /// The revision that the decision is based on.
    pub revision: u8,
    /// Counter of the IV that seals its reply. Distinguishes the decisions of one actor.
    pub counter: u8,
}

/// The replicated state of the SA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Record {
    pub revision: u8,
    accepted: [Option<Decision>; REVISIONS_MAX],
}

/// The proposals in flight and the replies sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Replies {
    pub proposed: Vec<Decision>,
    sent: [Option<Decision>; REVISIONS_MAX],
    ivs: Ivs,
    two_accepted: bool,
    uncommitted: bool,
    old_epoch: bool,
}

impl Record {
    pub fn accept(&mut self, decision: Decision) {
        self.revision = self.revision.max(decision.revision + 1);
        self.accepted[usize::from(decision.revision)] = Some(decision);
    }

    pub fn has_accepted(&self, decision: &Decision) -> bool {
        self.accepted[usize::from(decision.revision)] == Some(*decision)
    }

    /// Returns the decision whose reply answers a retransmission.
    pub fn last(&self) -> Option<Decision> {
        self.accepted.into_iter().flatten().last()
    }
}

impl Replies {
    /// Checks a decision that is about to be committed.
    pub fn check_commit(&mut self, decision: &Decision, record: &Record, grant: &Grant) {
        self.two_accepted |=
            record.accepted[usize::from(decision.revision)].is_some_and(|other| other != *decision);
        self.old_epoch |= grant.epoch != decision.epoch;
    }

    /// Records a sent reply. A byte-identical retransmission is ignored.
    pub fn record(&mut self, decision: Decision, committed: &Record) {
        let before = self.sent[usize::from(decision.revision)].replace(decision);
        if before != Some(decision) {
            self.ivs.record(decision.epoch, decision.counter);
            self.uncommitted |= before.is_some() || !committed.has_accepted(&decision);
        }
    }

    pub fn was_sent(&self, decision: &Decision) -> bool {
        self.sent[usize::from(decision.revision)] == Some(*decision)
    }

    pub fn at_most_one_accepted(&self) -> bool {
        !self.two_accepted
    }

    pub fn are_committed(&self) -> bool {
        !self.uncommitted
    }

    pub fn are_sealed_once(&self) -> bool {
        !self.ivs.twice
    }

    pub fn old_epoch_is_rejected(&self) -> bool {
        !self.old_epoch
    }

    /// Applies a permutation of the nodes.
    pub fn rename(&mut self, name: impl Fn(Decision) -> Decision) {
        self.proposed.iter_mut().for_each(|decision| *decision = name(*decision));
        self.proposed.sort();
        self.sent = self.sent.map(|left| left.map(&name));
    }
}

impl Record {
    /// Applies a permutation of the nodes.
    pub fn rename(&mut self, name: impl Fn(Decision) -> Decision) {
        self.accepted = self.accepted.map(|counted| counted.map(&name));
    }
}
