//! Keeps a node whose disk may have been restored from breaking the promises of Raft (`docs/restore.md`).
//!
//! ```text
//!                the log reaches the mark
//!   start ──┬──────────────────────────────────────────────────> Intact <── votes in, or wins, a new era
//!           ├── it ends before the mark ─────────> Behind ──────────┘ the log reaches the mark
//!           └── no mark ──> Unverified ──────────────┘ a majority without this node confirms a leader
//! ```
//!
//! `Continuity` sees every vote request and every append before openraft does. `rules` has the decisions, `mark` the file, `log`
//! keeps the file current, and `recovery` starts a new era when no ordinary election is possible.

mod log;
mod mark;
pub(crate) mod rules;
#[cfg(test)]
mod tests;

pub use crate::types::Integrity;
pub use rules::era;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use ipsec::mutants::Mutant;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::state::NodeId;
use crate::store::high_water::Claim;
use crate::store::identity::Identity;
use crate::store::{LogId, LogStore, StoreError, Vote};
use crate::transport::{Append, Ballot};
use log::MarkedLog;
use mark::MarkFile;
use rules::{conflicts, era_of, is_founding};

/// The error that a leader gets for its entries until this node has verified it.
pub(crate) const NOT_VERIFIED: &str = "the node has not verified this leader yet";

/// How a node comes to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// It has founded or joined the cluster just now, and has acknowledged nothing.
    New,
    /// The log was on the disk.
    Disk,
}

pub(crate) struct Continuity {
    node: NodeId,
    log: Weak<dyn LogStore>,
    /// The last entry of the snapshot that the node started with.
    snapshot: Option<LogId>,
    promises: Mutex<Promises>,
    /// Set once a verified leader proves that this node's log belongs to a lost history.
    diverged: watch::Sender<bool>,
}

/// What this node has acknowledged, as far as it knows.
struct Promises {
    /// `None`: a test or benchmark that keeps no mark, and takes every log for intact.
    file: Option<MarkFile>,
    /// The highest vote of the era for which this node knows its promises. `None`: unverified.
    joined: Option<Vote>,
    /// True for a new member until its first leader: it has no promises to forget.
    new: bool,
    /// The mark, while the log ends before it.
    missing: Option<LogId>,
    /// The end of the log and the vote, as flushed.
    last: Option<LogId>,
    vote: Option<Vote>,
    /// By the leader's node ID: a deposed leader may be heard beside its successor.
    verifying: BTreeMap<u64, Verifying>,
    /// When a leader's entries or heartbeat were last admitted.
    led_at: Instant,
}

/// The first message of a leader that is being verified.
#[derive(Clone, Copy)]
struct Verifying {
    leader: Vote,
    sent_at: u64,
    last: Option<LogId>,
}

impl Continuity {
    /// Compares `log` with the mark in `mark_dir`, and restores the vote of the mark. Returns the log for Raft to use.
    pub async fn open(
        mark_dir: Option<&Path>,
        identity: &Identity,
        origin: Origin,
        log: Arc<dyn LogStore>,
        snapshot: Option<LogId>,
    ) -> Result<(Arc<Continuity>, Arc<dyn LogStore>), StoreError> {
        let bounds = log.bounds();
        let (last, mut vote) = (bounds.last.max(snapshot), bounds.vote);
        let (file, mark) = match mark_dir.map(|dir| MarkFile::open(dir, identity)) {
            Some((file, mark)) => (Some(file), mark.unwrap_or_default()),
            None => (None, Claim { last, vote }),
        };
        if let Some(marked) = mark.vote.filter(|_| mark.vote > vote && !Mutant::LostVote.lives()) {
            let (done, saved) = oneshot::channel();
            log.save_vote(marked, Box::new(move |result| drop(done.send(result))));
            let dropped =
                |_| StoreError::Engine { doing: "restore the vote", why: "the log has stopped".into() };
            saved.await.map_err(dropped)??;
            vote = Some(marked);
        }
        let promises = Promises {
            new: origin == Origin::New || (file.is_none() && vote.is_none()),
            file,
            joined: mark.vote,
            missing: mark.last.filter(|_| mark.last > last),
            last,
            vote,
            verifying: BTreeMap::new(),
            led_at: Instant::now(),
        };
        match promises.integrity() {
            Integrity::Behind { mark, .. } => tracing::warn!(
                acknowledged = %mark,
                last = last.map(|last| last.index),
                "data_dir is an older copy: its log ends before an entry that this node has acknowledged"
            ),
            Integrity::Unverified => {
                tracing::info!("no high-water mark from this boot: the log is unverified")
            }
            Integrity::Intact { .. } => {}
        }
        let continuity = Arc::new(Continuity {
            node: identity.node,
            log: Arc::downgrade(&log),
            snapshot,
            promises: Mutex::new(promises),
            diverged: watch::Sender::new(false),
        });
        Ok((continuity.clone(), Arc::new(MarkedLog { log, continuity })))
    }

