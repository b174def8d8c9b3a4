//! `RaftNetworkV2` on `Links`. Pre-votes are sent like votes, because openraft's default grants them without asking the
//! peer.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use ipsec::mutants::Mutant;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use tokio::time::Instant;

use super::acknowledgements::Response;
use super::guard::ContinuityGuard;
use super::tolerance::Tolerance;
use super::{
    OrVote, TypeConfig, append, or_appended, or_log_id, or_transferred, or_vote, or_vote_reply, request_vote,
    transfer, vote,
};
use crate::continuity::NOT_VERIFIED;
use crate::state::NodeId;
use crate::store::snapshot::SnapshotFile;
use crate::store::{Peer, Vote};
use crate::transport::{Append, Appended, Lane, Link, LinkError, Links, Reply, Request, RequestVoteReply};

type OrSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

#[derive(Clone)]
pub(super) struct Network {
    pub links: Arc<dyn Links>,
    pub guard: Arc<ContinuityGuard>,
    pub tolerance: Arc<Tolerance>,
}

/// openraft's client for one node and lane.
#[derive(Clone)]
pub(super) struct PeerClient {
    network: Network,
    to: NodeId,
    peer: Arc<Peer>,
    lane: Lane,
}

impl Network {
    fn client(&self, to: u64, peer: &Peer, lane: Lane) -> PeerClient {
        PeerClient { network: self.clone(), to: NodeId(to), peer: Arc::new(peer.clone()), lane }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        self.client(target, node, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        self.client(target, node, Lane::Urgent)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        self.client(target, node, Lane::Snapshot)
    }
}

impl PeerClient {
    fn link(&self, lane: Lane) -> Result<Arc<dyn Link>, LinkError> {
        self.network
            .links
            .link(self.to, &self.peer, lane)
            .ok_or_else(|| LinkError::Unreachable(format!("no link to node {} ({})", self.to, self.peer)))
    }

    async fn call(
        &self,
        lane: Lane,
        request: Request,
        timeout: Duration,
    ) -> Result<Reply, RPCError<TypeConfig>> {
        let call = async { self.link(lane)?.call(request, timeout).await };
        match tokio::time::timeout(timeout, call).await {
            Ok(outcome) => outcome.map_err(rpc_error),
            Err(_) => Err(rpc_error(LinkError::TimedOut)),
        }
    }

    /// Sends entries or a heartbeat, and records the response.
    async fn append(&self, append: Append, timeout: Duration) -> Result<Appended, RPCError<TypeConfig>> {
        let (leader, sent) = (append.vote, Instant::now());
        let Reply::Append(reply) = self.call(self.lane, Request::Append(append), timeout).await? else {
            return Err(wrong_response());
        };
        let response = match (self.lane, matches!(reply, Appended::All | Appended::Part(_))) {
            (Lane::Urgent, true) => Response::HeartbeatAccepted,
            (Lane::Urgent, false) => Response::HeartbeatRefused,
            (_, true) => Response::EntriesAccepted,
            (_, false) => return Ok(reply),
        };
        self.network.guard.acknowledgements.record(self.to, leader, sent, response);
        Ok(reply)
    }

    /// Sends a heartbeat. openraft sends the next one only after this returns, so a late response is awaited in the
    /// background.
    async fn heartbeat(&self, append: Append, fixed: Duration) -> Result<Appended, RPCError<TypeConfig>> {
        let Network { guard, tolerance, .. } = &self.network;
        let (leader, timeout) = (append.vote, tolerance.response_timeout(fixed));
        // openraft must see a refusal, however long it takes.
        if !tolerance.is_enabled() || guard.acknowledgements.of(self.to, leader).has_refused {
            return self.append(append, timeout).await;
        }
        let client = self.clone();
        let mut call = Box::pin(async move { client.append(append, timeout).await });
        if let Ok(result) = tokio::time::timeout(tolerance.timing.heartbeat, &mut call).await {
            return result;
        }
        crate::task::spawn(async move { drop(call.await) });
        if tolerance.assumes_heartbeat(self.to, leader, &guard.acknowledgements) {
            Ok(Appended::All)
        } else {
            Err(rpc_error(LinkError::TimedOut))
        }
    }

