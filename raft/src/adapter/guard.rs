//! Puts `continuity` between openraft and the other nodes: it judges what comes in, and vouches for what a leader sends.

use std::sync::{Arc, OnceLock};

use openraft::rt::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use super::campaign_holdoff::Courtesy;
use super::{Raft, TypeConfig, serve, vote};
use crate::continuity::Continuity;
use crate::store::Vote;
use crate::transport::{Ballot, BallotAnswer, LeaderProof, Reply, Request};

pub(super) struct Guard {
    pub continuity: Arc<Continuity>,
    /// Set once openraft has started.
    pub metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    started: Instant,
}

impl Guard {
    pub fn new(continuity: Arc<Continuity>) -> Arc<Guard> {
        Arc::new(Guard { continuity, metrics: OnceLock::new(), started: Instant::now() })
    }

    /// The proof for an append that is sent now under the vote `leader`.
    pub fn proof(&self, leader: Vote) -> LeaderProof {
        let sent = self.started.elapsed();
        let confirmed = self.metrics.get().and_then(|metrics| {
            let metrics = metrics.borrow_watched();
            if vote(&metrics.vote) != leader {
                return None;
            }
            if metrics.membership_config.membership().voter_ids().eq([leader.node]) {
                return Some(sent);
            }
            // Measured after `sent`, so the result is never too late.
            sent.checked_sub(metrics.last_quorum_acked?.elapsed())
        });
        let micros = |time: std::time::Duration| time.as_micros() as u64;
        LeaderProof {
            sent_at: micros(sent),
            confirmed_at: confirmed.map(micros),
            last: self.continuity.last(),
        }
    }

    /// Answers a request of another node.
    pub async fn serve(&self, raft: &Raft, courtesy: &Courtesy, request: Request) -> Result<Reply, String> {
        match &request {
            Request::Vote(ballot) | Request::PreVote(ballot) => {
                return self.answer(raft, courtesy, *ballot, request).await.map(Reply::Vote);
            }
            Request::Append(append) => self.continuity.admit_append(append)?,
            Request::TransferLeader(_) if !self.continuity.may_campaign() => {
                return Err("the node's log is not verified yet".into());
            }
            _ => {}
        }
        serve(raft, request).await
    }

    async fn answer(
        &self,
        raft: &Raft,
        courtesy: &Courtesy,
        ballot: Ballot,
        request: Request,
    ) -> Result<BallotAnswer, String> {
        if !self.continuity.admits_ballot(&ballot) {
            // Not our own vote: the candidate would adopt it, and it may belong to a lost era.
            let vote = Vote { term: 0, node: 0, committed: false };
            let integrity = Some(self.continuity.integrity());
            return Ok(BallotAnswer { vote, granted: false, last: None, integrity });
        }
        let binding = matches!(request, Request::Vote(_));
        let reply = match ballot.is_poll() {
            true => serve(raft, request).await,
            false => courtesy.note(serve(raft, request)).await,
        };
        let Reply::Vote(answer) = reply? else { unreachable!("a ballot is answered with a vote") };
        if binding && answer.granted {
            self.continuity.granted(&ballot).map_err(|error| error.to_string())?;
        }
        Ok(BallotAnswer { integrity: Some(self.continuity.integrity()), ..answer })
    }
}
