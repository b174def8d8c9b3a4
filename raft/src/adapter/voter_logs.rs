//! Spares a new leader the search for the end of a voter's log.
//!
//! openraft finds that end by bisection, with one round trip and up to 300 entries per step: eight steps for 50,000
//! entries, during which nothing commits. A granted vote already names the voter's last entry, so the steps up to that
//! entry are answered here and not sent.
//!
//! This cannot commit anything, because all those entries are from earlier terms. If the voter has lost them since, the
//! first append that is sent gets a conflict, and the search starts again.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::state::NodeId;
use crate::store::{LogId, Vote};
use crate::transport::{Append, RequestVote, RequestVoteReply};

/// For each voter, the vote that it granted and its last entry, which is also in this node's log.
#[derive(Debug, Default)]
pub(super) struct VoterLogs(Mutex<BTreeMap<NodeId, (Vote, LogId)>>);

impl VoterLogs {
    /// Records the end of a voter's log, if it is known to be a prefix of the candidate's.
    pub fn record(&self, voter: NodeId, request: &RequestVote, reply: &RequestVoteReply) {
        let Some((ours, theirs)) = request.last.zip(reply.last).filter(|_| reply.granted) else { return };
        if (theirs.term, theirs.node) == (ours.term, ours.node) && theirs.index <= ours.index {
            self.0.lock().insert(voter, (request.vote, theirs));
        }
    }

    /// Returns the last entry of `append` that the voter is known to have. After the first `None`, the append must be
    /// sent, and so must all later ones.
    pub fn known_part(&self, voter: NodeId, append: &Append) -> Option<LogId> {
        let mut ends = self.0.lock();
        let (vote, end) = ends.remove(&voter)?;
        if (vote.term, vote.node) != (append.vote.term, append.vote.node) {
            return None;
        }
        let known = append.entries.iter().map(|entry| entry.id).rfind(|id| id.index <= end.index)?;
        ends.insert(voter, (vote, end));
        Some(known)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::store::{Entry, Payload};

    const VOTER: NodeId = NodeId(7);
    const VOTE: Vote = Vote { term: 5, node: 1, committed: false };

    fn id(index: u64) -> LogId {
        LogId { term: 4, node: 2, index }
    }

    fn after_vote(granted: bool, last: LogId) -> VoterLogs {
        let logs = VoterLogs::default();
        let request = RequestVote { vote: VOTE, last: Some(id(1_000)), transfer: false, marked: true };
        let reply = RequestVoteReply { vote: VOTE, granted, last: Some(last), integrity: None };
        logs.record(VOTER, &request, &reply);
        logs
    }

    fn append(term: u64, indexes: Range<u64>) -> Append {
        Append {
            vote: Vote { term, committed: true, ..VOTE },
            previous: Some(id(indexes.start - 1)),
            entries: indexes.map(|index| Entry { id: id(index), payload: Payload::Blank }).collect(),
            committed: None,
            proof: None,
        }
    }

    #[test]
    fn search_is_answered_up_to_last_entry_of_voter() {
        let logs = after_vote(true, id(990));
        for (indexes, known) in
            [(500..800, Some(799)), (900..1_001, Some(990)), (991..1_001, None), (500..800, None)]
        {
            assert_eq!(logs.known_part(VOTER, &append(5, indexes.clone())), known.map(id), "{indexes:?}");
        }
    }

    #[test]
    fn append_is_sent_unless_log_is_known_prefix() {
        for (granted, last, term) in [
            (false, id(990), 5),
            (true, id(1_001), 5),
            (true, LogId { term: 3, ..id(990) }, 5),
            (true, LogId { node: 1, ..id(990) }, 5),
            (true, id(990), 6),
        ] {
            assert_eq!(
                after_vote(granted, last).known_part(VOTER, &append(term, 500..800)),
                None,
                "{last:?}"
            );
        }
    }
}
