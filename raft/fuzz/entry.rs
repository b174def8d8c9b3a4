//! The ways into `raft` for octets that others wrote, as a fuzzer sees them: other nodes, newcomers, and the disk. No
//! panic, and what was understood comes out as it went in.
//!
//! The parsers are nobody else's business, so this file is a module of the crate, in its tests and under a fuzzer. The
//! corpus that is kept here runs through it in `cargo test`. `cargo fuzz-all` gives it to a fuzzer.
#![allow(missing_docs, clippy::missing_panics_doc, reason = "to panic is what this is for")]

use crypto::Secret;
use prost::Message;

use crate::join::{JoinToken, message};
use crate::pki::PublicKey;
use crate::state::{Command, State};
use crate::store::Payload;
use crate::store::codec::PayloadMessage;
use crate::store::wal::frame as log;
use crate::transport::message::{Body, Frame};
use crate::transport::{Reply, Request};

/// A name, and what takes the octets.
pub type EntryPoint = (&'static str, fn(&[u8]));

/// Every entry point with the name of its target and corpus.
pub const ALL: [EntryPoint; 7] = [
    ("frame", frame),
    ("join", join),
    ("record", record),
    ("wal", wal),
    ("command", command),
    ("apply", apply),
    ("snapshot", snapshot),
];

/// What another node sends on a link, behind its length.
pub fn frame(data: &[u8]) {
    let Ok((id, body)) = Frame::decode_wiping(Secret::from(data.to_vec())) else { return };
    let again = |body: Body| {
        let octets = Frame::new(id, body).encode_to_vec();
        Frame::decode_wiping(Secret::from(octets)).expect("what we write we read").1
    };
    if let Ok(request) = Request::try_from(body.clone()) {
        assert_eq!(Request::try_from(again(Body::from(&request))), Ok(request.clone()));
        match request {
            Request::Propose(octets) => command(octets.as_bytes()),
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

/// What a newcomer asks, what it is answered, and the token that its administrator gives it.
pub fn join(data: &[u8]) {
    if let Ok(request) = message::Request::decode(data) {
        let _ = PublicKey::parse(&request.public_key).map(|key| key.hash());
    }
    if let Ok(message::Answer { outcome: Some(message::Outcome::Refused(refused)) }) =
        message::Answer::decode(data)
    {
        let _ = message::RefusalKind::from_number(refused.kind);
    }
    if let Some(token) = std::str::from_utf8(data).ok().and_then(|text| text.parse::<JoinToken>().ok()) {
        assert_eq!(token.reveal().parse::<JoinToken>().map(|again| again.id).ok(), Some(token.id));
    }
}

/// An entry of the log, as it stands in its record on disk once that is opened.
pub fn record(data: &[u8]) {
    let Ok(read) = Payload::decode(data) else { return };
    let octets = PayloadMessage::from(&read).encode_to_vec();
    assert_eq!(Payload::decode(&octets).as_ref(), Ok(&read));
    payload(&read);
}

/// A frame of the write-ahead log; and the same as its records, where the checksum is right.
pub fn wal(data: &[u8]) {
    let records = log::Frame::read(data).map_or(data, |frame| frame.records);
    for (change, _) in log::changes(records).unwrap_or_default() {
        if !matches!(change, log::Change::Entry(_)) {
            let mut builder = log::Builder::new(&log::GENESIS);
            builder.change(&change);
            let (octets, ..) = builder.finish();
            let frame = log::Frame::read(&octets).expect("what we write we read");
            assert_eq!(log::changes(frame.records).expect("its records too")[0].0, change);
        }
    }
}

fn payload(payload: &Payload) {
    if let Payload::Command(octets) = payload {
        command(octets.as_bytes());
    }
}

pub fn command(data: &[u8]) {
    if let Ok(command) = Command::decode(data) {
        assert_eq!(command.encode(), data);
    }
}

/// A log: commands behind their lengths of two octets, from the first on. Whatever a member proposes, no node may stop
/// at it, since all would.
pub fn apply(mut data: &[u8]) {
    let mut state = State::default();
    // The founder's id lies below the first command.
    let mut index = 1;
    while let Some((length, rest)) = data.split_first_chunk() {
        let (octets, rest) = rest.split_at(rest.len().min(u16::from_be_bytes(*length).into()));
        data = rest;
        let Ok(command) = Command::decode(octets) else { continue };
        index += 1;
        let _ = state.apply(index, &command);
        assert_eq!(state.check(), Ok(()), "after {}", command.kind());
    }
}

/// The replicated state as another node sends it, and as it stands on disk.
pub fn snapshot(mut data: &[u8]) {
    let Ok(state) = State::decode_snapshot(&mut data) else { return };
    let mut octets = Vec::new();
    state.encode_snapshot(&mut octets).expect("a vector takes all");
    let again = State::decode_snapshot(&mut octets.as_slice()).expect("what we write we read");
    assert_eq!(again.digest(), state.digest());
}

#[cfg(test)]
#[path = "../../ipsec/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
#[path = "samples.rs"]
mod samples;

#[cfg(test)]
#[test]
fn the_kept_corpus_breaks_nothing() {
    let fuzz = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz");
    if std::env::var_os("PONTOON_WRITE_CORPUS").is_some() {
        samples::write(&fuzz);
    }
    replay::all(&fuzz, &ALL);
}
