//! Fuzz entry points for external input to `raft`: from other nodes, joining nodes and the disk. No input may cause a
//! panic, and anything that decodes must round-trip.
//!
//! The parsers are private, so this file is compiled as a module of the crate for tests and fuzzing. `cargo test`
//! replays the stored corpus, and `cargo fuzz-all` runs a fuzzer.
#![allow(missing_docs, clippy::missing_panics_doc, reason = "these functions report failures by panicking")]

use crypto::Secret;
use prost::Message;

use crate::join::{JoinToken, message};
use crate::pki::PublicKey;
use crate::proto::store as pb;
use crate::state::{Backup, Command, State};
use crate::store::Payload;
use crate::store::wal::frame as log;
use crate::transport::message::{Body, Frame};
use crate::transport::{Reply, Request};

/// A target's name and function.
pub type EntryPoint = (&'static str, fn(&[u8]));

/// Every entry point with the name of its target and corpus.
pub const ALL: [EntryPoint; 8] = [
    ("frame", frame),
    ("join", join),
    ("record", record),
    ("wal", wal),
    ("command", command),
    ("apply", apply),
    ("snapshot", snapshot),
    ("backup", backup),
];

/// Fuzzes a link frame, without its length prefix.
pub fn frame(data: &[u8]) {
    let Ok((id, body)) = Frame::decode_wiping(Secret::from(data.to_vec())) else { return };
    let again = |body: Body| {
        let bytes = Frame::new(id, body).encode_to_vec();
        Frame::decode_wiping(Secret::from(bytes)).expect("encoded data decodes").1
    };
    if let Ok(request) = Request::try_from(body.clone()) {
        assert_eq!(Request::try_from(again(Body::from(&request))), Ok(request.clone()));
        match request {
            Request::Propose(bytes) => command(bytes.as_bytes()),
            Request::Append(append) => append.entries.iter().for_each(|entry| payload(&entry.payload)),
            _ => {}
        }
    }
    if let Ok(reply) = Reply::try_from(body.clone()) {
        assert_eq!(Reply::try_from(again(Body::from(&reply))), Ok(reply));
    }
    if let Body::SnapshotPiece(piece) = &body
        && let Some(begin) = piece.begin.clone()
    {
        let _ = begin.into_parts();
    }
    Frame::new(id, body).wipe();
}

/// Fuzzes the join request, the join response and the token text.
pub fn join(data: &[u8]) {
    if let Ok(request) = message::Request::decode(data) {
        let _ = PublicKey::parse(&request.public_key).map(|key| key.hash());
    }
    if let Ok(message::Response { outcome: Some(message::Outcome::Refused(refused)) }) =
        message::Response::decode(data)
    {
        let _ = message::RefusalKind::from_number(refused.kind);
    }
    if let Some(token) = std::str::from_utf8(data).ok().and_then(|text| text.parse::<JoinToken>().ok()) {
        assert_eq!(token.reveal().parse::<JoinToken>().map(|again| again.id).ok(), Some(token.id));
    }
}

/// Fuzzes the unsealed payload of a log record.
pub fn record(data: &[u8]) {
    let Ok(read) = Payload::decode(data) else { return };
    let bytes = pb::Payload::from(&read).encode_to_vec();
    assert_eq!(Payload::decode(&bytes).as_ref(), Ok(&read));
    payload(&read);
}

/// Fuzzes a write-ahead log frame. Input that is not a valid frame is parsed as bare records.
pub fn wal(data: &[u8]) {
    let records = log::Frame::read(data).map_or(data, |frame| frame.records);
    for (change, _) in log::changes(records).unwrap_or_default() {
        if !matches!(change, log::Change::Entry(_)) {
            let mut builder = log::Builder::new(&log::GENESIS);
            builder.change(&change);
            let (bytes, ..) = builder.finish();
            let frame = log::Frame::read(&bytes).expect("encoded data decodes");
            assert_eq!(log::changes(frame.records).expect("the frame's records decode")[0].0, change);
        }
    }
}

fn payload(payload: &Payload) {
    if let Payload::Command(bytes) = payload {
        command(bytes.as_bytes());
    }
}

pub fn command(data: &[u8]) {
    if let Ok(command) = Command::decode(data) {
        assert_eq!(command.encode(), data);
    }
}

/// Fuzzes a log of commands, each prefixed with a two-byte length. No command may stop a node, because it would stop
/// all of them.
pub fn apply(mut data: &[u8]) {
    let mut state = State::default();
    // The founder's id must be below the index of the first command.
    let mut index = 1;
    while let Some((length, rest)) = data.split_first_chunk() {
        let (bytes, rest) = rest.split_at(rest.len().min(u16::from_be_bytes(*length).into()));
        data = rest;
        let Ok(command) = Command::decode(bytes) else { continue };
        index += 1;
        let _ = state.apply(index, &command);
        assert_eq!(state.check(), Ok(()), "after {}", command.kind());
    }
}

/// Fuzzes a snapshot of the replicated state, as sent by another node or stored on disk.
pub fn snapshot(mut data: &[u8]) {
    let Ok(state) = State::decode_snapshot(&mut data) else { return };
    let mut bytes = Vec::new();
    state.encode_snapshot(&mut bytes).expect("writing to a Vec cannot fail");
    let again = State::decode_snapshot(&mut bytes.as_slice()).expect("encoded data decodes");
    assert_eq!(again.digest(), state.digest());
}

/// Fuzzes the decrypted content of a backup.
pub fn backup(data: &[u8]) {
    let Ok(bytes) = Backup::decode(data).map(|backup| backup.encode()) else { return };
    assert_eq!(Backup::decode(bytes.as_bytes()).expect("encoded data decodes").encode(), bytes);
}

#[cfg(test)]
#[path = "../../ipsec/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
#[path = "samples.rs"]
mod samples;

#[cfg(test)]
#[test]
fn stored_corpus_passes() {
    let fuzz = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz");
    if std::env::var_os("PONTOON_WRITE_CORPUS").is_some() {
        samples::write(&fuzz);
    }
    replay::all(&fuzz, &ALL);
}
