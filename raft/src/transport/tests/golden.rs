//! Golden files for the wire format: one for each message and each kind of response.

use super::super::frame::{self, GREETING_LEN_MAX};
use super::super::message::{
    Body, Empty, Frame, Hello, Ping, SnapshotBegin, SnapshotEnd, SnapshotPiece, Welcome,
};
use super::super::{
    Append, Appended, ProposalFailure, Reply, Request, RequestVote, RequestVoteReply, TransferLeader,
    Transferred,
};
use super::*;
use crate::golden;
use crate::store::snapshot::Meta;
use crate::store::{Entry, LogId, Members, Payload, Vote};
use crate::transport::LeaderProof;
use crate::types::Integrity;

const VOTE: Vote = Vote { term: 7, node: 2, committed: true };
const LAST: LogId = LogId { term: 6, node: 1, index: 300 };

fn members() -> Members {
    let nodes = (1..=2).map(|id| (id, Peer { name: format!("n{id}"), address: "198.18.0.11:7400".into() }));
    Members { voters: vec![[1].into(), [1, 2].into()], nodes: nodes.collect() }
}

fn requests() -> Vec<(&'static str, Request)> {
    let payloads = [
        Payload::Blank,
        Payload::Command(Arc::new(Secret::from_slice(b"a command"))),
        Payload::Members(members()),
    ];
    let entry = |(at, payload)| Entry { id: LogId { index: 301 + at as u64, ..LAST }, payload };
    let entries = payloads.into_iter().enumerate().map(entry).collect();
    let last = Some(LAST);
    let vote_request = RequestVote { vote: VOTE, last, transfer: true, marked: false };
    let empty = Append { vote: VOTE, previous: None, entries: Vec::new(), committed: None, proof: None };
    let proof = Some(LeaderProof { sent_at: 9, confirmed_at: Some(8), last });
    vec![
        ("append", Request::Append(Append { previous: last, entries, committed: last, ..empty })),
        ("append-with-proof", Request::Append(Append { proof, ..empty })),
        ("vote", Request::Vote(vote_request)),
        ("vote-marked", Request::Vote(RequestVote { marked: true, ..vote_request })),
        ("pre-vote", Request::PreVote(vote_request)),
        ("transfer-leader", Request::TransferLeader(TransferLeader { from: VOTE, to: NodeId(3), last })),
        ("propose", Request::Propose(Arc::new(Secret::from_slice(b"a command")))),
        ("barrier", Request::Barrier),
        ("digest", Request::Digest(301)),
    ]
}

fn replies() -> Vec<(&'static str, Reply)> {
    let leader = (NodeId(2), Peer { name: "n2".into(), address: "198.18.0.12:7400".into() });
    let voted =
        |granted, last, integrity| Reply::Vote(RequestVoteReply { vote: VOTE, granted, last, integrity });
    let changed = Transferred::VoteChanged { expected: VOTE, actual: Vote { term: 8, ..VOTE } };
    let not_flushed = Transferred::NotFlushed { expected: Some(LAST), actual: None };
    vec![
        ("appended-all", Reply::Append(Appended::All)),
        ("appended-part", Reply::Append(Appended::Part(Some(LAST)))),
        ("appended-conflict", Reply::Append(Appended::Conflict)),
        ("appended-higher-vote", Reply::Append(Appended::HigherVote(VOTE))),
        ("voted", voted(true, Some(LAST), None)),
        ("voted-behind", voted(false, None, Some(Integrity::Behind { era: 3, mark: LAST }))),
        ("transferred", Reply::TransferLeader(Transferred::Accepted)),
        ("transferred-vote-changed", Reply::TransferLeader(changed)),
        ("transferred-not-flushed", Reply::TransferLeader(not_flushed)),
        ("proposed", Reply::Proposed(Ok(301))),
        ("proposed-not-leader", Reply::Proposed(Err(ProposalFailure::NotLeader(Some(leader))))),
        ("proposed-unknown", Reply::Proposed(Err(ProposalFailure::Unknown))),
        ("digest-is", Reply::Digest(Some([9; 32]))),
        ("digest-is-past", Reply::Digest(None)),
    ]
}

fn hello() -> Hello {
    let cluster = CLUSTER.0.to_vec();
    Hello {
        version_min: 1,
        version_max: 2,
        cluster,
        from: 1,
        to: 2,
        lane: 3,
        max_cluster_version: 1,
        addresses: String::new(),
        leads: false,
    }
}

/// Returns the messages that are neither a `Request` nor a `Reply`.
fn others() -> Vec<(&'static str, Body)> {
    let meta = Meta { last: Some(LAST), members: members(), members_at: Some(LAST) };
    let piece = SnapshotPiece { begin: Some(SnapshotBegin::new(VOTE, &meta)), octets: vec![3; 20] };
    vec![
        ("hello", Body::Hello(hello())),
        ("welcome", Body::Welcome(Welcome { version: 1 })),
        ("refused", Body::Refused("why".into())),
        ("ping", Body::Ping(Ping::default())),
        ("pong", Body::Pong(Empty {})),
        ("failed", Body::Failed("why".into())),
        ("ask", Body::RpcRequest(vec![1, 2, 3])),
        ("answer", Body::RpcResponse(vec![3, 2, 1])),
        ("snapshot-piece", Body::SnapshotPiece(piece)),
        ("snapshot-end", Body::SnapshotEnd(SnapshotEnd { length: 20, digest: vec![9; 32] })),
        ("snapshot-taken", Body::SnapshotTaken(VOTE)),
    ]
}

/// Checks `body` against its golden frame and returns the decoded message.
async fn check_golden(name: &str, body: Body) -> Body {
    check_golden_file(&format!("{name}.v1.bin"), body).await
}

async fn check_golden_file(name: &str, body: Body) -> Body {
    let bytes = frame::encode(Frame::new(7, body.clone()), GREETING_LEN_MAX).expect("the frame fits");
    let bytes = golden::same(&format!("links/{name}"), bytes.as_bytes());
    let (id, old) = frame::read(&mut bytes.as_slice(), GREETING_LEN_MAX).await.expect("an old frame decodes");
    assert_eq!((id, &old), (7, &body), "{name}");
    old
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn golden_messages() {
    for (name, request) in requests() {
        assert_eq!(Request::try_from(check_golden(name, Body::from(&request)).await), Ok(request), "{name}");
    }
    for (name, reply) in replies() {
        assert_eq!(Reply::try_from(check_golden(name, Body::from(&reply)).await), Ok(reply), "{name}");
    }
    for (name, body) in others() {
        check_golden(name, body).await;
    }
    check_golden_file("hello-leads.v5.bin", Body::Hello(Hello { leads: true, ..hello() })).await;
}
