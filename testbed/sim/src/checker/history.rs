//! Every entry that was ever committed, as a tree. It has one branch per era, because a discontinuity may drop a suffix.
//!
//! ```text
//!   era 0   ─ 1 ─ 2 ─ 3 ─ 4 ─ 5        4 and 5 are lost: allowed only if a restore took a disk back to 3 or less
//!   era 9             └── 4 ─ 5 ─ 6    the current branch, against which packets are checked
//! ```
//!
//! Within an era the log never forks (`Log`). `restores` decides whether a new branch is justified.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use ipsec::types::Spi;
use raft::Successor;
use raft::continuity::era;
use raft::state::{Command, Outcome, Refusal, State, Touched, VotersAt};
use raft::store::{Entry, LogId, Payload};

use super::{Checker, Invariant};

#[derive(Default)]
pub struct History {
    points: BTreeMap<LogId, Point>,
    /// The last entry of each era, in the order in which the eras began.
    heads: Vec<LogId>,
    /// Commands by their era and index. Entries of one era differ only where a later era has committed one of them.
    commands: BTreeMap<(u64, u64), Vec<LogId>>,
}

/// The cluster after one entry.
#[derive(Clone, Default)]
pub struct Point {
    parent: Option<LogId>,
    pub state: State,
    /// One set, or two during a membership change.
    pub voters: Vec<BTreeSet<u64>>,
    voters_at: Option<VotersAt>,
    /// The IKE SAs that an exchange has changed in this entry.
    changed: Vec<Spi>,
}

/// A node's progress. Any position in a later branch is greater than all positions in an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub branch: usize,
    pub index: u64,
}

impl History {
    /// The last entry of the current branch.
    pub fn head(&self) -> Option<LogId> {
        self.heads.last().copied()
    }

    /// The position of the entry `index` of the current branch.
    pub fn current(&self, index: u64) -> Position {
        Position { branch: self.heads.len().saturating_sub(1), index }
    }

    pub fn position(&self, state: &State) -> Position {
        Position { branch: self.branch(state.stale().era()).unwrap_or(0), index: state.applied() }
    }

    /// The states that a node may have in the era and at the index of `state`.
    pub fn states_like(&self, state: &State) -> impl Iterator<Item = &State> {
        let ids = self.commands.get(&(state.stale().era(), state.applied()));
        ids.into_iter().flatten().map(|id| &self.points[id].state)
    }

    /// The last entry that the current branch shares with a log that ends with `last`.
    pub fn last_shared(&self, last: Option<LogId>) -> Option<LogId> {
        let theirs: BTreeSet<LogId> = self.ancestors(last).collect();
        self.ancestors(self.head()).find(|id| theirs.contains(id))
    }

    fn branch(&self, of: u64) -> Option<usize> {
        self.heads.iter().position(|head| era(head.term) == of)
    }

    /// `last` and the entries before it, newest first.
    fn ancestors(&self, last: Option<LogId>) -> impl Iterator<Item = LogId> {
        successors(last, |id| self.points.get(id)?.parent)
    }

    fn point(&self, id: Option<LogId>) -> Point {
        id.map(|id| self.points[&id].clone()).unwrap_or_default()
    }
}

impl Point {
    /// Applies `entry` as a node does. Returns its command, if it has one, with the outcome.
    fn apply(&mut self, entry: &Entry) -> Result<Option<(Command, Outcome)>, String> {
        self.state.enter_era(era(entry.id.term));
        self.changed.clear();
        let command = match &entry.payload {
            Payload::Command(octets) => Command::decode(octets.as_bytes()).map_err(|it| it.to_string())?,
            Payload::Members(members) => {
                (self.voters, self.voters_at) = (members.voters.clone(), Some(entry.id.voters_at()));
                return Ok(None);
            }
            Payload::Blank => return Ok(None),
        };
        let outcome = match &command {
            Command::Assign(assign) if assign.has_stale_voters(self.voters_at) => {
                self.state.refuse(entry.id.index, Refusal::VotersChanged)
            }
            _ => self.state.apply(entry.id.index, &command),
        };
        for touched in &outcome.touched {
            if let (Command::Sa(_) | Command::SaBatch(_), Touched::Ike(spi) | Touched::Request(spi)) =
                (&command, touched)
            {
                self.changed.push(*spi);
            }
        }
        Ok(Some((command, outcome)))
    }
}