    /// Sends a request for a vote or a pre-vote, and records the response.
    async fn request_vote(
        &self,
        request: Request,
        candidate: Vote,
        fixed: Duration,
    ) -> Result<RequestVoteReply, RPCError<TypeConfig>> {
        let (is_binding, sent) = (matches!(request, Request::Vote(_)), Instant::now());
        let tolerance = &self.network.tolerance;
        let timeout =
            if is_binding { tolerance.vote_timeout(fixed) } else { tolerance.response_timeout(fixed) };
        let Reply::Vote(answer) = self.call(Lane::Urgent, request, timeout).await? else {
            return Err(wrong_response());
        };
        // A pre-vote names the next term, which this node has not entered.
        let held = if is_binding { Some(candidate) } else { self.network.guard.vote() };
        let response =
            if is_binding && answer.granted { Response::VoteGranted } else { Response::VoteDenied };
        if let Some(held) = held {
            self.network.guard.acknowledgements.record(self.to, held, sent, response);
        }
        Ok(answer)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let append = Append { proof: Some(self.network.guard.proof(vote(&request.vote))), ..append(request) };
        if self.lane == Lane::Append
            && let Some(known) = self.network.guard.voter_logs.known_part(self.to, &append)
        {
            return Ok(Ok(Some(or_log_id(known))));
        }
        let reply = if self.lane == Lane::Append {
            // openraft allows only one heartbeat interval. A slow remote disk is no failure, and a dead connection has its
            // own timeout.
            let bytes = append.entries.iter().map(|it| it.weight()).sum();
            let timeout = self.network.tolerance.timing.proposal + crate::timing::transfer_time(bytes);
            self.append(append, timeout).await?
        } else {
            self.heartbeat(append, option.hard_ttl()).await?
        };
        or_appended(reply, previous, last).ok_or_else(wrong_response)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = request_vote(&request);
        if !self.network.guard.continuity.may_request_vote(&request) {
            return Err(not_a_candidate());
        }
        let answer = self.request_vote(Request::Vote(request), request.vote, option.hard_ttl()).await?;
        self.network.guard.voter_logs.record(self.to, &request, &answer);
        Ok(or_vote_reply(answer))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if !self.network.guard.continuity.may_campaign() {
            return Err(not_a_candidate());
        }
        if Mutant::NoPreVote.is_injected() {
            return Ok(VoteResponse::new(request.vote, request.last_log_id, true));
        }
        let Network { guard, tolerance, .. } = &self.network;
        let silence = guard.since_leader_progress();
        if guard.vote().is_some_and(|held| tolerance.defers_campaign(held, silence, &guard.acknowledgements))
        {
            return Err(RPCError::Unreachable(Unreachable::new(&AnyError::error(
                "the campaign is deferred",
            ))));
        }
        let request = request_vote(&request);
        self.request_vote(Request::PreVote(request), request.vote, option.hard_ttl()).await.map(or_vote_reply)
    }

    async fn full_snapshot(
        &mut self,
        leader: OrVote,
        snapshot: OrSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let link = self.link(Lane::Snapshot).map_err(streaming_error)?;
        tokio::select! {
            sent = link.send_snapshot(vote(&leader), snapshot.snapshot) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(or_vote(vote))),
                Err(error) => Err(streaming_error(error)),
            },
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Lane::Urgent, Request::TransferLeader(transfer(&request)), option.hard_ttl()).await? {
            Reply::TransferLeader(reply) => Ok(or_transferred(reply)),
            _ => Err(wrong_response()),
        }
    }
}

fn rpc_error(error: LinkError) -> RPCError<TypeConfig> {
    match error {
        LinkError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
        // The peer will keep refusing for at least a few heartbeats, so back off.
        LinkError::Failed(ref why) if why == NOT_VERIFIED => RPCError::Unreachable(Unreachable::new(&error)),
        // Treat a timeout as a failed connection, so that openraft retries immediately.
        LinkError::Failed(_) | LinkError::TimedOut => RPCError::Network(NetworkError::new(&error)),
    }
}

fn streaming_error(error: LinkError) -> StreamingError<TypeConfig> {
    match error {
        LinkError::Unreachable(_) => StreamingError::Unreachable(Unreachable::new(&error)),
        LinkError::Failed(_) | LinkError::TimedOut => StreamingError::Network(NetworkError::new(&error)),
    }
}

fn not_a_candidate() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error("this node's log is not verified")))
}

fn wrong_response() -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&AnyError::error("the response does not match the request")))
}
