//! The state of the restore model: disks, their copies, high-water marks, and every number that was committed.

use super::super::log::{NODES, Node};

/// The upper bits of a term. Era 0 is the one in which the cluster begins.
pub type Era = u8;

/// Maximum log length under any bounds.
const ENTRIES_MAX: usize = 4;

/// A term and its candidate, ordered as openraft orders votes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    pub era: Era,
    pub round: u8,
    pub candidate: u8,
}

/// A position in a log, ordered as Raft orders last entries. The default is the start of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub leader: Vote,
    pub index: u8,
}

/// A grant of the number `id.index` for the key of its era. Keys of earlier eras are stale and get no grants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    pub id: LogId,
    /// Distinguishes two proposals with the same log ID.
    pub serial: u8,
}

/// A short list of entries that is copied without allocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Entries {
    slots: [Entry; ENTRIES_MAX],
    len: u8,
}

/// The contents of `data_dir`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    pub log: Entries,
    pub vote: Vote,
    /// How many entries the node has applied.
    pub applied: u8,
    /// The node has won the election of `vote`.
    pub leads: bool,
}

/// The high-water mark. It survives a restore, but not a reboot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Mark {
    /// The era that the node has joined.
    pub era: Era,
    pub last: LogId,
    pub vote: Vote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VoteRequest {
    pub vote: Vote,
    pub last: LogId,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Voter {
    pub disk: Disk,
    /// The backup of `disk` that a restore reinstates.
    pub copy: Disk,
    pub mark: Option<Mark>,
    /// The running process campaigns with `disk.vote`.
    pub campaigns: bool,
    /// A founding vote request that has already won and is still in flight to this voter.
    pub late_request: Option<VoteRequest>,
    /// A restore has removed a committed entry from this voter's log.
    pub rolled_back: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub voters: [Voter; NODES],
    /// Every entry that was ever committed, sorted.
    pub committed: Entries,
    /// The eras for which a founding vote was requested, as bits.
    pub founded: u8,
    pub used: Used,
}

/// How much of each bound a run has used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Used {
    pub entries: u8,
    pub elections: u8,
    pub faults: u8,
    pub copies: u8,
}

/// Returns the voter that is neither `a` nor `b`.
pub fn third(a: Node, b: Node) -> Node {
    (0..NODES).sum::<Node>() - a - b
}

impl Entries {
    pub fn all(&self) -> &[Entry] {
        &self.slots[..usize::from(self.len)]
    }

    pub fn last(&self) -> LogId {
        self.all().last().map_or_else(LogId::default, |entry| entry.id)
    }

    pub fn push(&mut self, entry: Entry) {
        self.slots[usize::from(self.len)] = entry;
        self.len += 1;
    }

    /// Adds `entry` to a sorted set.
    pub fn insert(&mut self, entry: Entry) {
        if !self.all().contains(&entry) {
            self.push(entry);
            self.slots[..usize::from(self.len)].sort_unstable();
        }
    }
}

impl Disk {
    pub fn applied(&self) -> &[Entry] {
        &self.log.all()[..usize::from(self.applied).min(self.log.all().len())]
    }
}

impl VoteRequest {
    pub fn is_founding(&self) -> bool {
        self.vote.era > self.last.leader.era
    }
}

impl Voter {
    pub fn has_joined(&self, era: Era) -> bool {
        self.mark.is_some_and(|mark| mark.era == era)
    }

    /// Starts a new mark in `era`, unless the voter has joined that era already.
    pub fn join(&mut self, era: Era, last: LogId) {
        if !self.has_joined(era) {
            self.mark = Some(Mark { era, last, vote: self.disk.vote });
        }
    }

    /// Stores a vote that is at least the current one. A higher vote ends the voter's own campaign or leadership.
    pub fn store_vote(&mut self, vote: Vote) {
        if vote != self.disk.vote {
            (self.disk.vote, self.disk.leads, self.campaigns) = (vote, false, false);
        }
        if let Some(mark) = &mut self.mark {
            mark.vote = mark.vote.max(vote);
        }
    }

    pub fn store_log(&mut self, log: Entries) {
        self.disk.log = log;
        if let Some(mark) = &mut self.mark {
            mark.last = mark.last.max(log.last());
        }
    }

    pub fn vote_request(&self) -> VoteRequest {
        VoteRequest { vote: self.disk.vote, last: self.disk.log.last() }
    }
}

impl State {
    pub fn repeats_a_number(&self) -> bool {
        let number = |entry: &Entry| (entry.id.leader.era, entry.id.index);
        let all = self.committed.all();
        all.iter().enumerate().any(|(at, entry)| all[..at].iter().any(|it| number(it) == number(entry)))
    }

    /// Returns whether a voter has applied an entry that its log no longer holds.
    pub fn lost_an_applied_entry(&self) -> bool {
        self.voters.iter().any(|voter| usize::from(voter.disk.applied) > voter.disk.log.all().len())
    }

    pub fn rolled_back(&self) -> usize {
        self.voters.iter().filter(|voter| voter.rolled_back).count()
    }

    /// Returns whether a voter that was rolled back leads, and has committed an entry of its own term.
    pub fn restored_voter_serves(&self) -> bool {
        self.voters.iter().any(|Voter { disk, rolled_back, .. }| {
            *rolled_back && disk.leads && disk.applied().last().is_some_and(|it| it.id.leader == disk.vote)
        })
    }
}
