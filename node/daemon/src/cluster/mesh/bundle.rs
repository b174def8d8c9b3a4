//! Bundles: relay frames packed into datagrams that fit the path MTU.
//!
//! ```text
//!   frames     | len | frame 1          | len | frame 2          | len | frame 3 |
//!   payloads   |---- datagram n ----|---- datagram n + 1 ----|---- n + 2 --------|
//!
//!   header     session (8) | kind (1) | worker (1) | DSCP (1) | offset of the first frame that starts here (2)
//!   encrypted  header | number (8) | ciphertext | ICV (16)        inner packets
//!   clear      header | payload | number (8) | ICV (16)           IKE and ESP, which protect themselves
//! ```
//!
//! A full-sized packet and its headers exceed the MTU. Splitting it here avoids IP fragments, and gives datagrams of
//! equal size, which UDP_SEGMENT and UDP_GRO move in batches. Each datagram is authenticated as a whole, with the key
//! and sequence numbers of the mesh session. A frame continues only in the datagram with the next number, so a lost or
//! reordered datagram costs the frames that it overlaps, and no others.
//!
//! The datagrams of one sending worker and DSCP form a lane. Lanes may overtake each other, so each has its own replay
//! window. The receiving worker follows from the sending worker's index, so each window exists once.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use crypto::cipher::{OpenKey, SHARED_OVERHEAD, SealError};
use ipsec::esp::replay::Window;
use ipsec::types::EspSeq;

use super::MeshDrop;
use super::frame::{Outgoing, session_of};
use super::peers::KeySource;

/// The offset of the kind. The index of the sending worker follows it.
pub const KIND_AT: usize = 8;

/// The kinds of a bundle share the numbering of `Kind`.
pub const ENCRYPTED: u8 = 4;
pub const CLEAR: u8 = 5;

const HEADER: usize = 13;
const NUMBER: usize = 8;
const PREFIX: usize = 2;

/// The octets of a datagram that are not payload.
pub const OVERHEAD: usize = HEADER + SHARED_OVERHEAD;

/// The properties that all frames of a bundle share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Class {
    pub worker: u8,
    /// The TOS octet without ECN.
    pub dscp: u8,
    pub encrypted: bool,
}

/// Appends the length prefix of a frame to a bundle. The frame must follow.
pub fn start_frame(bundle: &mut Vec<u8>, len: u16) {
    bundle.extend_from_slice(&len.to_be_bytes());
}

/// Returns the frames of a bundle.
pub fn frames(mut bundle: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || take_frame(&mut bundle))
}

/// Splits a bundle into sealed datagrams.
pub struct Splitter<'a> {
    session: u64,
    numbers: crypto::cipher::Batch<'a>,
    class: Class,
    bundle: &'a [u8],
    payload_len: usize,
    /// The offsets in `bundle` of the next payload, and of the first frame that starts there or later.
    at: usize,
    next_frame: usize,
}

impl<'a> Splitter<'a> {
    /// `datagram_len` must exceed `OVERHEAD`.
    pub fn new(session: &'a Outgoing, class: Class, bundle: &'a [u8], datagram_len: usize) -> Splitter<'a> {
        let payload_len = datagram_len - OVERHEAD;
        let numbers = session.key.batch(bundle.len().div_ceil(payload_len) as u32);
        Splitter { session: session.id, numbers, class, bundle, payload_len, at: 0, next_frame: 0 }
    }

    /// Returns the length of the next datagram, or `None` after the last.
    pub fn next_len(&self) -> Option<usize> {
        let left = self.bundle.len() - self.at;
        (left > 0).then(|| left.min(self.payload_len) + OVERHEAD)
    }

    /// Writes the next datagram to `out`, which is `next_len` octets long.
    pub fn write(&mut self, out: &mut [u8]) -> Result<(), SealError> {
        let payload = &self.bundle[self.at..][..out.len() - OVERHEAD];
        let first = (self.next_frame - self.at).min(payload.len()) as u16;
        self.at += payload.len();
        while self.next_frame < self.at {
            self.next_frame += prefixed_len(&self.bundle[self.next_frame..]).ok_or(SealError::Layout)?;
        }
        let Class { worker, dscp, encrypted } = self.class;
        let [high, low] = first.to_be_bytes();
        out[..KIND_AT].copy_from_slice(&self.session.to_be_bytes());
        out[KIND_AT..HEADER].copy_from_slice(&[
            if encrypted { ENCRYPTED } else { CLEAR },
            worker,
            dscp,
            high,
            low,
        ]);
        let (payload_at, number_at) = layout(encrypted, payload.len());
        out[payload_at..][..payload.len()].copy_from_slice(payload);
        self.numbers.seal(out, number_at)
    }
}

/// Opens the datagrams of the lanes that one worker receives, and reassembles their frames.
pub struct Reassembler {
    worker: usize,
    workers: usize,
    sessions: HashMap<u64, Session>,
}

struct Session {
    key: OpenKey,
    /// By sending worker and DSCP. A lane is added only for an authentic datagram.
    lanes: Vec<([u8; 2], Lane)>,
}

