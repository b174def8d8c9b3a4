//! The messages between nodes, and the traits for the links that carry them.
//!
//! ```text
//!   openraft ──> adapter::network ──> Links::link(to, lane) ──> Link::call ~~~~> Cluster::serve ──> openraft
//!
//!   tls       TlsLinks: persistent connections to all members
//!     context   the state that their tasks share
//!     dial      one task per member and lane    wire      requests on outbound connections
//!     accept    admits inbound connections      serve     responses on inbound connections
//!     snapshot  snapshot streaming              frame, message    the wire format
//!     activity  when a connection last delivered bytes    pacing    bursts for long transfers
//!     listener  one socket per address          paths     which addresses of a member respond
//!     counters  refusals by reason              descriptor    lets peers detect a process exit quickly
//!     configs   TLS settings, and the keys that they admit
//!     notice    stops the nodes of a cluster or a CA that this node has replaced
//!   peers     reachability of each member, as a watched table
//!   session   keys for datagrams, exported from the TLS sessions
//! ```
//!
//! The message types are independent of openraft. `Links` returns only established links, because openraft requests one
//! for every campaign and an election must not wait for a handshake. A node without a link is unreachable.

mod accept;
mod activity;
mod configs;
mod context;
mod counters;
mod descriptor;
mod dial;
mod frame;
mod lanes;
mod listener;
pub(crate) mod message;
mod notice;
mod pacing;
mod paths;
mod peers;
mod serve;
mod session;
mod slots;
mod snapshot;
#[cfg(test)]
mod tests;
mod tls;
mod wire;

pub use crate::proto::transport::LeaderProof;
pub use accept::{JoinHandler, JoinStream};
pub use context::{PeerRpcHandler, StallAllowance};
pub use counters::{LinkCounters, LinkRefusal};
pub(crate) use dial::SEGMENT_LEN_MAX;
pub(crate) use frame::APPEND_LEN_MAX;
pub use notice::recovery_notice;
pub use paths::PathState;
pub use peers::{LinkState, PeerLink, Peers};
pub use session::Session;
pub use tls::{ALPN_JOIN, TlsLinks};
pub(crate) use wire::TRANSFER_LEN_MIN;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crypto::Secret;
use peers::{NEVER_JOINED, REMOVED};
use tokio::sync::watch;

use crate::pki::{Credentials, PkiError, Subject, Trust};
use crate::progress::Transfer;
use crate::state::{ClusterId, NodeId, State};
use crate::store::snapshot::{SnapshotFile, Snapshots};
use crate::store::{Entry, LogId, Peer, StoreError, Vote};
use crate::types::Integrity;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The links of this node to the others.
pub trait Links: Send + Sync + 'static {
    /// Returns the link to `to` for `lane`, or `None` if it is not connected.
    fn link(&self, to: NodeId, peer: &Peer, lane: Lane) -> Option<Arc<dyn Link>>;

    /// Sets the certificate and the accepted peers. Closes the connections that they no longer allow.
    fn set_credentials(&self, _: &Credentials, _: &Trust) -> Result<(), PkiError> {
        Ok(())
    }

    /// Sets the credentials that this node has replaced. Nodes of their CAs get a notice when they connect.
    fn set_former_credentials(&self, _: &[Credentials]) -> Result<(), PkiError> {
        Ok(())
    }

    /// Returns the bytes that have arrived on the lanes for entries, including those of incomplete frames.
    fn appended_bytes(&self) -> u64 {
        0
    }

    /// Starts making and serving connections, once this node is a member.
    fn attach(&self, _: Attachment) {}

    /// Closes all connections and stops accepting, when this node stops or leaves the cluster.
    fn detach(&self) {}
}

/// The local Raft node, which handles the requests that arrive over the links.
pub trait Handler: Send + Sync + 'static {
    fn state(&self) -> Arc<State>;

    /// Returns whether this node is a leader that a majority follows now.
    fn leads_majority(&self) -> bool;

    /// Returns whether this node's history has another entry in place of the join of `node`.
    fn lacks_join_of(&self, node: NodeId) -> bool;

    /// Reports that a majority follows `leader`, whose join this node's history lacks.
    fn report_reverted(&self, leader: NodeId);

    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Reply, String>>;

    /// Returns the store for an incoming snapshot of `len` bytes, and the counter that reports its progress.
    fn begin_snapshot(&self, len: Option<u64>) -> (Arc<Snapshots>, Arc<Transfer>);

    /// Reports that an incoming snapshot could not be stored. One that needs a newer release stops the node.
    fn snapshot_failed(&self, error: &StoreError);

    /// Installs a snapshot from the leader with `vote`, and returns this node's vote afterwards.
    fn install_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> BoxFuture<'_, Result<Vote, String>>;

    /// Resumes replication to `node` at once, because a connection to it is up again.
    fn reachable_again(&self, node: NodeId) -> BoxFuture<'_, ()>;

    /// Sends a heartbeat to all members at once, if this node is the leader.
    fn send_heartbeat(&self) -> BoxFuture<'_, ()>;
}

/// The context that the links need from the local member.
#[derive(Clone, Debug)]
pub struct Attachment {
    pub id: ClusterId,
    pub node: NodeId,
    pub membership: watch::Receiver<MemberMap>,
    /// Serves inbound requests.
    pub cluster: Weak<dyn Handler>,
}

