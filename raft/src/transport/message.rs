//! The protobuf messages of the links, and their conversion to and from this crate's types.
//!
//! The compatibility rules are the same as on disk: a tag is never reused or given another type; a new field is
//! optional, and its default means the old behaviour. `Hello` negotiates the version before any other message.
//!
//! Commands contain keys, so buffers that carry them are held as `Secret` and wiped after use.

use std::sync::Arc;

use crypto::Secret;
use prost::Message;

use super::{
    Append, Appended, LeaderProof, ProposalFailure, Reply, Request, RequestVote, RequestVoteReply,
    TransferLeader, Transferred,
};
use crate::state::NodeId;
use crate::store::codec::{LogIdMessage, MemberMessage, MembersMessage, PayloadMessage, VoteMessage};
use crate::store::snapshot::Meta;
use crate::store::{Entry, LogId, Members, Payload, Peer, Vote};
use crate::types::Integrity;

/// A message and its request id.
#[derive(Clone, PartialEq, Message)]
pub struct Frame {
    /// Chosen by the dialling side and echoed in the response.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(
        oneof = "Body",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24"
    )]
    pub body: Option<Body>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    #[prost(message, tag = "2")]
    Hello(Hello),
    #[prost(message, tag = "3")]
    Welcome(Welcome),
    /// The reason why the connection is refused. No message follows.
    #[prost(string, tag = "4")]
    Refused(String),
    #[prost(message, tag = "5")]
    Ping(Nothing),
    #[prost(message, tag = "6")]
    Pong(Nothing),
    /// The request could not be served.
    #[prost(string, tag = "7")]
    Failed(String),

    #[prost(message, tag = "8")]
    Append(AppendMessage),
    #[prost(message, tag = "9")]
    Vote(BallotMessage),
    #[prost(message, tag = "10")]
    PreVote(BallotMessage),
    #[prost(message, tag = "11")]
    TransferLeader(TransferLeaderMessage),
    /// An encoded command.
    #[prost(bytes = "vec", tag = "12")]
    Propose(Vec<u8>),
    #[prost(message, tag = "13")]
    Barrier(Nothing),
    #[prost(bytes = "vec", tag = "14")]
    Ask(Vec<u8>),

    #[prost(message, tag = "15")]
    Appended(AppendedMessage),
    #[prost(message, tag = "16")]
    Voted(BallotAnswerMessage),
    #[prost(message, tag = "17")]
    Transferred(TransferredMessage),
    #[prost(message, tag = "18")]
    Proposed(ProposedMessage),
    #[prost(bytes = "vec", tag = "19")]
    Answer(Vec<u8>),

    #[prost(message, tag = "20")]
    SnapshotPiece(SnapshotPiece),
    #[prost(message, tag = "21")]
    SnapshotEnd(SnapshotEnd),
    #[prost(message, tag = "22")]
    SnapshotTaken(VoteMessage),

    #[prost(uint64, tag = "23")]
    Digest(u64),
    /// Empty if the node has already applied later entries.
    #[prost(bytes = "vec", tag = "24")]
    DigestIs(Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Nothing {}

/// The first message of the dialling side.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Hello {
    /// The range of supported protocol versions.
    #[prost(uint32, tag = "1")]
    pub speaks_min: u32,
    #[prost(uint32, tag = "2")]
    pub speaks_max: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub cluster: Vec<u8>,
    #[prost(uint64, tag = "4")]
    pub from: u64,
    /// The node that the sender meant to dial.
    #[prost(uint64, tag = "5")]
    pub to: u64,
    #[prost(uint32, tag = "6")]
    pub lane: u32,
    /// The highest cluster version that the sender supports.
    #[prost(uint32, tag = "7")]
    pub speaks: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Welcome {
    #[prost(uint32, tag = "1")]
    pub version: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct EntryMessage {
    #[prost(message, required, tag = "1")]
    pub id: LogIdMessage,
    #[prost(message, required, tag = "2")]
    pub payload: PayloadMessage,
}

#[derive(Clone, PartialEq, Message)]
pub struct AppendMessage {
    #[prost(message, required, tag = "1")]
    pub vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    pub previous: Option<LogIdMessage>,
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<EntryMessage>,
    #[prost(message, optional, tag = "4")]
    pub committed: Option<LogIdMessage>,
    #[prost(message, optional, tag = "5")]
    pub proof: Option<LeaderProofMessage>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct LeaderProofMessage {
    #[prost(uint64, tag = "1")]
    pub sent_at: u64,
    #[prost(uint64, optional, tag = "2")]
    pub confirmed_at: Option<u64>,
    #[prost(message, optional, tag = "3")]
    pub last: Option<LogIdMessage>,
}

/// `Unverified` if `era` is absent; `Behind` if `mark` is present.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct IntegrityMessage {
    #[prost(uint64, optional, tag = "1")]
    pub era: Option<u64>,
    #[prost(message, optional, tag = "2")]
    pub mark: Option<LogIdMessage>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct AppendedMessage {
    #[prost(oneof = "AppendedKind", tags = "1, 2, 3, 4")]
    pub kind: Option<AppendedKind>,
}

#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub enum AppendedKind {
    #[prost(message, tag = "1")]
    All(Nothing),
    #[prost(message, tag = "2")]
    Part(MaybeLogId),
    #[prost(message, tag = "3")]
    Conflict(Nothing),
    #[prost(message, tag = "4")]
    HigherVote(VoteMessage),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct MaybeLogId {
    #[prost(message, optional, tag = "1")]
    pub id: Option<LogIdMessage>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct BallotMessage {
    #[prost(message, required, tag = "1")]
    pub vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    pub last: Option<LogIdMessage>,
    #[prost(bool, tag = "3")]
    pub transfer: bool,
    #[prost(bool, tag = "4")]
    pub marked: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct BallotAnswerMessage {
    #[prost(message, required, tag = "1")]
    pub vote: VoteMessage,
    #[prost(bool, tag = "2")]
    pub granted: bool,
    #[prost(message, optional, tag = "3")]
    pub last: Option<LogIdMessage>,
    #[prost(message, optional, tag = "4")]
    pub integrity: Option<IntegrityMessage>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct TransferLeaderMessage {
    #[prost(message, required, tag = "1")]
    pub from: VoteMessage,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(message, optional, tag = "3")]
    pub last: Option<LogIdMessage>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct TransferredMessage {
    #[prost(oneof = "TransferredKind", tags = "1, 2, 3")]
    pub kind: Option<TransferredKind>,
}

#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub enum TransferredKind {
    #[prost(message, tag = "1")]
    Accepted(Nothing),
    #[prost(message, tag = "2")]
    VoteChanged(VotesMessage),
    #[prost(message, tag = "3")]
    NotFlushed(LogIdsMessage),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct VotesMessage {
    #[prost(message, required, tag = "1")]
    pub expected: VoteMessage,
    #[prost(message, required, tag = "2")]
    pub actual: VoteMessage,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct LogIdsMessage {
    #[prost(message, optional, tag = "1")]
    pub expected: Option<LogIdMessage>,
    #[prost(message, optional, tag = "2")]
    pub actual: Option<LogIdMessage>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ProposedMessage {
    #[prost(oneof = "ProposedKind", tags = "1, 2, 3")]
    pub kind: Option<ProposedKind>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ProposedKind {
    #[prost(uint64, tag = "1")]
    At(u64),
    #[prost(message, tag = "2")]
    NotLeader(NotLeaderMessage),
    #[prost(message, tag = "3")]
    Unknown(Nothing),
}

#[derive(Clone, PartialEq, Message)]
pub struct NotLeaderMessage {
    #[prost(message, optional, tag = "1")]
    pub leader: Option<MemberMessage>,
}

/// A piece of a snapshot. The first one carries the metadata.
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotPiece {
    #[prost(message, optional, tag = "1")]
    pub begin: Option<SnapshotBegin>,
    #[prost(bytes = "vec", tag = "2")]
    pub octets: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotBegin {
    #[prost(message, required, tag = "1")]
    pub vote: VoteMessage,
    #[prost(message, optional, tag = "2")]
    pub last: Option<LogIdMessage>,
    #[prost(message, required, tag = "3")]
    pub members: MembersMessage,
    #[prost(message, optional, tag = "4")]
    pub members_at: Option<LogIdMessage>,
    /// The size of the sender's file in bytes, for progress reports only.
    #[prost(uint64, optional, tag = "5")]
    pub file_len: Option<u64>,
}

/// The end of a snapshot, with the total length and the SHA-256 digest of its pieces.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SnapshotEnd {
    #[prost(uint64, tag = "1")]
    pub length: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub digest: Vec<u8>,
}

/// A malformed or unexpected message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ProtocolError(pub &'static str);

impl Frame {
    pub fn new(id: u64, body: Body) -> Frame {
        Frame { id, body: Some(body) }
    }

    pub fn decode_wiping(bytes: Secret) -> Result<(u64, Body), ProtocolError> {
        let frame = Frame::decode(bytes.as_bytes()).map_err(|_| ProtocolError("malformed message"))?;
        Ok((frame.id, frame.body.ok_or(ProtocolError("unknown message type"))?))
    }

    /// Wipes the fields that may contain keys.
    pub fn wipe(self) {
        match self.body {
            Some(Body::Append(append)) => append.entries.into_iter().for_each(|entry| entry.payload.wipe()),
            Some(Body::Propose(bytes) | Body::Ask(bytes) | Body::Answer(bytes)) => {
                drop(Secret::from(bytes));
            }
            Some(Body::SnapshotPiece(piece)) => drop(Secret::from(piece.octets)),
            _ => {}
        }
    }
}

impl From<&Request> for Body {
    fn from(request: &Request) -> Body {
        match request {
            Request::Append(append) => Body::Append(append.into()),
            Request::Vote(vote_request) => Body::Vote(vote_request.into()),
            Request::PreVote(vote_request) => Body::PreVote(vote_request.into()),
            Request::TransferLeader(transfer) => Body::TransferLeader(TransferLeaderMessage {
                from: transfer.from.into(),
                to: transfer.to.0,
                last: transfer.last.map(Into::into),
            }),
            Request::Propose(command) => Body::Propose(command.as_bytes().to_vec()),
            Request::Barrier => Body::Barrier(Nothing {}),
            Request::Digest(index) => Body::Digest(*index),
        }
    }
}

impl TryFrom<Body> for Request {
    type Error = ProtocolError;

    fn try_from(body: Body) -> Result<Request, ProtocolError> {
        Ok(match body {
            Body::Append(append) => Request::Append(append.into()),
            Body::Vote(vote_request) => Request::Vote(vote_request.into()),
            Body::PreVote(vote_request) => Request::PreVote(vote_request.into()),
            Body::TransferLeader(transfer) => Request::TransferLeader(TransferLeader {
                from: transfer.from.into(),
                to: NodeId(transfer.to),
                last: transfer.last.map(Into::into),
            }),
            Body::Propose(bytes) => Request::Propose(Arc::new(Secret::from(bytes))),
            Body::Barrier(Nothing {}) => Request::Barrier,
            Body::Digest(index) => Request::Digest(index),
            _ => return Err(ProtocolError("the message is not a request")),
        })
    }
}

impl From<&Reply> for Body {
    fn from(reply: &Reply) -> Body {
        match reply {
            Reply::Append(appended) => Body::Appended(AppendedMessage {
                kind: Some(match *appended {
                    Appended::All => AppendedKind::All(Nothing {}),
                    Appended::Part(upto) => AppendedKind::Part(MaybeLogId { id: upto.map(Into::into) }),
                    Appended::Conflict => AppendedKind::Conflict(Nothing {}),
                    Appended::HigherVote(vote) => AppendedKind::HigherVote(vote.into()),
                }),
            }),
            Reply::Vote(answer) => Body::Voted(BallotAnswerMessage {
                vote: answer.vote.into(),
                granted: answer.granted,
                last: answer.last.map(Into::into),
                integrity: answer.integrity.map(Into::into),
            }),
            Reply::TransferLeader(transferred) => Body::Transferred(TransferredMessage {
                kind: Some(match *transferred {
                    Transferred::Accepted => TransferredKind::Accepted(Nothing {}),
                    Transferred::VoteChanged { expected, actual } => {
                        TransferredKind::VoteChanged(VotesMessage {
                            expected: expected.into(),
                            actual: actual.into(),
                        })
                    }
                    Transferred::NotFlushed { expected, actual } => {
                        TransferredKind::NotFlushed(LogIdsMessage {
                            expected: expected.map(Into::into),
                            actual: actual.map(Into::into),
                        })
                    }
                }),
            }),
            Reply::Digest(digest) => Body::DigestIs(digest.map_or_else(Vec::new, |digest| digest.to_vec())),
            Reply::Proposed(outcome) => Body::Proposed(ProposedMessage {
                kind: Some(match outcome {
                    Ok(index) => ProposedKind::At(*index),
                    Err(ProposalFailure::NotLeader(leader)) => {
                        let leader = leader.as_ref().map(|(node, peer)| MemberMessage {
                            id: node.0,
                            name: peer.name.clone(),
                            address: peer.address.clone(),
                        });
                        ProposedKind::NotLeader(NotLeaderMessage { leader })
                    }
                    Err(ProposalFailure::Unknown) => ProposedKind::Unknown(Nothing {}),
                }),
            }),
        }
    }
}

impl TryFrom<Body> for Reply {
    type Error = ProtocolError;

    fn try_from(body: Body) -> Result<Reply, ProtocolError> {
        const EMPTY: ProtocolError = ProtocolError("unknown response type");
        Ok(match body {
            Body::Appended(message) => Reply::Append(match message.kind.ok_or(EMPTY)? {
                AppendedKind::All(Nothing {}) => Appended::All,
                AppendedKind::Part(upto) => Appended::Part(upto.id.map(Into::into)),
                AppendedKind::Conflict(Nothing {}) => Appended::Conflict,
                AppendedKind::HigherVote(vote) => Appended::HigherVote(vote.into()),
            }),
            Body::Voted(answer) => Reply::Vote(RequestVoteReply {
                vote: answer.vote.into(),
                granted: answer.granted,
                last: answer.last.map(Into::into),
                integrity: answer.integrity.map(Into::into),
            }),
            Body::Transferred(message) => Reply::TransferLeader(match message.kind.ok_or(EMPTY)? {
                TransferredKind::Accepted(Nothing {}) => Transferred::Accepted,
                TransferredKind::VoteChanged(votes) => {
                    Transferred::VoteChanged { expected: votes.expected.into(), actual: votes.actual.into() }
                }
                TransferredKind::NotFlushed(ids) => Transferred::NotFlushed {
                    expected: ids.expected.map(Into::into),
                    actual: ids.actual.map(Into::into),
                },
            }),
            Body::DigestIs(bytes) if bytes.is_empty() => Reply::Digest(None),
            Body::DigestIs(bytes) => {
                let digest = bytes.try_into().map_err(|_| ProtocolError("invalid digest length"))?;
                Reply::Digest(Some(digest))
            }
            Body::Proposed(message) => Reply::Proposed(match message.kind.ok_or(EMPTY)? {
                ProposedKind::At(index) => Ok(index),
                ProposedKind::NotLeader(NotLeaderMessage { leader }) => {
                    let leader = leader.map(|member| {
                        (NodeId(member.id), Peer { name: member.name, address: member.address })
                    });
                    Err(ProposalFailure::NotLeader(leader))
                }
                ProposedKind::Unknown(Nothing {}) => Err(ProposalFailure::Unknown),
            }),
            _ => return Err(ProtocolError("the response does not match the request")),
        })
    }
}

impl From<&Append> for AppendMessage {
    fn from(append: &Append) -> Self {
        let entry = |entry: &Entry| EntryMessage { id: entry.id.into(), payload: (&entry.payload).into() };
        AppendMessage {
            vote: append.vote.into(),
            previous: append.previous.map(Into::into),
            entries: append.entries.iter().map(entry).collect(),
            committed: append.committed.map(Into::into),
            proof: append.proof.map(|LeaderProof { sent_at, confirmed_at, last }| LeaderProofMessage {
                sent_at,
                confirmed_at,
                last: last.map(Into::into),
            }),
        }
    }
}

impl From<AppendMessage> for Append {
    fn from(message: AppendMessage) -> Self {
        let entry =
            |entry: EntryMessage| Entry { id: entry.id.into(), payload: Payload::from(entry.payload) };
        Append {
            vote: message.vote.into(),
            previous: message.previous.map(Into::into),
            entries: message.entries.into_iter().map(entry).collect(),
            committed: message.committed.map(Into::into),
            proof: message.proof.map(|LeaderProofMessage { sent_at, confirmed_at, last }| LeaderProof {
                sent_at,
                confirmed_at,
                last: last.map(Into::into),
            }),
        }
    }
}

impl From<&RequestVote> for BallotMessage {
    fn from(vote_request: &RequestVote) -> Self {
        BallotMessage {
            vote: vote_request.vote.into(),
            last: vote_request.last.map(Into::into),
            transfer: vote_request.transfer,
            marked: vote_request.marked,
        }
    }
}

impl From<BallotMessage> for RequestVote {
    fn from(message: BallotMessage) -> Self {
        let BallotMessage { vote, last, transfer, marked } = message;
        RequestVote { vote: vote.into(), last: last.map(Into::into), transfer, marked }
    }
}

impl From<Integrity> for IntegrityMessage {
    fn from(integrity: Integrity) -> Self {
        match integrity {
            Integrity::Intact { era } => IntegrityMessage { era: Some(era), mark: None },
            Integrity::Behind { era, mark } => IntegrityMessage { era: Some(era), mark: Some(mark.into()) },
            Integrity::Unverified => IntegrityMessage { era: None, mark: None },
        }
    }
}

impl From<IntegrityMessage> for Integrity {
    fn from(message: IntegrityMessage) -> Self {
        match (message.era, message.mark) {
            (Some(era), None) => Integrity::Intact { era },
            (Some(era), Some(mark)) => Integrity::Behind { era, mark: mark.into() },
            (None, _) => Integrity::Unverified,
        }
    }
}

impl SnapshotBegin {
    pub fn new(vote: Vote, meta: &Meta) -> SnapshotBegin {
        SnapshotBegin {
            vote: vote.into(),
            last: meta.last.map(Into::into),
            members: (&meta.members).into(),
            members_at: meta.members_at.map(Into::into),
            file_len: None,
        }
    }

    pub fn into_parts(self) -> (Vote, Meta) {
        let meta = Meta {
            last: self.last.map(LogId::from),
            members: Members::from(self.members),
            members_at: self.members_at.map(LogId::from),
        };
        (self.vote.into(), meta)
    }
}
