//! Conversions between this crate's types and the messages of the links, which `proto/transport.proto` defines.
//!
//! Commands contain keys, so buffers that carry them are held as `Secret` and wiped after use.

use std::sync::Arc;

use crypto::Secret;
use prost::Message;

use super::{
    Append, Appended, ProposalFailure, Reply, Request, RequestVote, RequestVoteReply, TransferLeader,
    Transferred,
};
use crate::proto::transport::appended::Kind as AppendedKind;
pub use crate::proto::transport::frame::Body;
use crate::proto::transport::proposed::Kind as ProposedKind;
use crate::proto::transport::transferred::Kind as TransferredKind;
pub use crate::proto::transport::{
    Empty, Frame, Hello, Ping, SnapshotBegin, SnapshotEnd, SnapshotPiece, Welcome,
};
use crate::proto::{store as pb_store, transport as pb};
use crate::state::NodeId;
use crate::store::snapshot::Meta;
use crate::store::{Entry, Peer, Vote};
use crate::types::Integrity;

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
            Some(Body::Append(append)) => {
                append.entries.into_iter().filter_map(|entry| entry.payload).for_each(pb_store::Payload::wipe)
            }
            Some(Body::Propose(bytes) | Body::RpcRequest(bytes) | Body::RpcResponse(bytes)) => {
                drop(Secret::from(bytes));
            }
            Some(Body::SnapshotPiece(piece)) => drop(Secret::from(piece.octets)),
            _ => {}
        }
    }
}

/// Converts a message field that every sender sets. An absent one reads as its default, as a scalar field does.
fn or_default<M: Default, T: From<M>>(field: Option<M>) -> T {
    field.unwrap_or_default().into()
}

impl From<&Request> for Body {
    fn from(request: &Request) -> Body {
        match request {
            Request::Append(append) => Body::Append(append.into()),
            Request::Vote(vote_request) => Body::Vote(vote_request.into()),
            Request::PreVote(vote_request) => Body::PreVote(vote_request.into()),
            Request::TransferLeader(transfer) => Body::TransferLeader(pb::TransferLeader {
                from: Some(transfer.from),
                to: transfer.to.0,
                last: transfer.last,
            }),
            Request::Propose(command) => Body::Propose(command.as_bytes().to_vec()),
            Request::Barrier => Body::Barrier(Empty {}),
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
                from: or_default(transfer.from),
                to: NodeId(transfer.to),
                last: transfer.last,
            }),
            Body::Propose(bytes) => Request::Propose(Arc::new(Secret::from(bytes))),
            Body::Barrier(Empty {}) => Request::Barrier,
            Body::Digest(index) => Request::Digest(index),
            _ => return Err(ProtocolError("the message is not a request")),
        })
    }
}

