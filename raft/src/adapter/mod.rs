//! The adapter for openraft 0.10.2: its type configuration, its settings, and conversions to and from this
//! crate's types. No other module of the workspace refers to openraft.
//!
//! ```text
//!   cluster ──> node ──> openraft ──┬── log       RaftLogStorage    ──> store::LogStore
//!                                   ├── machine   RaftStateMachine  ──> state::State, store::snapshot
//!                                   └── network   RaftNetworkV2     ──> transport::Links
//! ```

mod acknowledgements;
mod campaign_holdoff;
mod guard;
mod heartbeat;
mod journal;
mod log;
mod machine;
mod network;
mod node;
mod published;
mod receipts;
mod tolerance;
mod voter_logs;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod unknown_entry;

pub(crate) use guard::AppendSummary;
pub use journal::{Journal, JournalEntry};
pub(crate) use log::Log;
pub use machine::StateMachine;
pub use node::{MembershipWatch, RaftNode};
pub use published::{Applied, Published};
pub use receipts::Receipt;
pub use tolerance::Probes;

use network::Network;

use std::fmt;
use std::sync::Arc;

use crypto::Secret;

use ipsec::mutants::Mutant;
use openraft::entry::EntryPayload;
use openraft::raft::{AppendError, AppendResult};
use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use crate::state::{NodeId, Outcome};
use crate::store::{self, Entry, LogId, Members, Payload, Peer, Vote};
use crate::timing::Timing;
use crate::transport::{
    Append, Appended, Reply, Request, RequestVote, RequestVoteReply, TransferLeader, Transferred,
};

openraft::declare_raft_types!(
    pub TypeConfig:
        D = Proposal,
        R = Answer,
        NodeId = u64,
        Node = Peer,
);

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

pub type OrLogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub type OrVote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub type OrEntry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub type OrLeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
pub type OrMembership = openraft::Membership<u64, Peer>;
pub type OrStoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub type OrSnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// Returns the number of snapshotted entries that stay in the log. A follower that lags by less needs no snapshot.
fn retained_entries() -> u64 {
    if ipsec::tiny::is_on() { 100 } else { 50_000 }
}

/// An encoded command. It contains keys, so it is wiped when the last reference is dropped and is never printed.
#[derive(Clone, PartialEq)]
pub struct Proposal(pub Arc<Secret>);

/// The outcome of an entry; `None` for entries that are not commands.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer(pub Option<Outcome>);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Returns openraft's settings for a timing profile.
pub fn config(cluster: &str, timing: &Timing, may_campaign: bool) -> Result<Arc<Config>, String> {
    let millis = |duration: std::time::Duration| duration.as_millis() as u64;
    let config = Config {
        cluster_name: cluster.to_owned(),
        // openraft uses this interval as the timeout too; see `heartbeat`.
        heartbeat_interval: millis(timing.heartbeat_timeout()),
        enable_heartbeat: false,
        enable_tick: false,
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        enable_pre_vote: Some(true),
        quorum_loss_probe_interval: (!Mutant::NeverAside.is_injected())
            .then(|| millis(timing.quorum_loss_probe())),
        enable_leader_restore: Some(false),
        // A restored follower catches up like any other; `continuity` keeps it from voting on its shorter log.
        allow_log_reversion: Some(true),
        enable_elect: may_campaign,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: retained_entries(),
        removed_leader_step_down: StepDownPolicy::After(millis(timing.election_min)),
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| error.to_string())
}

pub fn log_id(id: &OrLogId) -> LogId {
    LogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub fn or_log_id(id: LogId) -> OrLogId {
    openraft::LogId { leader_id: or_leader_id(id.term, id.node), index: id.index }
}

fn or_leader_id(term: u64, node_id: u64) -> OrLeaderId {
    openraft::impls::leader_id_adv::LeaderId { term, node_id }
}

pub fn vote(vote: &OrVote) -> Vote {
    Vote { term: vote.leader_id.term, node: vote.leader_id.node_id, committed: vote.committed }
}

pub fn or_vote(vote: Vote) -> OrVote {
    openraft::Vote { leader_id: or_leader_id(vote.term, vote.node), committed: vote.committed }
}

pub fn entry(entry: OrEntry) -> Entry {
    let payload = match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(Proposal(octets)) => Payload::Command(octets),
        EntryPayload::Membership(membership) => Payload::Members(members(&membership)),
    };
    Entry { id: log_id(&entry.log_id), payload }
}

