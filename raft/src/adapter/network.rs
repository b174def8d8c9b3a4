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

use super::guard::ContinuityGuard;
use super::{
    OrVote, TypeConfig, append, or_appended, or_log_id, or_transferred, or_vote, or_vote_reply, request_vote,
    transfer, vote,
};
use crate::continuity::NOT_VERIFIED;
use crate::state::NodeId;
use crate::store::Peer;
use crate::store::snapshot::SnapshotFile;
use crate::transport::{Append, Lane, Link, LinkError, Links, Reply, Request};

type OrSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

#[derive(Clone)]
pub(super) struct Network {
    pub links: Arc<dyn Links>,
    pub guard: Arc<ContinuityGuard>,
    /// The timeout for appends. It is generous, because a slow remote disk is not a failure and a dead connection has
    /// its own timeout.
    pub append_timeout: Duration,
}

/// openraft's client for one node and lane.
pub(super) struct PeerClient {
    network: Network,
    to: NodeId,
    peer: Peer,
    lane: Lane,
}

impl Network {
    fn client(&self, to: u64, peer: &Peer, lane: Lane) -> PeerClient {
        PeerClient { network: self.clone(), to: NodeId(to), peer: peer.clone(), lane }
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
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        // openraft allows only one heartbeat interval, which a remote flush may exceed.
        let timeout = if self.lane == Lane::Append { self.network.append_timeout } else { option.hard_ttl() };
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let append = Append { proof: Some(self.network.guard.proof(vote(&request.vote))), ..append(request) };
        if self.lane == Lane::Append
            && let Some(known) = self.network.guard.voter_logs.known_part(self.to, &append)
        {
            return Ok(Ok(Some(or_log_id(known))));
        }
        let timeout =
            timeout + crate::timing::transfer_time(append.entries.iter().map(|it| it.weight()).sum());
        match self.call(self.lane, Request::Append(append), timeout).await? {
            Reply::Append(reply) => or_appended(reply, previous, last).ok_or_else(wrong_response),
            _ => Err(wrong_response()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if !self.network.guard.continuity.may_request_vote(&request_vote(&request)) {
            return Err(not_a_candidate());
        }
        match self.call(Lane::Urgent, Request::Vote(request_vote(&request)), option.hard_ttl()).await? {
            Reply::Vote(answer) => {
                self.network.guard.voter_logs.record(self.to, &request_vote(&request), &answer);
                Ok(or_vote_reply(answer))
            }
            _ => Err(wrong_response()),
        }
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
        match self.call(Lane::Urgent, Request::PreVote(request_vote(&request)), option.hard_ttl()).await? {
            Reply::Vote(answer) => Ok(or_vote_reply(answer)),
            _ => Err(wrong_response()),
        }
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
