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
use crate::state::Command;
use crate::store::{Members, Payload, Peer};

pub fn write(fuzz: &Path) {
    for (target, name, bytes) in frames(fuzz).into_iter().chain(joins()).chain(records()) {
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

/// Returns the golden frames, which cover every message of the links, without their length prefix.
fn frames(fuzz: &Path) -> Vec<Sample> {
    let files = std::fs::read_dir(fuzz.join("../tests/golden/links")).expect("the golden files exist");
    let frame = |file: std::fs::DirEntry| {
        let mut bytes = std::fs::read(file.path()).expect("the file is readable");
        ("frame", file.file_name().to_string_lossy().into_owned(), bytes.split_off(4))
    };
    files.flatten().map(frame).collect()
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