/// Converts an entry. Fails if its membership is inconsistent, for example with a voter that is not a member.
pub fn or_entry(entry: Entry) -> Result<OrEntry, String> {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Command(octets) => EntryPayload::Normal(Proposal(octets)),
        Payload::Members(members) => EntryPayload::Membership(or_membership(members)?),
    };
    Ok(openraft::Entry { log_id: or_log_id(entry.id), payload })
}

pub fn members(membership: &OrMembership) -> Members {
    Members {
        voters: membership.get_joint_config().clone(),
        nodes: membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect(),
    }
}

pub fn or_membership(members: Members) -> Result<OrMembership, String> {
    if members.voters.is_empty() {
        return Ok(OrMembership::default());
    }
    OrMembership::new(members.voters, members.nodes).map_err(|error| error.to_string())
}

fn meta(meta: &OrSnapshotMeta) -> store::snapshot::Meta {
    store::snapshot::Meta {
        last: meta.last_log_id.as_ref().map(log_id),
        members: members(meta.last_membership.membership()),
        members_at: meta.last_membership.log_id().as_ref().map(log_id),
    }
}

fn or_meta(meta: &store::snapshot::Meta) -> Result<OrSnapshotMeta, String> {
    Ok(OrSnapshotMeta {
        last_log_id: meta.last.map(or_log_id),
        last_membership: OrStoredMembership::new(
            meta.members_at.map(or_log_id),
            or_membership(meta.members.clone())?,
        ),
    })
}

/// Serves a Raft request from another node.
pub async fn serve(raft: &Raft, request: Request) -> Result<Reply, String> {
    fn to_text<E: fmt::Display>(error: E) -> String {
        error.to_string()
    }
    match request {
        Request::Append(append) => {
            let entries = append.entries.into_iter().map(or_entry).collect::<Result<_, _>>()?;
            let request = openraft::raft::AppendEntriesRequest {
                vote: or_vote(append.vote),
                prev_log_id: append.previous.map(or_log_id),
                entries,
                leader_commit: append.committed.map(or_log_id),
            };
            let last = request.last_log_id();
            Ok(Reply::Append(appended(raft.append_entries(request).await.map_err(to_text)?, last)))
        }
        Request::Vote(vote_request) => {
            let mut request = or_request_vote(vote_request);
            // A transfer overrides the lease of whichever leader this node follows, because the link format does not name
            // the leader that ordered it. openraft needs that distinction only for lease reads, which pontoon does not use.
            if vote_request.transfer {
                let followed = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(to_text)?;
                request.leadership_transfer_from = Some(followed);
            }
            Ok(Reply::Vote(vote_reply(raft.vote(request).await.map_err(to_text)?)))
        }
        Request::PreVote(vote_request) => {
            Ok(Reply::Vote(vote_reply(raft.pre_vote(or_request_vote(vote_request)).await.map_err(to_text)?)))
        }
        Request::TransferLeader(transfer) => {
            let request = openraft::raft::TransferLeaderRequest::new(
                or_vote(transfer.from),
                transfer.to.0,
                transfer.last.map(or_log_id),
            );
            let reply = raft.handle_transfer_leader(request).await.map_err(to_text)?;
            Ok(Reply::TransferLeader(transferred(reply)))
        }
        Request::Propose(_) | Request::Barrier | Request::Digest(_) => Err("not a Raft request".into()),
    }
}