impl From<&Reply> for Body {
    fn from(reply: &Reply) -> Body {
        match reply {
            Reply::Append(appended) => Body::Appended(pb::Appended {
                kind: Some(match *appended {
                    Appended::All => AppendedKind::All(Empty {}),
                    Appended::Part(upto) => AppendedKind::Part(pb::MaybeLogId { id: upto }),
                    Appended::Conflict => AppendedKind::Conflict(Empty {}),
                    Appended::HigherVote(vote) => AppendedKind::HigherVote(vote),
                }),
            }),
            Reply::Vote(answer) => Body::Voted(pb::RequestVoteReply {
                vote: Some(answer.vote),
                granted: answer.granted,
                last: answer.last,
                integrity: answer.integrity.map(Into::into),
            }),
            Reply::TransferLeader(transferred) => Body::Transferred(pb::Transferred {
                kind: Some(match *transferred {
                    Transferred::Accepted => TransferredKind::Accepted(Empty {}),
                    Transferred::VoteChanged { expected, actual } => {
                        TransferredKind::VoteChanged(pb::VoteChanged {
                            expected: Some(expected),
                            actual: Some(actual),
                        })
                    }
                    Transferred::NotFlushed { expected, actual } => {
                        TransferredKind::NotFlushed(pb::NotFlushed { expected, actual })
                    }
                }),
            }),
            Reply::Digest(digest) => Body::DigestIs(digest.map_or_else(Vec::new, |digest| digest.to_vec())),
            Reply::Proposed(outcome) => Body::Proposed(pb::Proposed {
                kind: Some(match outcome {
                    Ok(index) => ProposedKind::At(*index),
                    Err(ProposalFailure::NotLeader(leader)) => {
                        let leader = leader.as_ref().map(|(node, peer)| pb_store::Member {
                            id: node.0,
                            name: peer.name.clone(),
                            address: peer.address.clone(),
                        });
                        ProposedKind::NotLeader(pb::NotLeader { leader })
                    }
                    Err(ProposalFailure::Unknown) => ProposedKind::Unknown(Empty {}),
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
                AppendedKind::All(Empty {}) => Appended::All,
                AppendedKind::Part(upto) => Appended::Part(upto.id),
                AppendedKind::Conflict(Empty {}) => Appended::Conflict,
                AppendedKind::HigherVote(vote) => Appended::HigherVote(vote),
            }),
            Body::Voted(answer) => Reply::Vote(RequestVoteReply {
                vote: or_default(answer.vote),
                granted: answer.granted,
                last: answer.last,
                integrity: answer.integrity.map(Into::into),
            }),
            Body::Transferred(message) => Reply::TransferLeader(match message.kind.ok_or(EMPTY)? {
                TransferredKind::Accepted(Empty {}) => Transferred::Accepted,
                TransferredKind::VoteChanged(votes) => Transferred::VoteChanged {
                    expected: or_default(votes.expected),
                    actual: or_default(votes.actual),
                },
                TransferredKind::NotFlushed(ids) => {
                    Transferred::NotFlushed { expected: ids.expected, actual: ids.actual }
                }
            }),
            Body::DigestIs(bytes) if bytes.is_empty() => Reply::Digest(None),
            Body::DigestIs(bytes) => {
                let digest = bytes.try_into().map_err(|_| ProtocolError("invalid digest length"))?;
                Reply::Digest(Some(digest))
            }
            Body::Proposed(message) => Reply::Proposed(match message.kind.ok_or(EMPTY)? {
                ProposedKind::At(index) => Ok(index),
                ProposedKind::NotLeader(pb::NotLeader { leader }) => {
                    let leader = leader.map(|member| {
                        (NodeId(member.id), Peer { name: member.name, address: member.address })
                    });
                    Err(ProposalFailure::NotLeader(leader))
                }
                ProposedKind::Unknown(Empty {}) => Err(ProposalFailure::Unknown),
            }),
            _ => return Err(ProtocolError("the response does not match the request")),
        })
    }
}

impl From<&Append> for pb::Append {
    fn from(append: &Append) -> Self {
        let entry = |entry: &Entry| pb::Entry { id: Some(entry.id), payload: Some((&entry.payload).into()) };
        pb::Append {
            vote: Some(append.vote),
            previous: append.previous,
            entries: append.entries.iter().map(entry).collect(),
            committed: append.committed,
            proof: append.proof,
        }
    }
}

impl From<pb::Append> for Append {
    fn from(message: pb::Append) -> Self {
        let entry = |entry: pb::Entry| Entry { id: or_default(entry.id), payload: or_default(entry.payload) };
        Append {
            vote: or_default(message.vote),
            previous: message.previous,
            entries: message.entries.into_iter().map(entry).collect(),
            committed: message.committed,
            proof: message.proof,
        }
    }
}

impl From<&RequestVote> for pb::RequestVote {
    fn from(vote_request: &RequestVote) -> Self {
        pb::RequestVote {
            vote: Some(vote_request.vote),
            last: vote_request.last,
            transfer: vote_request.transfer,
            marked: vote_request.marked,
        }
    }
}

impl From<pb::RequestVote> for RequestVote {
    fn from(message: pb::RequestVote) -> Self {
        let pb::RequestVote { vote, last, transfer, marked } = message;
        RequestVote { vote: or_default(vote), last, transfer, marked }
    }
}

impl From<Integrity> for pb::Integrity {
    fn from(integrity: Integrity) -> Self {
        match integrity {
            Integrity::Intact { era } => pb::Integrity { era: Some(era), mark: None },
            Integrity::Behind { era, mark } => pb::Integrity { era: Some(era), mark: Some(mark) },
            Integrity::Unverified => pb::Integrity { era: None, mark: None },
        }
    }
}

impl From<pb::Integrity> for Integrity {
    fn from(message: pb::Integrity) -> Self {
        match (message.era, message.mark) {
            (Some(era), None) => Integrity::Intact { era },
            (Some(era), Some(mark)) => Integrity::Behind { era, mark },
            (None, _) => Integrity::Unverified,
        }
    }
}

impl SnapshotBegin {
    pub fn new(vote: Vote, meta: &Meta) -> SnapshotBegin {
        SnapshotBegin {
            vote: Some(vote),
            last: meta.last,
            members: Some((&meta.members).into()),
            members_at: meta.members_at,
            file_len: None,
        }
    }

    pub fn into_parts(self) -> (Vote, Meta) {
        let meta = Meta { last: self.last, members: or_default(self.members), members_at: self.members_at };
        (or_default(self.vote), meta)
    }
}