struct Lane {
    window: Window,
    /// The start of a frame, with its length prefix, that continues after the datagram numbered `last`.
    partial: Vec<u8>,
    last: u64,
}

impl Reassembler {
    pub fn new(worker: usize, workers: usize) -> Reassembler {
        Reassembler { worker, workers, sessions: HashMap::new() }
    }

    /// Drops the keys of sessions that have ended. Their IDs are never reused, so their replay windows can go too.
    pub fn expire(&mut self, keys: &dyn KeySource) {
        self.sessions.retain(|&id, _| keys.incoming(id).is_some());
    }

    /// Opens a datagram in place and passes each frame that it completes to `deliver`. `MeshDrop::Incomplete` means that
    /// the datagram was accepted, but a part of an adjacent frame is missing.
    pub fn open(
        &mut self,
        keys: &dyn KeySource,
        datagram: &mut [u8],
        deliver: &mut impl FnMut(&[u8]),
    ) -> Result<(), MeshDrop> {
        let len = datagram.len().checked_sub(OVERHEAD).ok_or(MeshDrop::Malformed)?;
        let &[.., kind, worker, dscp, high, low] =
            datagram.first_chunk::<HEADER>().ok_or(MeshDrop::Malformed)?;
        let first = usize::from(u16::from_be_bytes([high, low]));
        // The kernel steers an aggregate by its first datagram. Accepting another worker's lane would allow a replay.
        if !matches!(kind, ENCRYPTED | CLEAR)
            || usize::from(worker) % self.workers != self.worker
            || first > len
        {
            return Err(MeshDrop::Malformed);
        }
        let session = match self.sessions.entry(session_of(datagram).ok_or(MeshDrop::Malformed)?) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let session = keys.incoming(*unknown.key()).ok_or(MeshDrop::Session)?;
                unknown.insert(Session { key: OpenKey::shared(&session.secret), lanes: Vec::new() })
            }
        };
        let (payload_at, number_at) = layout(kind == ENCRYPTED, len);
        let number = u64::from_be_bytes(*datagram[number_at..].first_chunk().ok_or(MeshDrop::Malformed)?);
        session.key.open(None, datagram, number_at).map_err(|_| MeshDrop::Integrity)?;
        let lane = session.lane([worker, dscp]);
        lane.window.check(EspSeq(number)).map_err(|_| MeshDrop::Replayed)?;
        lane.window.update(EspSeq(number));
        lane.accept(number, datagram[payload_at..][..len].split_at(first), deliver)
    }
}

impl Session {
    fn lane(&mut self, id: [u8; 2]) -> &mut Lane {
        let index = self.lanes.iter().position(|(known, _)| *known == id).unwrap_or_else(|| {
            self.lanes.push((id, Lane { window: Window::new(true), partial: Vec::new(), last: 0 }));
            self.lanes.len() - 1
        });
        &mut self.lanes[index].1
    }
}

impl Lane {
    /// Takes a payload, split into the continuation of an earlier frame and the frames that start in it.
    fn accept(
        &mut self,
        number: u64,
        (continuation, mut frames): (&[u8], &[u8]),
        deliver: &mut impl FnMut(&[u8]),
    ) -> Result<(), MeshDrop> {
        let follows = std::mem::replace(&mut self.last, number).wrapping_add(1) == number;
        let mut is_complete = self.partial.is_empty() && continuation.is_empty();
        if follows && !self.partial.is_empty() {
            self.partial.extend_from_slice(continuation);
            match prefixed_len(&self.partial) {
                Some(len) if len == self.partial.len() => {
                    deliver(&self.partial[PREFIX..]);
                    is_complete = true;
                }
                // The frame spans more than two datagrams.
                len if frames.is_empty() && len.is_none_or(|len| len > self.partial.len()) => return Ok(()),
                _ => {}
            }
        }
        while let Some(frame) = take_frame(&mut frames) {
            deliver(frame);
        }
        self.partial.clear();
        self.partial.extend_from_slice(frames);
        if is_complete { Ok(()) } else { Err(MeshDrop::Incomplete) }
    }
}

/// Returns the offsets of the payload and of the sequence number. Everything before the number is authenticated in
/// clear.
fn layout(encrypted: bool, payload_len: usize) -> (usize, usize) {
    if encrypted { (HEADER + NUMBER, HEADER) } else { (HEADER, HEADER + payload_len) }
}

/// Removes the first frame from `octets` if it is complete, and returns it without its prefix.
fn take_frame<'a>(octets: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (frame, rest) = octets.split_at_checked(prefixed_len(octets)?)?;
    *octets = rest;
    Some(&frame[PREFIX..])
}

/// Returns the length of the frame at the start of `octets`, including its prefix.
fn prefixed_len(octets: &[u8]) -> Option<usize> {
    octets.first_chunk().map(|len| PREFIX + usize::from(u16::from_be_bytes(*len)))
}

#[cfg(any(test, fuzzing))]
#[path = "../../../../fuzz/bundle.rs"]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
