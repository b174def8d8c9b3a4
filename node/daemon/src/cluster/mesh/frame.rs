//! The format of a datagram between nodes:
//!
//! ```text
//!   | session (8) | kind (1) | number (8) | ciphertext      | ICV (16) |
//!   '--- authenticated -----'
//! ```
//!
//! The sequence number is the nonce, so it is authenticated too. It is checked against the replay window before the
//! frame is opened, and recorded only afterwards.

use std::ops::Range;

use crypto::Secret;
use crypto::cipher::{Batch, OpenKey, SHARED_OVERHEAD, SealError, SharedSealKey};
use ipsec::esp::replay::Window;
use ipsec::types::EspSeq;
use raft::state::NodeId;

use super::MeshDrop;

const SESSION: usize = 8;
const HEADER: usize = SESSION + 1;
const NUMBER: usize = 8;

/// Octets before and after the payload.
pub const HEADROOM: usize = HEADER + NUMBER;
pub const TAILROOM: usize = OVERHEAD - HEADROOM;
pub const OVERHEAD: usize = HEADER + SHARED_OVERHEAD;
const _: () = assert!(OVERHEAD == node_datapath::relay::frame::MESH_OVERHEAD);

/// The kind of a frame's payload. The numbers 4 and 5 are those of a `bundle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    Probe,
    Answer,
    /// Replay checkpoints without their generations, from or to a release before cluster version 6.
    BareCheckpoints,
    /// One relay frame, for a node that does not receive bundles.
    Packet,
    /// Replay checkpoints, for the standby.
    Checkpoints = 6,
}

impl Kind {
    pub const ALL: [Kind; 5] =
        [Kind::Probe, Kind::Answer, Kind::BareCheckpoints, Kind::Packet, Kind::Checkpoints];

    /// The length of an array that is indexed by the kind.
    pub(super) const SLOTS: usize = Kind::Checkpoints as usize + 1;

    fn from_octet(octet: u8) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u8 == octet)
    }
}

/// A session for sealing.
#[derive(Debug)]
pub struct Outgoing {
    pub(super) id: u64,
    pub(super) key: SharedSealKey,
}

/// A reserved range of a session's sequence numbers.
#[derive(Debug)]
pub struct Sealing<'a> {
    session: u64,
    batch: Batch<'a>,
}

impl Outgoing {
    /// Must be called only once per session, because a second instance would reuse nonces.
    pub(super) fn new(id: u64, secret: &Secret) -> Outgoing {
        Outgoing { id, key: SharedSealKey::new(secret) }
    }

    /// Reserves sequence numbers for `count` frames with one atomic addition.
    pub fn batch(&self, count: u32) -> Sealing<'_> {
        Sealing { session: self.id, batch: self.key.batch(count) }
    }
}

impl Sealing<'_> {
    /// Seals in place. `frame` consists of `HEADROOM` octets, the payload, and `TAILROOM` octets.
    pub fn seal(&mut self, kind: Kind, frame: &mut [u8]) -> Result<(), SealError> {
        let header = frame.first_chunk_mut::<HEADER>().ok_or(SealError::Layout)?;
        header[..SESSION].copy_from_slice(&self.session.to_be_bytes());
        header[SESSION] = kind as u8;
        self.batch.seal(frame, HEADER)
    }
}

/// A session for opening.
#[derive(Debug)]
pub(super) struct Incoming {
    pub from: NodeId,
    key: OpenKey,
    window: Window,
}

impl Incoming {
    pub fn new(from: NodeId, secret: &Secret) -> Incoming {
        Incoming { from, key: OpenKey::shared(secret), window: Window::new(true) }
    }

    /// Opens `frame` in place, and returns its kind and the range of its payload.
    pub fn open(&mut self, frame: &mut [u8]) -> Result<(Kind, Range<usize>), MeshDrop> {
        let number: [u8; NUMBER] = frame
            .get(HEADER..HEADROOM)
            .and_then(|octets| octets.try_into().ok())
            .ok_or(MeshDrop::Malformed)?;
        let number = EspSeq(u64::from_be_bytes(number));
        let kind = Kind::from_octet(frame[SESSION]).ok_or(MeshDrop::Malformed)?;
        self.window.check(number).map_err(|_| MeshDrop::Replayed)?;
        let len = self.key.open(None, frame, HEADER).map_err(|_| MeshDrop::Integrity)?.len();
        self.window.update(number);
        Ok((kind, HEADROOM..HEADROOM + len))
    }
}

/// Returns the session ID in a frame's header, which is not yet authenticated.
pub(super) fn session_of(frame: &[u8]) -> Option<u64> {
    frame.first_chunk::<SESSION>().map(|octets| u64::from_be_bytes(*octets))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    fn frame(text: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; HEADROOM + text.len() + TAILROOM];
        frame[HEADROOM..][..text.len()].copy_from_slice(text);
        frame
    }

    #[test]
    fn sealed_frame_opens_once_and_only_unmodified() {
        let secret = Secret::from([5; 32]);
        let (ours, mut theirs) = (Outgoing::new(9, &secret), Incoming::new(NodeId(2), &secret));
        let mut sealed = frame(b"inner packet");
        ours.batch(1).seal(Kind::Packet, &mut sealed).unwrap();
        assert_eq!((session_of(&sealed), sealed.len()), (Some(9), 12 + OVERHEAD));
        for octet in 0..sealed.len() {
            let mut damaged = sealed.clone();
            damaged[octet] ^= 0x80;
            // A damaged frame does not advance the window.
            assert!(theirs.open(&mut damaged).is_err(), "octet {octet}");
        }
        let mut first = sealed.clone();
        let (kind, text) = theirs.open(&mut first).unwrap();
        assert_eq!((kind, &first[text]), (Kind::Packet, &b"inner packet"[..]));
        assert_eq!(theirs.open(&mut sealed), Err(MeshDrop::Replayed));
    }

    #[test]
    fn malformed_frames_are_rejected() {
        let mut incoming = Incoming::new(NodeId(2), &Secret::from([5; 32]));
        for len in 0..OVERHEAD {
            assert!(incoming.open(&mut vec![0; len]).is_err(), "{len}");
        }
        let mut invalid = frame(b"");
        invalid[SESSION] = Kind::SLOTS as u8;
        assert_eq!(incoming.open(&mut invalid), Err(MeshDrop::Malformed));
        assert_eq!(session_of(&[0; 7]), None);
    }

    #[test]
    fn golden_frame() {
        let secret = Secret::from([5; 32]);
        let mut sealed = frame(b"inner packet");
        Outgoing::new(9, &secret).batch(1).seal(Kind::Packet, &mut sealed).unwrap();
        let mut old = golden::same("mesh/frame.v1.bin", &sealed);
        let (kind, text) = Incoming::new(NodeId(2), &secret).open(&mut old).unwrap();
        assert_eq!((kind, &old[text]), (Kind::Packet, &b"inner packet"[..]));
        assert_eq!(Kind::ALL.map(|kind| kind as u8), [0, 1, 2, 3, 6], "numbers on the wire");
    }
}