    pub fn integrity(&self) -> Integrity {
        self.promises().integrity()
    }

    /// Whether this node may be a candidate in an ordinary election.
    pub fn may_campaign(&self) -> bool {
        let promises = self.promises();
        promises.integrity().may_elect(promises.last)
    }

    /// Whether this node may send `ballot`: a real vote request that `recovery` has begun, or an ordinary one.
    pub fn may_request_vote(&self, ballot: &Ballot) -> bool {
        is_founding(ballot) || self.may_campaign()
    }

    /// Whether openraft may judge `ballot`. If not, the vote is refused.
    pub fn admits_ballot(&self, ballot: &Ballot) -> bool {
        let integrity = self.integrity();
        let allowed = match ballot.marked {
            true => is_founding(ballot) || integrity.may_elect(ballot.last) || self.promises().new,
            false => integrity.may_elect_unmarked(ballot.last),
        };
        allowed && !*self.diverged.borrow()
    }

    /// To be called when a vote was granted and flushed, before the answer leaves.
    pub fn granted(&self, ballot: &Ballot) -> Result<(), StoreError> {
        if is_founding(ballot) { self.update(|promises| promises.join(ballot.vote, None)) } else { Ok(()) }
    }

    /// Whether openraft may see `append`.
    pub fn admit_append(&self, append: &Append) -> Result<(), String> {
        let mut promises = self.promises();
        let era = era(append.vote.term);
        if promises.era() != Some(era) && !*self.diverged.borrow() {
            let mark = promises.verify(append).ok_or(NOT_VERIFIED)?;
            // A vote in a later era would depose a leader that a majority follows.
            if promises.vote.is_some_and(|vote| self::era(vote.term) > era) {
                self.diverged.send_replace(true);
            } else {
                promises.join(append.vote, mark);
                promises.write().map_err(|error| error.to_string())?;
            }
        }
        let current = Some(append.vote) >= promises.vote;
        if current {
            promises.led_at = Instant::now();
        }
        drop(promises);
        let ids = append.previous.into_iter().chain(append.entries.iter().map(|entry| entry.id));
        self.check_history(era, ids.filter(|_| current))
    }

    /// Whether openraft may install the snapshot of `leader` that ends with `last`.
    pub fn admit_snapshot(&self, leader: Vote, last: Option<LogId>) -> Result<(), String> {
        let (era, promises) = (era(leader.term), self.promises());
        let (verified, current) =
            (promises.new || promises.era() == Some(era), Some(leader) >= promises.vote);
        drop(promises);
        if !verified {
            return Err(NOT_VERIFIED.into());
        }
        self.check_history(era, last.into_iter().filter(|_| current))
    }

