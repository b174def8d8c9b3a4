//! The rules of `docs/internals/discontinuities.md`: when a voter campaigns, votes, joins an era and accepts entries.
//!
//! Each condition that a variant disables is marked with its `Rule`.

use super::super::variants::Rule;
use super::Restore;
use super::state::{Disk, Entries, LogId, Mark, VoteRequest, Voter};

impl Restore {
    pub(super) fn is_enabled(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns whether `voter` may campaign in the next term of its current era.
    pub(super) fn may_campaign(&self, voter: &Voter) -> bool {
        let VoteRequest { vote, last } = voter.vote_request();
        let joined = voter.has_joined(vote.era) && voter.has_joined(last.leader.era);
        let intact = voter.mark.is_none_or(|mark| last >= mark.last);
        (joined || !self.is_enabled(Rule::CandidateJoined))
            && (intact || !self.is_enabled(Rule::CandidateIntact))
    }

    /// Returns `voter` after it has granted `request`, or `None` if it refuses.
    pub(super) fn grant(&self, mut voter: Voter, request: VoteRequest) -> Option<Voter> {
        let by_raft = request.vote > voter.disk.vote && request.last >= voter.disk.log.last();
        let joined = voter.has_joined(request.vote.era) || !self.is_enabled(Rule::VoterJoined);
        let reaches_mark = voter.mark.is_none_or(|mark| request.last >= mark.last)
            || !self.is_enabled(Rule::RequestReachesMark);
        if !by_raft || !(request.is_founding() || joined && reaches_mark) {
            return None;
        }
        voter.store_vote(request.vote);
        if request.is_founding() {
            voter.join(request.vote.era, LogId::default());
        }
        Some(voter)
    }

    /// Returns whether `follower` acknowledges the heartbeats and entries of `leader`.
    pub(super) fn follows(&self, follower: &Voter, leader: &Disk) -> bool {
        let joined = follower.has_joined(leader.vote.era) || !self.is_enabled(Rule::FollowerJoined);
        joined && leader.vote >= follower.disk.vote
    }

    /// `node` joins the era of `leader`, which `other` confirms now. Returns `None` if either refuses.
    pub(super) fn join(&self, node: &mut Voter, other: &mut Voter, leader: &Disk) -> Option<()> {
        if self.is_enabled(Rule::LeaderConfirmed) {
            self.follows(other, leader).then(|| other.store_vote(leader.vote))?;
        }
        (leader.vote >= node.disk.vote).then(|| node.store_vote(leader.vote))?;
        let last =
            if self.is_enabled(Rule::MarkFromLeader) { leader.log.last() } else { node.disk.log.last() };
        node.join(leader.vote.era, last);
        Some(())
    }

    /// `follower` takes the log of `leader`. Returns `false` if it has to wipe its own log and mark instead.
    pub(super) fn append(&self, follower: &mut Voter, leader: &Disk) -> bool {
        follower.store_vote(leader.vote);
        if leader.log.all().starts_with(follower.disk.applied()) {
            follower.store_log(leader.log);
            follower.disk.applied = follower.disk.applied.max(leader.applied);
            return true;
        }
        if self.is_enabled(Rule::DivergedLogWiped) {
            self.start(follower, Disk::default(), None);
        } else {
            follower.disk.log = Entries::default();
        }
        false
    }

    /// A new process starts on `disk` and finds `mark`.
    pub(super) fn start(&self, voter: &mut Voter, mut disk: Disk, mark: Option<Mark>) {
        if let Some(mark) = mark.filter(|it| it.vote > disk.vote && self.is_enabled(Rule::VoteFromMark)) {
            (disk.vote, disk.leads) = (mark.vote, false);
        }
        disk.leads &= !self.is_enabled(Rule::LeadershipEndsAtStart);
        let late_request = voter.late_request.filter(|_| !self.is_enabled(Rule::RequestEndsWithLink));
        *voter = Voter { disk, mark, campaigns: false, late_request, ..*voter };
    }
}