impl Checker {
    /// Records that a node's log is committed up to `upto`. That log has `entries`, which follow `purged`.
    pub fn on_commit(&mut self, upto: Option<LogId>, purged: Option<LogId>, entries: &BTreeMap<u64, Entry>) {
        let is_known = |id: &LogId| self.history.points.contains_key(id);
        let Some(upto) = upto.filter(|id| !is_known(id)) else { return };
        let mut new: Vec<&Entry> =
            entries.range(..=upto.index).rev().map(|(_, it)| it).take_while(|it| !is_known(&it.id)).collect();
        new.reverse();
        let first = new.first().map_or(upto.index, |entry| entry.id.index);
        let parent = entries.range(..first).next_back().map(|(_, entry)| entry.id).or(purged);
        if new.is_empty() || parent.is_some_and(|id| !is_known(&id)) {
            return self
                .report(Invariant::Log, format!("{upto} follows a snapshot that was never committed"));
        }
        let branch = match self.history.branch(era(upto.term)) {
            Some(branch) if Some(self.history.heads[branch]) == parent => branch,
            Some(branch) => {
                let head = self.history.heads[branch];
                return self
                    .report(Invariant::Log, format!("{upto} is committed, but does not follow {head}"));
            }
            None => self.start_branch(parent, upto),
        };
        self.extend(branch, parent, &new);
    }

    /// Makes a recovered cluster the current branch. The survivor's log has `entries`, which follow `purged`.
    pub fn on_recover(&mut self, successor: &Successor, purged: Option<LogId>, entries: &[Entry]) {
        let Successor { first, state, .. } = successor;
        let known = entries.iter().rposition(|entry| self.history.points.contains_key(&entry.id));
        let parent = known.map(|at| entries[at].id).or(purged);
        let lost: Vec<LogId> =
            self.history.ancestors(self.history.head()).take_while(|id| Some(*id) != parent).collect();
        self.restores.damaged.extend(lost.iter().flat_map(|id| &self.history.points[id].changed));
        self.replaced.extend(self.current.state.cluster().map(|cluster| cluster.id));
        self.discontinuities += 1;
        self.lost_entries += lost.len() as u64;
        // The recovery commits the rest of the survivor's log.
        self.current = self.history.point(parent);
        for entry in &entries[known.map_or(0, |at| at + 1)..] {
            if let Ok(Some((_, outcome))) = self.current.apply(entry) {
                self.track_ike_messages(&outcome);
                self.track_keys(&outcome);
            }
        }
        let old = &self.current.state;
        if !(old.records().eq(state.records())
            && old.leases().iter().eq(state.leases().iter())
            && old.history().eq(state.history()))
        {
            self.report(Invariant::Durable, format!("{first} lacks a part of the survivor's log"));
        }
        let (voters, voters_at) = (vec![[first.node].into()], Some(first.voters_at()));
        self.current = Point { parent, state: state.clone(), voters, voters_at, changed: Vec::new() };
        self.history.points.insert(*first, self.current.clone());
        self.history.commands.entry((era(first.term), first.index)).or_default().push(*first);
        self.history.heads.push(*first);
        self.retire_children();
        self.retire_ike_sas();
    }

    /// Makes the era of `upto` the current branch. It continues after `parent`.
    fn start_branch(&mut self, parent: Option<LogId>, upto: LogId) -> usize {
        let (head, kept) = (self.history.head(), self.history.last_shared(parent));
        let lost: Vec<LogId> = self.history.ancestors(head).take_while(|id| Some(*id) != kept).collect();
        self.restores.damaged.extend(lost.iter().flat_map(|id| &self.history.points[id].changed));
        self.current = self.history.point(parent);
        self.history.heads.push(upto);
        if head.is_some() {
            self.check_discontinuity(upto, &lost);
        }
        self.history.heads.len() - 1
    }

    fn extend(&mut self, branch: usize, mut parent: Option<LogId>, entries: &[&Entry]) {
        for entry in entries {
            let mut point = Point { parent, ..self.history.point(parent) };
            let applied = match point.apply(entry) {
                Ok(applied) => applied,
                Err(error) => return self.report(Invariant::Log, format!("entry {}: {error}", entry.id)),
            };
            if applied.is_some() {
                self.history.commands.entry((era(entry.id.term), entry.id.index)).or_default().push(entry.id);
            }
            self.history.heads[branch] = entry.id;
            self.history.points.insert(entry.id, point.clone());
            if branch + 1 == self.history.heads.len() {
                self.check_entry(entry, point, applied);
            } else {
                // A leader of an earlier era has learned of this commit after the discontinuity.
                self.restores.damaged.extend(point.changed);
            }
            parent = Some(entry.id);
        }
    }
}
