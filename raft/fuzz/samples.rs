//! Generates valid messages as corpus seeds, because a fuzzer without seeds discovers little of a format.
//!
//! `PONTOON_WRITE_CORPUS=1 cargo test -p raft entry` writes the missing ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use prost::Message;

use crate::join::{JoinToken, message};
use crate::pki::NodeKey;
use crate::proto::store as pb;
use crate::state::{Command, NodeId};
use crate::store::{Entry, LogId, Members, Payload, Peer, Vote};
use crate::transport::message::{Body, Frame, Hello};
use crate::transport::{
    Append, Appended, ProposalFailure, Reply, Request, RequestVote, RequestVoteReply, TransferLeader,
    Transferred,
};

pub fn write(fuzz: &Path) {
    for (target, name, bytes) in frames().into_iter().chain(joins()).chain(records()) {
        let path = fuzz.join("corpus").join(target).join(name);
        if !path.exists() {
            std::fs::write(&path, bytes).expect("the corpus can be written");
        }
    }
}

type Sample = (&'static str, String, Vec<u8>);

fn payloads() -> [Payload; 3] {
    let command = Command::SetClusterVersion(2).encode();
    let nodes: BTreeMap<u64, Peer> =
        [1, 2, 3].map(|id| (id, Peer { name: format!("edge-{id}"), address: "h:1".into() })).into();
    let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 3])];
    [Payload::Blank, Payload::Command(Arc::new(command.into())), Payload::Members(Members { voters, nodes })]
}

fn records() -> Vec<Sample> {
    let record = |(number, payload): (usize, &Payload)| {
        ("record", format!("payload-{number}"), pb::Payload::from(payload).encode_to_vec())
    };
    payloads().iter().enumerate().map(record).collect()
}

fn frames() -> Vec<Sample> {
    let id = |index: u64| LogId { term: 3, node: 2, index };
    let (last, vote) = (Some(id(40)), Vote { term: 3, node: 2, committed: true });
    let entries = payloads().into_iter().zip(41..).map(|(payload, at)| Entry { id: id(at), payload });
    let vote_request = RequestVote { vote, last, transfer: true, marked: false };
    let command = Arc::new(Command::SetClusterVersion(2).encode().into());
    let requests = [
        Request::Append(Append {
            vote,
            previous: last,
            entries: entries.collect(),
            committed: last,
            proof: None,
        }),
        Request::Vote(vote_request),
        Request::PreVote(vote_request),
        Request::TransferLeader(TransferLeader { from: vote, to: NodeId(3), last }),
        Request::Propose(command),
        Request::Barrier,
        Request::Digest(300),
    ];
    let leader = Some((NodeId(2), Peer { name: "edge-2".into(), address: "h:1".into() }));
    let replies = [
        Reply::Append(Appended::Part(last)),
        Reply::Append(Appended::HigherVote(vote)),
        Reply::Vote(RequestVoteReply { vote, granted: true, last, integrity: None }),
        Reply::TransferLeader(Transferred::NotFlushed { expected: last, actual: None }),
        Reply::Digest(Some([7; 32])),
        Reply::Proposed(Ok(41)),
        Reply::Proposed(Err(ProposalFailure::NotLeader(leader))),
    ];
    let hello = Hello {
        version_min: 1,
        version_max: 1,
        cluster: vec![1; 16],
        from: 2,
        to: 3,
        lane: 1,
        max_cluster_version: 1,
        addresses: String::new(),
    };
    let bodies = requests.iter().map(Body::from).chain(replies.iter().map(Body::from));
    let frame = |(number, body): (usize, Body)| {
        ("frame", format!("body-{number}"), Frame::new(number as u64, body).encode_to_vec())
    };
    bodies.chain([Body::Hello(hello), Body::RpcRequest(vec![2, 8, 1])]).enumerate().map(frame).collect()
}

fn joins() -> Vec<Sample> {
    let token = JoinToken::generate([7; 32]);
    let request = message::Request {
        version: message::VERSION,
        token: token.id.0,
        secret: token.secret.as_bytes().to_vec(),
        name: "edge-2".into(),
        address: "192.0.2.2:7400".into(),
        addresses: String::new(),
        software: "0.1.0".into(),
        max_version: 1,
        public_key: NodeKey::generate().expect("a key").public().as_bytes().to_vec(),
        witness: false,
    };
    let refused = message::Refused { kind: message::RefusalKind::Later as u32, why: "not yet".into() };
    let answer = message::Response { outcome: Some(message::Outcome::Refused(refused)) };
    vec![
        ("join", "token".into(), token.reveal().into_bytes()),
        ("join", "request".into(), request.encode_to_vec()),
        ("join", "answer".into(), answer.encode_to_vec()),
    ]
}
