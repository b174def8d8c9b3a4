//! Inserts `continuity` between openraft and the other nodes: checks inbound requests, and adds a proof of leadership
//! to outbound appends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::rt::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::acknowledgements::Acknowledgements;
use super::campaign_holdoff::CampaignHoldoff;
use super::voter_logs::VoterLogs;
use super::{Raft, TypeConfig, serve, vote};
use crate::continuity::Continuity;
use crate::continuity::rules::starts_new_era;
use crate::state::NodeId;
use crate::store::{LogId, Vote};
use crate::transport::{Append, LeaderProof, Reply, Request, RequestVote, RequestVoteReply};

pub(super) struct ContinuityGuard {
    pub continuity: Arc<Continuity>,
    /// Set once openraft has started.
    pub metrics: OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>,
    pub voter_logs: VoterLogs,
    pub acknowledgements: Acknowledgements,
    /// The newest confirmation in a leader's proof, and when it arrived.
    leader_confirmed: Mutex<(Option<(Vote, u64)>, Instant)>,
    started: Instant,
    /// The last append, and whether it has arrived since `take_last_append`.
    last_append: Mutex<Option<(AppendSummary, bool)>>,
    /// See `cluster::stalled_leader`.
    pub ignored: Mutex<Option<NodeId>>,
    /// The leader commits nothing, so its lease does not keep a new era from starting.
    pub is_commit_stalled: AtomicBool,
}

/// An append without its entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendSummary {
    pub leader: NodeId,
    pub previous: Option<LogId>,
    pub committed: Option<LogId>,
    /// The end of the leader's log, unless its release sends no proof.
    pub leader_last: Option<LogId>,
}

impl ContinuityGuard {
    pub fn new(continuity: Arc<Continuity>) -> Arc<ContinuityGuard> {
        Arc::new(ContinuityGuard {
            continuity,
            metrics: OnceLock::new(),
            voter_logs: VoterLogs::default(),
            acknowledgements: Acknowledgements::default(),
            leader_confirmed: Mutex::new((None, Instant::now())),
            started: Instant::now(),
            last_append: Mutex::default(),
            ignored: Mutex::default(),
            is_commit_stalled: AtomicBool::new(false),
        })
    }

    /// Returns the proof for an append that is sent now under the vote `leader`.
    pub fn proof(&self, leader: Vote) -> LeaderProof {
        let now = Instant::now();
        let confirmed = self.metrics.get().and_then(|metrics| {
            let metrics = metrics.borrow_watched();
            if vote(&metrics.vote) != leader {
                return None;
            }
            let sets = metrics.membership_config.membership().get_joint_config();
            self.acknowledgements.confirmed_at(leader, sets, now)
        });
        let micros = |time: Instant| time.duration_since(self.started).as_micros() as u64;
        LeaderProof {
            sent_at: micros(now),
            confirmed_at: confirmed.map(micros),
            last: self.continuity.last(),
        }
    }

    /// Returns this node's vote, once openraft has started.
    pub fn vote(&self) -> Option<Vote> {
        self.metrics.get().map(|metrics| vote(&metrics.borrow_watched().vote))
    }

    /// Returns the time since a leader last showed that a majority has accepted it again, and so that it can commit.
    pub fn since_leader_progress(&self) -> Duration {
        self.leader_confirmed.lock().1.elapsed()
    }

    /// Returns whether a leader has sent proofs during the last `period`, none of which shows progress.
    pub fn is_leader_unconfirmed(&self, period: Duration) -> bool {
        let sends_proofs = self.last_append.lock().is_some_and(|(append, _)| append.leader_last.is_some());
        sends_proofs
            && self.continuity.since_leader_contact() < period
            && self.since_leader_progress() > period
    }

    pub fn take_last_append(&self) -> Option<AppendSummary> {
        self.last_append
            .lock()
            .as_mut()
            .and_then(|(append, is_new)| std::mem::take(is_new).then_some(*append))
    }

    /// Records `append`. Returns whether it is a heartbeat: it has no entries, and is no step in a search for the end of the log.
    fn record_append(&self, append: &Append) -> bool {
        let Append { previous, committed, .. } = *append;
        let (leader, leader_last) = (NodeId(append.vote.node), append.proof.and_then(|proof| proof.last));
        let summary = AppendSummary { leader, previous, committed, leader_last };
        let before = self.last_append.lock().replace((summary, true));
        append.entries.is_empty() && before.is_some_and(|(before, _)| before.previous == previous)
    }

    fn is_ignored(&self, sender: Vote) -> bool {
        *self.ignored.lock() == Some(NodeId(sender.node))
    }

    fn record_confirmation(&self, append: &Append) {
        let confirmed = append.proof.and_then(|proof| proof.confirmed_at).map(|at| (append.vote, at));
        let mut newest = self.leader_confirmed.lock();
        if confirmed > newest.0 {
            *newest = (confirmed, Instant::now());
        }
    }

    /// Serves a request from another node.
    pub async fn serve(
        &self,
        raft: &Raft,
        holdoff: &CampaignHoldoff,
        request: Request,
    ) -> Result<Reply, String> {
        match &request {
            Request::Vote(vote_request) | Request::PreVote(vote_request) => {
                return self.serve_vote(raft, holdoff, *vote_request, request).await.map(Reply::Vote);
            }
            Request::Append(append) => {
                let is_heartbeat = self.record_append(append);
                if is_heartbeat && self.is_ignored(append.vote) {
                    return Err("the leader's entries do not arrive".into());
                }
                self.continuity.admit_append(append)?;
                self.record_confirmation(append);
            }
            Request::TransferLeader(_) if !self.continuity.may_campaign() => {
                return Err("the node's log is not verified yet".into());
            }
            _ => {}
        }
        serve(raft, request).await
    }

    async fn serve_vote(
        &self,
        raft: &Raft,
        holdoff: &CampaignHoldoff,
        vote_request: RequestVote,
        request: Request,
    ) -> Result<RequestVoteReply, String> {
        if !self.continuity.admits_vote_request(&vote_request) || self.is_ignored(vote_request.vote) {
            // Do not return this node's vote: the candidate would adopt it, and it may belong to a lost era.
            let vote = Vote { term: 0, node: 0, committed: false };
            let integrity = Some(self.continuity.integrity());
            return Ok(RequestVoteReply { vote, granted: false, last: None, integrity });
        }
        let binding = matches!(request, Request::Vote(_));
        let overrides_lease = starts_new_era(&vote_request) && self.is_commit_stalled.load(Ordering::Relaxed);
        let request = if overrides_lease && binding {
            Request::Vote(RequestVote { transfer: true, ..vote_request })
        } else {
            request
        };
        let reply = match vote_request.is_poll() {
            true => serve(raft, request).await,
            false => holdoff.observe(serve(raft, request)).await,
        };
        let Reply::Vote(answer) = reply? else { unreachable!("a vote request gets a vote reply") };
        if binding && answer.granted {
            self.continuity.record_grant(&vote_request).map_err(|error| error.to_string())?;
        }
        // openraft has no pre-vote that overrides a lease.
        let granted =
            answer.granted || overrides_lease && vote_request.is_poll() && vote_request.last >= answer.last;
        Ok(RequestVoteReply { granted, integrity: Some(self.continuity.integrity()), ..answer })
    }
}