impl Attachment {
    /// Checks whether a node with a valid certificate may connect. The error text is sent to that node.
    pub fn authorize(&self, subject: &Subject) -> Result<(), (LinkRefusal, String)> {
        let state = self.cluster.upgrade().map(|cluster| cluster.state()).unwrap_or_default();
        match state.members().get(subject.node) {
            // The membership may briefly lag behind the state.
            Some(member) if member.key == subject.key => return Ok(()),
            Some(_) => {
                let why = format!("node {} joined with another key", subject.node);
                return Err((LinkRefusal::OtherKey, why));
            }
            None => {}
        }
        if self.is_removed(subject.node) {
            let mut why = format!("node {} {REMOVED}", subject.node);
            if self.cluster.upgrade().is_some_and(|cluster| cluster.lacks_join_of(subject.node)) {
                why = format!("{NEVER_JOINED}, so {why}");
            }
            return Err((LinkRefusal::NotMember, why));
        }
        Ok(())
    }

    /// Returns whether this node knows that `node` is no longer a member.
    fn is_removed(&self, node: NodeId) -> bool {
        let state = self.cluster.upgrade().map(|cluster| cluster.state()).unwrap_or_default();
        // A node that has just joined learns the membership from its peers, so it accepts all of them.
        let membership = self.membership.borrow();
        if membership.contains_key(&node) || !membership.contains_key(&self.node) {
            return false;
        }
        // A node id is the log index of the join, and this node has not applied that far. The peer may be the leader by
        // now, and thus the only source of that entry.
        node.0 <= state.applied() && state.members().get(node).is_none()
    }
}

/// The name and address of every member known to this node, including itself.
pub type MemberMap = Arc<BTreeMap<NodeId, Peer>>;

/// A class of messages with its own connection, to avoid head-of-line blocking between classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Entries.
    Append,
    /// Heartbeats and votes.
    Urgent,
    Snapshot,
    /// Node-to-node RPCs other than Raft's; see `TlsLinks::rpc`.
    Rpc,
}

impl Lane {
    const ALL: [Lane; 4] = [Lane::Append, Lane::Urgent, Lane::Snapshot, Lane::Rpc];

    /// Returns the lane's number on the wire.
    fn number(self) -> u32 {
        self as u32 + 1
    }

    fn from_number(number: u32) -> Option<Lane> {
        Lane::ALL.into_iter().find(|lane| lane.number() == number)
    }
}

pub trait Link: Send + Sync + 'static {
    fn call(&self, request: Request, within: Duration) -> BoxFuture<'_, Result<Reply, LinkError>>;

    /// Sends a ping with `len` bytes of padding, and waits for its response.
    fn echo(&self, _len: usize, _within: Duration) -> BoxFuture<'_, Result<(), LinkError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Sends a snapshot as the leader with `vote`. Returns the receiver's vote once it has installed or refused it.
    fn send_snapshot(&self, vote: Vote, snapshot: SnapshotFile) -> BoxFuture<'_, Result<Vote, LinkError>>;
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// Nothing was sent. Wait before retrying.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The request may have arrived. Retry immediately.
    #[error("the connection failed: {0}")]
    Failed(String),
    #[error("the request timed out")]
    TimedOut,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Append(Append),
    Vote(RequestVote),
    /// Asks whether a vote would be granted, and changes nothing.
    PreVote(RequestVote),
    TransferLeader(TransferLeader),
    /// An encoded command forwarded by another node.
    Propose(Arc<Secret>),
    /// Writes a no-op entry.
    Barrier,
    /// Requests the digest of the state directly after the entry at this index.
    Digest(u64),
}

#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Append(Appended),
    Vote(RequestVoteReply),
    TransferLeader(Transferred),
    /// The index at which the command was committed. The proposer learns the outcome by applying it.
    Proposed(Result<u64, ProposalFailure>),
    /// `None` if the node has already applied later entries.
    Digest(Option<[u8; 32]>),
}

/// The reason why a forwarded proposal has no commit index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposalFailure {
    /// Nothing was appended. Contains the leader, if known.
    NotLeader(Option<(NodeId, Peer)>),
    Unknown,
}

/// An AppendEntries request; a heartbeat if `entries` is empty.
#[derive(Clone, Debug, PartialEq)]
pub struct Append {
    pub vote: Vote,
    pub previous: Option<LogId>,
    pub entries: Vec<Entry>,
    pub committed: Option<LogId>,
    /// `None` from a release without high-water marks.
    pub proof: Option<LeaderProof>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    All,
    /// Appended only up to this entry.
    Part(Option<LogId>),
    /// The log does not contain `previous`.
    Conflict,
    /// The receiver has seen a higher vote.
    HigherVote(Vote),
}

/// A request for a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    pub vote: Vote,
    pub last: Option<LogId>,
    /// The election is a leadership transfer, so the leader's lease is ignored.
    pub transfer: bool,
    /// The candidate's release keeps high-water marks.
    pub marked: bool,
}

impl RequestVote {
    /// Returns a pre-vote that asks whether a new era would find a majority. Its term is above any real one.
    pub(crate) fn poll(node: NodeId, last: Option<LogId>) -> RequestVote {
        let vote = Vote { term: u64::MAX, node: node.0, committed: false };
        RequestVote { vote, last, transfer: false, marked: true }
    }

    pub(crate) fn is_poll(&self) -> bool {
        self.vote.term == u64::MAX
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVoteReply {
    pub vote: Vote,
    pub granted: bool,
    pub last: Option<LogId>,
    /// `None` from a release without high-water marks.
    pub integrity: Option<Integrity>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferLeader {
    pub from: Vote,
    pub to: NodeId,
    pub last: Option<LogId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transferred {
    Accepted,
    VoteChanged { expected: Vote, actual: Vote },
    NotFlushed { expected: Option<LogId>, actual: Option<LogId> },
}