    /// Refuses a leader of `era` whose log has `ids` and so lacks an entry that was committed here in an earlier era.
    fn check_history(&self, era: u64, mut ids: impl Iterator<Item = LogId>) -> Result<(), String> {
        if era > 0 {
            let bounds = self.log.upgrade().map(|log| log.bounds()).unwrap_or_default();
            let committed = bounds.committed.max(bounds.purged).max(self.snapshot);
            if committed.is_some_and(|ours| era_of(committed) < era && ids.any(|id| conflicts(id, ours))) {
                self.diverged.send_replace(true);
            }
        }
        if *self.diverged.borrow() { Err(NOT_VERIFIED.into()) } else { Ok(()) }
    }

    /// Resolves when this node's log turns out to belong to a lost history.
    pub async fn diverged(&self) {
        // The sender lives as long as `self`.
        let _ = self.diverged.subscribe().wait_for(|diverged| *diverged).await;
    }

    /// The end of the log, flushed or not.
    pub fn last(&self) -> Option<LogId> {
        self.log.upgrade().and_then(|log| log.bounds().last)
    }

    /// Removes the mark for good: the log that it describes is about to be deleted.
    pub fn remove_mark(&self) -> Result<(), StoreError> {
        self.promises().file.take().map_or(Ok(()), |mut file| file.remove())
    }

    fn update(&self, change: impl FnOnce(&mut Promises)) -> Result<(), StoreError> {
        let mut promises = self.promises();
        change(&mut promises);
        promises.write()
    }

    /// Returns the time since a leader last contacted this node.
    pub fn since_leader_contact(&self) -> std::time::Duration {
        self.promises().led_at.elapsed()
    }

    fn promises(&self) -> MutexGuard<'_, Promises> {
        self.promises.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Promises {
    /// The era in which this node may take part: the one that it has joined, unless its vote has moved on.
    fn era(&self) -> Option<u64> {
        let joined = era(self.joined?.term);
        self.vote.is_none_or(|vote| era(vote.term) <= joined).then_some(joined)
    }

    fn integrity(&self) -> Integrity {
        match (self.era(), self.missing) {
            (Some(era), Some(mark)) => Integrity::Behind { era, mark },
            (Some(era), None) => Integrity::Intact { era },
            (None, _) if self.new => Integrity::Intact { era: era_of(self.last) },
            (None, _) => Integrity::Unverified,
        }
    }

    /// Joins the era of `vote`, unless this node takes part in it already. `mark`: what it may have acknowledged there.
    fn join(&mut self, vote: Vote, mark: Option<LogId>) {
        if self.era() != Some(era(vote.term)) {
            (self.joined, self.missing, self.new) = (Some(vote), mark, false);
            self.verifying.clear();
        }
    }

    /// Returns the mark once the sender of `append` is known to have all that this node ever acknowledged: a majority has
    /// confirmed it, and committed its log, since this node first heard it. This node has refused it meanwhile, so that
    /// majority consists of others.
    fn verify(&mut self, append: &Append) -> Option<Option<LogId>> {
        if self.new {
            return Some(None);
        }
        // A release without marks gives no proof.
        let Some(proof) = append.proof else { return Some(append.committed) };
        let heard = Verifying { leader: append.vote, sent_at: proof.sent_at, last: proof.last };
        let first = *self.verifying.entry(append.vote.node).or_insert(heard);
        if first.leader != append.vote {
            self.verifying.insert(append.vote.node, heard);
            return None;
        }
        (proof.confirmed_at > Some(first.sent_at) && append.committed >= first.last).then_some(first.last)
    }

    fn write(&mut self) -> Result<(), StoreError> {
        if self.missing.take_if(|mark| self.last >= Some(*mark)).is_some() {
            tracing::info!("the log has caught up with the high-water mark");
        }
        let Some(joined) = &mut self.joined else { return Ok(()) };
        if let Some(vote) = self.vote.filter(|vote| era(vote.term) == era(joined.term)) {
            *joined = vote.max(*joined);
        }
        let claim = Claim { last: self.last.max(self.missing), vote: self.joined };
        self.file.as_mut().map_or(Ok(()), |file| file.write(claim))
    }
}