/// Converts the result of an append that ends with `last`.
fn appended(reply: AppendResult<TypeConfig>, last: Option<OrLogId>) -> Appended {
    match reply {
        Ok(upto) if upto == last => Appended::All,
        Ok(upto) => Appended::Part(upto.as_ref().map(log_id)),
        Err(AppendError::Conflict { .. }) => Appended::Conflict,
        Err(AppendError::HigherVote(higher)) => Appended::HigherVote(vote(&higher)),
    }
}

/// Converts the reply to an append of the entries after `previous` up to `last`. Returns `None` if it does not fit them.
fn or_appended(
    reply: Appended,
    previous: Option<OrLogId>,
    last: Option<OrLogId>,
) -> Option<AppendResult<TypeConfig>> {
    match reply {
        Appended::All => Some(Ok(last)),
        Appended::Part(upto) => Some(upto.map(or_log_id)).filter(|it| (previous..=last).contains(it)).map(Ok),
        Appended::Conflict => Some(Err(AppendError::Conflict { log_id: previous?, hint: None })),
        Appended::HigherVote(higher) => Some(Err(AppendError::HigherVote(or_vote(higher)))),
    }
}

fn append(request: openraft::raft::AppendEntriesRequest<TypeConfig>) -> Append {
    Append {
        vote: vote(&request.vote),
        previous: request.prev_log_id.as_ref().map(log_id),
        entries: request.entries.into_iter().map(entry).collect(),
        committed: request.leader_commit.as_ref().map(log_id),
        proof: None,
    }
}

fn request_vote(request: &openraft::raft::VoteRequest<TypeConfig>) -> RequestVote {
    RequestVote {
        vote: vote(&request.vote),
        last: request.last_log_id.as_ref().map(log_id),
        transfer: request.leadership_transfer_from.is_some(),
        marked: true,
    }
}

fn or_request_vote(vote_request: RequestVote) -> openraft::raft::VoteRequest<TypeConfig> {
    openraft::raft::VoteRequest::new(or_vote(vote_request.vote), vote_request.last.map(or_log_id))
}

fn vote_reply(reply: openraft::raft::VoteResponse<TypeConfig>) -> RequestVoteReply {
    RequestVoteReply {
        vote: vote(&reply.vote),
        granted: reply.vote_granted,
        last: reply.last_log_id.as_ref().map(log_id),
        integrity: None,
    }
}

fn or_vote_reply(answer: RequestVoteReply) -> openraft::raft::VoteResponse<TypeConfig> {
    openraft::raft::VoteResponse::new(or_vote(answer.vote), answer.last.map(or_log_id), answer.granted)
}

fn transfer(request: &openraft::raft::TransferLeaderRequest<TypeConfig>) -> TransferLeader {
    TransferLeader {
        from: vote(request.from_leader()),
        to: NodeId(*request.to_node_id()),
        last: request.last_log_id().map(log_id),
    }
}

fn transferred(reply: openraft::raft::TransferLeaderResponse<TypeConfig>) -> Transferred {
    use openraft::raft::TransferLeaderError as Or;
    match reply {
        Ok(()) => Transferred::Accepted,
        Err(Or::VoteChanged { expected, actual }) => {
            Transferred::VoteChanged { expected: vote(&expected), actual: vote(&actual) }
        }
        Err(Or::LogNotFlushed { expected, actual }) => Transferred::NotFlushed {
            expected: expected.as_ref().map(log_id),
            actual: actual.as_ref().map(log_id),
        },
    }
}

fn or_transferred(reply: Transferred) -> openraft::raft::TransferLeaderResponse<TypeConfig> {
    use openraft::raft::TransferLeaderError as Or;
    match reply {
        Transferred::Accepted => Ok(()),
        Transferred::VoteChanged { expected, actual } => {
            Err(Or::VoteChanged { expected: or_vote(expected), actual: or_vote(actual) })
        }
        Transferred::NotFlushed { expected, actual } => {
            Err(Or::LogNotFlushed { expected: expected.map(or_log_id), actual: actual.map(or_log_id) })
        }
    }
}
